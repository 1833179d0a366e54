"""Finds the hours that share a subject. Pure, in memory that grows only with the records of the compared days.

For example, a correction arrives on Friday at 15:10 for an order of Monday, 09:30. That gives two links: from Friday's
hour 15 to Monday, and from Monday's hour 09 to Friday. A link depends only on the records of its two days, so it stays
right while they do not change.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing
from typing import Final, NamedTuple

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from operations.table_export.index.record_hashes import (
    CANNOT_LINK,
    HOURS_PER_DAY,
    Hashes,
    RecordMark,
    Records,
    SubjectKind,
)
from sinks.formats.arrays import Booleans, Integers, is_run_start

LINK: Final = np.dtype(
    [("hour", "<u4"), ("kind", "u1"), ("day", "<u4"), ("hours", "<u4"), ("sum", "<u8"), ("has_version", "?")]
)
"""The records of one day, in other hours, that share a subject of one kind with an hour.

`hours` has a bit for each hour of that day with such a record, and `sum` adds the hashes of their contents.
"""

Links = npt.NDArray[np.void]

MAX_REQUEST_HOURS: Final = 48
"""A request ID or trace is *overused* if a unit has it in more hours, as a probe may. It would link all hours."""

_HOUR_BITS: Final = 15
_FILTER_BITS: Final = 22

_OVERUSED: Final = f"""
    SELECT subject, list(DISTINCT hour // {HOURS_PER_DAY})
    FROM entries
    WHERE subject >> 1 & 3 = {SubjectKind.REQUEST}
    GROUP BY subject
    HAVING count(DISTINCT hour) > {MAX_REQUEST_HOURS}
"""  # noqa: S608 - numbers

_LINKS: Final = f"""
    WITH records AS (
        SELECT subject >> 1 AS subject, subject & {CANNOT_LINK} = 0 AS can_link, hour, content FROM entries
    ),
    hours AS (
        SELECT subject, hour, bool_or(can_link) AS can_link, sum(content) AS sum FROM records GROUP BY ALL
    ),
    days AS (
        -- An hour whose records cannot link is linked only by the records that can.
        SELECT
            subject, for_hours_that_link, hour // {HOURS_PER_DAY} AS day, sum(content) AS sum,
            bit_or(1 << hour::INTEGER % {HOURS_PER_DAY}) AS hours,
            bool_or(content & {RecordMark.HAS_VERSION} > 0) AS has_version
        FROM records, (VALUES (true), (false)) AS audience(for_hours_that_link)
        WHERE can_link OR for_hours_that_link
        GROUP BY ALL
    ),
    pairs AS (
        SELECT
            hour, subject & 3 AS kind, day, has_version, can_link AND day = hour // {HOURS_PER_DAY} AS has_own_hour,
            days.hours & ~if(has_own_hour, 1 << hour::INTEGER % {HOURS_PER_DAY}, 0) AS other_hours,
            days.sum - if(has_own_hour, own.sum, 0) AS other_sum
        FROM hours AS own JOIN days USING (subject)
        WHERE can_link = for_hours_that_link AND ($days).list_has_any([day, hour // {HOURS_PER_DAY}])
    )
    SELECT
        hour, kind, day, bit_or(other_hours) AS hours, sum(other_sum)::UBIGINT AS sum,
        bool_or(has_version) AS has_version
    FROM pairs
    WHERE other_hours > 0
    GROUP BY ALL
"""  # noqa: S608 - numbers


class Comparison(NamedTuple):
    """The result of `find_links`."""

    links: Links
    overused: dict[int, list[int]]
    """The subjects that have turned out to be overused, each with the days on which it was seen."""


def find_links(
    database: duckdb.DuckDBPyConnection,
    days: Collection[int],
    read_own: Callable[[], Iterable[Records]],
    others: Iterable[Records],
    overused: Collection[int],
) -> Comparison:
    """Return the links among some days, and between them and other records. The days' records are read twice."""
    subjects = _Subjects(read_own())
    pieces = [subjects.select_shared(records, is_own=False) for records in others]
    if not subjects.is_shared.any():
        return Comparison(np.empty(0, LINK), {})

    pieces += [subjects.select_shared(records, is_own=True) for records in read_own()]
    entries = _without(pa.concat_tables(pieces), overused)
    with closing(database.cursor()) as cursor:
        newly_overused = dict(cursor.sql(_OVERUSED).fetchall())
        entries = _without(entries, newly_overused)
        columns = cursor.execute(_LINKS, {"days": [*days]}).fetchnumpy()

    links = np.empty(len(columns["hour"]), LINK)
    for name, column in columns.items():
        links[name] = column
    return Comparison(links, newly_overused)


def linked_hours(day: int, hours: int) -> Iterator[int]:
    """Yield the hours that a link names."""
    return (day * HOURS_PER_DAY + bit for bit in range(HOURS_PER_DAY) if hours >> bit & 1)


class _Subjects:
    """The first 48 bits of the subjects of some records. A collision only selects records in vain."""

    def __init__(self, own: Iterable[Records]) -> None:
        stored = bytearray()  # grows and is sorted in place
        for records in own:
            subjects, rows = _flatten(records)
            hours = records.hour[rows] % 2**_HOUR_BITS
            stored.extend((subjects >> 16 << 16 | (subjects & CANNOT_LINK) << _HOUR_BITS | hours).data)
        keys = np.frombuffer(stored, np.uint64)
        keys.sort()

        # Among the keys of a subject, those that can link come first.
        suffixes = keys.astype(np.uint16)
        keys >>= 16
        is_first = is_run_start(keys)
        self._prefixes = keys[is_first]
        self._can_link = suffixes[is_first] >> _HOUR_BITS == 0
        self.is_shared: Booleans = self._can_link & (suffixes[is_first] != suffixes[np.roll(is_first, -1)])
        """Which subjects link several hours."""

        self._filter_mask = np.uint64(2 ** max(len(self._prefixes).bit_length() + 3, _FILTER_BITS) - 1)
        self._may_have = np.zeros(int(self._filter_mask) + 1, bool)
        self._may_have[self._prefixes & self._filter_mask] = True

    def select_shared(self, records: Records, *, is_own: bool) -> pa.Table:
        """Return the subjects of some records that link. Other records make a subject shared, so select these first."""
        subjects, rows = _flatten(records)
        is_candidate = self._may_have[subjects >> 16 & self._filter_mask]  # far faster than a search
        subjects, rows = subjects[is_candidate], rows[is_candidate]

        if is_own:
            is_selected = np.isin(subjects >> 16, self._prefixes[self.is_shared])
        else:
            position = self._prefixes.searchsorted(subjects >> 16).clip(max=len(self._prefixes) - 1)
            can_link = self._can_link[position] | (subjects & CANNOT_LINK == 0)
            is_selected = (self._prefixes[position] == subjects >> 16) & can_link
            self.is_shared[position[is_selected]] = True

        rows = rows[is_selected]
        return pa.table(
            {"subject": subjects[is_selected], "hour": records.hour[rows], "content": records.content[rows]}
        )


def _flatten(records: Records) -> tuple[Hashes, Integers]:
    """Return all subjects of some records, each with the row of its record."""
    positions = np.flatnonzero(records.subjects)
    return records.subjects.ravel()[positions], positions // records.subjects.shape[1]


def _without(entries: pa.Table, subjects: Collection[int]) -> pa.Table:
    return entries.filter(~np.isin(entries["subject"].to_numpy(), np.fromiter(subjects, np.uint64)))
