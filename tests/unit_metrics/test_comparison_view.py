"""`comparison_…` has each unit's attributes and segments, and what went wrong for it."""

import csv
import io
import json
from datetime import UTC, datetime, timedelta

import pytest

from cli.query.formats import format_result
from contracts.durations import DAY
from contracts.flags import load_contract
from contracts.times import to_microseconds
from evidence_client import Assignment, Evidence, MemoryPublisher
from evidence_pipeline import open_lake
from examples.rollback_loop.model_server import chat
from operations.live_facts import create_live_facts
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer, RetentionPolicy
from sinks.sql_text import quote_identifier
from tests.support.pages import blocks, docs, exchanges
from tests.support.pipeline.lab import Lab
from tests.support.readout.answer_lake import flag_in_its_test
from tests.support.readout.lakes import joined
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at
from unit_metrics.lake.flag_views import added_columns
from unit_metrics.views import connect

ADA = {"attributes": {"plan": "team", "email": "ada@example.com"}, "segments": ["vip", "beta"]}


@pytest.mark.slow
@pytest.mark.parametrize("close", [True, False], ids=["facts", "open events"])
@pytest.mark.parametrize(("listed", "kept"), [(["plan"], {"plan": "team"}), (None, ADA["attributes"]), ([], {})])
def test_a_unit_has_the_kept_attributes_of_its_first_exposure_in_the_test(tmp_path, close, listed, kept):
    play = Play(tmp_path, attributes=listed, states=[("canary", 0), ("ab", 1)])
    play.call(0.5, "ada", "control", ran={"attributes": {"plan": "earlier"}, "segments": ["earlier"]})
    play.call(1.2, "ada", "control", ran={"attributes": {"plan": "later"}})
    play.call(1.1, "ada", "control", ran=ADA)
    play.call(3, "bob", "candidate")
    play.work(close=close)

    units = open_lake(tmp_path).units("route").sort_by("unit_id")
    assert [dict(entries) for entries in units["attributes"].to_pylist()] == [kept, {}]
    assert units["segments"].to_pylist() == [["vip", "beta"], []]
    plain = units.column_names[units.column_names.index("attributes") + 1 :]
    assert units.select(plain).to_pydict() == {name: [kept[name], None] for name in listed or ()}


@pytest.mark.slow
def test_requests_are_counted_by_how_they_ended(tmp_path):
    play = Play(tmp_path)
    play.expose(0, "retried", "candidate", failed=True, userRequestId="r")
    play.expose(MINUTE / 60, "retried", "candidate", userRequestId="r")
    play.expose(0, "unlucky", "candidate", failed=True, userRequestId="a")
    play.expose(5 * MINUTE, "unlucky", "candidate", fallbackUsed=True, userRequestId="b")
    play.expose(9 * MINUTE, "unlucky", "candidate", cancelled=True, userRequestId="c")
    play.expose(2, "unlucky", "candidate", failed=True, userRequestId="after its window")
    play.expose(0, "crossed", "control")
    play.expose(MINUTE, "crossed", "candidate")
    play.work()
    columns = "unit_id, requests, retries, fallbacks, failures, cancelled, crossover"
    assert play.ask(f"FROM comparison_route SELECT {columns} ORDER BY 1") == [
        ("crossed", 2, 0, 0, 0, False, True),
        ("retried", 1, 1, 0, 0, False, False),
        ("unlucky", 3, 0, 1, 1, True, False),
    ]

    with_units = "JOIN (SELECT *, window_start AS entered_at FROM units_route) USING (unit_id, variation, entered_at)"
    assert play.ask(f"FROM comparison_route {with_units} SELECT unit_id WHERE fallback") == [("unlucky",)]


@pytest.mark.slow
def test_metrics_keep_their_columns_and_any_attribute_can_be_filtered(tmp_path):
    columns = {
        "cost": "attribute_cost",
        "State": "attribute_State",
        "calls": "attribute_calls",
        "plan": "plan",
        "Plan": "attribute_Plan",
        "user.tier": "user.tier",
        '=a "b"; --': '=a "b"; --',
    }
    metrics = {"solved": SOLVED, "cost": COST, "Failures": SOLVED, "attributes": SOLVED}
    play = Play(tmp_path, metrics=metrics, attributes=[*columns])
    play.call(0, "ada", "control", rate=1, ran={"attributes": {name: f"={name}" for name in columns}})
    play.call(1, "bob", "candidate")
    play.work()

    with connect(tmp_path) as connection:
        names = connection.table("comparison_route").columns
        assert (names[9:13], names[-len(columns) :]) == ([*metrics], [*columns.values()])
        condition = " AND ".join(f"{quote_identifier(column)} = '={name}'" for name, column in columns.items())
        ada = connection.sql("FROM comparison_route").filter(condition)
        selected = "unit_id, Failures, attributes, evidence_failures, evidence_attributes['Plan']"
        assert ada.project(selected).fetchall() == [("ada", 1, 1, 0, "=Plan")]
        assert ada.project("unit_id").fetchall() == [("ada",)]  # only the filter reads attributes

        header, row = csv.reader(io.StringIO("\n".join(format_result(ada, "csv", None))))
        assert header[-1] == """'=a "b"; --"""
        assert row[-len(columns) :] == [f"'={name}" for name in columns]


