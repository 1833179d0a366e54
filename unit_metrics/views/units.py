"""The view `units_<flag key>`: units by epoch, and their metrics as they are defined today.

Facts serve as a cache. A window is computed from its events if it has no fact, if a metric was changed since, or if
its fact lacks some events: late events, or events without a flag.

A query computes a few partitions at a time, which limits its memory.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple

import duckdb
import pyarrow as pa

from contracts.columns import TIMESTAMP
from contracts.durations import DAY
from contracts.flags import Contract, Metric
from contracts.times import MAX_TIME, to_datetime
from sinks.query_streams import stream_batches
from sinks.sql_text import quote_identifier
from sinks.time_selection import TimeSelection
from unit_metrics.kernel.eligibility import matches_sql
from unit_metrics.lake.batches import BATCH_ROWS
from unit_metrics.lake.connection import connect_to_snapshot
from unit_metrics.lake.flag_views import metric_columns, view_name
from unit_metrics.lake.lazy import dataset_by_experiment
from unit_metrics.lake.metrics import EventName, group_by_source
from unit_metrics.lake.templates import render
from unit_metrics.tasks.engine import LocalEngine
from unit_metrics.tasks.reader import ROWS_PER_SQL_PART, LakePart, SnapshotReader

_FIRST_COLUMNS: Final = {
    "epoch": pa.int64(),
    "unit_id": pa.string(),
    "variation": pa.string(),
    "window_start": TIMESTAMP,
    "answered": pa.bool_(),
}
_LAST_COLUMNS: Final = {
    **dict.fromkeys(["fallback", "failed", "route_drift", "crossover", "variation_mismatch"], pa.bool_()),
    "attributes": pa.map_(pa.string(), pa.string()),
    "partition": pa.int32(),
    "checkpoint": pa.int64(),
    "known_until": TIMESTAMP,
    "experiment_key": pa.string(),
}

_FLAGLESS_EVENT_NAMES: Final = (
    "SELECT DISTINCT kind, CASE kind WHEN 'guardrail' THEN guardrail ELSE event END FROM unit_events"
)


class _Experiment(NamedTuple):
    """An experiment as its newest flag file describes it. As in readouts, that also applies to its earlier units."""

    key: str | None
    versions: list[str]
    tests: list[tuple[int, int]] | None
    """The spans of the state `ab`, in µs; None if the file has no states. A restart drops the earlier spans."""
    is_excluded: str | None
    """The SQL for whether an attribute excludes a window. Facts do not keep the `segments` of their exposures."""


def create_unit_views(connection: duckdb.DuckDBPyConnection, lake: LakePart) -> None:
    """Create the view of each flag. A query of a view reads the connection's snapshot again."""
    for flag_key, versions in lake.snapshot.versions_by_flag.items():
        view = _UnitView(lake, flag_key, versions)
        rows = dataset_by_experiment(view.schema, (version.experiment_key for version in versions), view.read)
        connection.from_arrow(rows).create_view(view_name("units", flag_key))


