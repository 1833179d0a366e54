"""Reduces the weighted values of units to a `MetricSample`. Standard errors are clustered by unit."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import repeat
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.comparison import ControlAndCandidate, SummaryStats
from contracts.quantiles import WeightedDistribution
from readout.observed import MetricSample, SamplePair
from readout.statistics import RUNGS, quantile_bounds
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.traffic import TimeSpan
from unit_metrics.population.values import Floats, GroupValues

Rows = slice | Integers
"""Some units of a group."""

EVERY_UNIT: Final = slice(None)

_BLOCK_SIZE: Final = 2**15  # units whose intermediate results fit the processor's cache
_ERRORS: Final = np.array(RUNGS)


@dataclass(frozen=True)
class MetricSampler:
    """Computes the statistics of a metric in a cohort, for all of its units or for a subset."""

    cohort: Cohort
    values: ControlAndCandidate[GroupValues]
    quantile: float | None = None
    undiluted: ControlAndCandidate[float] | None = None
    """The observed quantiles that bound the quantiles of the pure routes, if calls ran other routes too."""

    def pair(self, rows: Sequence[Rows] = (EVERY_UNIT, EVERY_UNIT)) -> SamplePair:
        pair = self.cohort.map(sample_of, self.values, self.cohort.weights, repeat(self.quantile), rows)
        if self.undiluted is None:
            return pair
        bounds = self.cohort.map(sample_of, self.values, self.cohort.weights, self.undiluted, rows)
        return ControlAndCandidate(
            *(
                replace(sample, undiluted_limits=bound.quantile_limits)
                for sample, bound in zip(pair, bounds, strict=True)
            )
        )

    def without(self, spans: Sequence[TimeSpan]) -> "MetricSampler":
        """Leave out the units that entered in these spans."""
        copies = ControlAndCandidate(*(replace(values, is_due=values.is_due.copy()) for values in self.values))
        for group, values in zip(self.cohort.groups, copies, strict=True):
            for span in spans:
                values.is_due[group.rows_in(span)] = False
        return replace(self, values=copies)


@np.errstate(over="ignore", invalid="ignore")  # the comparison reports values that are too large
def sample_of(
    values: GroupValues, weights: Floats, quantile: float | None = None, rows: Rows = EVERY_UNIT
) -> MetricSample:
    """Return the mean, ratio or quantile of these rows."""
    parts = [sample_of(replace(part, is_due=values.is_due), weights, None, rows) for part in values.parts]
    weights = weights[rows]
    total = values.total[rows]
    is_due = values.is_due[rows] & (weights > 0)
    has_value = is_due & ~np.isnan(total)

    units = int(np.count_nonzero(is_due))
    is_read = is_due & values.has_rows[rows]
    read = int(np.count_nonzero(is_read))
    if not has_value.any():
        return MetricSample(None, units, read, 0.0, identified=values.identified, parts=parts)

    is_complete = bool(np.count_nonzero(has_value) == units)
    due_weight = _dot(weights, is_due) if read < units or not is_complete else 1.0
    sample = MetricSample(
        summary=None,
        units=units,
        units_with_rows=read,
        value_share=1.0 if is_complete else _dot(weights, has_value) / due_weight,
        units_with_zero=int(np.count_nonzero(is_read & (total == 0))),
        identified=values.identified,
        parts=parts,
    )
    if read < units and values.failures and values.failures.unanswered[rows].any():
        has_failed = is_due & ~is_read & (values.failures.unanswered[rows] > 0)
        is_unserved = has_failed & (values.failures.unanswered[rows] == values.failures.calls[rows])
        sample = replace(
            sample,
            failed_share=_dot(weights, has_failed) / due_weight,
            unserved_share=_dot(weights, is_unserved) / due_weight,
        )
    sample = _with_lacking(sample, values, rows, has_value, is_read)
    sample = _with_unreported(sample, values, rows, is_read)

    weights = _filter(weights, has_value)
    total = _filter(total, has_value)
    may_be_negative = bool(total.min() < 0)
    if quantile is None:
        size = None if values.size is None else _filter(values.size[rows], has_value)
        return replace(sample, summary=_mean(total, size, weights), may_be_negative=may_be_negative)

    if values.calls is None:
        ladder = _ladder(WeightedDistribution(total, weights), quantile, _effective_size(weights))
    else:
        distribution, independent = _distribution_of_calls(*_calls_of(values.calls, rows, has_value), weights, quantile)
        ladder = _ladder(distribution, quantile, independent)
        sample = replace(sample, effective_calls=round(independent, 1))
    summary = _quantile_summary(ladder, weights)
    return replace(sample, summary=summary, quantile_limits=ladder, may_be_negative=may_be_negative or ladder[0] < 0)


def share_of(is_yes: Booleans, weights: Floats) -> MetricSample:
    """Return the share of units for which something holds."""
    everyone = np.ones(len(is_yes), bool)
    return sample_of(GroupValues(everyone, is_yes, is_yes.astype(float)), weights)


def share_below(values: GroupValues, weights: Floats, limit: float) -> float | None:
    """Return the weighted share of units' or calls' values that are at most `limit`; None if there are no values."""
    has_value = values.is_due & (weights > 0) & ~np.isnan(values.total)
    if not has_value.any():
        return None
    compared = values.total[has_value]
    weights = weights[has_value]
    if values.calls is not None:
        compared, size = _calls_of(values.calls, EVERY_UNIT, has_value)
        weights = np.repeat(weights, size)
    return _dot(weights, compared <= limit) / float(weights.sum())


def _filter(column: Floats, is_kept: Booleans) -> Floats:
    return column if is_kept.all() else column[is_kept]


def _with_lacking(
    sample: MetricSample, values: GroupValues, rows: Rows, has_value: Booleans, is_read: Booleans
) -> MetricSample:
    """Return the sample with the share of events that lack the metric's field.

    The share is averaged over the units that have a value and at least one event.
    """
    if values.share_without_field is None or values.failures is None:
        return sample
    is_lacking = has_value & (values.share_without_field[rows] > 0)
    if not is_lacking.any():
        return sample

    shares = values.share_without_field[rows][is_lacking]
    unanswered, calls = (column[rows][is_lacking] for column in values.failures)
    units = int(np.count_nonzero(is_lacking | is_read))
    of_failures = np.minimum(shares, unanswered / np.maximum(calls, 1))
    return replace(
        sample, missing_field_share=_average(shares, units), excused_field_share=_average(of_failures, units)
    )


def _with_unreported(sample: MetricSample, values: GroupValues, rows: Rows, is_read: Booleans) -> MetricSample:
    """Return the sample with the share of answered calls that have no event, averaged over the units with events."""
    if values.reports is None:
        return sample
    has_returned = np.flatnonzero(is_read & (values.reports.answers[rows] > 1))
    if not len(has_returned):
        return sample

    events, answers = (column[rows].take(has_returned).astype(np.float32) for column in values.reports)
    excess = events / answers - 1
    return replace(
        sample,
        later_call_share=_average(1 - 1 / answers, sample.units_with_rows),
        missing_event_share=_average(np.maximum(-excess, 0), sample.units_with_rows),
        extra_event_share=_average(np.maximum(excess, 0), sample.units_with_rows),
    )


def _average(shares: npt.NDArray[np.floating], units: int) -> float:
    """Return the mean share over `units` units, given only the shares that are not 0."""
    return round(float(shares.sum(dtype=float)) / units, 6)


def _effective_size(weights: Floats) -> float:
    """Return Kish's effective sample size, which is the number of units if all weights are equal."""
    return float(weights.sum() ** 2 / _dot(weights, weights))


