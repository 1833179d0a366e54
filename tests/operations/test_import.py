"""Imports of tables and events: each row counts once, and bad ones are named."""

import json
import random
from collections import Counter
from contextlib import closing

import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from contracts.errors import SettingsError, UnreadableTable, WrongLake
from contracts.flags import load_contract
from operations.importing.job import Import, ImportRequest
from operations.importing.starter import Choices
from pipeline.settings import Settings
from sinks.views import connect
from tests.commands import environment, run
from tests.pipeline.lab import exposure, outcome, unit_event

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


class User:
    """Someone with files in a folder."""

    def __init__(self, folder):
        self.folder = folder
        self.notes = []
        self.settings = Settings(lake=str(folder / "lake"), flags=folder / "flags")

    def imports(self, name, *lines, local=True, **options):
        if lines:
            (self.folder / name).write_text("\n".join(lines))
        request = ImportRequest([str(self.folder / name)], local, **options)
        return Import(self.settings, request, self.notes.append, lambda *_: None).run()

    def query(self, sql):
        with closing(connect(self.settings.lake)) as lake:
            return sorted(lake.sql(sql).fetchall())


@pytest.fixture
def user(tmp_path):
    return User(tmp_path)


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


def test_rows_count_once_in_any_order_format_and_overlap(user):
    first, first_costs = calls(200)
    second, second_costs = calls(100, day=9)
    assert user.imports("calls.csv", HEADER, *first).events == 400

    pq.write_table(pyarrow.csv.read_csv(user.folder / "calls.csv"), user.folder / "same.parquet")
    assert user.imports("same.parquet").events == 0
    assert user.imports("more.csv", HEADER, *second, *reversed(first)).events == 200
    assert dict(user.query("SELECT unit_id, cost FROM units_calls")) == first_costs + second_costs


def test_a_second_file_may_be_older_than_the_first(user):
    newer, newer_costs = calls(100, day=19)
    older, older_costs = calls(100, day=7)
    user.imports("calls.csv", HEADER, *newer)
    user.imports("older.csv", HEADER, *older)
    assert user.imports("older.csv").events == 0
    assert dict(user.query("SELECT unit_id, cost FROM units_calls")) == newer_costs + older_costs


def test_bad_rows_are_reported_by_line_and_the_others_count(user):
    good = ["a,2026-06-07,control,2", "b,2026-06-07,new,"]
    bad = {
        ",2026-06-07,new,1": "'user_id' is empty",
        "c,yesterday,new,1": "'yesterday' in the column 'created_at'",
        "d,2026-06-07,new,3 EUR": "'3 EUR' in the column 'cost'",
        "e,2026-06-07,new,1,5": "has 5 cells",
        "f,2999-06-07,new,1": "ahead of the clock",
        "g,2026-06-07,n\x1bew,1": "has no variation",
    }
    result = user.imports("calls.csv", HEADER, *good, *bad)
    assert [row.line for row in result.bad_rows] == [4, 5, 6, 7, 8, 9]
    assert all(reason in row.reason for row, reason in zip(result.bad_rows, bad.values(), strict=True))
    assert user.query("SELECT unit_id, cost FROM units_calls") == [("a", 2), ("b", None)]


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


def test_equal_rows_without_unit_or_time_are_separate_units(user):
    counts = [user.imports("x.csv", "group,solved", "a,1", "a,1", last).events for last in ("b,0", "b,1", "b,0")]
    assert counts == [6, 6, 0]


def test_a_column_that_is_not_imported_is_named(user):
    user.imports("x.csv", "group,solved,cost", "a,1,$2", "b,0,$3")
    assert "ignored columns (--metric, --attribute): cost" in user.notes[0]


def test_names_stay_text_in_the_starter_file(user):
    odd = "it's: {a} #b"
    choices = Choices(control="true", metrics={odd: "decrease"})
    user.imports("x.csv", f"variant,{odd}", "true,5", f"{odd},7", choices=choices)
    contract = load_contract((user.settings.flags / "x.yaml").read_text(), "x.yaml")
    assert (contract.control, contract.fact_metrics[0].goal) == ("true", "decrease")
    assert user.query("SELECT variation, it_s_a_b FROM units_x") == [(odd, 7), ("true", 5)]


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
    user.imports("calls.csv", HEADER, *rows, "a bad row", local=False)
    again = run(environment(user.settings), "import", "--json", str(user.folder / "calls.csv"))
    assert (again.returncode, json.loads(again.stdout)["events"]) == (4, 200)

    assert run(environment(user.settings), "worker", "--stop-at-end", "--close-windows").returncode == 0
    assert dict(user.query("SELECT unit_id, cost FROM units_calls")) == costs
    with pytest.raises(WrongLake, match="written from Kafka"):
        user.imports("calls.csv")
