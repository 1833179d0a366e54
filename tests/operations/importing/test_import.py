"""Imports of tables and events: each row counts once, and bad rows are reported."""

import json
import random
from collections import Counter
from datetime import UTC, datetime

import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from contracts.errors import SettingsError, UnreadableTable, WrongLake
from contracts.flags import load_contract
from operations.dev.starter import StarterFlag
from tests.support.commands import environment, run
from tests.support.importing_user import at, tickets
from tests.support.pipeline.lab import exposure, outcome, unit_event

HEADER = "user_id,created_at,variant,cost"
FLAG = """
flag: {key: route, type: string, variations: {control: gpt-4o, candidate: gpt-4.1}}
experiment:
  key: test
  attributes: [plan]
  metrics:
    cost: {event: call, field: estimatedCost, kind: mean, aggregate: sum, window: 1d, goal: decrease}
    reopened: {event: reopen, kind: proportion, aggregate: happened, window: 1d, goal: decrease}
    refund: {event: refund, field: amount, kind: mean, aggregate: sum, missing: 0, window: 1d, goal: decrease}
"""


def calls(count, day=7):
    """Return unsorted rows, of which some are equal, and the total cost of each user."""
    chance = random.Random(day)  # noqa: S311 - test data
    rows = []
    costs = Counter()
    for _ in range(count):
        number = chance.randrange(20)
        cost = chance.randint(2, 3)
        rows.append(f"u{day}_{number},2026-06-{day:02} {chance.randint(10, 13)}:00,{'ab'[number % 2]},{cost}")
        costs[f"u{day}_{number}"] += cost
    return rows, costs


@pytest.mark.nightly
@pytest.mark.slow
def test_rows_count_once_in_any_order_format_and_overlap(user):
    first, first_costs = calls(200)
    second, second_costs = calls(100, day=9)
    assert user.imports("calls.csv", HEADER, *first).events == 400

    pq.write_table(pyarrow.csv.read_csv(user.folder / "calls.csv"), user.folder / "same.parquet")
    assert user.imports("same.parquet").events == 0
    assert user.imports("more.csv", HEADER, *second, *reversed(first)).events == 200
    assert dict(user.query("SELECT unit_id, cost FROM units_calls")) == first_costs + second_costs


@pytest.mark.slow
def test_a_second_file_may_be_older_than_the_first(user):
    newer, newer_costs = calls(100, day=19)
    older, older_costs = calls(100, day=7)
    user.imports("calls.csv", HEADER, *newer)
    user.imports("older.csv", HEADER, *older, flag="calls")
    assert user.imports("older.csv").events == 0
    assert dict(user.query("SELECT unit_id, cost FROM units_calls")) == newer_costs + older_costs


@pytest.mark.slow
def test_bad_rows_are_reported_by_line_and_the_others_count(user):
    good = ["a,2026-06-07,control,2", "b,2026-06-07,new,"]
    bad = {
        ",2026-06-07,new,1": "'user_id' is empty",
        "c,yesterday,new,1": "'yesterday' in the column 'created_at'",
        "e,2026-06-07,new,1,5": "has 5 cells",
        "f,2099-06-07,new,1": "ahead of the clock",
        "g,2026-06-07,n\x1bew,1": "has no variation",
        "h,2999-06-07,new,1": "ahead of the clock",
    }
    result = user.imports("calls.csv", HEADER, *good, *bad, "d,2026-06-07,new,3 EUR", "i,2026-06-07,new,4")
    assert [row.line for row in result.bad_rows] == [4, 5, 6, 7, 8, 9]
    assert all(reason in row.reason for row, reason in zip(result.bad_rows, bad.values(), strict=True))
    assert [(row.line, row.reason[:28]) for row in result.bad_cells] == [(10, "'3 EUR' in the column 'cost'")]
    assert user.query("SELECT unit_id, cost FROM units_calls") == [("a", 2), ("b", None), ("d", None), ("i", 4)]
    assert result.events == 6


