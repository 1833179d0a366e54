"""`comparison_…` has each unit's attributes and segments, and what went wrong for it."""

import csv
import io

import pytest

from cli.query.formats import format_result
from contracts.durations import DAY
from contracts.times import to_microseconds
from evidence_pipeline import open_lake
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.sql_text import quote_identifier
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at
from unit_metrics.lake.flag_views import added_columns
from unit_metrics.views import connect

ADA = {"attributes": {"plan": "team", "email": "ada@example.com"}, "segments": ["vip", "beta"]}


@pytest.mark.nightly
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
