"""The sums from which a metric's statistics follow. Tasks compute them for their units, and they merge by addition."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.metrics.intervals import SummaryStats
from readout.observe.metrics.adjustment import HistoryMoments
from readout.observe.metrics.call_values import CallCounter, CallValues
from sinks.formats.arrays import Booleans, Rows, rows_of, take_rows
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.distribution import WeightedDistribution
from unit_metrics.tasks.summaries import Extent

ALL_ROWS: Final = slice(None)


@dataclass(frozen=True, slots=True)
class RatioSums:
    """The weighted sums of the units that have a value, for the ratio `total / size` and its variance.

    A mean is a ratio in which each unit has the size 1. The variance needs the residuals `total - ratio * size`. They
    are summed around the ratio of the units at hand, and shifted when sums merge. Raw sums of squares would lose the
    variance of large, similar values to rounding.
    """

    count: int
    weight: float
    squared_weights: float
    total: float
    size: float
    squared_sizes: float
    squared_residuals: float
    residuals_times_sizes: float
    totals: Extent
    """The lowest and the highest unweighted `total` of a unit."""
    is_mean: bool

    @classmethod
    def of(cls, totals: Floats, sizes: Floats | None, weights: Floats) -> Self:
        """Return the sums of at least one unit. Without `sizes`, each unit has the size 1."""
        weighted_totals = weights * totals
        weighted_sizes = weights if sizes is None else weights * sizes
        total = float(weighted_totals.sum())
        size = float(weighted_sizes.sum())
        residuals = weighted_totals - _ratio(total, size) * weighted_sizes
        return cls(
            count=len(totals),
            weight=float(weights.sum()),
            squared_weights=dot(weights, weights),
            total=total,
            size=size,
            squared_sizes=dot(weighted_sizes, weighted_sizes),
            squared_residuals=dot(residuals, residuals),
            residuals_times_sizes=dot(residuals, weighted_sizes),
            totals=Extent(float(totals.min()), float(totals.max())),
            is_mean=sizes is None,
        )

    def __add__(self, other: RatioSums) -> RatioSums:
        """Merge the sums of two sets of units. Residuals can be added only once both refer to the merged ratio."""
        total = self.total + other.total
        size = self.size + other.size
        squares, products = self._residual_sums_around(_ratio(total, size))
        other_squares, other_products = other._residual_sums_around(_ratio(total, size))
        return RatioSums(
            count=self.count + other.count,
            weight=self.weight + other.weight,
            squared_weights=self.squared_weights + other.squared_weights,
            total=total,
            size=size,
            squared_sizes=self.squared_sizes + other.squared_sizes,
            squared_residuals=squares + other_squares,
            residuals_times_sizes=products + other_products,
            totals=self.totals + other.totals,
            is_mean=self.is_mean,
        )

    @property
    def effective_size(self) -> float:
        """Kish's effective sample size, which is the number of units if all weights are equal."""
        return self.weight**2 / self.squared_weights

    @property
    def effective_count(self) -> int:
        return max(round(self.effective_size), 1)

    def stats(self) -> SummaryStats | None:
        """Return the ratio and its variance; None for a denominator of 0.

        The variance is that of the delta method: Deng, Knoblich and Lu, "Applying the delta method in metric
        analytics", arXiv 1803.06336.
        """
        if not self.size:
            return None
        if self.is_mean and self.totals.is_constant:  # exactly, so that equal constants do not differ by rounding
            return SummaryStats(self.effective_count, float(np.nan_to_num(self.totals.low)), 0.0)

        bessel_correction = self.count / max(self.count - 1, 1)
        squared_residuals = max(self.squared_residuals, 0)  # rounding in a merge can make the sum negative
        squared_error = squared_residuals / self.size / self.size * bessel_correction
        variance_per_unit = squared_error * self.effective_count
        value, variance = np.nan_to_num([self.total / self.size, variance_per_unit]).tolist()
        return SummaryStats(self.effective_count, value, variance)

    def _residual_sums_around(self, ratio: float) -> tuple[float, float]:
        """Return `squared_residuals` and `residuals_times_sizes` for the residuals from another ratio."""
        shift = ratio - _ratio(self.total, self.size)
        products = self.residuals_times_sizes - shift * self.squared_sizes
        squares = self.squared_residuals - shift * (self.residuals_times_sizes + products)
        return squares, products


