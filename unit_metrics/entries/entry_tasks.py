"""Plans the tasks that read entries. Each task reads one slice of the units.

A slice is a part of the snapshot, which has whole partitions. A part with too many calls is divided further by the hash
of the unit. Each of its slices then scans the whole part, so a large flag is read fastest from many partitions.
"""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import product
from typing import Final

import pyarrow as pa

from contracts.errors import StorageUnavailable
from contracts.metrics.windows import MetricWindow
from sinks.committing.manifest import merge_ranges
from unit_metrics.entries.call_rows import CallConverter
from unit_metrics.entries.chunks import CALLS_PER_CHUNK, as_dropped, estimate_bytes
from unit_metrics.entries.computing import EntryComputer
from unit_metrics.entries.entries import EntryLayout, EntryTable, into_blocks
from unit_metrics.entries.entry_query import EntryQuery
from unit_metrics.entries.findings import FindingBits
from unit_metrics.entries.passes import ChunkPasses
from unit_metrics.entries.reading_rows import ReadingConverter
from unit_metrics.entries.routes import CallClassifier
from unit_metrics.entries.unit_histories import UnitHistories, with_histories
from unit_metrics.entries.unit_slice import UnitSlice
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.metrics import MetricGroup, group_by_source
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.warehouse_views import errors_by_metric
from unit_metrics.tasks.scratch import ScratchBlocks

CALLS_PER_SLICE: Final = 20_000_000
"""The events of this many calls take up to 4 GB in the scratch file of a running task."""


@dataclass(frozen=True)
class EntryTask:
    """Reads the entries of one slice of the units, when it is called with the records of its part."""

    layout: EntryLayout
    units: UnitSlice
    calls: CallConverter
    readings: ReadingConverter
    compute: EntryComputer
    chunk_bytes: int
    """An estimate of a chunk's size in the scratch files."""
    histories: UnitHistories

    def __call__(self, records: LakeRecords) -> ScratchBlocks[EntryTable]:
        read_rows = partial(self._read_rows, records)
        passes = ChunkPasses(self.calls.schema, self.readings.schema, read_rows, self.compute)
        with closing(passes.run(self.units, self.chunk_bytes)) as entries:
            joined = (with_histories(chunk, self.histories, self.layout.metric_columns) for chunk in entries)
            return ScratchBlocks(into_blocks(joined, self.layout))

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


@dataclass(frozen=True)
class EntryPlan:
    """Translates a query of entries into tasks, which then need neither the flag's history nor its traffic."""

    history: ExperimentHistory
    query: EntryQuery
    histories: UnitHistories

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
                compute=EntryComputer(self.query, self._reading_converter, self._windows, counted_routes),
                chunk_bytes=self._estimate_bytes(call_count // slice_count // chunk_count + 1),
                histories=self.histories,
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
            findings=FindingBits(()) if self.query.unit else FindingBits.of(history),
            with_retries=self.query.with_ids,
        )

    @property
    def _offline(self) -> list[TimeSpan]:
        return [*map(TimeSpan._make, merge_ranges(self.history.spans_of_states(["offline"])))]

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
