"""Compares a candidate's units with those of control that entered at about the same time. Pure.

Within such a cohort, drift and ramps affect both variations alike. Each unit gets a *badness* from 0 to 1, for any kind
of metric, such that the candidate's mean is the higher one if its metric is worse than control's by more than a margin.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Self

import numpy as np

from contracts.durations import HOUR, MINUTE
from contracts.margins import Margin
from sinks.formats.arrays import Booleans, Integers, is_first
from unit_metrics.unit_values.observations import Floats
from unit_metrics.unit_values.readings import UnitValues

NO_MARGIN: Final = Margin(0.0, is_relative=False)

SHORTEST_COHORT: Final = 15 * MINUTE
LONGEST_COHORT: Final = 6 * HOUR

_COHORT_VALUES: Final = 16
"""Cohorts grow until they have about so many values. One that lacks either variation would show nothing."""

_CAPPED: Final = 0.01
"""The share of the highest values, and of the lowest, that count as less extreme, so that none decides."""


@dataclass(frozen=True, slots=True)
class Cohorts:
    """How much worse the candidate is: arrays by the way of counting units without a value, and by cohort.

    Units without a value are counted twice: as good ones, and as bad ones.
    """

    since: Integers
    until: Integers
    """When the units of each cohort entered, in µs."""
    excess: Floats
    """The difference of the mean badness, times n0 n1 / n. It is expected to be at most 0 within the margin."""
    variance: Floats
    """Of the excess, if the variations were assigned at random."""
    largest_step: Floats
    """How much a single unit can add to the excess."""

    def z_since(self) -> Floats:
        """Return for each cohort the z-score of the excess from it on, the higher of both ways; NaN without values."""
        excess = np.cumsum(self.excess[:, ::-1], axis=-1)[:, ::-1]
        variance = np.cumsum(self.variance[:, ::-1], axis=-1)[:, ::-1]
        scores: Floats = (excess / np.sqrt(np.where(variance > 0, variance, np.nan))).max(axis=0)
        return scores

    def significance(self, errors: float) -> float:
        """Return the whole excess as a share of so many standard errors, as in a Cochran-Mantel-Haenszel test.

        A variance says nothing of rare events that have not come yet, so it allows for a few more, as readouts do.
        """
        unseen = errors**2 / 3 * self.largest_step[0].max() ** 2
        width = errors * math.sqrt(self.variance[0].sum() + unseen)
        return float(self.excess[0].sum() / width) if width else 0.0


@dataclass(frozen=True)
class Sample:
    """The units of a candidate and of control, in order of entry."""

    time: Integers
    unit: Integers
    is_candidate: Booleans
    values: UnitValues

    def where(self, is_kept: Booleans) -> Self:
        if is_kept.all():
            return self
        rows = np.flatnonzero(is_kept)
        return type(self)(self.time[rows], self.unit[rows], self.is_candidate[rows], self.values.at(rows))

    def describe(self) -> dict[str, float]:
        """Return for both variations how many units have a value, and their metric."""
        own = self.values.where(self.is_candidate & self.values.is_known)
        control = self.values.where(~self.is_candidate & self.values.is_known)
        return {
            "units": len(own.total),
            "value": own.overall(),
            "control_units": len(control.total),
            "control": control.overall(),
        }

    def cohorts(self, margin: Margin, discount: float = 0.0) -> Cohorts:
        """Sum up the units. The candidate may be worse by the margin, and by `discount` standard deviations more."""
        cohort, badness = self._cohort, self._badness(margin)
        is_known = self.values.is_known
        place = cohort * 2 + self.is_candidate

        def totals(weights: Floats | Booleans | None) -> Floats:
            return np.bincount(place, weights, 2 * cohort[-1] + 2).reshape(-1, 2).T.astype(float)

        controls, candidates = totals(None)
        pending = totals(~is_known)
        stand_ins = np.reshape(_good_and_bad(badness[is_known]), (2, 1, 1))
        control_sum, candidate_sum = (totals(badness) + stand_ins * pending).swapaxes(0, 1)
        squares = (totals(badness**2) + stand_ins**2 * pending).sum(axis=1)

        units = controls + candidates
        weight = controls * candidates / units
        mean = (control_sum + candidate_sum) / units
        spread = np.maximum(squares - units * mean**2, 0) / np.maximum(units - 1, 1)

        # A variation with fewer calls per unit has noisier units. The pooled spread hides that if it is small.
        control_size, candidate_size = self._mean_sizes
        calls = controls * control_size + candidates * candidate_size
        imbalance = calls / (controls * candidate_size + candidates * control_size)

        excess = (controls * candidate_sum - candidates * control_sum) / units
        begins = is_first(cohort)
        first_entry, last_entry = self.time[begins], self.time[np.roll(begins, -1)]
        return Cohorts(
            since=first_entry // SHORTEST_COHORT * SHORTEST_COHORT,
            until=(last_entry // SHORTEST_COHORT + 1) * SHORTEST_COHORT,
            excess=excess - weight * discount * np.sqrt(spread),
            variance=weight * spread * np.maximum(imbalance, 1),
            largest_step=np.maximum(controls * (1 - mean), candidates * mean) / units * (weight > 0),
        )

    def lasting_error(self) -> float:
        """Return the standard error that more days do not reduce, because the same units return; in deviations.

        It is the covariance between different entries of one unit. All entries must have a value.
        """
        _, unit = np.unique(self.unit, return_inverse=True)
        returns = len(unit) - unit.max(initial=-1) - 1
        if not returns or self.is_candidate.all() or not self.is_candidate.any():
            return 0.0

        badness = self._badness(NO_MARGIN)
        residual = badness - _group_means(badness, self.is_candidate.astype(np.int64))
        residual -= _group_means(residual, self._cohort)
        entries = np.bincount(unit)
        products = np.bincount(unit, residual) ** 2 - np.bincount(unit, residual**2)
        covariance = (products * entries / np.maximum(entries - 1, 1)).sum() / len(unit)

        squared = covariance / (badness.var() or 1) * (1 / np.bincount(self.is_candidate)).sum()
        return math.sqrt(max(squared, 0))

    @cached_property
    def _cohort(self) -> Integers:
        """The number of each unit's cohort."""
        firsts = np.flatnonzero(is_first(self.time // SHORTEST_COHORT))
        values = np.add.reduceat(self.values.is_known, firsts, dtype=np.int64)
        begins = is_first((np.cumsum(values) - values) // _COHORT_VALUES, self.time[firsts] // LONGEST_COHORT)
        return np.repeat(np.cumsum(begins) - 1, np.diff(firsts, append=len(self.time)))

    @cached_property
    def _has_sizes(self) -> bool:
        return self.values.metric.per_call or self.values.metric.kind == "ratio"

    @cached_property
    def _sizes(self) -> Floats:
        """The size of each unit, without extremes; 0 without a value."""
        sizes = np.where(self.values.is_known, self.values.size, 0)
        for is_own in (self.is_candidate, ~self.is_candidate):
            if len(own := sizes[is_own & (sizes > 0)]):
                sizes[is_own] = np.minimum(sizes[is_own], np.quantile(own, 1 - _CAPPED, method="lower"))
        return sizes

    @cached_property
    def _mean_sizes(self) -> Floats:
        """Of control's units and of the candidate's."""
        if not self._has_sizes:
            return np.ones(2)
        totals = np.bincount(self.is_candidate, self._sizes, 2)
        counts = np.bincount(self.is_candidate, self.values.is_known, 2)
        return np.where(totals > 0, totals / np.maximum(counts, 1), 1)

    def _badness(self, margin: Margin) -> Floats:
        """Return each unit's badness, with control's values made worse by the margin; 0 without a value."""
        metric, is_known = self.values.metric, self.values.is_known
        if not is_known.any():
            return np.zeros(len(is_known))

        unit, singles = self.values.singles()
        bad = singles if metric.goal == "decrease" else -singles
        if metric.kind == "mean":
            bad = _cap(bad)

        allowance = margin.amount * np.abs(bad) if margin.is_relative else np.full(len(bad), margin.amount)
        if metric.kind == "ratio" and not margin.is_relative:
            allowance *= self.values.size[unit]
        bad = bad + allowance * ~self.is_candidate[unit]

        if metric.quantile is not None:
            level = metric.quantile if metric.goal == "decrease" else 1 - metric.quantile
            cut = np.quantile(bad, level, method="lower")
            bad = (bad > cut if cut < bad.max() else bad >= cut).astype(float)  # many calls may end at one timeout

        totals = np.asarray(np.bincount(unit, bad, len(is_known)), float)
        if self._has_sizes:
            totals = self._linearise(totals)
        known = totals[is_known]
        extent = max(np.ptp(known), 1e-9 * abs(known[0]), 1e-300)  # rounding errors are no differences
        return np.where(is_known, (totals - known.min()) / extent, 0)

    def _linearise(self, totals: Floats) -> Floats:
        """Return numbers whose means differ as the variations' ratios of total to size do, as in the delta method.

        In each cohort, their difference is T1 S0 - T0 S1 of the mean totals and sizes. That has no bias, however few
        units the cohort has, and however many more calls one variation makes.
        """
        is_known = self.values.is_known
        scale = 1 / self._mean_sizes[self.is_candidate.astype(np.int64)]
        kept = np.divide(self._sizes, self.values.size, out=np.ones(len(totals)), where=self._sizes > 0)
        total = totals * kept * scale
        size = self._sizes * scale
        if self.values.metric.kind == "ratio":
            total = _cap(total)

        group = self._cohort * 2 + is_known
        return total * _group_means(size, group) + _group_means(total, group) * (1 - size)


def z_of_shares(is_marked: Booleans, is_candidate: Booleans) -> float:
    """Return by how many standard errors more of the candidate's units have a mark than of control's."""
    units = np.bincount(is_candidate, minlength=2)
    if not units.all() or not is_marked.var():
        return 0.0
    control, candidate = np.bincount(is_candidate, is_marked) / units
    return float((candidate - control) / math.sqrt(is_marked.var() * (1 / units).sum()))


def _group_means(values: Floats, group: Integers) -> Floats:
    """Return for each row the mean of its group."""
    return (np.bincount(group, values) / np.maximum(np.bincount(group), 1))[group]


def _cap(values: Floats) -> Floats:
    """Return the values without extremes. Zeros do not count, since most units may have no refund at all."""
    amounts = values[values != 0]
    if not len(amounts):
        return values
    low, high = np.quantile(amounts, (_CAPPED, 1 - _CAPPED))
    return np.where(values == 0, 0, np.clip(values, low, high))


def _good_and_bad(badness: Floats) -> tuple[float, float]:
    """Return the mean of the values that are better than average, and of those that are worse."""
    if not len(badness) or badness.min() == badness.max():
        return 0.0, 0.0
    is_bad = badness > badness.mean()
    return float(badness[~is_bad].mean()), float(badness[is_bad].mean())