class FailureSums(NamedTuple):
    """The weight of the units that have no row for the metric, and had requests that failed or were cancelled."""

    some_failed: float = 0.0
    all_failed: float = 0.0


class MissingFieldSums(NamedTuple):
    """Sums over the units that have events, of the share of a unit's events that lack the metric's field."""

    units: int = 0
    missing: float = 0.0
    excused: float = 0.0
    """The part of `missing` that failed and cancelled requests may explain."""


class ReportSums(NamedTuple):
    """Sums over the units that have rows, of shares of a unit's answered requests. See `MetricSample`."""

    later_calls: float = 0.0
    missing_events: float = 0.0
    extra_events: float = 0.0


class SampleSums(NamedTuple):
    """A metric for some units of one variation. Only units whose value is due and whose weight is above 0 count."""

    units: int = 0
    weight: float = 0.0
    units_with_rows: int = 0
    units_with_zero: int = 0
    cached_units: int = 0
    abandoned: float = 0.0
    """The sum of the shares of each unit's events that are abandoned streams without a value."""
    failures: FailureSums | None = None
    missing_fields: MissingFieldSums | None = None
    reports: ReportSums | None = None
    values: RatioSums | None = None
    """None if no unit has a value."""
    distribution: WeightedDistribution | None = None
    """For a quantile: the values of the units, or of their calls."""
    has_calls: int = 0
    """Above 0 if `distribution` has the values of calls."""
    parts: tuple[SampleSums, ...] = ()
    """The numerator and the denominator of a ratio."""
    history: HistoryMoments | None = None


@np.errstate(over="ignore", invalid="ignore")  # the comparison reports values that are too large
def sum_sample(
    values: GroupValues, weights: Floats, rows: Rows, *, with_distribution: bool = False, with_history: bool = False
) -> SampleSums:
    """Return the sums of a metric for these rows. Quantiles need `with_distribution`."""
    parts = tuple(sum_sample(replace(part, is_due=values.is_due), weights, rows) for part in values.parts)
    weights = take_rows(weights, rows)
    is_due = take_rows(values.is_due, rows) & (weights > 0)
    if not is_due.any():
        return SampleSums(parts=parts)

    totals = take_rows(values.total, rows)
    has_value = is_due & ~np.isnan(totals)
    has_rows = is_due & take_rows(values.has_rows, rows)
    sums = SampleSums(
        units=int(np.count_nonzero(is_due)),
        weight=float(take_rows(weights, rows_of(is_due)).sum()),
        units_with_rows=int(np.count_nonzero(has_rows)),
        units_with_zero=int(np.count_nonzero(has_rows & (totals == 0))),
        cached_units=0 if values.is_cached is None else int(np.count_nonzero(is_due & values.is_cached[rows])),
        abandoned=0 if values.abandoned_percent is None else int(values.abandoned_percent[rows][is_due].sum()) / 100,
        failures=_sum_failures(values, weights, rows, lacks_rows=is_due & ~has_rows),
        missing_fields=_sum_missing_fields(values, rows, has_value, has_rows),
        reports=_sum_reports(values, rows, has_rows),
        parts=parts,
    )
    if not has_value.any():
        return sums

    valued = rows_of(has_value)
    weights = take_rows(weights, valued)
    totals = take_rows(totals, valued)
    sizes = None if values.size is None else take_rows(values.size, rows, valued)
    sums = sums._replace(values=RatioSums.of(totals, sizes, weights))
    if with_history:
        sums = sums._replace(history=HistoryMoments.of(values, weights, rows, valued))
    if not with_distribution:
        return sums
    if values.calls is None:
        return sums._replace(distribution=WeightedDistribution.of(totals, weights).compact())

    calls = CallValues.of(values.calls, rows, valued)
    if sizes is None:  # a unit's calls share its weight
        weights = weights / calls.counts
    has_equal_weights = weights.min() == weights.max()  # then one number saves an array with a weight per call
    call_weights = weights[0] if has_equal_weights else np.repeat(weights, calls.counts)
    distribution = WeightedDistribution.of(calls.values, call_weights).compact()
    return sums._replace(distribution=distribution, has_calls=1)


