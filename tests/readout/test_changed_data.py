"""A readout names a change of its data, and withholds a good verdict until a repair or an acknowledgement."""

import re

import pytest

from contracts.times import to_microseconds
from signals.answers import QuestionAnswer, write_answer
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row
from unit_metrics.cache.store_directory import STORE_VARIABLE

pytestmark = pytest.mark.slow

REVENUE = metric("amount", "mean", "sum", "increase", event="purchase", margin="20%")
CHANGE, FIX = 4, 5


def shop(root, revenue=REVENUE, **fields):
    fields = {"guardrailMetrics": ["revenue"], "exclusions": [{"plan": "enterprise"}]} | fields
    return Play(root, metrics={"solved": SOLVED, "revenue": revenue}, **fields)


def sell(play, *, days=(0, 8), until=FIX, event="purchase", attribute="plan", prefix="", **changed):
    """Play a clear winner for eight days. The other arguments say what changes for a while."""
    for day, unit, variation in play.units(*days, 125 * (days[1] - days[0])):
        is_changed = CHANGE <= day < until
        plan = "enterprise" if play.count % 10 == 0 else "free"
        play.call(
            day,
            unit,
            variation,
            0.8 if variation == "candidate" else 0.5,
            ran={"attributes": {attribute if is_changed else "plan": plan}},
        )
        fields = {"event": event, **(changed or {"amount": 10})} if is_changed else {"event": "purchase", "amount": 10}
        play.send("outcomes", day + MINUTE, prefix * is_changed + unit, None, **fields)
    return play


def acknowledge(play, question):
    fields = {"why": "intended", "by": "me", "flag_key": "route", "experiment_key": "first", "detail": question.detail}
    write_answer(play.storage, QuestionAnswer(time=to_microseconds(at(9)), subjects=(*question.subjects,), **fields))


def test_a_healthy_winner_is_expanded(tmp_path):
    result = sell(shop(tmp_path)).read()
    assert (result.proposal, result.questions) == ("expand", [])


@pytest.mark.nightly(except_for=["cents"])
@pytest.mark.parametrize(
    ("change", "seen", "withheld"),
    [
        pytest.param({"amount": 1_000}, "amount in purchase is about 100 times as large", "revenue", id="cents"),
        pytest.param({"amount_usd": 10}, "amount in purchase is absent, and amount_usd comes", "revenue", id="field"),
        pytest.param({"event": "order"}, "purchase is silent, and order comes instead", "revenue", id="event"),
        pytest.param({"attribute": "tier"}, "plan in exposure is absent, and tier comes", "solved", id="attribute"),
        pytest.param({"prefix": "new "}, "Rows of purchase keep coming, but match no unit", "revenue", id="IDs"),
    ],
)
def test_a_change_holds_a_winner_until_it_is_acknowledged(tmp_path, change, seen, withheld):
    play = sell(shop(tmp_path, REVENUE | {"margin": "90%"}), **change)
    held = play.read()
    [question] = held.questions
    assert seen in question.detail
    assert (held.proposal, row(held, withheld).verdict) == ("continue", "open")

    acknowledge(play, question)
    assert play.read().proposal == "expand"


@pytest.mark.nightly
def test_a_change_that_recurs_is_one_question(tmp_path):
    play = sell(shop(tmp_path, REVENUE | {"margin": "90%"}), days=(0, 6), amount=1_000)
    for day, unit, variation in play.units(6, 8, 250):
        play.call(day, unit, variation, 0.8 if variation == "candidate" else 0.5, ran={"attributes": {"plan": "free"}})
        play.send("outcomes", day + MINUTE, unit, None, event="purchase", amount=0.1 if 6.5 <= day < 7 else 10)
    [question] = play.read().questions
    assert "about 100 times as large" in question.detail
    assert f"It changed 1 more time, last on {at(6.5):%-d %B}" in question.detail

    acknowledge(play, question)
    assert play.read().questions == []


@pytest.mark.nightly
def test_a_later_change_of_one_variation_has_its_own_question(tmp_path):
    play = sell(shop(tmp_path, REVENUE | {"margin": "90%"}), days=(0, 6), amount=1_000)
    for day, unit, variation in play.units(6, 8, 250):
        is_candidate = variation == "candidate"
        play.call(day, unit, variation, 0.5 + 0.3 * is_candidate, ran={"attributes": {"plan": "free"}})
        amount = 1_000 if is_candidate and day >= 6.5 else 10
        play.send("outcomes", day + MINUTE, unit, variation, event="purchase", amount=amount)
    details = [question.detail for question in play.read().questions]
    assert any("purchase of candidate" in detail for detail in details), details


