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
    yield known.damaged_files(EVENTS.name, hour)


def call_inputs(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's calls, and the other attempts of its requests."""
    attempts = known.links(SubjectKind.REQUEST, hour)
    yield attempts
    for own in (hour, *attempts.hours):
        for near in _hours_of_pairing(known, own):
            yield from _calls_in(known, near)


def stored_inputs(spec: TableSpec, part: Part, known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's rows of a table whose rows depend on no other row."""
    yield known.rows(part, hour)
    yield known.damaged_files(spec.name, hour)


def _hours_of_pairing(known: KnownHours, hour: int) -> list[int]:
    """Return the hours whose calls decide which outcomes an hour's attempts get.

    An outcome that names no call belongs to an attempt of the preceding hour. Around such outcomes, the two hours
    before and after count too, since the outcome may fit an attempt of another hour better.
    """
    if known.counts(Part.UNPAIRED).keys().isdisjoint((hour - 1, hour, hour + 1)):
        return [hour]
    return [hour, *(hour + distance for distance in _NEIGHBOURS)]


def _calls_in(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's calls, the outcomes of other hours that name them, and the rules."""
    yield known.rows(Part.CALLS, hour)
    yield known.links(SubjectKind.CALL, hour)
    yield Input(known.links(SubjectKind.COPY, hour).checksum)  # `events_once` has applied them
    yield known.windows(hour)
    yield known.rules_of_day(hour)
    yield known.damaged_files(REQUESTS.name, hour)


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
