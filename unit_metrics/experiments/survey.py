"""Counts what a flag's events contain, in one task per part of the snapshot. The counts plan all later tasks."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Self

import duckdb
import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from contracts.flags import Contract, Metric
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.anonymous_units import IS_ANONYMOUS_SQL
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from sinks.formats.digests import digest_of
from unit_metrics.experiments.attribute_names import AttributeSketches, classify_attributes, sketch_attributes
from unit_metrics.experiments.checks import CHECK_COLUMNS, CheckCounts, count_checks, count_flagless_checks
from unit_metrics.experiments.time_steps import StepCounts
from unit_metrics.experiments.traffic import TrafficCounts, TrafficQuery
from unit_metrics.kernel.event_readings import NAME_COLUMNS
from unit_metrics.lake.metrics import EventName
from unit_metrics.lake.record_selection import OUTCOME_KINDS, RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.tasks.summaries import Extent, merge_all

_FLAGLESS_EVENTS: Final = f"""
    SELECT
        kind, coalesce(guardrail, event), epoch_us(event_time) // {DAY},
        count(*), epoch_us(min(event_time)), epoch_us(max(event_time)), count("values"['{VERSION_MARKER}'])
    FROM unit_events
    WHERE NOT {IS_ANONYMOUS_SQL}  -- a request without a user is in no test
    GROUP BY ALL
"""  # noqa: S608 - our own constants


class EventCounts(NamedTuple):
    """The outcomes or guardrails with one name."""

    by_day: dict[int, int]
    """The number of events on each day since 1970."""
    times: Extent
    flagless: int
    """How many of the events name no flag."""
    versioned: int
    """How many of the flagless events are versions of a database row, which a later version may replace."""


class ClosedWindows(NamedTuple):
    """The latest times in a batch of facts."""

    last_end: Instant
    last_call: Instant


class _RecordCounts(NamedTuple):
    """The counts of some events with a flag."""

    calls: list[pa.RecordBatch]
    events: dict[EventName, EventCounts]
    checks: dict[str, CheckCounts]


class _PartSurvey(NamedTuple):
    traffic: pa.Table
    events: dict[EventName, EventCounts]
    closed: list[ClosedWindows]
    attributes: AttributeSketches
    checks: dict[str, CheckCounts]


@dataclass(frozen=True)
class FlagSurvey:
    """The counts of a flag's exposures, events and facts."""

    traffic: TrafficCounts
    events: Mapping[EventName, EventCounts]
    closed: Sequence[ClosedWindows]
    attributes: Mapping[str, bool]
    """The result of `classify_attributes`; empty if the flag file lists its attributes."""
    part_calls: Sequence[int]
    """The number of calls in each part of the snapshot."""
    joins_by_trace: bool
    """Whether a metric reads a warehouse table of traces."""
    checks: Mapping[str, CheckCounts]

    @classmethod
    def read(cls, reader: SnapshotReader, contract: Contract, named_settings: Iterable[str]) -> Self:
        """Count a flag's rows. `named_settings` are the route settings that any version of its flag file names."""
        traffic_query = TrafficQuery.of(reader.metadata, contract.flag_key, named_settings)
        survey_part = partial(_survey_part, traffic_query, contract.attributes is None)
        parts = reader.map(survey_part, "Reading traffic")

        events = merge_all(part.events for part in parts)
        tables = [metric.table for metric in contract.plain_metrics if metric.table]
        return cls(
            traffic=traffic_query.merge(part.traffic for part in parts),
            events=events,
            closed=[windows for part in parts for windows in part.closed],
            attributes=classify_attributes(part.attributes for part in parts),
            part_calls=[int(part.traffic["calls"].to_numpy().sum()) for part in parts],
            joins_by_trace=any(table.traces_of for table in tables),
            checks=merge_all([{}, *(part.checks for part in parts)]),
        )

    @property
    def has_versions(self) -> bool:
        """Whether any flagless event is a version of a database row."""
        return any(counts.versioned for counts in self.events.values())

    @property
    def flagged_events(self) -> int:
        """The number of events that name the flag."""
        return sum(self.part_calls) + sum(sum(each.by_day.values()) - each.flagless for each in self.events.values())

    def events_of(self, metric: Metric) -> EventCounts | None:
        """Return the counts of all events that a metric reads; None if there is no such event."""
        return merge_all(map(self.events.get, metric.kinds_and_events))

    def reader_for(self, reader: SnapshotReader, unit: str | None) -> SnapshotReader:
        """Return a reader in which each part has all rows of its units.

        `unit` is an attribute such as `customer_id`, or None for the assigned unit. Rows may also concern several
        partitions because a relayed database row can move to another unit, and a trace can have calls of several units.
        """
        has_shared_rows = unit or self.has_versions or self.joins_by_trace
        return reader.undivided if has_shared_rows else reader

    def calls_per_part(self, reader: SnapshotReader) -> Sequence[int]:
        """Return the number of calls in each part of a reader, which may be undivided."""
        return self.part_calls if len(reader.parts) > 1 else [sum(self.part_calls)]


