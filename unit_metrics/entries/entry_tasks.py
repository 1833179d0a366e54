"""Plans the tasks that read entries. Each task reads one slice of the units.

A slice is a part of the snapshot, which has whole partitions. A part with too many calls is divided further by the hash
of the unit. Each of its slices then scans the whole part, so a large flag is read fastest from many partitions.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import product
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.durations import Duration
from contracts.errors import StorageUnavailable
from contracts.metrics.windows import MetricWindow
from sinks.committing.manifest import merge_ranges
from sinks.formats.arrays import Integers
from unit_metrics.entries.call_counts import CallRoles, describe_calls
from unit_metrics.entries.call_rows import CallConverter
from unit_metrics.entries.chunks import CALLS_PER_CHUNK, as_dropped, estimate_bytes
from unit_metrics.entries.entries import EntryLayout, EntryTable, into_blocks
from unit_metrics.entries.entry_query import EntryQuery
from unit_metrics.entries.findings import FindingBits
from unit_metrics.entries.measuring import combine_steps, measure
from unit_metrics.entries.passes import ChunkPasses
from unit_metrics.entries.reading_rows import ReadingConverter
from unit_metrics.entries.recount import (
    CheckedEvents,
    CheckedRequests,
    count_doubted_ids,
    mark_doubted_units,
    recount_rows,
    with_updates,
)
from unit_metrics.entries.routes import CallClassifier
from unit_metrics.entries.unit_slice import UnitSlice
from unit_metrics.entries.updates import select_updates
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.kernel.calls import CallMark
from unit_metrics.kernel.first_exposures import FirstExposures, count_members
from unit_metrics.kernel.outages import OutageIntervals
from unit_metrics.kernel.ranges import sort_by_unit
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.metrics import MetricGroup, group_by_source
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.warehouse_views import errors_by_metric
from unit_metrics.tasks.scratch import ScratchBlocks

CALLS_PER_SLICE: Final = 20_000_000
"""The events of this many calls take up to 4 GB in the scratch file of a running task."""

_SPANS: Final = pa.list_(pa.list_(pa.int64()))


@dataclass(frozen=True)
class EntryTask:
    """Reads the entries of one slice of the units, when it is called with the records of its part."""

    layout: EntryLayout
    units: UnitSlice
    calls: CallConverter
    readings: ReadingConverter
    windows: Sequence[MetricWindow]
    counted_routes: Sequence[tuple[int, MetricWindow]]
    """The variation index and the metric window of each `ran_…` column, which says how often a route ran."""
    chunk_bytes: int
    """An estimate of a chunk's size in the scratch files."""

    def __call__(self, records: LakeRecords) -> ScratchBlocks[EntryTable]:
        read_rows = partial(self._read_rows, records)
        passes = ChunkPasses(self.calls.schema, self.readings.schema, read_rows, self._compute_entries)
        with closing(passes.run(self.units, self.chunk_bytes)) as entries:
            return ScratchBlocks(into_blocks(entries, self.layout))

    def _read_rows(self, records: LakeRecords, units: UnitSlice) -> Iterator[pa.RecordBatch]:
        """Yield the calls and the readings of some units."""
        convert_exposures = self.calls.for_slice(records, units)
        for read, is_dropped in ((records.read, False), (records.read_duplicates, True)):
            for selection, rows in read(self.calls.selection, self.readings.selection):
                is_exposure = "exposure" in selection.kinds
                converted = convert_exposures(rows) if is_exposure else self.readings.convert_events(rows, units)
                yield as_dropped(converted) if is_dropped else converted

        yield from map(convert_exposures, self.calls.read_facts(records))
        yield from self.readings.read_other_sources(records, units)
        self._check_tables_were_read(records)

    def _check_tables_were_read(self, records: LakeRecords) -> None:
        """Raise StorageUnavailable if a table failed only in this task. The slice would seem to have no rows in it."""
        metrics = [column.metric for source in self.readings.sources if source.table for column in source.columns]
        errors = errors_by_metric(records.connection, metrics) if metrics else {}
        for metric, error in errors.items():
            if metric not in self.layout.query.unreadable_metrics:
                raise StorageUnavailable(f"the table of the metric {metric} was read only in part: {error}")

    def _compute_entries(self, all_calls: pa.Table, all_readings: pa.Table) -> pa.Table:
        """Return the entries of some units, given all their rows."""
        calls = CheckedEvents.of_calls(all_calls, self._longest_window)
        corrected = self.readings.correct(all_readings, self._longest_window)
        readings = CheckedEvents.of_readings(corrected.rows, self._longest_window)
        updates = corrected.rows[:0]
        if corrected.redated:
            metrics = self.readings.sources[0].columns
            updates = select_updates(corrected.redated, calls.count_once(), metrics, self.layout.query.grows_until)

        if not self.layout.query.is_recount:
            doubted_units = [calls.doubted_units, readings.doubted_units, updates["unit"].to_numpy().view(np.int64)]
            return pa.table(self._describe_entries(calls.count_once(), readings.count_once(), doubted_units))

        entries = []
        for scopes, counted_calls, counted_readings in recount_rows(calls, readings):
            columns = self._describe_entries(counted_calls, with_updates(counted_readings, updates))
            entries.append(pa.table(columns | {"scopes": columns["scopes"] & scopes}))
        return pa.concat_tables(entries)

    @property
    def _longest_window(self) -> Duration:
        return max(window.maximum for window in self.windows)

    def _describe_entries(
        self, counted_calls: pa.Table, counted_readings: pa.Table, doubted_units: Sequence[Integers] = ()
    ) -> dict[str, Any]:
        """Return the columns of some units' entries, given their rows without duplicates."""
        query = self.layout.query
        longest_window = self._longest_window
        calls, readings = sort_by_unit(counted_calls, counted_readings)
        is_offline = CallMark.OFFLINE.is_in(calls["marks"])
        aftermaths = OutageIntervals.of(calls.unit, calls["time"], is_offline)
        calls = calls.without(is_offline)
        readings = readings.without(aftermaths.contain(readings.unit, readings["time"]))
        requests = CheckedRequests.of(calls, readings, self.calls.contract.unit)
        if query.is_recount:
            calls = requests.split()

        entering = FirstExposures.among(calls)
        roles = CallRoles(self.calls.contract, calls, readings)
        columns = describe_calls(entering, roles, self.windows, self.counted_routes, query.grows_until)
        if query.is_recount:
            window = MetricWindow(max(window.minimum for window in self.windows), longest_window)
            columns |= count_doubted_ids(entering, requests, readings, window, query.grows_until)
        else:
            columns |= mark_doubted_units(entering, np.concatenate([*doubted_units, requests.doubted_units]))

        sources = self.readings.sources
        if roles.steps is not None:
            readings = combine_steps(readings, roles.steps, sources[0])
        deciding = {
            part.name for metric in self.calls.contract.all_metrics if metric.role != "other" for part in metric.parts
        }
        columns |= measure(
            entering,
            readings,
            sources,
            longest_window,
            grows_until=query.grows_until,
            with_calls=query.with_ids,
            deciding=deciding,
        )
        for number in range(len(query.ids)):
            columns[f"has_id_{number}"] = np.isin(entering.unit, calls.unit[calls[f"id_{number}"] != 0])
        if query.unit:
            columns["members"] = count_members(entering)
        if query.only:
            spans = np.column_stack([aftermaths.since, aftermaths.until]).tolist()
            columns["aftermaths"] = pa.array([spans] * len(entering.positions), _SPANS)
        return columns


