"""Each form of ID, flag, timestamp and version, as in "Correcting an outcome" of docs/publishing.md.

Each cell is a user who pays 1. A second record repeats that payment, corrects it to 10, or is another payment of 100.
"""
# ruff: noqa: S608 - our own queries

import json
from itertools import product
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pytest

from contracts.durations import DAY
from contracts.times import to_microseconds
from contracts.wire.markers import MOVED_MARKER, SEQUENCE_MARKER, VERSION_MARKER
from readout.show import unit_words
from signals.backtest import read_history
from signals.rules.kinds import detectors_of
from signals.unit_values.query import UnitSelection, units_sql
from signals.unit_values.timeline import MetricTimeline
from sinks.views import connect
from tests.support.readout.releases import BEGIN, MINUTE, Play, at, metric, row
from tests.support.readout.units import read_unit_path
from unit_metrics.kernel.corrections import Versions, hash_subjects
from unit_metrics.kernel.duplicates import rank_versions

pytestmark = pytest.mark.slow

IDS = {  # of the first payment, and of another one
    "text": ({"eventId": "a"}, {"eventId": "b"}),
    "number": ({"eventId": 17}, {"eventId": 18}),
    "row number": ({"event_id": 17}, {"event_id": 18}),
    "concert": ({"event_id": 17}, {"event_id": 17}),
    "Go's 0": ({"event_id": 0}, {"event_id": 0}),
    "none": ({}, {}),
}
DELAYS = {"in the window": 0.25, "after the window": 2, "after all windows": 5}
PAID = metric("amount", "mean", "sum", "increase", "1d", event="paid", missing=0)
FIELDS = {
    "metrics": {"paid": PAID, "longest": PAID | {"window": "3d"}},
    "primaryMetric": "paid",
    "guardrailMetrics": [],
    "factWindow": "1d",
    "rollbackWhen": {"threshold": {"metric": "paid", "above": 9, "window": "1d"}},
}


class Cell(NamedTuple):
    """A user with two records."""

    id: str
    has_flag: bool
    has_timestamp: bool
    version: int | None
    """Of the first record."""
    second: str
    delay: str

    def records(self):
        """Return the day of publication and the fields of both records."""
        own_id, other_id = IDS[self.id]
        later = DELAYS[self.delay]
        first = own_id | {"amount": 1, VERSION_MARKER: self.version} | self._dated(MINUTE)
        changes = {
            "retry": {},
            "correction": {"amount": 10, VERSION_MARKER: 1},
            "another event": other_id | {"amount": 100} | self._dated(later),
        }
        return [(MINUTE, first), (later, first | changes[self.second])]

    @property
    def is_recognised(self):
        return self.has_timestamp or self.id not in {"Go's 0", "none"}

    @property
    def paid(self):
        """The sum of the first day."""
        is_in_window = self.delay == "in the window"
        return {
            "retry": 1 if self.is_recognised else 1 + is_in_window,
            "correction": 10 if self.is_recognised else 1,
            "another event": 1 + 100 * is_in_window,
        }[self.second]

    @property
    def in_fact(self):
        """The sum of the fact, which is final before the later records arrive."""
        if not self.has_flag:
            return 0
        return self.paid if self.delay == "in the window" else 1

    def _dated(self, day):
        return dated(day) if self.has_timestamp else {}


def dated(day):
    return {"timestamp": at(day).isoformat()}


def payment(day, amount, version=None, **fields):
    return day, {"amount": amount, VERSION_MARKER: version, **(fields or {"eventId": "a"})}


