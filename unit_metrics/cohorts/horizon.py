"""Finds the time range in which each metric's data is complete.

Earlier data was deleted by retention or was never stored, and data after the watermark may still arrive.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.durations import DAY, Instant
from contracts.flags import Metric
from sinks.formats.arrays import Integers
from sinks.snapshot import LakeSnapshot
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.silences import find_silences
from unit_metrics.experiments.stored_fields import UnstoredField, find_unstored_field
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.lake.metrics import EventName, is_stored_in_facts
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.warehouse_views import read_tables, relation_name
from unit_metrics.tasks.reader import SnapshotReader

_WATERMARKS: Final = "SELECT partition, coalesce(epoch_us(watermark), 0) FROM manifests"

_RETENTION: Final = "SELECT epoch_us(max(events_since)), epoch_us(max(facts_since)) FROM retention WHERE flag_key = ?"

_WEEKEND: Final = {2, 3}  # Saturday and Sunday, as days since 1970, modulo 7


class _TableRows(NamedTuple):
    """When the rows of a metric's warehouse table are from."""

    newest: Instant
    by_day: Mapping[int, int]
    """The number of rows on each day since 1970."""
    error: str | None
    """Why the table cannot be read."""


@dataclass(frozen=True, slots=True)
class DataHorizon:
    """The time range in which the data of a flag's metrics is complete."""

    by_partition: Integers
    """For each partition, the time up to which all its events are in the lake.

    An extra last element applies to partitions that no longer exist.
    """
    watermark: Instant
    """The watermark of the slowest partition. Windows that were closed early do not advance it."""
    by_table: Mapping[str, int]
    """The time of the newest row of each metric's table, which may be from last night."""
    table_errors: Mapping[str, str]
    """Why the tables of some metrics cannot be read."""
    events_since: Instant
    facts_since: Instant
    """Older events and facts were deleted because of their age."""
    flagless_events: Collection[EventName]
    """The events that have come without a flag."""
    missing_days: Mapping[str, Sequence[TimeSpan]]
    """For each metric with a window of over a day, the days on which its source has no rows."""
    unstored: Mapping[str, UnstoredField]
    """For each metric that reads a field which workers did not store at first."""

    @classmethod
    def read(cls, reader: SnapshotReader, experiment: FlagExperiment) -> Self:
        """Read the time limits from the manifests, and from the tables of the experiment's metrics."""
        connection = reader.metadata
        metrics = experiment.contract.plain_metrics
        tables: Mapping[str, _TableRows] = {}
        if table_metrics := [metric for metric in metrics if metric.table]:
            [tables] = reader.undivided.map(partial(_describe_tables, table_metrics), "Reading tables")

        [(events_since, facts_since)] = connection.execute(_RETENTION, [experiment.contract.flag_key]).fetchall()
        flagless = {name for name, counts in experiment.survey.events.items() if counts.flagless}
        long_metrics = [metric for metric in metrics if metric.window_us > DAY]
        return cls(
            by_partition=_complete_until(
                dict(connection.sql(_WATERMARKS).fetchall()), experiment, reader.flag.snapshot
            ),
            watermark=connection.sql("SELECT epoch_us(min(watermark)) FROM manifests").fetchall()[0][0] or 0,
            by_table={name: rows.newest for name, rows in tables.items()},
            table_errors={name: rows.error for name, rows in tables.items() if rows.error},
            events_since=events_since or 0,
            facts_since=facts_since or 0,
            flagless_events=flagless.union(connection.sql("FROM source.deleted_names").fetchall()),
            missing_days={
                metric.name: _find_missing_days(_rows_by_day(metric, experiment, tables), experiment)
                for metric in long_metrics
            },
            unstored=_find_unstored_fields(reader, experiment),
        )

    def known_until(self, metric: Metric) -> Integers:
        """Return for each partition up to when a metric's rows are complete, in the form of `by_partition`."""
        return np.array([self.by_table[metric.name]]) if metric.table else self.by_partition

    def of_partitions(self, partitions: Integers) -> Integers:
        """Return up to when all events are in the lake for units in these partitions."""
        return self.by_partition.take(partitions, mode="clip")

    def complete_until(self, metric: Metric) -> Instant:
        """Return up to when a metric's rows are complete for all units."""
        return self.by_table[metric.name] if metric.table else int(self.by_partition.min())

    def known_since(self, metric: Metric, experiment: FlagExperiment) -> Instant:
        """Return the earliest entry time for which the lake has all that a metric reads."""
        unstored = self.unstored.get(metric.name)
        return max(self.kept_since(metric, experiment), unstored.until if unstored else 0)

    def kept_since(self, metric: Metric, experiment: FlagExperiment) -> Instant:
        """Return the earliest entry time for which retention has kept a metric's events, or facts with its value."""
        if metric.table:
            return self.events_since if metric.table.traces_of else 0
        if metric.per_call or metric.unit or metric.reads_any(self.flagless_events):
            return self.events_since

        ends_of_versions_without_metric = [
            version.used.until
            for version in experiment.versions
            if version.used and not is_stored_in_facts(metric, version.contract)
        ]
        return min(self.events_since, max(ends_of_versions_without_metric, default=0))


