"""Finds *links*: which other hours have records that can change an hour's rows. Pure.

For example, a correction arrives on Friday at 15:10 for an order of Monday, 09:30. That gives two links: from Friday's
hour 15 to Monday, and from Monday's hour 09 to Friday. A link depends only on the records of its two days, so it stays
valid until one of those days changes.
"""

from collections.abc import Collection, Iterator
from contextlib import closing
from typing import Final, NamedTuple

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from export.index.record_hashes import (
    CANNOT_LINK,
    HOURS_PER_DAY,
    RecordMark,
    SubjectKind,
)
from export.index.subjects import ENTRY, Entries

LINK: Final = np.dtype(
    [("hour", "<u4"), ("kind", "u1"), ("day", "<u4"), ("hours", "<u4"), ("sum", "<u8"), ("has_version", "?")]
)
"""A link from `hour` to the records in other hours of `day` that share a subject of one `kind` with it.

`hours` has a bit for each of those hours. `sum` adds up the records' `content` and `calls`, so it changes when they do.
A link of the kind `CONTINUED` adds up its subjects instead, since further attempts change no row.
"""

Links = npt.NDArray[np.void]

MAX_REQUEST_HOURS: Final = 48
"""A request ID or trace is *overused* if a unit has it in more hours, as a health check may. It then links nothing."""

_OVERUSED: Final = f"""
    SELECT subject >> 1 << 1, list(DISTINCT hour // {HOURS_PER_DAY})
    FROM entries
    WHERE subject >> 1 & 3 IN ({SubjectKind.REQUEST}, {SubjectKind.NAMED})
    GROUP BY 1
    HAVING count(DISTINCT hour) > {MAX_REQUEST_HOURS}
"""  # noqa: S608 - numbers

_LINKS: Final = f"""
    WITH records AS (
        SELECT
            subject >> 1 AS subject, subject & {CANNOT_LINK} = 0 AS can_link, hour, is_sure,
            content::HUGEINT + calls AS content
        FROM entries
    ),
    hours AS (
        SELECT
            subject, hour, bool_or(can_link) AS can_link, sum(content) AS sum,
            hour > min(hour) FILTER (bool_or(is_sure)) OVER same_day AS is_continued
        FROM records
        GROUP BY subject, hour
        WINDOW same_day AS (PARTITION BY subject, hour // {HOURS_PER_DAY})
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
            hour, if(is_continued, {SubjectKind.CONTINUED}, subject & 3) AS kind, day, has_version,
            can_link AND day = hour // {HOURS_PER_DAY} AS has_own_hour,
            days.hours & ~if(has_own_hour, 1 << hour::INTEGER % {HOURS_PER_DAY}, 0) AS other_hours,
            if(is_continued, if(has_own_hour, subject >> 31, 0), days.sum - if(has_own_hour, own.sum, 0)) AS other_sum
        FROM hours AS own JOIN days USING (subject)
        WHERE can_link = for_hours_that_link AND ($days).list_has_any([day, hour // {HOURS_PER_DAY}])
    )
    SELECT
        hour, kind, day, bit_or(other_hours) AS hours, (sum(other_sum) % {2**64})::UBIGINT AS sum,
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
    database: duckdb.DuckDBPyConnection, days: Collection[int], shared: Entries, overused: Collection[int]
) -> Comparison:
    """Return the links within `days`, and between `days` and the other days that occur in the `shared` entries."""
    subjects = shared["subject"] >> 1
    shared = shared[np.isin(subjects, subjects[np.isin(shared["hour"] // HOURS_PER_DAY, [*days])])]
    if not len(shared):
        return Comparison(np.empty(0, LINK), {})

    entries = _without(pa.table({name: shared[name] for name in ENTRY.names or ()}), overused)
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


def _without(entries: pa.Table, subjects: Collection[int]) -> pa.Table:
    return entries.filter(~np.isin(entries["subject"].to_numpy() >> 1 << 1, np.fromiter(subjects, np.uint64)))
