"""The view `units_<flag key>`: units by epoch, and their metrics as they are defined today.

`unit_metrics.views.epoch_entries` computes the entries, with only the metrics that a query reads.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Final

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, Duration, Instant
from contracts.flags import Contract, Metric
from contracts.wire.columns import TIMESTAMP
from sinks.formats.arrays import DictionaryColumn
from sinks.time_selection import TimeSelection
from unit_metrics.experiments.stored_fields import find_stored_since
from unit_metrics.experiments.traffic import TrafficQuery
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.lake.connection import connect_to_snapshot
from unit_metrics.lake.flag_views import metric_columns, view_name
from unit_metrics.lake.lazy import dataset_by_experiment
from unit_metrics.lake.metrics import EventName, MetricColumn, MetricGroup, group_by_source, is_stored_in_facts
from unit_metrics.rows.epoch_rows import EpochConverter, spans_of_tests
from unit_metrics.rows.profiles import decode_attributes
from unit_metrics.rows.reading_rows import ReadingConverter
from unit_metrics.tasks.engine import LocalEngine
from unit_metrics.tasks.progress import Progress, report_each
from unit_metrics.tasks.reader import LakePart, SnapshotReader
from unit_metrics.views.epoch_entries import EpochTask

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
_TABLE_END: Final = "SELECT coalesce(epoch_us(max(event_time)), 0) FROM {} WHERE event_time <= now()"


def create_unit_views(connection: duckdb.DuckDBPyConnection, lake: LakePart, progress: Progress) -> None:
    """Create the view of each flag. A query of a view reads the connection's snapshot again."""
    for flag_key, versions in lake.snapshot.versions_by_flag.items():
        view = _UnitView(lake, flag_key, versions, progress)
        rows = dataset_by_experiment(view.schema, (version.experiment_key for version in versions), view.read)
        connection.from_arrow(rows).create_view(view_name("units", flag_key))