def _find_unstored_fields(reader: SnapshotReader, experiment: FlagExperiment) -> dict[str, UnstoredField]:
    used = {contract: span for contract, _, span in experiment.versions if span and span.until > experiment.span.since}
    metrics = experiment.contract.plain_metrics
    fields = {metric.name: find_unstored_field(reader, metric, used, experiment.test_span.until) for metric in metrics}
    return {name: field for name, field in fields.items() if field}


def _complete_until(watermarks: Mapping[int, int], experiment: FlagExperiment, flag: LakeSnapshot) -> Integers:
    """Return `DataHorizon.by_partition`, given the watermark of each partition and all files of the flag."""
    # After a move to fewer partitions, the remaining partitions have the units of the removed partitions.
    slowest = min(watermarks.values(), default=0)
    until: Integers = np.array(
        [watermarks.get(partition, slowest) for partition in range(max(watermarks, default=0) + 2)]
    )

    # A worker with --close-windows closes fact windows before the watermark reaches their end. The data of these
    # windows counts as complete, unless newer calls have arrived since.
    closed = () if experiment.lacks_latest_calls and flag.segments else experiment.survey.closed
    if closed and max(windows.last_call for windows in closed) >= experiment.traffic.last.max(initial=0):
        until = np.maximum(until, max(windows.last_end for windows in closed))

    # If the flag is still in the state `offline`, no rows after the start of that state count.
    outages = experiment.spans_of_states(["offline"])
    if outages and outages[-1].until == ALL_TIME.until:
        return np.minimum(until, outages[-1].since)
    return until


def _rows_by_day(metric: Metric, experiment: FlagExperiment, tables: Mapping[str, _TableRows]) -> Mapping[int, int]:
    """Return how many rows a metric's source has on each day since 1970. Guardrails are too rare to be counted."""
    if metric.table:
        return tables[metric.name].by_day
    events = experiment.survey.events_of(metric)
    return events.by_day if events and metric.reads == "outcome" else {}


def _find_missing_days(by_day: Mapping[int, int], experiment: FlagExperiment) -> list[TimeSpan]:
    """Return the days with traffic but without rows, if the source delivers daily. Empty weekends are ignored."""
    days, day_of_row = np.unique(experiment.traffic.first // DAY, return_inverse=True)
    calls = np.bincount(day_of_row, experiment.traffic.calls).astype(np.int64)
    rows = np.array([by_day.get(day, 0) for day in days.tolist()], np.int64)
    if not (rows[1:] * rows[:-1]).any():
        return []

    runs = [days[run].tolist() for run in find_silences(calls, rows) if run.start > 0]
    return [TimeSpan(run[0] * DAY, (run[-1] + 1) * DAY) for run in runs if not {day % 7 for day in run} <= _WEEKEND]


def _describe_tables(metrics: Sequence[Metric], records: LakeRecords) -> dict[str, _TableRows]:
    """Return when the rows of each metric's table are from. Rows with a time in the future do not count as newest."""
    errors = read_tables(records.connection, metrics)
    tables = {}
    for metric in metrics:
        rows = records.connection.sql(f"FROM {relation_name(metric)}")
        [(newest,)] = rows.filter("event_time <= now()").aggregate("epoch_us(max(event_time))").fetchall()
        by_day = rows.project(f"epoch_us(event_time) // {DAY} AS day").aggregate("day, count(*)").fetchall()
        tables[metric.name] = _TableRows(newest or 0, dict(by_day), errors.get(metric.name))
    return tables
