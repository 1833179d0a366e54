"""The tables with a file per hour. Each states once what an hour's rows depend on, and how they are computed.

An hour's digest is made of its inputs' checksums, and its rows are computed from its inputs' hours. So the two cannot
disagree. To add a table, add its `TableSpec`, and a line to `HOURLY_TABLES`.

Hours are never merged into days. A reader of plain Parquet would see a merge halfway, and a late record would rewrite
a whole day.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import pyarrow as pa

from operations.table_export.hours.known_hours import Input, KnownHours
from operations.table_export.index.file_summaries import Part
from operations.table_export.index.record_hashes import SubjectKind
from operations.table_export.index.subjects import hours_near
from operations.table_export.rows.calls import Calls
from operations.table_export.rows.hour_rows import read_events, read_stored
from operations.table_export.rows.request_rows import request_rows
from operations.table_export.specs import EVENTS, FACTS, PROBLEMS, REQUESTS, TableSpec
from unit_metrics.tasks.reader import LakePart

_NEIGHBOURS: Final = (-2, -1, 1, 2)


@dataclass(frozen=True)
class FromLake:
    """Rows that are read from the lake's files."""

    read: Callable[[LakePart, Sequence[int]], Iterator[pa.RecordBatch]]
    """Yields the rows of some hours, given the files with their inputs."""


@dataclass(frozen=True)
class FromCalls:
    """Rows that are assembled from the calls in the files of `events_once`."""

    assemble: Callable[[Calls], pa.Table]
    """Returns the rows of some units, given their calls in the hours of the inputs. Rows of other hours are dropped."""


@dataclass(frozen=True, eq=False)
class HourlyTable:
    """A table with a file for each hour in which the lake has rows of `part`."""

    spec: TableSpec
    part: Part
    lake_tables: Sequence[str]
    """Where the lake keeps its records. A damaged file of these tables holds up its hours."""
    inputs_of: Callable[[KnownHours, int], Iterable[Input]]
    rows: FromLake | FromCalls


def event_inputs(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's events, and their copies and corrections in other hours."""
    yield known.rows(Part.EVENTS, hour)
    yield known.links(SubjectKind.COPY, hour)
    yield known.windows(hour)
    yield known.narrowed_attributes()
    yield known.attributes_without_flag(hour)
    yield known.damaged_files(EVENTS.name, hour)


def call_inputs(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's calls, and the other attempts of the requests that may begin in it.

    Of the hours with these attempts, only the same units' calls count. So while a batch job keeps its trace, the
    requests of other users change none of its earlier hours.
    """
    yield from _all_calls(known, hour)
    yield known.narrowed_attributes()

    attempts = known.links(SubjectKind.REQUEST, hour)
    yield attempts
    for other in attempts.hours:
        covered = hours_near([other])
        for near in _hours_of_pairing(known, other):
            yield Input(hours=[near]) if near in covered else known.rows(Part.CALLS, near)
            yield from _context_of_calls(known, near)
            if near in known.counts(Part.UNPAIRED):  # the corrections of other outcomes are linked as calls too
                yield _corrections(known, near)

    continued = known.links(SubjectKind.CONTINUED, hour)
    earlier = [other for other in continued.hours if other < hour]
    yield Input(continued.checksum, earlier)
    if any(_may_repeat_earlier_call(known, other) for other in earlier):  # then the request may begin here after all
        for other in continued.hours:
            yield from _all_calls(known, other)


def stored_inputs(spec: TableSpec, part: Part, known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's rows of a table whose rows depend on no other row."""
    yield known.rows(part, hour)
    if "attributes" in spec.columns:
        yield known.narrowed_attributes()
    yield known.damaged_files(spec.name, hour)


def _hours_of_pairing(known: KnownHours, hour: int) -> list[int]:
    """Return the hours whose calls decide which outcomes an hour's attempts get.

    An outcome that names no call belongs to an attempt of the preceding hour. Around such outcomes, the two hours
    before and after count too, since the outcome may fit an attempt of another hour better.
    """
    if known.counts(Part.UNPAIRED).keys().isdisjoint((hour - 1, hour, hour + 1)):
        return [hour]
    return [hour, *(hour + distance for distance in _NEIGHBOURS)]


def _all_calls(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield all that decides an hour's attempts, and their outcomes."""
    for near in _hours_of_pairing(known, hour):
        yield known.rows(Part.CALLS, near)
        yield _corrections(known, near)
        yield from _context_of_calls(known, near)


def _context_of_calls(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield the outcomes of other hours that name an hour's calls, and the rules."""
    yield known.links(SubjectKind.CALL, hour)
    yield known.windows(hour)
    yield known.rules_of_day(hour)
    yield known.damaged_files(REQUESTS.name, hour)


def _corrections(known: KnownHours, hour: int) -> Input:
    """Return an hour's copies and corrections in other hours. They need no reading: `events_once` has applied them."""
    return Input(known.links(SubjectKind.COPY, hour).checksum)


def _may_repeat_earlier_call(known: KnownHours, hour: int) -> bool:
    """Return whether an hour's attempt may be dropped as the copy of an earlier hour's attempt."""
    copies = {other for other in known.links(SubjectKind.COPY, hour).hours if other < hour}
    return bool(copies) and not copies.isdisjoint(known.links(SubjectKind.CALL, hour).hours)


def _stored_table(spec: TableSpec, part: Part, lake_tables: Sequence[str]) -> HourlyTable:
    return HourlyTable(
        spec, part, lake_tables, partial(stored_inputs, spec, part), FromLake(partial(read_stored, spec))
    )


SEGMENTS: Final = "segments"
"""Stands for the open events among `HourlyTable.lake_tables`."""

_WITH_CALLS: Final = (SEGMENTS, "events", "unjoined")

EVENTS_TABLE: Final = HourlyTable(
    EVENTS, Part.EVENTS, (*_WITH_CALLS, "unit_events"), event_inputs, FromLake(read_events)
)

HOURLY_TABLES: Final = (
    EVENTS_TABLE,
    HourlyTable(REQUESTS, Part.CALLS, _WITH_CALLS, call_inputs, FromCalls(request_rows)),
    _stored_table(PROBLEMS, Part.PROBLEMS, ("refused", "events", "unjoined")),
    _stored_table(FACTS, Part.FACTS, ("facts",)),
)
"""In the order in which a step writes them."""
