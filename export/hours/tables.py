"""The daily tables. Each states once what an hour's rows depend on, and how they are computed.

An hour's digest is made of its inputs' checksums, and its rows are computed from its inputs' hours. So the two cannot
disagree. To add a table, add its `TableSpec`, and a line to `HOURLY_TABLES`.

The hours of a small day share a file; see `file_plan.py`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import pyarrow as pa

from export.hours.known_hours import Input, KnownHours
from export.index.file_summaries import Part
from export.index.record_hashes import HOURS_PER_DAY, SubjectKind
from export.index.subjects import hours_near
from export.rows.hour_rows import read_events, read_facts, read_problems
from export.specs import EVENTS, FACTS, MODEL_CALLS, PROBLEMS, REQUESTS, TableSpec
from unit_metrics.tasks.reader import LakePart

_NEIGHBOURS: Final = (-2, -1, 1, 2)


@dataclass(frozen=True)
class FromLake:
    """Rows that are read from the lake's files."""

    read: Callable[[LakePart, Sequence[int], KnownHours], Iterator[pa.RecordBatch]]
    """Yields the rows of some hours, given the files with their inputs."""


@dataclass(frozen=True)
class FromCalls:
    """Rows that `call_tables` assembles from the files of `events_once`. These tables are written together."""


@dataclass(frozen=True, eq=False)
class HourlyTable:
    """A table with rows in each hour in which the lake has rows of `part`."""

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
    yield known.narrowed_attributes
    yield known.attributes_without_flag(hour)
    yield known.damaged_files(EVENTS.name, hour)


def call_inputs(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield an hour's calls, and the other attempts of the requests that may begin in it.

    Of the hours with these attempts, only the same units' calls count. So while a batch job keeps its trace, the
    requests of other users change none of its earlier hours.
    """
    yield from _all_calls(known, hour)
    yield known.narrowed_attributes
    yield known.attributes_without_flag(hour)
    for other in known.links(SubjectKind.CALL, hour).hours:  # an outcome is a call of its own if its attempt is dropped
        yield _corrections(known, other)
        yield known.rules_of_day(other)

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


def fact_inputs(known: KnownHours, hour: int) -> Iterator[Input]:
    yield known.rows(Part.FACTS, hour)
    yield Input(known.absent_values.get(hour // HOURS_PER_DAY, 0))
    yield known.narrowed_attributes
    yield known.damaged_files(FACTS.name, hour)


def problem_inputs(known: KnownHours, hour: int) -> Iterator[Input]:
    yield known.rows(Part.PROBLEMS, hour)
    yield known.damaged_files(PROBLEMS.name, hour)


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
    """Yield the outcomes of other hours that name an hour's calls or requests, and the rules."""
    yield known.links(SubjectKind.CALL, hour)
    yield from _named_requests(known, hour)
    yield known.windows(hour)
    yield known.rules_of_day(hour)
    yield known.damaged_files(REQUESTS.name, hour)


def _named_requests(known: KnownHours, hour: int) -> Iterator[Input]:
    """Yield the outcomes that name an hour's requests, and all attempts that these or the hour's outcomes may have."""
    named = known.links(SubjectKind.NAMED, hour)
    yield named
    linked = {*named.hours}
    for other in [*linked]:
        further = known.links(SubjectKind.NAMED, other)
        yield further
        linked.update(further.hours)
    for other in linked:
        yield known.rows(Part.VERSIONS, other)  # a correction need not name the request again
        yield _corrections(known, other)
        yield known.windows(other)
        yield known.rules_of_day(other)


def _corrections(known: KnownHours, hour: int) -> Input:
    """Return an hour's copies and corrections in other hours. They need no reading: `events_once` has applied them."""
    return Input(known.links(SubjectKind.COPY, hour).checksum)


def _may_repeat_earlier_call(known: KnownHours, hour: int) -> bool:
    """Return whether an hour's attempt may be dropped as the copy of an earlier hour's attempt."""
    copies = {other for other in known.links(SubjectKind.COPY, hour).hours if other < hour}
    return bool(copies) and not copies.isdisjoint(known.links(SubjectKind.CALL, hour).hours)


_EVENT_ROWS: Final = FromLake(lambda lake, hours, _: read_events(lake, hours))
_PROBLEM_ROWS: Final = FromLake(lambda lake, hours, _: read_problems(lake, hours))
_FACT_ROWS: Final = FromLake(lambda lake, hours, known: read_facts(lake, hours, known.unjoined_metrics))


SEGMENTS: Final = "segments"
"""Stands for the open events among `HourlyTable.lake_tables`."""

_WITH_EVENTS: Final = (SEGMENTS, "events", "unjoined", "unit_events")

EVENTS_TABLE: Final = HourlyTable(EVENTS, Part.EVENTS, _WITH_EVENTS, event_inputs, _EVENT_ROWS)

HOURLY_TABLES: Final = (
    EVENTS_TABLE,
    HourlyTable(REQUESTS, Part.CALLS, _WITH_EVENTS, call_inputs, FromCalls()),
    HourlyTable(MODEL_CALLS, Part.CALLS, _WITH_EVENTS, call_inputs, FromCalls()),
    HourlyTable(PROBLEMS, Part.PROBLEMS, ("refused", "events", "unjoined"), problem_inputs, _PROBLEM_ROWS),
    HourlyTable(FACTS, Part.FACTS, ("facts",), fact_inputs, _FACT_ROWS),
)
"""In the order in which a step writes them."""