@pytest.mark.nightly
@pytest.mark.slow
def test_skipped_rows_count_as_missing_data_in_the_readout(user):
    rows = tickets(1_000)
    for row in rows[1::2]:
        row["time"] = row["time"] if row["solved"] else "timeout"
    for _ in range(2):
        skipped = len(user.imports("x.csv", *rows).bad_rows)
        found = user.readout("x")
        [evidence] = (proof for proof in found.proofs if proof.name == "evidence")
        assert (evidence.status, found.proposal) == ("broken", "pause")
        assert f"{skipped} of candidate" in evidence.text


@pytest.mark.slow
def test_texts_and_empty_cells_reach_the_events_as_they_are(user):
    plans = ['a "b" \\ ü\n{}', ""]
    rows = tickets(4, plan=lambda n, _: plans[n // 2], cost=lambda n, _: ("1e-7", "")[n // 2])
    assert user.imports("x.csv", *rows, attributes=("plan",)).bad_rows == []
    assert user.query("SELECT unit_id, attributes['plan'], cost FROM units_x WHERE variation = 'control'") == [
        ("t0", plans[0], 1e-7),
        ("t2", None, None),
    ]


def test_rows_without_a_model_column_publish_no_model_route(user):
    user.imports("x.csv", *tickets(4, model=lambda n, _: "gpt-4.1" if n else ""))
    rows = user.query("SELECT unit_id, model_route, prompt_version, failed FROM events WHERE kind = 'exposure'")
    assert rows[:2] == [("t0", None, None, None), ("t1", "gpt-4.1", None, None)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("name", ["x.csv", "x.parquet"])
def test_na_and_none_are_text_in_text_columns(user, name):
    rows = tickets(
        4,
        variation=lambda n, _: ("hybrid", "none")[n % 2],
        region=lambda *_: "NA",
        cost=lambda n, _: "NA" if n else "2",
    )
    pq.write_table(pyarrow.Table.from_pylist(rows), user.folder / "x.parquet")
    user.save("x.csv", *rows)
    assert user.imports(name, control="hybrid", attributes=("region",)).bad_cells == []
    found = user.query("SELECT unit_id, variation, attributes['region'], cost FROM units_x")
    assert found[:2] == [("t0", "hybrid", "NA", 2), ("t1", "none", "NA", None)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("form", ["lines", "array", "indented"])
def test_plain_rows_are_read_from_json(user, form):
    rows = tickets(3, usage=lambda n, _: {"cost": n / 2} if n else None, tags=lambda *_: ["a"])
    texts = {"lines": map(json.dumps, rows), "array": [json.dumps(rows)], "indented": [json.dumps(rows, indent=1)]}
    assert user.imports("x.json", *texts[form]).findings.open_questions == []
    assert user.query("SELECT unit_id, usage_cost FROM units_x") == [("t0", None), ("t1", 0.5), ("t2", 1)]


@pytest.mark.nightly
@pytest.mark.slow
def test_the_dates_option_resolves_ambiguous_dates(user):
    rows = tickets(2, time=lambda *_: "06/07/2026")
    with pytest.raises(UnreadableTable, match="add --dates day-first or --dates month-first"):
        user.imports("x.csv", *rows)
    for order, month in (("day-first", 7), ("month-first", 6)):
        user.imports("x.csv", dates=order)
        assert user.query("SELECT DISTINCT month(event_time) FROM events") == [(month,)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("name", ["x.jsonl", "x.csv"])
def test_a_source_file_maps_rows_as_it_maps_records(user, name):
    source = """events:
      - {kind: exposure, set: {event: e, flagKey: f, assignmentUnit: u},
         fields: {unitId: who, variation: arm, timestamp: at}}
      - {kind: outcome, set: {event: o}, fields: {unitId: who, timestamp: at, cost: {from: cents, times: 0.01}}}"""
    rows = [
        {"who": who, "arm": arm, "at": 1780827330, "cents": 250}
        for who, arm in (("a", "control"), ("b", "new"), ("", "new"))
    ]
    lines = rows if name == "x.csv" else map(json.dumps, rows)
    result = user.imports(name, *lines, source=user.save("source.yaml", source))
    assert [row.reason for row in result.bad_rows] == ["events.0 has no unitId: who has no value"]
    assert user.query("SELECT unit_id, variation, cost FROM units_f") == [("a", "control", 2.5), ("b", "new", 2.5)]


@pytest.mark.nightly
@pytest.mark.slow
def test_columns_feed_the_metrics_of_an_existing_flag_file(user):
    user.settings.flags.mkdir()
    (user.settings.flags / "route.yaml").write_text(FLAG)
    rows = ["a;17.06.2026 10:00;gpt-4.1-2025-04-14;1,5;yes;pro;", "b;17.06.2026 11:00;gpt-4o;2;no;;429"]
    user.imports("calls.csv", "Who;Time;Model;Estimated cost;Reopened;Plan;Error", *rows, columns={"unit": "who"})
    user.imports("refunds.csv", "id,date,amount", "b,2026-06-17,30")
    assert user.query(
        "SELECT unit_id, variation, cost, reopened, refund, attributes['plan'], failed FROM units_route"
    ) == [
        ("a", "candidate", 1.5, 1, 0, "pro", False),
        ("b", "control", 2, 0, 30, None, True),
    ]


@pytest.mark.slow
def test_equal_rows_without_unit_or_time_are_separate_units(user):
    files = {"x.csv": "b,0", "y.csv": "b,1", "z.csv": "b,0"}
    counts = [user.imports(name, "group,solved", "a,1", "a,1", last, flag="x").events for name, last in files.items()]
    assert counts == [6, 6, 0]


def test_a_column_that_is_not_imported_is_named(user):
    user.imports("x.csv", "group,solved,note", "a,1,x", "b,0,y")
    assert "unused columns (--metric, --attribute): note" in user.notes[0]


def test_names_are_escaped_in_the_generated_flag_file(user):
    odd = "it's: {a} #b"
    user.imports("x.csv", f"variant,{odd}", "true,5", f"{odd},7", control="true", metrics=[f"{odd}:decrease"])
    contract = load_contract((user.settings.flags / "x.yaml").read_text(), "x.yaml")
    assert (contract.control, contract.fact_metrics[0].goal) == ("true", "decrease")
    assert user.query("SELECT variation, it_s_a_b FROM units_x") == [(odd, 7), ("true", 5)]


@pytest.mark.slow
def test_events_are_read_from_json_lines(user):
    events = [
        outcome("a", 2),
        exposure("a", 1),
        exposure("b", 1, "candidate"),
        unit_event("b", 2, resolved=False, eventId="1"),
    ]
    lines = [*map(bytes.decode, events), "", "[" * 10_000, '{"event": "done", "unitId": "a"}', '{"event": "done"}']
    result = user.imports("events.jsonl", *lines)
    assert (result.events, [row.line for row in result.bad_rows]) == (4, [6, 7, 8])
    assert user.imports("events.jsonl").events == 0
    assert user.query("SELECT unit_id, resolved FROM units_route") == [("a", 1), ("b", 0)]


def test_events_with_half_an_emoji_are_imported(user):
    event = {"flagKey": "route", "timestamp": "2026-06-07T10:00:00Z", "comment": "Useless \ud83d"}
    lines = [
        json.dumps(event | {"unitId": variation, "variation": variation} | fields)
        for variation in ("control", "candidate")
        for fields in ({"event": "e", "assignmentUnit": "user", "modelRoute": "m"}, {"event": "done", "resolved": True})
    ]
    assert user.imports("events.jsonl", *lines).events == 4
    assert user.query("SELECT sum(resolved) FROM units_route") == [(2,)]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (["variant;cost", "a;1.200", "b;950"], "may be read as"),
        ([HEADER], "has no rows"),
        (["id,cost", "a,1"], "name it with --variation"),
        (["variant,note", "a,x", "b,y"], "name a column with --metric"),
    ],
)
def test_a_refused_file_leaves_nothing_behind(user, lines, problem):
    with pytest.raises((UnreadableTable, SettingsError), match=problem):
        user.imports("x.csv", *lines)
    assert [path.name for path in user.folder.iterdir()] == ["x.csv"]


def test_a_file_that_is_published_twice_counts_once(user, apache, settings_for):
    rows, costs = calls(100)
    user.settings = settings_for(apache.bootstrap, lake=user.settings.lake, flags=user.settings.flags)
    with pytest.raises(SettingsError, match="nothing is published while a question is open"):
        user.imports("x.csv", *tickets(solved=None, score=lambda _, x: x), local=False)
    assert not user.settings.flags.exists()

    user.imports("calls.csv", HEADER, *rows, "a bad row", local=False)
    again = run(environment(user.settings), "import", "--json", str(user.folder / "calls.csv"))
    assert (again.returncode, json.loads(again.stdout)["events"]) == (4, 200)

    assert run(environment(user.settings), "worker", "--stop-at-end", "--close-windows").returncode == 0
    assert dict(user.query("SELECT unit_id, cost FROM units_calls")) == costs
    with pytest.raises(WrongLake, match="written from Kafka"):
        user.imports("calls.csv")


@pytest.mark.slow
def test_rows_with_one_request_id_are_steps_of_one_request(user):
    StarterFlag("agent", "gpt-4o", "gpt-4.1").save(user.settings.flags, datetime(2026, 6, 1, tzinfo=UTC))
    rows = [
        {"user": "ada", "variation": "candidate", "time": at(minute), "turn": turn, "cost": 0.5, "latency": 50_000}
        for minute, turn in ((0, 1), (1, 1), (2, 1), (3, 2))
    ]
    user.imports("steps.csv", *rows, flag="agent", columns={"request": "turn"})
    assert user.query("SELECT metrics['cost'], metrics['latency'] FROM facts") == [(1.0, (170_000 + 50_000) / 2)]


@pytest.mark.slow
@pytest.mark.parametrize("other_event", ["order", "[order, purchase]", "purchase"])
def test_a_row_counts_once_for_a_metric_that_lists_several_events(user, other_event):
    metric = "    {}: {{event: {}, field: amount, kind: mean, aggregate: {}, window: 1d, goal: increase}}\n"
    metrics = metric.format("revenue", "[purchase, order]", "sum") + metric.format("basket", other_event, "mean")
    user.settings.flags.mkdir()
    (user.settings.flags / "route.yaml").write_text(FLAG.replace("  metrics:\n", f"  metrics:\n{metrics}"))
    user.imports("x.csv", "user_id,time,variant,amount", "a,2026-06-17,control,30", "b,2026-06-17,candidate,5")
    assert user.query("SELECT unit_id, revenue, basket FROM units_route") == [("a", 30, 30), ("b", 5, 5)]


@pytest.mark.slow
@pytest.mark.parametrize("has_total", [False, True])
def test_a_column_is_not_divided_among_the_events_of_a_list(user, has_total):
    metric = "    {}: {{event: {}, field: amount, kind: mean, aggregate: sum, window: 1d, goal: increase}}\n"
    events = {"sales": "sale", "renewals": "renewal", "revenue": "[sale, renewal]"}
    metrics = "".join(metric.format(*named) for named in events.items())
    user.settings.flags.mkdir()
    (user.settings.flags / "route.yaml").write_text(FLAG.replace("  metrics:\n", f"  metrics:\n{metrics}"))
    header = "user_id,time,variant,sales,renewals,revenue"
    rows = [header, "a,2026-06-17,control,30,4,34", "b,2026-06-17,candidate,5,1,6"]
    if has_total:
        with pytest.raises(SettingsError, match=r"revenue.? cannot be divided between sale and renewal"):
            user.imports("x.csv", *rows)
    else:
        user.imports("x.csv", *(row.rpartition(",")[0] for row in rows))
        assert user.query("SELECT unit_id, sales, revenue FROM units_route") == [("a", 30, 34), ("b", 5, 6)]
