"""Compares a candidate with control, stratified by the time at which units entered. Pure.

A *cohort* is one stratum: the units of both variations that entered at about the same time. Within a cohort, drift and
ramps affect both variations alike, so they are not mistaken for harm.

1. Each unit gets a *badness* from 0 (best) to 1 (worst), for any kind of metric. Control's values are first made worse
   by the margin, so the candidate has the higher mean badness only if it is worse by more than the margin.
2. Each cohort gets an *excess*: the candidate's total badness, minus the total expected if both variations were equal.
3. Excesses and their variances add up over cohorts, as in the Cochran-Mantel-Haenszel test.

For example, take a failure rate with no margin, so a failure has badness 1. In a cohort, 1 of control's 8 units fails,
and 4 of the candidate's 8. Half of the 5 failures were expected in the candidate, so its excess is 4 - 2.5 = 1.5. The
variance is 0.92, which gives z = 1.6. Four such cohorts have an excess of 6 and a variance of 3.67, so z = 3.1.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Self

import numpy as np

from contracts.durations import HOUR, MINUTE
from contracts.metrics.margins import Margin
from signals.unit_values.readings import UnitValues
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats

NO_MARGIN: Final = Margin(0.0, is_relative=False)

MIN_COHORT_LENGTH: Final = 15 * MINUTE
MAX_COHORT_LENGTH: Final = 6 * HOUR

_VALUES_PER_COHORT: Final = 16
"""A cohort grows until it has about this many values, since it gives no evidence without both variations."""

_WINSORIZED_SHARE: Final = 0.01
"""The share of values that is clipped at each end, so that no single outlier decides."""


@dataclass(frozen=True, slots=True)
class CohortStatistics:
    """How much worse the candidate is in each cohort.

    `excess`, `variance` and `largest_step` have one column per cohort, and two rows. Row 0 imputes a good value for the
    units that have no value yet, and row 1 a bad value.
    """

    since: Integers
    until: Integers
    """When the units of each cohort entered, in µs."""
    excess: Floats
    """The candidate's observed minus expected badness.

    If the candidate is within the margin, this averages at most 0.
    """
    variance: Floats
    """The variance of the excess under random assignment."""
    largest_step: Floats
    """How much a single unit can add to the excess."""

    def z_scores_since(self) -> Floats:
        """Return for each cohort the z-score of that cohort and all later cohorts together.

        Uses the imputation with the higher score; NaN without values.
        """
        excess = np.cumsum(self.excess[:, ::-1], axis=-1)[:, ::-1]
        variance = np.cumsum(self.variance[:, ::-1], axis=-1)[:, ::-1]
        scores: Floats = (excess / np.sqrt(np.where(variance > 0, variance, np.nan))).max(axis=0)
        return scores

    def significance(self, critical_z: float) -> float:
        """Return the z-score of all cohorts divided by `critical_z`, so that 1 or more is significant.

        The observed variance is too low if a rare event has not happened yet. As in readouts, the variance of a few
        such events is therefore added.
        """
        rare_event_variance = critical_z**2 / 3 * self.largest_step[0].max() ** 2
        width = critical_z * math.sqrt(self.variance[0].sum() + rare_event_variance)
        return float(self.excess[0].sum() / width) if width else 0.0


@dataclass(frozen=True)
class ComparisonSample:
    """The units of a candidate and of control, in order of entry."""

    time: Integers
    unit: Integers
    is_candidate: Booleans
    values: UnitValues

    def where(self, mask: Booleans) -> Self:
        if mask.all():
            return self
        rows = np.flatnonzero(mask)
        return type(self)(self.time[rows], self.unit[rows], self.is_candidate[rows], self.values.at(rows))

    def describe(self) -> dict[str, float]:
        """Return for both variations how many units have a value, and their metric."""
        candidate = self.values.where(self.is_candidate & self.values.is_known)
        control = self.values.where(~self.is_candidate & self.values.is_known)
        return {
            "units": len(candidate.total),
            "value": candidate.overall(),
            "control_units": len(control.total),
            "control": control.overall(),
        }

    def cohorts(self, margin: Margin, discount: float = 0.0) -> CohortStatistics:
        """Summarise each cohort. The candidate may be worse by the margin plus `discount` standard deviations."""
        badness = self._badness(margin)
        is_known = self.values.is_known

        controls, candidates = self._sum_by_cohort(None)
        units = controls + candidates
        weight = controls * candidates / units

        # Imputing adds a first axis, so these two arrays are indexed by imputation, variation and cohort.
        missing = self._sum_by_cohort(~is_known)
        imputed = np.reshape(_imputed_badness(badness[is_known]), (2, 1, 1))
        sums = self._sum_by_cohort(badness) + imputed * missing
        squares = self._sum_by_cohort(badness**2) + imputed**2 * missing

        control_sum, candidate_sum = sums.swapaxes(0, 1)
        pooled_mean = (control_sum + candidate_sum) / units
        squared_deviations = np.maximum(squares.sum(axis=1) - units * pooled_mean**2, 0)
        pooled_variance = squared_deviations / np.maximum(units - 1, 1)

        excess = (controls * candidate_sum - candidates * control_sum) / units
        allowance = weight * discount * np.sqrt(pooled_variance)

        # The excess grows most with a candidate unit of badness 1, or with a control unit of badness 0.
        largest_step = np.maximum(controls * (1 - pooled_mean), candidates * pooled_mean) / units
        has_both_variations = weight > 0

        since, until = self._cohort_bounds()
        return CohortStatistics(
            since=since,
            until=until,
            excess=excess - allowance,
            variance=weight * pooled_variance * self._variance_inflation(controls, candidates),
            largest_step=largest_step * has_both_variations,
        )

    def persistent_error(self) -> float:
        """Return the standard error that more days do not reduce, in standard deviations of badness.

        If the candidate happens to get users who are hard to please, it looks worse on every day that they return. The
        size of this effect follows from the covariance between the entries of one unit (intraclass correlation). All
        entries must have a value.
        """
        _, unit = np.unique(self.unit, return_inverse=True)
        repeat_entries = len(unit) - unit.max(initial=-1) - 1
        if not repeat_entries or self.is_candidate.all() or not self.is_candidate.any():
            return 0.0

        badness = self._badness(NO_MARGIN)
        residual = badness - _group_means(badness, self.is_candidate.astype(np.int64))
        residual -= _group_means(residual, self._cohort)

        entries = np.bincount(unit)
        products = np.bincount(unit, residual) ** 2 - np.bincount(unit, residual**2)
        covariance = (products * entries / np.maximum(entries - 1, 1)).sum() / len(unit)

        correlation = covariance / (badness.var() or 1)
        variance = correlation * (1 / np.bincount(self.is_candidate)).sum()
        return math.sqrt(max(variance, 0))

    def _sum_by_cohort(self, values: Floats | Booleans | None) -> Floats:
        """Sum the units' values per cohort, or count the units if None. Row 0 is control, row 1 the candidate."""
        cohort_count = self._cohort[-1] + 1
        sums = np.bincount(self._cohort_and_variation, values, 2 * cohort_count)
        return sums.reshape(-1, 2).T.astype(float)

    def _cohort_bounds(self) -> tuple[Integers, Integers]:
        """Return the start and end of each cohort, rounded outwards to quarter hours."""
        starts_cohort = is_run_start(self._cohort)
        ends_cohort = np.roll(starts_cohort, -1)
        quarter_hour = self.time // MIN_COHORT_LENGTH
        return quarter_hour[starts_cohort] * MIN_COHORT_LENGTH, (quarter_hour[ends_cohort] + 1) * MIN_COHORT_LENGTH

    def _variance_inflation(self, controls: Floats, candidates: Floats) -> Floats:
        """Return the factor by which the pooled variance is too low, given the units in each cohort.

        Units with fewer calls are noisier. Pooling understates that noise if they are in the smaller variation.
        """
        control_size, candidate_size = self._mean_sizes
        calls = controls * control_size + candidates * candidate_size
        imbalance: Floats = calls / (controls * candidate_size + candidates * control_size)
        return np.maximum(imbalance, 1)

    @cached_property
    def _cohort(self) -> Integers:
        """The cohort number of each unit. Quarter hours are joined until they have enough values, up to six hours."""
        quarter_starts = np.flatnonzero(is_run_start(self.time // MIN_COHORT_LENGTH))
        units_per_quarter = np.diff(quarter_starts, append=len(self.time))
        values_per_quarter = np.add.reduceat(self.values.is_known, quarter_starts, dtype=np.int64)

        earlier_values = np.cumsum(values_per_quarter) - values_per_quarter
        starts_cohort = is_run_start(
            earlier_values // _VALUES_PER_COHORT, self.time[quarter_starts] // MAX_COHORT_LENGTH
        )
        return np.repeat(np.cumsum(starts_cohort) - 1, units_per_quarter)

    @cached_property
    def _cohort_and_variation(self) -> Integers:
        return self._cohort * 2 + self.is_candidate

    @cached_property
    def _has_sizes(self) -> bool:
        return self.values.metric.weighs_by_calls or self.values.metric.kind == "ratio"

    @cached_property
    def _sizes(self) -> Floats:
        """Each unit's number of calls, or its denominator of a ratio; winsorized, and 0 for a unit without a value."""
        sizes = np.where(self.values.is_known, self.values.size, 0)
        for in_variation in (self.is_candidate, ~self.is_candidate):
            positive_sizes = sizes[in_variation & (sizes > 0)]
            if len(positive_sizes):
                max_size = np.quantile(positive_sizes, 1 - _WINSORIZED_SHARE, method="lower")
                sizes[in_variation] = np.minimum(sizes[in_variation], max_size)
        return sizes

    @cached_property
    def _mean_sizes(self) -> Floats:
        """The mean of `_sizes`, such as the calls per unit, for control and for the candidate."""
        if not self._has_sizes:
            return np.ones(2)
        totals = np.bincount(self.is_candidate, self._sizes, 2)
        counts = np.bincount(self.is_candidate, self.values.is_known, 2)
        return np.where(totals > 0, totals / np.maximum(counts, 1), 1)

    def _badness(self, margin: Margin) -> Floats:
        """Return each unit's badness, with control's values made worse by the margin; 0 without a value."""
        metric = self.values.metric
        is_known = self.values.is_known
        if not is_known.any():
            return np.zeros(len(is_known))

        unit, readings = self.values.compared_values()
        losses = readings if metric.goal == "decrease" else -readings
        if metric.kind == "mean":
            losses = _winsorize(losses)

        allowance = margin.amount * np.abs(losses) if margin.is_relative else np.full(len(losses), margin.amount)
        if metric.kind == "ratio" and not margin.is_relative:
            allowance *= self.values.size[unit]
        losses = losses + allowance * ~self.is_candidate[unit]

        if metric.quantile is not None:  # as in Mood's median test, count the readings beyond the pooled quantile
            level = metric.quantile if metric.goal == "decrease" else 1 - metric.quantile
            cutoff = self.values.quantile(unit, losses, level)
            # If the quantile is the maximum, as when many calls hit the same timeout, count the readings equal to it.
            losses = (losses > cutoff if cutoff < losses.max() else losses >= cutoff).astype(float)

        totals = self.values.weighted(np.asarray(np.bincount(unit, losses, len(is_known)), float))
        if self._has_sizes:
            totals = self._linearise(totals)

        known_totals = totals[is_known]
        extent = max(np.ptp(known_totals), 1e-9 * abs(known_totals[0]), 1e-300)  # rounding errors are no differences
        return np.where(is_known, (totals - known_totals.min()) / extent, 0)

    def _linearise(self, totals: Floats) -> Floats:
        """Replace the ratio of total to size by one number per unit that can be averaged, as in the delta method.

        In each cohort, the variations' means then differ by T1 S0 - T0 S1, where T and S are the mean total and size of
        the candidate (1) and control (0). This is unbiased, however few units the cohort has, and however many more
        calls one variation makes.
        """
        is_known = self.values.is_known
        scale = 1 / self._mean_sizes[self.is_candidate.astype(np.int64)]
        retained_share = np.divide(self._sizes, self.values.size, out=np.ones(len(totals)), where=self._sizes > 0)
        total = totals * retained_share * scale
        size = self._sizes * scale
        if self.values.metric.kind == "ratio":
            total = _winsorize(total)

        group = self._cohort * 2 + is_known
        return total * _group_means(size, group) + _group_means(total, group) * (1 - size)


def two_proportion_z(is_marked: Booleans, is_candidate: Booleans) -> float:
    """Return the z-score of a pooled two-proportion test.

    It is positive if `is_marked` is true for a larger share of the candidate's units than of control's units.
    """
    units = np.bincount(is_candidate, minlength=2)
    if not units.all() or not is_marked.var():
        return 0.0
    control, candidate = np.bincount(is_candidate, is_marked) / units
    return float((candidate - control) / math.sqrt(is_marked.var() * (1 / units).sum()))


def _group_means(values: Floats, group: Integers) -> Floats:
    """Return for each row the mean of its group."""
    return (np.bincount(group, values) / np.maximum(np.bincount(group), 1))[group]


def _winsorize(values: Floats) -> Floats:
    """Clip the extreme values. Zeros are ignored, because a metric such as refunds is 0 for most units."""
    amounts = values[values != 0]
    if not len(amounts):
        return values
    low, high = np.quantile(amounts, (_WINSORIZED_SHARE, 1 - _WINSORIZED_SHARE))
    return np.where(values == 0, 0, np.clip(values, low, high))


def _imputed_badness(badness: Floats) -> tuple[float, float]:
    """Return two means: of the values that are better than average, and of the values that are worse."""
    if not len(badness) or badness.min() == badness.max():
        return 0.0, 0.0
    is_bad = badness > badness.mean()
    return float(badness[~is_bad].mean()), float(badness[is_bad].mean())