@dataclass(frozen=True)
class _UnitView:
    """The view of one flag."""

    lake: LakePart
    flag_key: str
    versions: Sequence[Contract]

    @cached_property
    def schema(self) -> pa.Schema:
        return pa.schema(_FIRST_COLUMNS | dict.fromkeys(self._metrics, pa.float64()) | _LAST_COLUMNS)

    def read(self, keys: Sequence[str | None], names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of some experiments."""
        wanted = [experiment for experiment in _experiments(self.versions) if experiment.key in keys]
        if not wanted:
            return

        flag = replace(self.lake, snapshot=self.lake.snapshot.of_flag(self.flag_key))
        selection = self._select_days(wanted)
        schema = pa.schema(map(self.schema.field, names))
        with SnapshotReader.open(flag, LocalEngine, selection=selection, rows_per_part=ROWS_PER_SQL_PART) as reader:
            query = self._query(wanted, self._flagless_events(reader))
            is_divisible = not (self._joins_units or reader.has_row_versions())
            parts = reader.parts if is_divisible else [reader.whole]

            for part in parts:
                with closing(connect_to_snapshot(part.select(None))) as connection:
                    rows = connection.sql(query).select(*map(quote_identifier, names))
                    yield from (batch.cast(schema) for batch in stream_batches(rows, BATCH_ROWS))

    @cached_property
    def _metrics(self) -> Mapping[str, Metric]:
        """The metrics by column. The newest version that has a metric defines it."""
        metrics = {metric.name: metric for contract in self.versions for metric in contract.plain_metrics}
        return {column: metrics[name] for name, column in metric_columns(metrics).items()}

    @property
    def _joins_units(self) -> bool:
        """Whether a metric is about customers or traces, whose exposures may be of any unit and any day."""
        return any(metric.unit or (metric.table and metric.table.traces_of) for metric in self._metrics.values())

    def _select_days(self, wanted: Sequence[_Experiment]) -> TimeSelection | None:
        """Return the days of these experiments' tests and metric windows; None if any day may count."""
        if self._joins_units or any(experiment.tests is None for experiment in wanted):
            return None
        window = max((metric.window_us for metric in self._metrics.values()), default=DAY)
        spans = [(since - DAY, until + window) for since, until in _tests_of(wanted)]
        return TimeSelection(spans, with_later_versions=True)

    def _flagless_events(self, reader: SnapshotReader) -> Collection[EventName]:
        """Return the events that have come without a flag. A read of earlier checkpoints leaves their rows out."""
        names = {name for manifest in self.lake.snapshot.manifests for name in manifest.deleted_names}
        if self.lake.checkpoints is None:
            names.update(reader.metadata.sql(_FLAGLESS_EVENT_NAMES).fetchall())
        return names

    def _days_before_tests(self, wanted: Sequence[_Experiment]) -> list[str]:
        """Return the dates on which a window may have begun that was still open at the start of a test."""
        fact_window = max(contract.window_us for contract in self.versions)
        days = set[int]()
        for start, _ in _tests_of(wanted):
            first_day = (start - fact_window) // DAY
            days.update(range(first_day, start // DAY + 1))
        return [str(to_datetime(day * DAY).date()) for day in sorted(days)]

    def _query(self, wanted: Sequence[_Experiment], flagless_events: Collection[EventName]) -> str:
        sources = group_by_source(self._metrics, self.versions, flagless_events)
        keys = {experiment.key for experiment in wanted}
        by_title = {column.title: (column, source) for source in sources for column in source.columns}
        event_sources = [source for source in sources if source.columns and not source.table]
        return render(
            "lake/units.sql",
            flag_key=self.flag_key,
            sources=sources,
            columns=[by_title[title] for title in self._metrics],
            experiments=[*_experiments(self.versions)],
            days_before_tests=self._days_before_tests(wanted),
            skipped_versions=[version.version for version in self.versions if version.experiment_key not in keys],
            longest_window=max((source.window.maximum for source in event_sources), default=0),
        )


def _tests_of(experiments: Sequence[_Experiment]) -> list[tuple[int, int]]:
    return [test for experiment in experiments for test in experiment.tests or ()]


def _experiments(versions: Sequence[Contract]) -> Iterator[_Experiment]:
    newest_versions = {version.experiment_key: version for version in versions}
    for key, newest in newest_versions.items():
        states = pairwise([*newest.states, (None, MAX_TIME)])
        tests = [(since, until) for (state, since), (_, until) in states if state == "ab"]
        excluded = newest.excluded_values
        yield _Experiment(
            key=key,
            versions=[version.version for version in versions if version.experiment_key == key],
            tests=tests if newest.states else None,
            is_excluded=matches_sql(excluded, "map_entries(attributes)") if excluded else None,
        )