@pytest.mark.nightly
def test_a_change_of_a_metric_that_decides_nothing_is_a_note(tmp_path):
    result = sell(shop(tmp_path, guardrailMetrics=[]), amount=1_000).read()
    assert (result.proposal, result.questions) == ("expand", [])
    assert any("--scale amount=0.01" in note for note in result.notes)


@pytest.mark.nightly
def test_a_change_before_the_test_holds_nothing(tmp_path):
    play = sell(shop(tmp_path, states=[("canary", 0), ("ab", FIX + 0.1)]), amount=1_000)
    assert play.read().questions == []


@pytest.mark.nightly
def test_a_time_without_a_repair_can_be_left_out(tmp_path):
    play = sell(shop(tmp_path), amount=None)
    [question] = play.read().questions
    entries = re.findall(r"state: (\w+), from: ([^}]+)", question.answers[1])
    play.edit(
        states=[(state, (type(at(0)).fromisoformat(time) - at(0)).total_seconds() / 86_400) for state, time in entries]
    )
    result = play.read()
    assert (result.proposal, result.questions) == ("expand", [])


@pytest.mark.nightly
def test_an_outage_of_a_source_is_not_taken_for_changed_ids(tmp_path):
    play = shop(tmp_path, REVENUE | {"window": "1d"})
    for day, unit, variation in play.units(0, 8, 1_000):
        play.call(day, unit, variation, 0.8 if variation == "candidate" else 0.5, ran={"attributes": {"plan": "free"}})
        if not CHANGE <= day + 0.4 < FIX:  # users buy hours after their entry
            play.send("outcomes", day + 0.4, unit, None, event="purchase", amount=10)
    result = play.read()
    assert (row(result, "revenue").uncovered_units > 100, result.questions) == (True, [])


@pytest.mark.nightly
def test_a_further_event_name_is_not_chosen_after_the_start(tmp_path):
    play = sell(shop(tmp_path), event="order", until=9)
    play.edit(metrics={"solved": SOLVED, "revenue": REVENUE | {"event": ["order", "purchase"]}})
    result = play.read()
    assert (result.proposal, row(result, "revenue").value, row(result, "revenue").chosen_later) == ("expand", 10, False)

    play.edit(metrics={"solved": SOLVED, "revenue": REVENUE | {"event": "order"}})
    assert row(play.read(), "revenue").chosen_later


@pytest.mark.nightly
def test_a_repeated_readout_finds_the_same_change(tmp_path, monkeypatch):
    monkeypatch.setenv(STORE_VARIABLE, str(tmp_path / "store"))
    play = sell(shop(tmp_path / "lake"), amount=1_000)
    questions = [play.read(is_repeated=is_repeated).questions for is_repeated in (False, True, True)]
    assert questions[0] == questions[1] == questions[2] != []


@pytest.mark.nightly
@pytest.mark.parametrize("start", [CHANGE, CHANGE + 1])
@pytest.mark.parametrize(
    ("change", "seen"),
    [
        ({"attribute": "tier"}, ["plan in exposure is absent, and tier comes instead."]),
        ({"amount_usd": 10}, ["amount in purchase is absent, and amount_usd comes instead."]),
        ({"event": "order"}, ["purchase is silent, and order comes instead."]),
        ({"amount": 1_000}, []),
        ({}, []),
    ],
)
def test_a_later_experiment_knows_the_names_that_were_lost_by_its_start(tmp_path, start, change, seen):
    play = shop(tmp_path, REVENUE | {"default": 0})
    sell(play, days=(0, start), until=9, **change)
    play.edit(day=start, key="second", states=[("ab", start)], prompt="p2")
    result = sell(play, days=(start, 9), until=9, **change).read()

    changes = [question.detail for question in result.questions if "UTC, " in question.detail]
    assert [re.sub(r".* UTC, (the \w+ )?", "", detail) for detail in changes] == seen
    assert (result.proposal == "expand") == (not seen)
