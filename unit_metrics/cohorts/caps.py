"""Limits each unit's value of a metric that has a `cap`."""

from dataclasses import replace
from functools import partial
from typing import NamedTuple, Self

import numpy as np

from contracts.metrics.unit_options import Cap
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.distribution import WeightedDistribution


class CapLimits(NamedTuple):
    """The highest value, and the highest history of a unit."""

    value: float
    history: float

    def apply(self, values: GroupValues) -> GroupValues:
        history = None if values.history is None else np.minimum(values.history, self.history)
        return replace(values, total=np.minimum(values.total, self.value), history=history)


class NonZeroValues(NamedTuple):
    """The due values above 0, of both variations. With zeros, the p99 of a test with 1% buyers would be 0."""

    totals: WeightedDistribution | None
    histories: WeightedDistribution | None

    @classmethod
    def of(cls, values: GroupValues) -> Self:
        def tally(numbers: Floats) -> WeightedDistribution | None:
            numbers = numbers[values.is_due & np.isfinite(numbers) & (numbers > 0)]
            return WeightedDistribution.of(numbers).compact() if len(numbers) else None

        return cls(tally(values.total), None if values.history is None else tally(values.history))

    def limits(self, cap: Cap) -> CapLimits | None:
        """Return the limits; None without values.

        Histories are capped at the same percentile, since their largest values would otherwise set CUPED's slope.
        """
        if self.totals is None:
            return None
        limit = float(self.totals.quantiles(np.array(cap.amount))) if cap.is_quantile else cap.amount
        quantile = np.array(self.totals.share_up_to(limit))
        return CapLimits(limit, float(self.histories.quantiles(quantile)) if self.histories else np.inf)


def apply_cap(cohort: Cohort, values: ReadValues, cap: Cap) -> tuple[ReadValues, float | None]:
    """Return the capped values, and their limit if any unit has a value."""
    limits = cohort.summarise_both(_tally, values).limits(cap)
    return (partial(_read_capped, read_values=values, limits=limits), limits.value) if limits else (values, None)


def _tally(group: UnitGroup, read_values: ReadValues) -> NonZeroValues:
    return NonZeroValues.of(read_values(group))


def _read_capped(group: UnitGroup, read_values: ReadValues, limits: CapLimits) -> GroupValues:
    return limits.apply(read_values(group))
