"""Reads the tables of the warehouse that a rollback rule's metric names."""

import numpy as np

from contracts.durations import Instant
from contracts.flags import Metric, RatioMetric
from signals.unit_values.observations import EventArrays, concatenate
from signals.unit_values.observing import observe_table
from unit_metrics.kernel.arrays import NEVER


def add_table_rows(
    lake: str, metric: Metric | RatioMetric, events: EventArrays, now: Instant
) -> tuple[EventArrays, int]:
    """Add the table rows of the exposed units to the events; also return the time up to which all tables are complete.

    Raises UnreadableTable.
    """
    from unit_metrics.lake.warehouse_rows import read_table_rows  # noqa: PLC0415 - importing DuckDB slows a worker's start

    exposures = events.at(events.is_exposure)
    parts = [events]
    known_until = NEVER
    for number, part in enumerate(metric.parts):
        if part.table is None:
            continue
        newest = 0
        for batch in read_table_rows(part.table, part.field, lake, part.where):
            rows = observe_table(part, batch, exposures)
            rows.label[:] = number
            newest = int(rows.time[rows.time <= now].max(initial=newest))  # the table may be from last night
            parts.append(rows.at(np.isin(rows.unit, exposures.unit)))
        known_until = min(known_until, newest)
    return concatenate(parts), known_until
