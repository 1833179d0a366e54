"""Which events count for a metric, and their values: in Arrow for the rules, and in SQL for their queries. Pure."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import Metric
from signals.statistics.windows import Floats
from sinks.formats.arrays import Booleans, Coded, Integers, entries, meet
from sinks.query.conditions import meets
from sinks.query.sql_text import literal


def readings(metric: Metric, events: pa.Table) -> tuple[Integers, Floats]:
    """Return the rows of the events that have a value for a metric, and these values."""
    is_read = np.asarray(pc.equal(events["kind"], "outcome")) & Coded.of(events["event"]).where(metric.event.__eq__)
    is_read &= meet(metric.where, events)
    if metric.field is None:
        rows = np.flatnonzero(is_read)
        return rows, np.ones(len(rows))

    names, values, row = entries(events["values"])
    is_field = Coded.of(names).where(metric.field.__eq__) & is_read[row]
    rows = row[is_field]
    if metric.aggregate == "count":
        return rows, np.ones(len(rows))
    return rows, values.to_numpy()[is_field]


def is_in_window(metric: Metric, age: Integers) -> Booleans:
    """Return which events count for a metric, given how long after their unit's entry they happened, in µs."""
    return (age >= metric.least_age) & (age < metric.window_us)


def is_read_sql(metric: Metric) -> str:
    """Return whether a metric reads an event, in SQL."""
    is_named = f"event = {literal(metric.event)}"
    return f"{is_named} AND {meets(metric)}" if metric.where else is_named


def reading_sql(metric: Metric) -> str:
    """Return the value that an event has for a metric, in SQL."""
    if metric.field is None:
        return "1"
    value = f"values[{literal(metric.field)}]"
    return f"CASE WHEN {value} IS NOT NULL THEN 1 END" if metric.aggregate == "count" else value


def is_in_window_sql(metric: Metric, entry: str) -> str:
    """Return whether an event counts for a unit that entered at the time in a column, in SQL."""
    has_not_ended = f"event_time < {entry} + INTERVAL {metric.window_us // 1_000_000} SECOND"
    if not metric.after_us:
        return has_not_ended
    return f"event_time >= {entry} + INTERVAL {metric.after_us // 1_000_000} SECOND AND {has_not_ended}"
