"""Measures each unit's metrics in the days before a release: its *history*, by which CUPED adjusts a comparison.

An event counts once, under any flag or without one. A request without a variation counts as a call outcome. Steps and
bills count as single events.

A correction may be the candidate's doing, as when an old order is refunded. So an outcome with a version counts only if
it is known to be from before the release, which the lake knows only of outcomes without a flag. `repairs` has the
exception for `evidence correct`.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from contracts.events import UNASSIGNED_EVENT
from contracts.flags import Contract, Metric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.unit_options import IMPORTED_HISTORY_ID, IMPORTED_HISTORY_MARK
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.anonymous_units import IS_ANONYMOUS_SQL
from sinks.formats.arrays import Booleans, DictionaryColumn, is_run_start, map_lookup, to_microseconds
from sinks.snapshot import known_flag_keys
from sinks.sql_text import literal, quote_identifier, string_list
from unit_metrics.history.period import list_all_flags, read_once
from unit_metrics.history.repairs import OutcomeVersions, describe_versions, find_repairs
from unit_metrics.history.unit_histories import UnitHistories, UnitHistory
from unit_metrics.kernel.aggregating import aggregate_groups, aggregate_sql
from unit_metrics.kernel.arrays import hash_rows, is_set, min_by_group
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.metrics import MetricColumn, MetricGroup
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import UNIT_EVENT_KEY
from unit_metrics.lake.warehouse_views import relation_name
from unit_metrics.rows.chunks import CALLS_PER_CHUNK, estimate_bytes, mark_duplicates, with_columns
from unit_metrics.rows.passes import ChunkPasses
from unit_metrics.rows.reading_rows import ReadingConverter
from unit_metrics.rows.unit_slice import UnitSlice
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.tasks.summaries import merge_all

_NO_CALLS: Final = pa.schema({"unit": pa.uint64()})

_WITHOUT_FLAG: Final = """
    SELECT {columns}, is_later
    FROM (
        SELECT * REPLACE (
            CASE
                WHEN event = {unassigned} THEN {call_event}
                WHEN event IN {imported} THEN left(event, -{suffix_length})
                ELSE event
            END AS event
        ), NULL::VARCHAR AS flag_key, NULL::VARCHAR AS variation, {copy} AS copy,
            "values"[{version}] IS NOT NULL AND epoch_us(record_time) >= {until} AS is_later
        FROM unit_events
    )
    WHERE coalesce(guardrail, event) IN {names} AND NOT {is_anonymous}
"""

_IMPORTED_IDS: Final = "SELECT DISTINCT event_id FROM unit_events WHERE event IN {imported}"

_OF_TABLE: Final = """
    SELECT hash(unit_id) AS unit, {aggregate} AS value
    FROM (
        SELECT unit_id, event_time, {reading} AS reading, hash(unit_id, event_time, value) AS checksum
        FROM {relation}
        WHERE isfinite(value) AND epoch_us(event_time) >= {since} AND epoch_us(event_time) < {until}
    )
    GROUP BY unit_id
