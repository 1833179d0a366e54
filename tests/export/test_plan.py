"""An hour's digest and its reads come from the same inputs, and no due hour waits forever. These tests need no lake."""

import numpy as np
import pytest

from export.hours.backlog import RECORDS_PER_QUERY, Backlog, queue_hours
from export.hours.file_plan import is_current
from export.hours.hour_plan import digests_of, hours_to_read
from export.hours.known_hours import KnownHours
from export.hours.tables import HOURLY_TABLES
from export.index.file_summaries import SUM, Part
from export.index.links import LINK
from export.index.record_hashes import SubjectKind

HOURS = range(24, 48)
TABLES = {table.spec.name: table for table in HOURLY_TABLES}


def known_hours(links=(), unpaired=(), changed=None):
    """Return a day with rows in each hour. A link is an hour, a kind, the other hour, and its sum."""
    sums = [
        (hour, part, 1, hour + (hour == changed))
        for hour in HOURS
        for part in Part
        if part is not Part.UNPAIRED or hour in unpaired
    ]
    rows = [(hour, kind, other // 24, 1 << other % 24, total, False) for hour, kind, other, total in links]
    return KnownHours(np.array(sums, SUM), np.array(rows, LINK), {}, [], {}, [], {})


def due_hours(table, before, after):
    old, new = (digests_of(table, known, HOURS) for known in (before, after))
    return [hour for hour in HOURS if old[hour] != new[hour]]


@pytest.mark.parametrize("name", TABLES)
def test_new_rows_make_their_hour_due_and_only_hours_that_read_them(name):
    chance = np.random.default_rng(0)
    links = [(chance.choice(HOURS), kind, chance.choice(HOURS), 1) for kind in [*SubjectKind] * 4]
    before = known_hours(links, unpaired=[30])
    for changed in HOURS:
        due = due_hours(TABLES[name], before, known_hours(links, unpaired=[30], changed=changed))
        assert changed in due
        assert all(changed in hours_to_read(TABLES[name], before, [hour]) for hour in due)


@pytest.mark.parametrize(
    ("name", "kind", "is_due", "read"),
    [
        ("events_once", SubjectKind.COPY, True, {30, 40}),
        ("events_once", SubjectKind.CALL, False, {40}),
        ("requests", SubjectKind.COPY, True, {40}),
        ("requests", SubjectKind.CALL, True, {30, 40}),
        ("requests", SubjectKind.REQUEST, True, {30, 40}),
        ("requests", SubjectKind.CONTINUED, True, {30, 40}),
        ("facts", SubjectKind.COPY, False, {40}),
    ],
)
def test_an_hour_follows_the_linked_records_of_another_hour_but_not_all_its_records(name, kind, is_due, read):
    before = known_hours([(40, kind, 30, 1)])
    assert hours_to_read(TABLES[name], before, [40]) == read
    assert due_hours(TABLES[name], before, known_hours([(40, kind, 30, 2)])) == [40] * is_due
    assert due_hours(TABLES[name], before, known_hours([(40, kind, 30, 1)], changed=30)) == [30]


def test_an_outcome_that_names_no_call_makes_requests_depend_on_the_hours_near_it():
    assert due_hours(TABLES["requests"], known_hours(unpaired=[30]), known_hours(unpaired=[30], changed=30)) == [
        29,
        30,
        31,
    ]


def test_a_file_of_version_0_14_stays_if_the_end_of_its_digest_fits():
    assert is_current("0123456789abcdefabcd", "abcdefabcd")
    assert not is_current("abcdefabcd0123456789", "abcdefabcd")
    assert not is_current("", "abcdefabcd")


def test_steps_without_time_write_each_hour_although_the_newest_are_always_due():
    counts = dict.fromkeys(range(10), RECORDS_PER_QUERY)
    backlog, waiting, steps = Backlog(), {*range(7)}, []
    while waiting:
        backlog.begin_step({"table": waiting | {7, 8, 9}})
        queue = queue_hours(backlog.due("table"), counts, backlog.longest_waiting("table", counts))
        steps.append([hour for group in queue.urgent for hour in group])
        backlog.remove("table", steps[-1])
        waiting.difference_update(steps[-1])
        assert backlog.has_hours_since(1) == bool(waiting)
    assert steps == [[9, 8], *([9, 8, hour] for hour in reversed(range(8)))]