@dataclass(frozen=True)
class _UnitView:
    """The view of one flag."""

    lake: LakePart
    flag_key: str
    versions: Sequence[Contract]
    progress: Progress

    @cached_property
    def schema(self) -> pa.Schema:
        return pa.schema(_FIRST_COLUMNS | dict.fromkeys(self._metrics, pa.float64()) | _LAST_COLUMNS)

    def read(self, keys: Sequence[str | None], names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of some experiments."""
        tests = spans_of_tests([contract for contract in self.versions if contract.experiment_key in keys])
        if not any(tests.values()):
            return

        flag = replace(self.lake, snapshot=self.lake.snapshot.of_flag(self.flag_key), checkpoints=None)
        with SnapshotReader.open(flag, LocalEngine, selection=self._select_days(tests)) as divided:
            reader = divided.undivided if self._joins_units or divided.has_row_versions() else divided
            metrics = {title: metric for title, metric in self._metrics.items() if title in names}
            sources = group_by_source(metrics, self.versions, self._flagless_events(reader))
            task = self._plan_task(reader, sources, tests, names)
            stored_since = find_stored_since(reader, self.versions, metrics)
            table_ends = _read_table_ends(reader.whole, sources)

            for part in report_each(reader.stream(task), len(reader.parts), self.progress, "Reading events"):
                entries = part
                for unit in task.calls.owners:
                    converter = replace(task.readings, sources=[source for source in sources if source.unit == unit])
                    [entries] = reader.map(partial(task.measure_owners, entries, converter))

                rows = self._describe(entries, task.calls)
                for source in sources:
                    known_until = table_ends[source.table] if source.table else rows["known_until"]
                    rows |= {column.title: _due_values(entries, column, known_until, task) for column in source.columns}
                for title, since in stored_since.items():
                    rows[title] = pc.if_else(entries["time"].to_numpy() < since, None, rows[title])
                yield from pa.table(rows).select(names).cast(pa.schema(map(self.schema.field, names))).to_batches()

    @cached_property
    def _metrics(self) -> Mapping[str, Metric]:
        """The metrics by column. The newest version that has a metric defines it."""
        metrics = {metric.name: metric for contract in self.versions for metric in contract.plain_metrics}
        return {column: metrics[name] for name, column in metric_columns(metrics).items()}

    @property
    def _joins_units(self) -> bool:
        """Whether a metric is about customers or traces, whose exposures may be of any unit and any day."""
        return any(metric.unit or (metric.table and metric.table.traces_of) for metric in self._metrics.values())

    @property
    def _longest_window(self) -> Duration:
        """The longest window of the metrics that read events; 0 without such a metric."""
        return max((metric.window_us for metric in self._metrics.values() if not metric.table), default=0)

    def _select_days(self, tests: Mapping[str, Sequence[TimeSpan]]) -> TimeSelection | None:
        """Return the days of these tests and their metric windows; None if any day may count."""
        spans = set[TimeSpan]().union(*tests.values())
        if self._joins_units or ALL_TIME in spans:
            return None
        window = max((metric.window_us for metric in self._metrics.values()), default=DAY)
        return TimeSelection([(since - DAY, until + window) for since, until in spans], with_later_versions=True)

    def _flagless_events(self, reader: SnapshotReader) -> Collection[EventName]:
        """Return the events that have come without a flag. A read of earlier checkpoints leaves their rows out."""
        names = {name for manifest in self.lake.snapshot.manifests for name in manifest.deleted_names}
        if self.lake.checkpoints is None:
            names.update(reader.metadata.sql(_FLAGLESS_EVENT_NAMES).fetchall())
        return names

    def _plan_task(
        self,
        reader: SnapshotReader,
        sources: Sequence[MetricGroup],
        tests: Mapping[str, Sequence[TimeSpan]],
        names: Sequence[str],
    ) -> EpochTask:
        snapshot = reader.whole.snapshot
        events_since = TrafficQuery.of(reader.metadata, self.flag_key, ()).events_since
        variations = sorted({name for contract in self.versions for name in contract.variations})
        owners = sorted({source.unit for source in sources if source.unit})
        calls = EpochConverter(
            versions=self.versions,
            variations=variations,
            tests=tests,
            texts=[name for name in ("unit_id", "attributes") if name in names or owners],
            owners=owners,
            stored_metrics=sources[0].columns if events_since else (),
            checkpoints=self.lake.checkpoints,
        )
        own_sources = [source for source in sources if not source.unit]
        return EpochTask(
            calls=calls,
            readings=ReadingConverter(self.versions[-1], own_sources, variations, (), events_since),
            epochs=np.array([snapshot.epochs[contract.version] for contract in self.versions]),
            fact_window=snapshot.fact_window,
            longest_window=self._longest_window or snapshot.fact_window,
        )

    def _describe(self, entries: pa.Table, calls: EpochConverter) -> dict[str, Any]:
        """Return the view's columns, except for the metrics."""
        contract = DictionaryColumn(entries["version"].to_numpy(), self.versions)
        is_fact = entries["is_fact"].to_numpy()

        # After a move to fewer partitions, the remaining partitions have the units of the removed partitions.
        watermarks = {manifest.partition: manifest.watermark for manifest in self.lake.snapshot.manifests}
        slowest = min(filter(None, watermarks.values()), default=0)
        partition = DictionaryColumn.encode(entries["partition"])
        watermark = partition.map_to_integers(lambda number: watermarks.get(number) or slowest)
        # A metric may outlast its fact, because of `factWindow`.
        metrics_known_until = np.minimum(entries["time"].to_numpy() + self._longest_window, watermark)
        known_until = np.where(is_fact, np.maximum(entries["window_end"].to_numpy(), metrics_known_until), watermark)

        rows = {name: entries[name] for name in _FIRST_COLUMNS | _LAST_COLUMNS if name in entries.column_names}
        if "attributes" in rows:
            rows["attributes"] = decode_attributes(entries["attributes"].combine_chunks(), None)
        return rows | {
            "epoch": contract.map_to_integers(lambda contract: self.lake.snapshot.epochs[contract.version]),
            "experiment_key": contract.map_to_strings(lambda contract: contract.experiment_key),
            "variation": pa.array(calls.variations).take(entries["variation"]),
            "window_start": entries["time"],
            "checkpoint": pa.array(entries["checkpoint"].to_numpy(), mask=~is_fact),
            "known_until": pa.array(known_until, mask=known_until == 0),
        }


def _read_table_ends(lake: LakePart, sources: Sequence[MetricGroup]) -> dict[str, int]:
    """Return the time of each warehouse table's newest row, which may be from last night; 0 if it is unreadable."""
    tables = {source.table for source in sources if source.table}
    if not tables:
        return {}
    with closing(connect_to_snapshot(lake)) as connection:
        return {table: connection.sql(_TABLE_END.format(table)).fetchall()[0][0] for table in tables}


def _due_values(entries: pa.Table, column: MetricColumn, known_until: pa.Array | Instant, task: EpochTask) -> pa.Array:
    """Return a metric, with null until its (minimum) window has ended, because early outcomes are a biased sample."""
    metric = column.metric
    entered_at = entries["time"].to_numpy()
    values = entries[column.name].to_numpy()
    is_due = entered_at + metric.window.minimum <= np.asarray(known_until)

    lacks_events = entered_at < task.readings.events_since
    if lacks_events.any() and not metric.table:
        contract = DictionaryColumn(entries["version"].to_numpy(), task.calls.versions)
        is_stored = contract.where(partial(is_stored_in_facts, metric)) & (not column.is_by_unit)
        is_due &= ~lacks_events | is_stored
        if is_stored.any():
            stored = entries[f"stored_{column.name}"].fill_null(pa.scalar(metric.missing, pa.float64()))
            values = np.where(lacks_events, stored.to_numpy(), values)
    return pa.array(values, mask=~is_due | np.isnan(values))