"""


def span_of_history(contract: Contract, until: Instant) -> TimeSpan:
    """Return the span that has the histories of all metrics; it is empty if no metric has any."""
    return TimeSpan(until - max((metric.compared_history_us for metric in contract.plain_metrics), default=0), until)


def read_histories(reader: SnapshotReader, contract: Contract, until: Instant) -> UnitHistories:
    """Return the histories that end at a time."""
    metrics = [metric for metric in contract.plain_metrics if metric.compared_history_us]
    parts = []
    if of_tables := [metric for metric in metrics if metric.table]:
        parts += reader.undivided.map(partial(_read_tables, of_tables, until))

    if of_events := [metric for metric in metrics if not metric.table]:
        span = span_of_history(contract, until)
        snapshot = list_all_flags(reader, span, "unit_events")
        if snapshot.rows:
            task = _HistoryTask(contract, of_events, span, sorted(known_flag_keys(snapshot.manifests)))
            parts += read_once(reader, snapshot, task, partial(_read_chunks, task))

    names = dict.fromkeys(name for part in parts for name, history in part.items() if len(history.units))
    return {name: UnitHistory.combine(part[name] for part in parts if name in part) for name in names}


def _read_chunks(task: _HistoryTask, reader: SnapshotReader) -> list[UnitHistories]:
    """Return the histories of each chunk of units. If some repairs turn out to be safe, read again with them."""
    parts = reader.map(task, "Reading history")
    versions = merge_all(part.versions for part in parts)
    if repaired := {name for name, seen in versions.items() if seen.has_safe_repairs}:
        parts = reader.map(replace(task, repaired=repaired), "Reading corrected history")
    return [chunk for part in parts for chunk in part.chunks]


class _PartHistories(NamedTuple):
    chunks: list[UnitHistories]
    versions: dict[str, OutcomeVersions]


@dataclass(frozen=True)
class _HistoryTask:
    """Returns the histories of each chunk of units, when it is called with the records of a part."""

    contract: Contract
    metrics: Sequence[Metric]
    span: TimeSpan
    flags: Sequence[str]
    repaired: Collection[str] = ()
    """The event names whose corrections from `evidence correct` count."""

    def __call__(self, records: LakeRecords) -> _PartHistories:
        versions: list[dict[str, OutcomeVersions]] = [{}]
        count = records.snapshot.rows // (2 * CALLS_PER_CHUNK) + 1
        schema = self._converter.schema
        passes = ChunkPasses(_NO_CALLS, schema, partial(self._read_rows, records, versions), self._measure)
        units = UnitSlice(0, 1, chunk_count=count, chunks=range(count))
        imported = self._find_imported(records)
        with closing(passes.run(units, estimate_bytes(schema, 2 * CALLS_PER_CHUNK))) as chunks:
            return _PartHistories([self._as_histories(chunk, imported) for chunk in chunks], merge_all(versions))

    def _find_imported(self, records: LakeRecords) -> set[str]:
        """Return the names of the metrics that have values from `evidence import --before`."""
        if not records.has_files("unit_events"):
            return set()
        events = [name + IMPORTED_HISTORY_MARK + self.contract.flag_key for name in self._event_names]
        batches = records.query(_IMPORTED_IDS.format(imported=string_list(events)))
        ids = {event_id for rows in batches for event_id in rows["event_id"].to_pylist()}
        return {metric.name for metric in self.metrics if IMPORTED_HISTORY_ID + metric.name in ids}

    @property
    def _event_names(self) -> list[str]:
        return sorted({name for metric in self.metrics for name in metric.events})

    @cached_property
    def _converter(self) -> ReadingConverter:
        """Its column `named` tells the flags apart, in place of the variations."""
        columns = [
            MetricColumn(f"m{number}", metric.name, metric, None, is_by_unit=True)
            for number, metric in enumerate(self.metrics)
        ]
        source = MetricGroup("history", None, None, columns)
        return ReadingConverter(self.contract, [source], self.flags, offline=(), events_since=0)

    def _read_rows(
        self, records: LakeRecords, versions: list[dict[str, OutcomeVersions]], units: UnitSlice
    ) -> Iterator[pa.RecordBatch]:
        """Yield the readings of the events that count, and add what their batches have to `versions`."""
        for rows, may_be_later in self._read_events(records):
            events = NamedEvents(rows)
            is_read = np.logical_or.reduce([events.is_read_by(metric) for metric in self.metrics])
            is_read &= self.span.contains(to_microseconds(rows["event_time"]))
            if not is_read.any():
                continue

            read, is_later = filter_batch(rows, is_read), may_be_later[is_read]
            versions.append(describe_versions(read, is_later))
            if self.repaired:
                is_later &= ~(
                    find_repairs(read) & DictionaryColumn.encode(read["event"]).where(self.repaired.__contains__)
                )
            if len(counted := filter_batch(read, ~is_later)):
                counted = counted.set_column(counted.column_names.index("variation"), "variation", counted["flag_key"])
                yield self._converter.convert_events(counted, units)

    def _read_events(self, records: LakeRecords) -> Iterator[tuple[pa.RecordBatch, Booleans]]:
        """Yield batches of events, and which of them are versions that may be from the test."""
        selection = self._converter.selection
        selection = replace(selection, flag_key=None, columns=[*selection.columns, "flag_key"])
        # The join may have kept a correction, and called its original a duplicate.
        for _, rows in chain(records.read(selection), records.read_duplicates(selection)):
            yield rows, is_set(map_lookup(rows["values"], VERSION_MARKER).is_valid())
        if records.has_files("unit_events"):
            for rows in records.query(self._query_without_flag(selection.columns)):
                yield rows, is_set(rows["is_later"])

    def _query_without_flag(self, columns: Collection[str]) -> str:
        names = self._event_names
        suffix = IMPORTED_HISTORY_MARK + self.contract.flag_key
        return _WITHOUT_FLAG.format(
            columns=", ".join(map(quote_identifier, columns)),
            unassigned=literal(UNASSIGNED_EVENT),
            call_event=literal(UNASSIGNED_EVENT if UNASSIGNED_EVENT in names else self.contract.call_event),
            imported=string_list([name + suffix for name in names]),
            suffix_length=len(suffix),
            copy=UNIT_EVENT_KEY,
            version=literal(VERSION_MARKER),
            until=self.span.until,
            names=string_list(names),
            is_anonymous=IS_ANONYMOUS_SQL,
        )

    def _measure(self, _: pa.Table, all_readings: pa.Table) -> pa.Table:
        """Return a row for each unit, with NaN for each metric without readings."""
        columns = self._converter.sources[0].columns
        readings = self._converter.correct(_with_subjects_by_flag(all_readings), self.span.length).rows
        readings = readings.filter(~mark_duplicates(readings, self.span.length))
        readings = _under_one_flag(readings, [column.name for column in columns])

        unit, time, checksum = (readings[name].to_numpy() for name in ("unit", "time", "checksum"))
        order = np.lexsort((checksum, time, unit))
        is_first = is_run_start(unit[order])
        group = np.cumsum(is_first) - 1

        measured = {"unit": unit[order][is_first]}
        for column in columns:
            values = readings[column.name].to_numpy()[order]
            is_counted = np.isfinite(values) & (time[order] >= self.span.until - column.metric.compared_history_us)
            sizes = np.bincount(group[is_counted], minlength=len(measured["unit"]))
            measured[column.name] = aggregate_groups(column.metric, values[is_counted], group[is_counted], sizes)
        return pa.table(measured)

    def _as_histories(self, measured: pa.Table, imported: Collection[str]) -> UnitHistories:
        return {
            column.title: _as_history(measured, column.name)._replace(is_imported=column.title in imported)
            for column in self._converter.sources[0].columns
        }


def _with_subjects_by_flag(readings: pa.Table) -> pa.Table:
    """Keep a correction from matching its outcome's copy under another flag. A subject's last bit must stay."""
    subject = readings["subject"].to_numpy()
    flag = readings["named"].to_numpy().astype(np.int64)
    return with_columns(readings, subject=np.where(subject == 0, 0, subject ^ flag << 1))


def _under_one_flag(readings: pa.Table, columns: Sequence[str]) -> pa.Table:
    """Keep one flag's copy of the readings that have the same unit, time and values under several flags."""
    flag = readings["named"].to_numpy().astype(np.int64)
    if not len(flag) or flag.min() == flag.max():
        return readings
    values = (np.nan_to_num(readings[name].to_numpy(), nan=np.inf) for name in columns)
    distinct, event = np.unique(
        hash_rows(readings["unit"].to_numpy(), readings["time"].to_numpy(), *values), return_inverse=True
    )
    return readings.filter(flag == min_by_group(flag, event, len(distinct))[event])


def _read_tables(metrics: Sequence[Metric], until: Instant, records: LakeRecords) -> UnitHistories:
    """Return the histories in whole days, since a table may have a row per day.

    They begin after the days that retention has deleted: nothing shows which variations the units had then.
    """
    until = until // DAY * DAY
    kept_since = max((manifest.expired_before for manifest in records.snapshot.manifests), default=0)
    histories = {}
    for metric in metrics:
        is_counted = metric.field and aggregate_traits(metric.aggregate).counts_events
        query = _OF_TABLE.format(
            aggregate=aggregate_sql(metric, "reading"),
            reading="1::DOUBLE" if is_counted else "value",
            relation=relation_name(metric),
            since=max(until - metric.compared_history_us, kept_since),
            until=until,
        )
        histories[metric.name] = _as_history(records.connection.sql(query).to_arrow_table(), "value")
    return histories


def _as_history(rows: pa.Table, column: str) -> UnitHistory:
    values = rows[column].to_numpy()
    is_known = np.isfinite(values)
    return UnitHistory(rows["unit"].to_numpy().view(np.int64)[is_known], values[is_known])