def sum_calls_up_to(
    values: GroupValues, weights: Floats, subsets: Sequence[Rows], limits: Sequence[float | None]
) -> Iterator[RatioSums | None]:
    """Yield for each subset the sums for the share of its calls whose value is at most the subset's limit.

    The sums are None for a subset without a limit, or without calls.
    """
    has_value = values.is_due & (weights > 0) & ~np.isnan(values.total)
    known_limits = [limit for limit in limits if limit is not None]
    if values.calls is None or not known_limits or not has_value.any():
        yield from [None] * len(subsets)
        return

    valued = rows_of(has_value)
    calls = CallValues.of(values.calls, valued)
    counter = CallCounter(calls, known_limits)
    weights = take_rows(weights, valued)
    call_counts = calls.counts.astype(float)
    if values.size is None:
        weights = weights / call_counts
    for subset, limit in zip(subsets, limits, strict=True):
        is_in_subset = np.zeros(len(has_value), bool)
        is_in_subset[subset] = True
        is_member = take_rows(is_in_subset, valued)
        if limit is None or not is_member.any():
            yield None
            continue

        members = rows_of(is_member)
        calls_up_to = take_rows(counter.count_up_to(limit), members).astype(float)
        yield RatioSums.of(calls_up_to, take_rows(call_counts, members), take_rows(weights, members))


def dot(left: Floats, right: Floats | Booleans) -> float:
    return float(np.einsum("i,i", left, right))  # BLAS would start threads, which compete with the other tasks


def _sum_failures(values: GroupValues, weights: Floats, rows: Rows, lacks_rows: Booleans) -> FailureSums | None:
    """Sum the weights of the units that lack rows for the metric and had some, or only, unanswered requests."""
    if values.failures is None or not lacks_rows.any():
        return None
    unanswered = values.failures.unanswered[rows]
    some_failed = lacks_rows & (unanswered > 0)
    all_failed = some_failed & (unanswered == values.failures.requests[rows])
    return FailureSums(dot(weights, some_failed), dot(weights, all_failed))


def _sum_missing_fields(
    values: GroupValues, rows: Rows, has_value: Booleans, has_rows: Booleans
) -> MissingFieldSums | None:
    """Sum the share of each unit's events that lack the metric's field, and the part of that share which is excused.

    An unanswered request cannot report the field. If 30% of a unit's events lack the field and 10% of its requests
    were unanswered, 10% are excused.
    """
    if values.share_without_field is None or values.failures is None:
        return None
    shares = take_rows(values.share_without_field, rows)
    lacks_field = has_value & (shares > 0)
    units = int(np.count_nonzero(lacks_field | has_rows))
    if not lacks_field.any():
        return MissingFieldSums(units)

    shares = shares[lacks_field]
    unanswered = values.failures.unanswered[rows][lacks_field]
    requests = values.failures.requests[rows][lacks_field]
    excused_shares = np.minimum(shares, unanswered / np.maximum(requests, 1))
    return MissingFieldSums(units, float(shares.sum(dtype=float)), float(excused_shares.sum()))


def _sum_reports(values: GroupValues, rows: Rows, has_rows: Booleans) -> ReportSums | None:
    """Compare each unit's number of events with its answered requests, for the units with more than one answer.

    A unit with 4 answers and 3 events adds 0.25 to `missing_events`. It adds 0.75 to `later_calls`, which is the share
    of its answers after the first.
    """
    if values.reports is None:
        return None
    events, answers = (take_rows(column, rows) for column in values.reports)
    is_returning = has_rows & (answers > 1)
    if not is_returning.any():
        return None

    units_by_answers = np.bincount(answers * is_returning)[1:]
    later_shares = 1 - 1 / np.arange(1, len(units_by_answers) + 1, dtype=np.float32)
    uneven = np.flatnonzero(is_returning & (events != answers))
    excess = events[uneven].astype(np.float32) / answers[uneven] - 1  # negative if events are missing
    return ReportSums(
        later_calls=float((units_by_answers * later_shares).sum()),
        missing_events=float(np.maximum(-excess, 0).sum(dtype=float)),
        extra_events=float(np.maximum(excess, 0).sum(dtype=float)),
    )


def _ratio(total: float, size: float) -> float:
    return total / size if size else 0.0
