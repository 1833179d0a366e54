"""Finds the time range in which each metric's data is complete.

Earlier data was deleted by retention, and data after the watermark may still arrive.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Self

import duckdb
import numpy as np

from contracts.durations import DAY
from contracts.flags import Metric
from sinks.formats.arrays import Integers
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.silences import find_silences
from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.query.metrics import EventName, flagless_event_names_sql, has_same_definition
from unit_metrics.warehouse.views import read_tables, relation_name

_PARTITIONS: Final = """
    WITH closed AS (
        SELECT partition, max(window_end) AS until, max(last_exposure_at) AS last_call
        FROM source.facts
        WHERE flag_key = $flag_key
        GROUP BY partition
    )
    SELECT
        partition,
        -- After a move to fewer partitions, the remaining partitions have the units of the removed partitions.
        coalesce(epoch_us(if(seq IS NULL, (SELECT min(watermark) FROM manifests), watermark)), 0),
        coalesce(epoch_us(until), 0),
        coalesce(epoch_us(last_call), 0)
    FROM manifests
    FULL JOIN closed USING (partition)
"""

_DAYS: Final = f"""
    WITH delivered AS (
        SELECT event, event_time FROM unit_events
        UNION ALL
        SELECT event, event_time FROM events WHERE flag_key = $flag_key AND kind = 'outcome'
        UNION ALL
        SELECT event, event_time FROM unjoined WHERE flag_key = $flag_key AND kind = 'outcome'
        UNION ALL
        SELECT event, event_time FROM source.open_events WHERE flag_key = $flag_key AND kind = 'outcome'
    )
    SELECT event, epoch_us(event_time) // {DAY}, count(*) FROM delivered GROUP BY ALL
"""  # noqa: S608 - a number

_WEEKEND: Final = {2, 3}  # Saturday and Sunday, as days since 1970, modulo 7


@dataclass(frozen=True, slots=True)
class DataHorizon:
    """The time range in which the data of a flag's metrics is complete. Times are in µs."""

    by_partition: Integers
    """For each partition, the time up to which all its events are in the lake.

    An extra last element applies to partitions that no longer exist.
    """
    watermark: int
    """The watermark of the slowest partition. Windows that were closed early do not advance it."""
    by_table: Mapping[str, int]
    """The time of the newest row of each metric's table, which may be from last night."""
    table_errors: Mapping[str, str]
    """Why the tables of some metrics cannot be read."""
    events_since: int
    facts_since: int
    """Older events and facts were deleted because of their age."""
    flagless_events: Collection[EventName]
    """The events that have come without a flag."""
    missing_days: Mapping[str, Sequence[TimeSpan]]
    """For each metric with a window of over a day, the days on which its source has no rows."""

    @classmethod
    def read(cls, connection: duckdb.DuckDBPyConnection, history: ExperimentHistory) -> Self:
        """Read the time limits from the lake, and load the tables of the experiment's metrics."""
        flag_key = history.contract.flag_key
        metrics = [metric for metric in history.contract.all_metrics if isinstance(metric, Metric) and metric.table]
        unread = read_tables(connection, metrics)
        by_table = {metric.name: _newest_row(connection, metric) for metric in metrics}

        [(events_since, facts_since)] = connection.execute(
            "SELECT epoch_us(max(events_since)), epoch_us(max(facts_since)) FROM retention WHERE flag_key = ?",
            [flag_key],
        ).fetchall()
        by_unit = {*connection.sql(flagless_event_names_sql("unit_events")).fetchall()}
        return cls(
            by_partition=_complete_until(connection, history),
            watermark=connection.sql("SELECT epoch_us(min(watermark)) FROM manifests").fetchall()[0][0] or 0,
            by_table=by_table,
            table_errors=unread,
            events_since=events_since or 0,
            facts_since=facts_since or 0,
            flagless_events=by_unit,
            missing_days={name: _find_missing_days(rows, history) for name, rows in _rows_by_day(connection, history)},
        )

    def known_until(self, metric: Metric, partitions: Integers) -> Integers | int:
        """Return up to when a metric's rows are complete for units in these partitions."""
        if metric.table or self.by_partition.min() == self.by_partition.max():
            return self.complete_until(metric)
        return self.of_partitions(partitions)

    def of_partitions(self, partitions: Integers) -> Integers:
        """Return up to when all events are in the lake for units in these partitions."""
        return self.by_partition.take(partitions, mode="clip")

    def complete_until(self, metric: Metric) -> int:
        """Return up to when a metric's rows are complete for all units."""
        return self.by_table[metric.name] if metric.table else int(self.by_partition.min())

    def known_since(self, metric: Metric, history: ExperimentHistory) -> int:
        """Return the earliest entry time for which retention has kept a metric's events, or facts with its value."""
        if metric.table:
            return self.events_since if metric.table.traces_of else 0
        if metric.per_call or metric.unit or (metric.reads, metric.event) in self.flagless_events:
            return self.events_since

        ends_of_versions_without_metric = [
            version.used.until
            for version in history.versions
            if version.used and not any(has_same_definition(metric, stored) for stored in version.contract.fact_metrics)
        ]
        return min(self.events_since, max(ends_of_versions_without_metric, default=0))


