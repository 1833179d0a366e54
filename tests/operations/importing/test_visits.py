"""The importer asks if its own choice of `any` and the mean per visit give different results."""

import json
from random import Random

import pytest

from tests.support.importing_user import ARMS, at

pytestmark = pytest.mark.slow

DAY = 1_440


def visits(first, later, column="solved", users=3_000):
    """Return a row for each visit. Control has 55% in all visits, and the candidate these shares."""
    chance = Random(7)  # noqa: S311 - test data
    rows = []
    for user in range(users):
        for visit in range(chance.randint(1, 5)):
            share = (later if visit else first) if user % 2 else 0.55
            row = {"user_id": f"u{user}", "time": at(user + 2 * DAY * visit), "variation": ARMS[user % 2]}
            rows.append(row | {column: int(chance.random() < share)})
    return rows


def answers(plan):
    return [str(answer) for question in plan.questions for answer in question.answers]


@pytest.mark.parametrize(("first", "later", "is_asked"), [(0.8, 0.36, True), (0.63, 0.63, False), (0.55, 0.55, False)])
def test_only_a_disagreement_is_asked_about(user, first, later, is_asked):
    expected = ["--metric solved:any", "--metric solved:each"] if is_asked else []
    assert answers(user.plan(visits(first, later))) == expected


def test_a_bot_that_only_makes_the_mean_imprecise_raises_no_question(user):
    rows = visits(0.65, 0.65)
    rows += [rows[-1] | {"user_id": "bot", "time": at(minute), "solved": 0} for minute in range(3_000)]
    assert answers(user.plan(rows)) == []


@pytest.mark.parametrize(("later", "is_asked"), [(0.9, True), (0.55, False)])
def test_a_guardrail_is_asked_about_if_any_hides_its_harm(user, later, is_asked):
    rows = [row | {"rating": len(row["user_id"])} for row in visits(0.55, later, "escalated")]
    rows += [row | {"escalated": 1} for row in rows[::2]]  # nearly every user has a yes
    assert ("--metric escalated:each" in answers(user.plan(rows))) == is_asked


@pytest.mark.nightly
def test_both_answers_settle_the_question(user):
    user.imports("x.csv", *visits(0.85, 0.33))
    assert user.readout("x").proposal is None
    for aggregate, verdict in (("any", "better"), ("each", "worse")):
        assert not user.imports("x.csv", metrics=[f"solved:{aggregate}"]).findings.open_questions
        assert user.readout("x").metrics[0].verdict == verdict


@pytest.mark.nightly
@pytest.mark.parametrize(("first", "later", "is_asked"), [(0.9, 0.3, True), (0.55, 0.55, False)])
def test_events_are_checked_like_a_table(user, first, later, is_asked):
    events = []
    for row in visits(first, later, users=1_000):
        shared = {"flagKey": "x", "unitId": row["user_id"], "timestamp": row["time"], "variation": row["variation"]}
        events.append(shared | {"event": "answer", "assignmentUnit": "user"})
        events.append(shared | {"event": "done", "solved": bool(row["solved"])})
    questions = user.imports("x.jsonl", *map(json.dumps, events)).findings.open_questions
    assert ["--metric solved:each" in question for question in questions] == [True] * is_asked
