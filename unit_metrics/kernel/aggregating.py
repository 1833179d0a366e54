"""Aggregates readings into the value of a metric.

Facts aggregate groups of readings, and readouts and rollback rules aggregate ranges of consecutive readings. The same
aggregates are also available as SQL.
"""

import numpy as np
import numpy.typing as npt

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import AggregateReduction, aggregate_traits
from sinks.formats.arrays import Integers

Numbers = npt.NDArray[np.float64]


def aggregate_groups(metric: Metric, values: Numbers, group: Integers, sizes: npt.NDArray[np.integer]) -> Numbers:
    """Return the metric of each group; NaN without readings. `sizes` is the number of readings per group.

    If the aggregate `is_ordered`, the readings of a group must be in order of time.
    """
    if metric.per_call:
        values = as_counted(metric, values)
    reduced = aggregate_traits(metric.aggregate).reduction.of_groups(values, group, sizes)
    return np.where(sizes > 0, as_counted(metric, reduced), np.nan)


def aggregate_ranges(metric: Metric, values: Numbers, start: Integers, stop: Integers) -> Numbers:
    """Return the metric of each range of readings, which are in order of time; NaN for an empty range."""
    reduced = _reduce_ranges(aggregate_traits(metric.aggregate).reduction, values, start, stop)
    return np.where(stop > start, as_counted(metric, reduced), np.nan)


def sum_ranges(values: Numbers, start: Integers, stop: Integers) -> Numbers:
    """Return the sum of each range of readings; NaN for an empty range."""
    return _reduce_ranges(aggregate_traits("sum").reduction, values, start, stop)


def aggregate_sql(metric: Metric, column: str) -> str:
    """Return the metric of a column of readings, in rows that have `event_time` and `checksum`."""
    if metric.per_call:
        return f"avg({as_counted_sql(metric, column)})"
    return as_counted_sql(metric, aggregate_traits(metric.aggregate).reduction.sql.format(value=column))


def as_counted(metric: Metric, values: Numbers) -> Numbers:
    """Return values as the metric counts them. A proportion clips them to the range from 0 to 1."""
    if aggregate_traits(metric.aggregate).is_boolean:
        return (values > 0).astype(float)
    return values.clip(0, 1) if metric.kind == "proportion" else values


def as_counted_sql(metric: Metric, value: str) -> str:
    if aggregate_traits(metric.aggregate).is_boolean:
        return f"({value} > 0)::DOUBLE"
    if metric.kind == "proportion":  # DuckDB's `greatest` would turn NULL into 0
        return f"CASE WHEN {value} < 0 THEN 0 WHEN {value} > 1 THEN 1 ELSE {value} END"
    return value


def may_be_share(metric: Metric | RatioMetric) -> bool:
    """Return whether a metric could be a mean of booleans, which is shown as a percentage."""
    is_plain_mean = isinstance(metric, Metric) and metric.kind == "mean" and metric.aggregate not in {"sum", "count"}
    return is_plain_mean and not metric.measured_in


def are_shares(values: Numbers) -> bool:
    """Return whether units' values look like means of booleans: they are from 0 to 1, and some are 1."""
    known = values[~np.isnan(values)]
    return bool(len(known) and known.min() >= 0 and known.max() == 1)


def _reduce_ranges(reduction: AggregateReduction, values: Numbers, start: Integers, stop: Integers) -> Numbers:
    filled = np.flatnonzero(stop > start)
    result = np.full(len(start), np.nan)
    result[filled] = reduction.of_ranges(values, start[filled], stop[filled])
    return result
