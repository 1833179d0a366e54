"""Reads calls and readings from the lake once, and computes the entries for one subset (slice) of units at a time."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa

from contracts.flags import Metric, unit_kind
from contracts.windows import MetricWindow
from unit_metrics.population.call_counts import describe_calls
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.progress import Progress, RowProgress, no_progress
from unit_metrics.population.routes import reported_routes
from unit_metrics.population.slices import CALLS_PER_SLICE, SliceReader, drop_duplicates, slice_by_unit
from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.query.metrics import EventName, MetricColumn, MetricGroup, group_by_source
from unit_metrics.query.parallel_queries import run_queries_in_parallel
from unit_metrics.query.session import with_threads
from unit_metrics.query.templates import render
from unit_metrics.unit_values import answers
from unit_metrics.unit_values.eligibility import is_excluded_sql, matches_sql
from unit_metrics.unit_values.first_exposures import FirstExposures, count_members
from unit_metrics.unit_values.measuring import measure
from unit_metrics.unit_values.outages import OutageIntervals
from unit_metrics.unit_values.pairs import number_units

_BATCH_ROWS: Final = 250_000
_MAX_THREADS: Final = 4  # each thread holds the arrays of one slice

_SPANS: Final = pa.list_(pa.list_(pa.int64()))


@dataclass(frozen=True, slots=True)
class EntryQuery:
    """Which entries to read."""

    scopes: Mapping[str, Sequence[TimeSpan]]
    """The time spans of at most eight scopes, by name.

    A scope is a part of the release, such as the A/B test or the last day. A unit has one entry in each scope in which
    it was exposed.
    """
    variations: Sequence[str]
    """The compared variations; control is first."""
    unit: str | None = None
    """The attribute that names the unit, such as `customer_id`; None for the assigned unit."""
    attributes: Sequence[str] = ()
    ids: Sequence[str] = ()
    """Attributes with too many distinct values to keep as text. Entries store only their hashes."""
    segments: Sequence[str] = ()
    """Names in the `segments` of exposures; at most eight."""
    flagless_events: Collection[EventName] = ()
    """The events that may name no flag."""
    with_ids: bool = False
    """Whether entries have the ID of their unit, and the individual values of all per-call metrics."""
    only: str | None = None
    """If set, only the unit with this ID is read."""
    grows_until: int = ALL_TIME.until
    """From this time on, only events within a metric's `minimumWindow` count."""

    @property
    def scope_bits(self) -> Iterator[tuple[int, int]]:
        """Each time at which a scope begins or ends, with a bit mask of the scopes active just before it."""
        for time in sorted({time for spans in self.scopes.values() for span in spans for time in span}):
            lasts = (any(span.since < time <= span.until for span in spans) for spans in self.scopes.values())
            yield time, sum(1 << number for number, is_lasting in enumerate(lasts) if is_lasting)


@dataclass(frozen=True)
class EntryReader:
    """Reads the entries of one query."""

    connection: duckdb.DuckDBPyConnection
    history: ExperimentHistory
    query: EntryQuery
    progress: Progress = no_progress

    @cached_property
    def variations(self) -> list[str]:
        """The names of all variations. The column `variation` holds indexes into this list."""
        return sorted({*self.history.contract.variations, *filter(None, self.history.traffic.variation.values)})

    @property
    def columns(self) -> list[MetricColumn]:
        return [column for source in self._sources for column in source.columns]

    def read(self) -> Iterator[pa.Table]:
        """Yield the entries with their metrics, in at least one table."""
        scans = [render(f"population/{name}.sql", **self._template_variables) for name in ("calls", "readings")]
        meter = RowProgress(
            self.progress, "Reading events", 2 * self._call_count
        )  # there is about one outcome per call

        # Each scan runs in a thread of ours, and DuckDB's own threads get only the spare cores. Passing rows from one
        # thread to another takes 10% more CPU time.
        with with_threads(self.connection, lambda cores: cores - len(scans) + 1) as cores, ExitStack() as stack:

            def scan(query: str, cursor: duckdb.DuckDBPyConnection) -> SliceReader:
                return stack.enter_context(slice_by_unit(meter.watch(self._stream(cursor, query)), self._slice_count))

            calls, readings = run_queries_in_parallel(self.connection, scan, scans)
            pool = ThreadPoolExecutor(min(cores, _MAX_THREADS))
            stack.callback(pool.shutdown, cancel_futures=True)
            reduced = pool.map(lambda number: self._reduce(calls(number), readings(number)), range(self._slice_count))
            for number, entries in enumerate(reduced, 1):
                self.progress("Measuring units", number / self._slice_count)
                yield entries

    def _reduce(self, all_calls: pa.Table, all_readings: pa.Table) -> pa.Table:
        """Return the entries of some units, given all their rows."""
        window = max(window.maximum for window in self._windows)
        grows_until = self.query.grows_until
        calls, readings = number_units(
            drop_duplicates(all_calls, ["time", "variation"], window),
            drop_duplicates(all_readings, ["arrival", "checksum"], window),
        )
        aftermaths = OutageIntervals.of(calls.unit, calls["time"], calls["is_offline"])
        calls = calls.without(calls["is_offline"])
        readings = readings.without(aftermaths.contain(readings.unit, readings["time"]))

        entering = FirstExposures.among(calls)
        columns = describe_calls(entering, self._windows, self._routes_and_windows, grows_until)
        columns |= measure(
            entering, readings, self._sources, window, grows_until=grows_until, with_calls=self.query.with_ids
        )
        if self.query.unit:
            columns["members"] = count_members(entering)
        if self.query.only:
            spans = np.column_stack([aftermaths.since, aftermaths.until]).tolist()
            columns["aftermaths"] = pa.array([spans] * len(entering.rows), _SPANS)
        return pa.table(columns)

    def _stream(self, connection: duckdb.DuckDBPyConnection, query: str) -> pa.RecordBatchReader:
        connection.register("reported_routes", self._routes)
        return connection.sql(query).to_arrow_reader(_BATCH_ROWS)

    @cached_property
    def _routes(self) -> pa.Table:
        return reported_routes(self.history, self.query.variations, self.variations)

    @property
    def _call_count(self) -> int:
        return 0 if self.query.only else int(self.history.traffic.calls.sum())

    @property
    def _slice_count(self) -> int:
        return self._call_count // CALLS_PER_SLICE + 1

    @cached_property
    def _sources(self) -> list[MetricGroup]:
        """The metrics of the query's kind of unit, grouped by source. The first group reads the lake's events."""
        unit = self.query.unit
        metrics = {
            metric.name: metric
            for metric in self.history.contract.all_metrics
            if isinstance(metric, Metric) and metric.unit == unit
        }
        sources = group_by_source(
            metrics, [version.contract for version in self.history.versions], self.query.flagless_events
        )
        unit_sources = [source for source in sources if source.unit == unit]
        events = next(
            (source for source in unit_sources if source.table is None), MetricGroup("events_source", unit, None, ())
        )
        return [events, *(source for source in unit_sources if source.table)]

    @cached_property
    def _windows(self) -> list[MetricWindow]:
        return sorted({self.history.contract.window, *(column.metric.window for column in self.columns)})

    @cached_property
    def _routes_and_windows(self) -> list[tuple[int, MetricWindow]]:
        """The variation index and the metric window of each `ran_…` column, which says how often a route ran.

        Control's route is counted only in the flag's overall metric window.
        """
        return [(0, self.history.contract.window), *product(range(1, len(self.query.variations)), self._windows)]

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
            "variations": self.variations,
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