def test_a_free_name_is_never_taken_by_a_renamed_one():
    columns = added_columns(["cost", "x_cost", "Cost"], ["COST"], "x_")
    assert columns == {"cost": "x_x_cost", "x_cost": "x_cost", "Cost": "x_x_x_Cost"}


@pytest.mark.slow
def test_an_attribute_that_is_no_longer_listed_keeps_an_empty_column(tmp_path):
    play = Play(tmp_path, attributes=["email", "plan"])
    play.call(0, "ada", "control", ran=ADA)
    play.call(1, "bob", "candidate")
    play.edit(attributes=["plan"])
    play.call(2, "cy", "candidate")
    play.work()
    found = play.ask("SELECT email, plan, attributes FROM comparison_route WHERE unit_id = 'ada'")
    assert found == [(None, "team", {"plan": "team"})]


@pytest.mark.slow
def test_a_unit_whose_events_were_deleted_keeps_its_attributes_and_has_unknown_segments(tmp_path):
    play = Play(tmp_path, attributes=["plan"])
    play.call(0, "ada", "control", ran=ADA)
    play.call(9, "bob", "candidate", ran=ADA)
    play.work()
    keep = RetentionPolicy(events=3 * DAY)
    enforcer = RetentionEnforcer(play.storage, keep, clock=lambda: to_microseconds(at(9)), new_id=lambda: "ab")
    enforcer.expire(recover_partition(play.storage, 0))
    found = play.ask("SELECT plan, segments FROM comparison_route ORDER BY unit_id")
    assert found == [("team", None), ("team", ["vip", "beta"])]


def publish_with_client(lab, start):
    """Publish 40 users with two tasks each. Under v2, French users solve none, and get a fallback for the second."""
    published = MemoryPublisher()
    now = start
    evidence = Evidence(published, clock=lambda: now.timestamp())  # noqa: PLW0108 - `now` changes
    for number in range(40):
        variation, model = [("v1", "gpt-4o"), ("v2", "gpt-4.1")][number % 2]
        locale = ["en", "fr"][number // 2 % 2]
        suffers = (variation, locale) == ("v2", "fr")
        user = Assignment("answer", f"user_{number}", variation, "user", attributes={"locale": locale})
        for task in range(2):
            now = start + timedelta(days=number // 20, minutes=number + 100 * task)
            with evidence.run(user) as run:
                run.answered(chat(model)[0], cost=0.01)
                if suffers and task:
                    run.fell_back(model_route="gpt-4o")
            evidence.outcome(user, "task_done", {"solved": not suffers})

    now = start + timedelta(days=4)  # ends the others' windows
    with evidence.run(Assignment("answer", "conv_144817", "v1", "conversation")) as run:
        run.answered(chat("gpt-4o")[0], cost=0.01)
    for topic, bodies in (("exposures", published.exposures), ("outcomes", published.outcomes)):
        lab.publish(topic, *(json.dumps(body).encode() for body in bodies))


@pytest.mark.slow
def test_the_five_questions_of_the_manual_work_for_the_flag_of_evidence_init_and_the_client(tmp_path):
    page = docs("analysing")
    start = datetime(2026, 6, 1, tzinfo=UTC)
    [solved_tasks] = blocks("Five questions", "yaml", page)
    flag = flag_in_its_test(start).text.replace("  factWindow:", f"    {solved_tasks.text}  factWindow:")
    lab = Lab(contracts=(load_contract(flag, "answer.yaml"),))
    publish_with_client(lab, start)

    own_names = {
        "support_answer_model_route": "answer",
        "* cost) / sum(weight * resolved": "* total_cost) / sum(weight * solved_tasks",
        "resolved": "solved",
        "locale": "attributes['locale']",
        "'control'": "'v1'",
        "'candidate'": "'v2'",
    }
    queries = "".join(command for command, _ in exchanges("Five questions", page))
    for shown, own in own_names.items():
        queries = queries.replace(shown, own)
    with connect(joined(tmp_path, lab), add_views=create_live_facts) as connection:
        cost, segments, days, fallbacks, why = (connection.sql(sql).fetchall() for sql in queries.split('"')[1::2])

    assert cost == [("v1", 0.01), ("v2", 0.02)]
    assert segments == [("fr", 20, -1), ("en", 20, 0)]
    assert [(str(day), *shares) for day, *shares in days] == [("2026-06-01", 1, 0.5), ("2026-06-02", 1, 0.5)]
    assert fallbacks == [("v1", 0), ("v2", 0.25)]
    assert why == [("v1", "ab", ["assignment_unit_mismatch"])]
