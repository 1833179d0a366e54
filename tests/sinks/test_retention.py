"""Retention deletes expired rows and open events in whole days, and nothing else, even with crashes."""

import itertools
from collections.abc import Callable
from contextlib import suppress

import pytest

from contracts.durations import DAY
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from tests.support.lake.auditing import audited, busy_lab, newest
from tests.support.lake.compacting import Died, all_rows, copy_lake, dying
from tests.support.lake.rows import rewrite_steps
from tests.support.lake.searching import files_with
from tests.support.pipeline.lab import NOON, Lab, exposure, outcome

pytestmark = pytest.mark.nightly

MIDNIGHT = NOON + DAY // 2
"""The end of the first day of the lab, 2026-06-07."""


@pytest.fixture
def lab() -> Lab:
    return busy_lab()


def expire(lab: Lab, now: int, keep: RetentionPolicy, on_step: Callable[[str], None] = lambda _: None) -> None:
    lab.now = now
    retention = RetentionEnforcer(lab.storage, keep, clock=lab.clock, new_id=lab.new_id, on_step=on_step)
    newest_one = recover_partition(lab.storage, 0)
    while newest_one is not None:
        newest_one = retention.expire(newest_one)


def test_a_day_is_deleted_once_its_start_is_older_than_the_retention(lab: Lab) -> None:
    before, facts = all_rows(lab), lab.rows("facts")
    expire(lab, MIDNIGHT + DAY - 1, RetentionPolicy(events=2 * DAY))
    assert all_rows(lab) == before
    expire(lab, MIDNIGHT + DAY, RetentionPolicy(events=2 * DAY))
    assert lab.rows("facts") == facts
    assert [row["event_time"].day for table in ("events", "unjoined") for row in lab.rows(table)] == [8]
    assert lab.rows("refused") == lab.rows("unit_events") == []  # their day is that of their arrival
    assert newest(lab.storage).open_events == 2


def test_expired_open_events_are_deleted_too(lab: Lab) -> None:
    expire(lab, MIDNIGHT + 9 * DAY, RetentionPolicy(events=2 * DAY, facts=2 * DAY))
    assert all_rows(lab) == []
    assert [name for unit in ("u1", "u4") for name in files_with(lab.storage, unit)] == []
    assert newest(lab.storage).open_events == 0
    assert audited(lab).clean, [*audited(lab).lines()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "keep",
    [RetentionPolicy(events=2 * DAY), RetentionPolicy(facts=2 * DAY), RetentionPolicy(events=2 * DAY, facts=2 * DAY)],
)
def test_the_audit_accepts_retention_and_reports_where_data_begins(lab: Lab, keep: RetentionPolicy) -> None:
    expire(lab, MIDNIGHT + DAY, keep)
    report = audited(lab)
    assert report.clean, [*report.lines()]
    kept = {"events": keep.events, "facts": keep.facts}
    assert report.kept_since == {table: MIDNIGHT for table, span in kept.items() if span}


def test_a_worker_continues_after_retention(lab: Lab) -> None:
    expire(lab, MIDNIGHT + DAY, RetentionPolicy(events=2 * DAY, facts=2 * DAY))
    writer = lab.writer()
    lab.publish("exposures", exposure("u9", 100))
    lab.publish("outcomes", outcome("u1", 3), outcome("u9", 101))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    assert [row["unit_id"] for row in lab.rows("facts")] == ["u4", "u9"]
    assert audited(lab).clean, [*audited(lab).lines()]


def test_the_steps_are_reported_in_order(lab: Lab) -> None:
    seen: list[str] = []
    expire(lab, MIDNIGHT + DAY, RetentionPolicy(events=2 * DAY), seen.append)
    assert tuple(seen) == rewrite_steps("expire")


@pytest.mark.slow
def test_a_crash_at_any_call_leaves_all_or_nothing_of_a_day() -> None:
    keep, calls, whole = RetentionPolicy(events=2 * DAY, facts=2 * DAY), list[str](), busy_lab()
    before = all_rows(whole)
    whole.storage.on_call = lambda operation, _name: calls.append(operation)
    expire(whole, MIDNIGHT + DAY, keep)
    after, made = all_rows(whole), busy_lab().storage
    for last in range(len(calls)):
        lab = Lab(_ids=itertools.count(1_000))
        copy_lake(made, lab.storage)
        lab.storage.on_call = dying(last)
        with suppress(Died):
            expire(lab, MIDNIGHT + DAY, keep)
        lab.storage.on_call = lambda _operation, _name: None
        recover_partition(lab.storage, 0)
        assert all_rows(lab) in (before, after), last
        expire(lab, MIDNIGHT + DAY, keep)
        assert all_rows(lab) == after, last