BOTH = (True, False)
CELLS = [*map(Cell._make, product(IDS, BOTH, BOTH, (None, 0), ("retry", "correction", "another event"), DELAYS))]
TICKETS = [payment(0.1, 1, event_id=7), payment(0.2, 100, event_id=7)]
SENT_US = to_microseconds(at(2))
STORIES = {  # longer than two records; with the sum of the first day
    "two corrections, the older last": ([payment(0.1, 1), payment(2, 10, 2), payment(5, 5, 1)], 10),
    "all is retried": ([payment(0.1, 1), payment(2, 1), payment(2, 10, 1), payment(5, 10, 1)], 10),
    "the number becomes a text": ([payment(0.1, 1, event_id=7), payment(2, 10, 1, eventId="7")], 10),
    "a correction is dated too early": ([payment(0.1, 1), payment(2, 10, 1, eventId="a", **dated(-1))], 10),
    "one of two tickets, by its time": ([*TICKETS, payment(2, 10, 1, event_id=7, **dated(0.1))], 110),
    "one of two tickets, but which": ([*TICKETS, payment(0.3, 10, 1, event_id=7)], 101),
    "the time as a version, without IDs": ([payment(day, 1, 2e9 + day, event_id=0) for day in (0.1, 0.2)], 2),
    "the time as a version, in one second": ([payment(0.1, 1, 2e9 + part, **dated(0.1)) for part in (0, 0.5)], 2),
    "a running number as a version": ([payment(0.1, 1, 2, event_id=0), payment(0.2, 100, 3, event_id=0)], 101),
    "versions from 1, without IDs": ([payment(0.1, 1, 1, **dated(0.1)), payment(2, 10, 2, **dated(0.1))], 10),
    "versions from 5, without IDs": ([payment(0.1, 1, 5, **dated(0.1)), payment(2, 10, 6, **dated(0.1))], 10),
    "versions from 1, without IDs or times": ([payment(0.1, 1, 1, event_id=0), payment(0.2, 10, 2, event_id=0)], 1),
    "the time in µs as a version": ([payment(0.1, 1), payment(2, 10, SENT_US + 9e6)], 10),
    "the time in ns as a version": ([payment(0.1, 1), payment(2, 10, SENT_US * 1e3)], 10),
    "µs, and a ticket's time": ([*TICKETS, payment(2, 10, SENT_US, event_id=7, **dated(0.1))], 110),
    "µs, and the original's time": ([payment(0.1, 1), payment(2, 10, SENT_US, eventId="a", **dated(0.1))], 10),
    "a time before the exposure is corrected": (
        [payment(0.1, 1, eventId="a", **dated(-0.2)), payment(0.2, 1, 1, eventId="a", **{MOVED_MARKER: True})],
        1,
    ),
    "the correction overtakes its original": ([payment(0.2, 10, 1, eventId="a", **dated(0.1)), payment(0.1, 1)], 10),
    "a number's correction overtakes": ([payment(0.2, 10, 1, event_id=7), payment(0.1, 1, event_id=7)], 10),
    "two corrections in the window": ([payment(0.1, 1), payment(0.2, 10, 2), payment(0.3, 5, 1)], 10),
    "a correction removes the amount": ([payment(0.1, 1), payment(0.2, None, 1)], 0),
    "an ID is used again": ([payment(0.1, 1), payment(4, 100)], 1),
    "the relay corrects a time": ([payment(0.1, 1), payment(2, 1, 1, eventId="a", **{MOVED_MARKER: 1})], 0),
}
USERS = {str(cell): (cell.has_flag, cell.records(), cell.paid) for cell in CELLS}
USERS |= {f"{name}, {has_flag=}": (has_flag, *story) for name, story in STORIES.items() for has_flag in BOTH}
USERS["a row is updated"] = (False, [payment(day, 1, day, eventId="r", **{SEQUENCE_MARKER: 1}) for day in (0.1, 2)], 0)
for day, wrong_day, paid in ((0.1, 1.2, 1), (1.2, 0.1, 0)):
    retried = [payment(wrong_day, 1), payment(2, 1, SENT_US, eventId="a", **dated(day))]
    USERS[f"a relay of 0.11.0 corrects the day to {day}"] = (False, retried, paid)
EXPECTED = {user: paid for user, (_, _, paid) in USERS.items()}


def publish(play, user, day, fields, *, has_flag):
    named = {"flagKey": "route", "variation": "candidate"} if has_flag else {}
    play.lab.record_times["outcomes", len(play.lab.logs["outcomes"])] = to_microseconds(at(day))
    play.lab.publish("outcomes", json.dumps({"event": "paid", "unitId": user, **named, **fields}).encode())


def played(root, users):
    """Publish the first day, close its windows, and publish the rest."""
    play = Play(root, **FIELDS)
    for number, user in enumerate(users):
        play.expose(number * MINUTE / 1_000, user, "candidate")
        play.expose(number * MINUTE / 1_000, f"control {number}", "control")
    for since, until in ((0, 1.5), (1.5, 9)):
        for user, (has_flag, records, _) in users.items():
            for day, fields in records:
                if since <= day < until:
                    publish(play, user, day, fields, has_flag=has_flag)
        play.expose(until, "control 0", "control")
        play.work()
    return play


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    return played(tmp_path_factory.mktemp("corrections"), USERS)


def test_a_second_correction_keeps_the_time_of_an_original_that_the_join_has_dropped(tmp_path):
    play = Play(tmp_path, **FIELDS)
    for number in range(20):  # the checksum decides which copy of the same time the join keeps
        play.expose(0, f"u{number}", "control")
        for day, amount, version in ((MINUTE, 100, None), (0.25, 10, 1), (MINUTE, 1, 2)):
            fields = {"eventId": "a", "amount": amount, VERSION_MARKER: version}
            play.send("outcomes", day, f"u{number}", "control", event="paid", **fields)

    for close in (False, True):
        play.work(close=close)
        columns = "epoch_us(event_time), values['amount'], count(*)"
        rows = play.ask(f"SELECT {columns} FROM events_once WHERE event = 'paid' GROUP BY ALL")
        assert rows == [(to_microseconds(at(MINUTE)), 1, 20)]