@dataclass(frozen=True)
class EntryPlan:
    """Translates a query of entries into tasks, which then need neither the flag's history nor its traffic."""

    history: ExperimentHistory
    query: EntryQuery

    @cached_property
    def layout(self) -> EntryLayout:
        variations = {*self.history.contract.variations, *filter(None, self.history.traffic.variation.values)}
        metric_columns = {column.metric.name: column.name for source in self._sources for column in source.columns}
        return EntryLayout(self.query, sorted(variations), metric_columns)

    def tasks_for(self, call_count: int) -> Iterator[EntryTask]:
        """Yield a task for each slice of a part of the snapshot that has this many calls."""
        slice_count = call_count // CALLS_PER_SLICE + 1
        chunk_count = call_count // slice_count // CALLS_PER_CHUNK + 1
        control_route = (0, self.history.contract.window)  # it is counted only in the flag's overall metric window
        candidate_routes = product(range(1, len(self.query.variations)), self._windows)
        counted_routes = [control_route, *candidate_routes]

        for remainder in range(slice_count):
            yield EntryTask(
                layout=self.layout,
                units=UnitSlice(remainder, slice_count, self.query.only, chunk_count, range(chunk_count)),
                calls=self._call_converter,
                readings=self._reading_converter,
                windows=self._windows,
                counted_routes=counted_routes,
                chunk_bytes=self._estimate_bytes(call_count // slice_count // chunk_count + 1),
            )

    def _estimate_bytes(self, call_count: int) -> int:
        """Return the size of some calls in the scratch files, with their share of the flag's other events."""
        survey = self.history.survey
        event_count = sum(sum(counts.by_day.values()) for counts in survey.events.values())
        reading_count = call_count * event_count // max(sum(survey.part_calls), 1)
        call_bytes = estimate_bytes(self._call_converter.schema, call_count)
        return call_bytes + estimate_bytes(self._reading_converter.schema, reading_count)

    @cached_property
    def _call_converter(self) -> CallConverter:
        history = self.history
        return CallConverter(
            contract=history.contract,
            query=self.query,
            classifier=CallClassifier.of(history, self.query.variations, self.layout.variations),
            named_settings=history.traffic.settings,
            offline=self._offline,
            events_since=history.traffic.events_since,
            has_old_events=bool(history.traffic.unit.where(lambda name: name is None).any()),
        )

    @cached_property
    def _reading_converter(self) -> ReadingConverter:
        history = self.history
        return ReadingConverter(
            contract=history.contract,
            sources=self._sources,
            variations=self.layout.variations,
            offline=self._offline,
            events_since=history.traffic.events_since,
            is_recount=self.query.is_recount,
            findings=FindingBits(()) if self.query.unit else FindingBits.of(history),
            with_retries=self.query.with_ids,
        )

    @property
    def _offline(self) -> list[TimeSpan]:
        spans = [*self.history.spans_of_states(["offline"]), *self.query.outages]
        return [*map(TimeSpan._make, merge_ranges(spans))]

    @cached_property
    def _sources(self) -> list[MetricGroup]:
        """The metrics of the query's kind of unit, grouped by source. The first group reads the lake's events."""
        unit = self.query.unit
        metrics = {metric.name: metric for metric in self.history.contract.plain_metrics if metric.unit == unit}
        sources = group_by_source(metrics, self.history.contracts, self.query.flagless_events)
        unit_sources = [source for source in sources if source.unit == unit]
        events = next(
            (source for source in unit_sources if source.table is None), MetricGroup("events_source", unit, None, ())
        )
        return [events, *(source for source in unit_sources if source.table)]

    @cached_property
    def _windows(self) -> list[MetricWindow]:
        metric_windows = (column.metric.window for source in self._sources for column in source.columns)
        return sorted({self.history.contract.window, *metric_windows})