def _complete_until(connection: duckdb.DuckDBPyConnection, history: ExperimentHistory) -> Integers:
    rows = connection.execute(_PARTITIONS, {"flag_key": history.contract.flag_key}).fetchall()
    partitions, watermarks, closed_until, last_calls = np.array(rows or [(0, 0, 0, 0)], np.int64).T
    until = np.full(partitions.max() + 2, watermarks.min())
    until[partitions] = watermarks

    # A worker with --close-windows closes metric windows before the watermark reaches their end. The data of these
    # windows counts as complete, unless newer calls have arrived since.
    if last_calls.max() >= history.traffic.last.max(initial=0):
        until = np.maximum(until, closed_until.max())

    # If the flag is still in the state `offline`, no rows after the start of that state count.
    outages = history.spans_of_states(["offline"])
    if outages and outages[-1].until == ALL_TIME.until:
        return np.minimum(until, outages[-1].since)
    return until


def _rows_by_day(
    connection: duckdb.DuckDBPyConnection, history: ExperimentHistory
) -> Iterator[tuple[str, dict[int, int]]]:
    """Yield each metric with a window of over a day, and how many rows its source has on each day since 1970."""
    metrics = [
        metric for metric in history.contract.all_metrics if isinstance(metric, Metric) and metric.window_us > DAY
    ]
    event_counts = []
    if any(metric.reads == "outcome" for metric in metrics):
        event_counts = connection.execute(_DAYS, {"flag_key": history.contract.flag_key}).fetchall()

    for metric in metrics:
        if metric.table:
            query = f"SELECT epoch_us(event_time) // {DAY}, count(*) FROM {relation_name(metric)} GROUP BY 1"  # noqa: S608 - our own name
            yield metric.name, dict(connection.sql(query).fetchall())
        elif metric.reads == "outcome":
            yield metric.name, {day: rows for event, day, rows in event_counts if event == metric.event}


def _find_missing_days(by_day: Mapping[int, int], history: ExperimentHistory) -> list[TimeSpan]:
    """Return the days with traffic but without rows, if the source delivers daily. Empty weekends are ignored."""
    days, day_of_row = np.unique(history.traffic.first // DAY, return_inverse=True)
    calls = np.bincount(day_of_row, history.traffic.calls).astype(np.int64)
    rows = np.array([by_day.get(day, 0) for day in days.tolist()], np.int64)
    if not (rows[1:] * rows[:-1]).any():
        return []

    runs = [days[run].tolist() for run in find_silences(calls, rows) if run.start > 0]
    return [TimeSpan(run[0] * DAY, (run[-1] + 1) * DAY) for run in runs if not {day % 7 for day in run} <= _WEEKEND]


def _newest_row(connection: duckdb.DuckDBPyConnection, metric: Metric) -> int:
    query = f"SELECT epoch_us(max(event_time)) FROM {relation_name(metric)} WHERE event_time <= now()"  # noqa: S608 - our own name
    return connection.sql(query).fetchall()[0][0] or 0