def read_rule_values(play):
    """Return the candidate's values in the order of entry, and those of the rule's query by user."""
    contract = play.contract()
    [detector] = detectors_of(contract)
    start = to_microseconds(BEGIN)
    end = start + 9 * DAY
    history = read_history(play.root, [detector], contract.version, 0, end)
    timeline = MetricTimeline(contract, detector.metric, history.observations[detector.key])
    entries = timeline.exposures.at(timeline.exposures.variation == sorted(contract.variations).index("candidate"))
    values = timeline.values(entries.unit, entries.time, end).total[np.argsort(entries.time)]

    units = units_sql(contract, detector.metric, UnitSelection("entries", start, end, end))
    return values.tolist(), dict(play.ask(f"{units} SELECT unit_id, value FROM units WHERE variation = 'candidate'"))


def test_facts_have_the_corrections_of_their_window(play):
    facts = dict(play.ask("SELECT unit_id, coalesce(metrics['paid'], 0) FROM facts"))
    assert [cell for cell in CELLS if facts[str(cell)] != cell.in_fact] == []

    punctual = [user for user, (has_flag, records, _) in USERS.items() if has_flag and max(dict(records)) < 1]
    assert {user: facts[user] for user in punctual} == {user: EXPECTED[user] for user in punctual}


def test_events_once(play):
    first_day = f"""sum("values"['amount']) FILTER (event_time BETWEEN '{at(0)}' AND '{at(1)}')"""
    query = f"SELECT unit_id, coalesce({first_day}, 0), count(*) FROM events_once WHERE event = 'paid' GROUP BY ALL"
    rows = play.ask(query)
    assert {user: paid for user, paid, _ in rows} == EXPECTED
    assert {count for user, _, count in rows if "second='correction'" in user} == {1}


@pytest.mark.nightly
@pytest.mark.parametrize("view", ["units_route", "comparison_route"])
def test_views_of_units(play, view):
    assert dict(play.ask(f"SELECT unit_id, paid FROM {view} WHERE variation = 'candidate'")) == EXPECTED


def test_rules_and_their_queries(play):
    values, queried = read_rule_values(play)
    assert dict(zip(USERS, values, strict=True)) == EXPECTED
    assert queried == EXPECTED


@pytest.mark.nightly
def test_the_path_of_a_unit_names_a_late_correction(play):
    [under_flag] = read_unit_path(play.root, "the number becomes a text, has_flag=True").flags
    original, correction = (line for line in unit_words.timeline(under_flag) if line.kind == "outcome")
    assert original.details == "candidate · amount 1, event_id 7"
    assert correction.details.startswith("candidate · a correction, at its original's time · amount 10")


def test_the_readout(play):
    assert row(play.read(), "paid").value == pytest.approx(np.mean([*EXPECTED.values()]))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("amount", "time"), [(100, {}), (100, dated(4)), (1, {})], ids=["undated", "dated", "unchanged"]
)
def test_a_correction_belongs_to_the_latest_use_of_an_id(tmp_path, amount, time):
    records = [payment(0.1, 1), payment(4, amount), payment(5, 10, 1, eventId="a", **time)]
    play = played(tmp_path, {"with": (True, records, 1), "without": (False, records, 1)})
    assert read_rule_values(play) == ([1, 1], {"with": 1, "without": 1})
    assert play.ask("SELECT paid FROM comparison_route WHERE variation = 'candidate'") == [(1,), (1,)]

    query = "SELECT values['amount'], epoch_us(event_time) FROM events_once WHERE event = 'paid' ORDER BY unit_id, 2"
    assert play.ask(query) == [(1, to_microseconds(at(0.1))), (10, to_microseconds(at(4)))] * 2


def test_sql_and_the_kernel_agree_on_random_records(play):
    rng = np.random.default_rng(1)
    unit, copy, time, rank = (rng.integers(limit, size=4_000) for limit in (500, 4, 8, 7))
    version = np.array([np.nan, 0, 1, 2, 3, 2e9, 3e9])[rank]
    ids = pa.array([None, "7", "7~" + "a" * 16, "7~" + "b" * 16]).take(copy)
    corrected = Versions(hash_subjects(ids, unit), rank_versions(version), copy, time, has_flag=unit >= 0).correct(
        within=3
    )
    offset = np.arange(len(unit))
    expected = np.column_stack([offset, corrected.copy, corrected.time])[corrected.counts]

    columns = {"unit_id": unit, "copy": copy, "time": time, "sent": version, "event_id": ids, "offset": offset}
    with connect(play.root) as connection:
        connection.register("drawn", pa.table(columns))
        rows = connection.sql(f"""
            WITH outcomes AS (
                SELECT *, 'outcome' AS kind, 'paid' AS event, 1 AS generation, make_timestamptz(time) AS event_time,
                    [{{key: '{VERSION_MARKER}', value: nullif(sent, 'NaN')}}] AS markers
                FROM drawn
            )
            SELECT "offset", copy, epoch_us(event_time)
            FROM source.corrected('outcomes', 'route', markers, max_gap := 3) ORDER BY ALL
        """).fetchall()
    assert [*map(list, rows)] == expected.tolist()
