"""Plans the tasks that read entries. Each task reads one slice of the units.

A slice is a part of the snapshot, which has whole partitions. A part with too many calls is divided further by the hash
of the unit. Each of its slices then scans the whole part, so a large flag is read fastest from many partitions.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from typing import Final, NamedTuple

import duckdb
import numpy as np
import pyarrow as pa

from contracts.errors import StorageUnavailable
from contracts.flags import Metric, unit_kind
from contracts.windows import MetricWindow
from unit_metrics.population.call_counts import describe_calls
from unit_metrics.population.chunks import CALLS_PER_CHUNK, chunk_by_unit, drop_duplicates
from unit_metrics.population.entries import EntryLayout, EntryTable, into_blocks
from unit_metrics.population.entry_query import EntryQuery
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.routes import reported_routes
from unit_metrics.query.metrics import MetricGroup, group_by_source
from unit_metrics.query.templates import render
from unit_metrics.tasks.scratch import ScratchBlocks
from unit_metrics.unit_values import answers
from unit_metrics.unit_values.eligibility import is_excluded_sql, matches_sql
from unit_metrics.unit_values.first_exposures import FirstExposures, count_members
from unit_metrics.unit_values.measuring import measure
from unit_metrics.unit_values.outages import OutageIntervals
from unit_metrics.unit_values.pairs import number_units
from unit_metrics.warehouse.views import errors_by_metric

CALLS_PER_SLICE: Final = 8_000_000
"""The events of this many calls take 1 GB in the scratch file of a running task."""

_BATCH_ROWS: Final = 250_000

_SPANS: Final = pa.list_(pa.list_(pa.int64()))


class HashSlice(NamedTuple):
    """The units whose hash leaves this remainder when it is divided by `divisor`."""

    remainder: int
    divisor: int


@dataclass(frozen=True)
class EntryTask:
    """Reads the entries of one slice of the units, when it is called with a connection."""

    layout: EntryLayout
    sources: Sequence[MetricGroup]
    windows: Sequence[MetricWindow]
    counted_routes: Sequence[tuple[int, MetricWindow]]
    """The variation index and the metric window of each `ran_…` column, which says how often a route ran."""
    reported_routes: pa.Table
    calls_sql: str
    readings_sql: str
    chunk_count: int

    def __call__(self, connection: duckdb.DuckDBPyConnection) -> ScratchBlocks[EntryTable]:
        connection.register("reported_routes", self.reported_routes)

        def scan(query: str) -> pa.RecordBatchReader:
            return connection.sql(query).to_arrow_reader(_BATCH_ROWS)

        with (
            chunk_by_unit(scan(self.calls_sql), self.chunk_count) as calls,
            chunk_by_unit(scan(self.readings_sql), self.chunk_count) as readings,
        ):
            self._check_tables_were_read(connection)
            chunks = (self._compute_entries(calls(number), readings(number)) for number in range(self.chunk_count))
            return ScratchBlocks(into_blocks(chunks, self.layout))

    def _check_tables_were_read(self, connection: duckdb.DuckDBPyConnection) -> None:
        """Raise StorageUnavailable if a table failed only in this task. The slice would seem to have no rows in it."""
        metrics = (column.metric for source in self.sources if source.table for column in source.columns)
        for metric, error in errors_by_metric(connection, metrics).items():
            if metric not in self.layout.query.unreadable_metrics:
                raise StorageUnavailable(f"the table of the metric {metric} was read only in part: {error}")

    def _compute_entries(self, all_calls: pa.Table, all_readings: pa.Table) -> pa.Table:
        """Return the entries of some units, given all their rows."""
        query = self.layout.query
        longest_window = max(window.maximum for window in self.windows)
        calls, readings = number_units(
            drop_duplicates(all_calls, ["time", "variation"], longest_window),
            drop_duplicates(all_readings, ["arrival", "checksum"], longest_window),
        )
        aftermaths = OutageIntervals.of(calls.unit, calls["time"], calls["is_offline"])
        calls = calls.without(calls["is_offline"])
        readings = readings.without(aftermaths.contain(readings.unit, readings["time"]))

        entering = FirstExposures.among(calls)
        columns = describe_calls(entering, self.windows, self.counted_routes, query.grows_until)
        columns |= measure(
            entering, readings, self.sources, longest_window, grows_until=query.grows_until, with_calls=query.with_ids
        )
        if query.unit:
            columns["members"] = count_members(entering)
        if query.only:
            spans = np.column_stack([aftermaths.since, aftermaths.until]).tolist()
            columns["aftermaths"] = pa.array([spans] * len(entering.rows), _SPANS)
        return pa.table(columns)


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
        control_route = (0, self.history.contract.window)  # it is counted only in the flag's overall metric window
        candidate_routes = product(range(1, len(self.query.variations)), self._windows)
        counted_routes = [control_route, *candidate_routes]

        for remainder in range(slice_count):
            variables = self._template_variables | {"slice": HashSlice(remainder, slice_count)}
            yield EntryTask(
                layout=self.layout,
                sources=self._sources,
                windows=self._windows,
                counted_routes=counted_routes,
                reported_routes=self._reported_routes,
                calls_sql=render("population/calls.sql", **variables),
                readings_sql=render("population/readings.sql", **variables),
                chunk_count=call_count // slice_count // CALLS_PER_CHUNK + 1,
            )

    @cached_property
    def _reported_routes(self) -> pa.Table:
        return reported_routes(self.history, self.query.variations, self.layout.variations)

    @cached_property
    def _sources(self) -> list[MetricGroup]:
        """The metrics of the query's kind of unit, grouped by source. The first group reads the lake's events."""
        unit = self.query.unit
        metrics = {
            metric.name: metric
            for metric in self.history.contract.all_metrics
            if isinstance(metric, Metric) and metric.unit == unit
        }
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

    @cached_property
    def _template_variables(self) -> dict[str, object]:
        contract = self.history.contract
        traffic = self.history.traffic
        named_units = filter(None, traffic.unit.values)
        return {
            "query": self.query,
            "contract": contract,
            "is_excluded": is_excluded_sql(contract),
            "fact_has_excluded_value": matches_sql(contract.excluded_values, "map_entries(facts.attributes)"),
            "variations": self.layout.variations,
            "sources": self._sources,
            "answers": answers,
            "compared_faults": answers.faults_without_metric(contract),
            "offline": self.history.spans_of_states(["offline"]),
            "other_units": sorted(name for name in named_units if contract.unit not in {None, unit_kind(name)}),
            "has_old_events": traffic.unit.where(lambda name: name is None).any(),
            "settings": traffic.settings,
            "has_evaluations": traffic.is_evaluation.any(),
            "events_since": traffic.events_since,
        }