def _mean(total: Floats, size: Floats | None, weights: Floats) -> SummaryStats | None:
    """Return a weighted mean, or a ratio of two sums; None for a denominator of 0.

    The variance is that of the delta method: Deng, Knoblich and Lu, "Applying the delta method in metric analytics",
    arXiv 1803.06336.
    """
    denominator = float(weights.sum()) if size is None else _dot(weights, size)
    if not denominator:
        return None
    value = _dot(weights, total) / denominator
    if size is None and total.min() == total.max():
        value = float(total[0])  # exactly, so that equal constants do not differ by rounding

    squares = 0.0
    for start in range(0, len(total), _BLOCK_SIZE):
        block = slice(start, start + _BLOCK_SIZE)
        residuals = weights[block] * (total[block] - (value if size is None else value * size[block]))
        squares += _dot(residuals, residuals)
    squared_error = squares / denominator**2 * len(total) / max(len(total) - 1, 1)
    count = max(round(_effective_size(weights)), 1)
    return SummaryStats(count, *np.nan_to_num([value, squared_error * count]).tolist())


def _ladder(distribution: WeightedDistribution, quantile: float, effective_size: float) -> list[float]:
    """Return the order statistics that are the confidence limits of a quantile."""
    return [*distribution.limits(quantile, effective_size, _ERRORS).tolist()]


def _calls_of(calls: pa.ListArray, rows: Rows, has_value: Booleans) -> tuple[Floats, Integers]:
    """Return the values of the calls of the selected units that have a value, and each unit's number of calls."""
    units = np.arange(len(calls))[rows][has_value]
    offsets = calls.offsets.to_numpy()
    size = offsets[units + 1] - offsets[units]
    adjacent = calls.values.to_numpy()[offsets[units[0]] : offsets[units[-1] + 1]]  # a view, not a copy
    return adjacent if len(adjacent) == size.sum() else calls.take(units).flatten().to_numpy(), size


def _distribution_of_calls(
    values: Floats, size: Integers, weights: Floats, quantile: float
) -> tuple[WeightedDistribution, float]:
    """Return the distribution of calls, and their effective sample size.

    The calls of a unit are correlated (the design effect). If 100 units make 10 identical calls each, the effective
    sample size is about 100, not 1,000.
    """
    call_weights = None if weights.min() == weights.max() else np.repeat(weights, size)  # equal in a single period
    distribution = WeightedDistribution(values, call_weights)
    estimate = distribution.quantiles(np.array(quantile))

    calls_below = np.add.reduceat(values <= estimate, np.cumsum(size) - size, dtype=np.int32)
    below = _mean(calls_below.astype(float), size.astype(float), weights)
    effective_size = _effective_size(weights)
    if below and below.variance:
        independent = below.value * (1 - below.value) / (below.variance / below.count)
        effective_size = min(independent, len(values) if call_weights is None else _effective_size(call_weights))
    return distribution, effective_size


def _quantile_summary(ladder: list[float], weights: Floats) -> SummaryStats:
    """Return a quantile with an approximate variance, so that its sample size can be planned like that of a mean."""
    bounds = quantile_bounds(ladder, 2)
    count = max(round(_effective_size(weights)), 1)
    return SummaryStats(count, bounds.value, float(np.nan_to_num(count * np.square(max(bounds.down, bounds.up) / 2))))


def _dot(left: Floats, right: Floats | Booleans) -> float:
    return float(np.einsum("i,i", left, right))  # BLAS would start threads, which compete with DuckDB