def _survey_part(
    traffic_query: TrafficQuery,
    with_attributes: bool,  # noqa: FBT001 - bound by `partial`
    records: LakeRecords,
) -> _PartSurvey:
    flag_key = traffic_query.flag_key
    if records.cache and records.has_pieces:
        query_key = digest_of(traffic_query)
        counts = [
            records.remember((query_key, piece.counted_identity), partial(_count, traffic_query, piece.read_counted))
            for piece in records.pieces()
        ]
    else:
        counts = [_count(traffic_query, records.read)]

    events = [each.events for each in counts]
    checks = [each.checks for each in counts]
    if records.has_files("unit_events"):
        events += _count_flagless_events(records.tables)
        checks += count_flagless_checks(flag_key, records)
    return _PartSurvey(
        traffic=traffic_query.finish_part([batch for each in counts for batch in each.calls], records),
        events=merge_all([{}, *events]),
        checks=merge_all([{}, *checks]),
        closed=[*_describe_closed_windows(flag_key, records)],
        attributes=sketch_attributes(flag_key, records) if with_attributes else {},
    )


def _count(
    traffic_query: TrafficQuery, read: Callable[..., Iterable[tuple[RecordSelection, pa.RecordBatch]]]
) -> _RecordCounts:
    event_selection = RecordSelection(traffic_query.flag_key, OUTCOME_KINDS, ["event_time", *NAME_COLUMNS])
    call_counts = []
    event_counts: list[dict[EventName, EventCounts]] = [{}]
    for selection, rows in read(traffic_query.selection, event_selection):
        if selection is event_selection:
            event_counts += _count_events(rows)
        else:
            call_counts.append(traffic_query.count(rows))

    events = merge_all(event_counts)
    check_counts: list[dict[str, CheckCounts]] = [{}]
    if any(kind == "guardrail" for kind, _ in events):  # a second pass spares other flags from reading all values
        check_selection = RecordSelection(traffic_query.flag_key, ["guardrail"], CHECK_COLUMNS)
        check_counts += [count_checks(rows) for _, rows in read(check_selection)]
    return _RecordCounts(call_counts, events, merge_all(check_counts))


def _describe_closed_windows(flag_key: str, records: LakeRecords) -> Iterator[ClosedWindows]:
    columns = ["window_end", "last_exposure_at"]
    for facts in filter(len, records.read_facts(flag_key, columns)):
        yield ClosedWindows(*(int(to_microseconds(facts[name]).max()) for name in columns))


def _count_events(events: pa.RecordBatch) -> Iterator[dict[EventName, EventCounts]]:
    """Yield counts of outcomes and guardrails, each for one name and day."""
    kinds, *names = (DictionaryColumn.encode(events[name]) for name in NAME_COLUMNS)
    counts = StepCounts.of(kinds.zip_with(*names), to_microseconds(events["event_time"]), DAY)

    numbers = np.column_stack([counts.step, counts.rows, counts.first, counts.last]).tolist()
    for (kind, event, guardrail), (day, count, first, last) in zip(counts.value.decode(), numbers, strict=True):
        yield {(kind, guardrail or event): EventCounts({day: count}, Extent(first, last), 0, 0)}


def _count_flagless_events(connection: duckdb.DuckDBPyConnection) -> Iterator[dict[EventName, EventCounts]]:
    for kind, name, day, count, first, last, versioned in connection.sql(_FLAGLESS_EVENTS).fetchall():
        yield {(kind, name): EventCounts({day: count}, Extent(first, last), count, versioned)}
