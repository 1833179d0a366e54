"""Plans the tasks that read entries. Each task reads one slice of the units.

A slice is a part of the snapshot, which has whole partitions. A part with too many calls is divided further by the hash
of the unit. Each of its slices then scans the whole part, so a large flag is read fastest from many partitions.
"""

from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from typing import Final

import pyarrow as pa

from contracts.metrics.windows import MetricWindow
from sinks.committing.manifest import merge_ranges
from unit_metrics.cache.changed_units import ChangedUnits, without_times
from unit_metrics.cache.store import ReadoutStore, StoreUnusable
from unit_metrics.cache.stored_rows import StoredPart
from unit_metrics.entries.computing import EntryComputer
from unit_metrics.entries.doubted_ids import find_reused_ids, with_reused_ids
from unit_metrics.entries.entries import EntryLayout, EntryTable, into_blocks
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.history.unit_histories import UnitHistories, with_histories
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.metrics import MetricGroup, group_by_source
from unit_metrics.lake.records import LakeRecords
from unit_metrics.rows.call_rows import CallConverter
from unit_metrics.rows.chunks import CALLS_PER_CHUNK, estimate_bytes
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.rows.findings import FindingBits
from unit_metrics.rows.passes import ChunkPasses
from unit_metrics.rows.reading_rows import ReadingConverter
from unit_metrics.rows.routes import CallClassifier
from unit_metrics.rows.row_reader import RowReader
from unit_metrics.rows.unit_slice import UnitSlice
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
    store: ReadoutStore | None = None

    def __call__(self, records: LakeRecords) -> ScratchBlocks[EntryTable]:
        # The calls of a customer, and those of the lake formats 1 and 2, depend on the records of other files.
        is_storable = self.units.is_whole_part and not (self.layout.query.unit or self.calls.has_old_events)
        if self.store and is_storable and records.has_pieces:
            with suppress(StoreUnusable):
                return self._compute_changed(self.store, records)
        return self._compute_all(records)

    def _compute_changed(self, store: ReadoutStore, records: LakeRecords) -> ScratchBlocks[EntryTable]:
        timeless = replace(self.calls, query=without_times(self.calls.query))
        reader = RowReader(timeless, self.readings, records, self.units)
        with StoredPart.open(store, reader, self.chunk_bytes * self.units.chunk_count) as part:
            return self._as_blocks(ChangedUnits(store, part, self.compute).run(self.units))

    def _compute_all(self, records: LakeRecords) -> ScratchBlocks[EntryTable]:
        def read_rows(units: UnitSlice) -> Iterator[pa.RecordBatch]:
            return RowReader(self.calls, self.readings, records, units).read_all()

        passes = ChunkPasses(self.calls.schema, self.readings.schema, read_rows, self._compute_chunk)
        with closing(passes.run(self.units, self.chunk_bytes)) as entries:
            return self._as_blocks(entries)

    def _as_blocks(self, entries: Iterator[pa.Table]) -> ScratchBlocks[EntryTable]:
        joined = (with_histories(chunk, self.histories, self.layout.metric_columns) for chunk in entries)
        return ScratchBlocks(into_blocks(joined, self.layout))

    def _compute_chunk(self, calls: pa.Table, readings: pa.Table) -> pa.Table:
        is_reused = find_reused_ids(*(calls[name].to_numpy() for name in ("unit", "request_key", "marks")))
        return self.compute(with_reused_ids(calls, is_reused), readings)


@dataclass(frozen=True)
class EntryPlan:
    """Translates a query of entries into tasks, which then need neither the experiment nor its traffic."""

    experiment: FlagExperiment
    query: EntryQuery
    histories: UnitHistories
    store: ReadoutStore | None = None

    @cached_property
    def layout(self) -> EntryLayout:
        variations = {*self.experiment.contract.variations, *filter(None, self.experiment.traffic.variation.values)}
        metric_columns = {column.metric.name: column.name for source in self._sources for column in source.columns}
        return EntryLayout(self.query, sorted(variations), metric_columns)

    def tasks_for(self, call_count: int) -> Iterator[EntryTask]:
        """Yield a task for each slice of a part of the snapshot that has this many calls."""
        slice_count = call_count // CALLS_PER_SLICE + 1
        chunk_count = call_count // slice_count // CALLS_PER_CHUNK + 1
        control_route = (0, self.experiment.contract.window)  # it is counted only in the flag's overall metric window
        candidate_routes = product(range(1, len(self.query.variations)), self._windows)
        counted_routes = [control_route, *candidate_routes]
        compute = EntryComputer(self.query.in_column_order, self._reading_converter, self._windows, counted_routes)

        for remainder in range(slice_count):
            yield EntryTask(
                layout=self.layout,
                units=UnitSlice(remainder, slice_count, self.query.only, chunk_count, range(chunk_count)),
                calls=self._call_converter,
                readings=self._reading_converter,
                compute=compute,
                chunk_bytes=self._estimate_bytes(call_count // slice_count // chunk_count + 1),
                histories=self.histories,
                store=self.store,
            )

    def _estimate_bytes(self, call_count: int) -> int:
        """Return the size of some calls in the scratch files, with their share of the flag's other events."""
        survey = self.experiment.survey
        event_count = sum(sum(counts.by_day.values()) for counts in survey.events.values())
        reading_count = call_count * event_count // max(sum(survey.part_calls), 1)
        call_bytes = estimate_bytes(self._call_converter.schema, call_count)
        return call_bytes + estimate_bytes(self._reading_converter.schema, reading_count)

    @cached_property
    def _call_converter(self) -> CallConverter:
        experiment = self.experiment
        return CallConverter(
            contract=experiment.contract,
            query=self.query.in_column_order,
            classifier=CallClassifier.of(experiment, self.query.variations, self.layout.variations),
            named_settings=experiment.traffic.settings,
            offline=self._offline,
            events_since=experiment.traffic.events_since,
            has_old_events=bool(experiment.traffic.unit.where(lambda name: name is None).any()),
        )

    @cached_property
    def _reading_converter(self) -> ReadingConverter:
        experiment = self.experiment
        return ReadingConverter(
            contract=experiment.contract,
            sources=self._sources,
            variations=self.layout.variations,
            offline=self._offline,
            events_since=experiment.traffic.events_since,
            findings=FindingBits(()) if self.query.unit else FindingBits.of(experiment),
            with_retries=self.query.with_ids,
        )

    @property
    def _offline(self) -> list[TimeSpan]:
        return [*map(TimeSpan._make, merge_ranges(self.experiment.spans_of_states(["offline"])))]

    @cached_property
    def _sources(self) -> list[MetricGroup]:
        """The metrics of the query's kind of unit, grouped by source. The first group reads the lake's events."""
        unit = self.query.unit
        metrics = {metric.name: metric for metric in self.experiment.contract.plain_metrics if metric.unit == unit}
        sources = group_by_source(metrics, self.experiment.contracts, self.query.flagless_events)
        unit_sources = [source for source in sources if source.unit == unit]
        events = next(
            (source for source in unit_sources if source.table is None), MetricGroup("events_source", unit, None, ())
        )
        return [events, *(source for source in unit_sources if source.table)]

    @cached_property
    def _windows(self) -> list[MetricWindow]:
        metric_windows = (column.metric.window for source in self._sources for column in source.columns)
        return sorted({self.experiment.contract.window, *metric_windows})
