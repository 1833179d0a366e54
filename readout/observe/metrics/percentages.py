"""Averages a percentage that each unit has, such as the share of its calls that ran a route."""

from typing import NamedTuple, Self

from readout.observe.metrics.sums import dot
from unit_metrics.entries.entries import Percentages
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.summaries import Extent


class PercentageSums(NamedTuple):
    """The sums for the weighted mean of a percentage that each unit has."""

    total: float
    weight: float
    extent: Extent | None

    @classmethod
    def of(cls, percentages: Percentages, weights: Floats) -> Self:
        return cls(dot(weights, percentages.astype(float)), float(weights.sum()), Extent.of(percentages))

    @property
    def share(self) -> float:
        """The mean, from 0 to 1."""
        if self.extent and self.extent.is_constant:  # the usual case, without a rounding error
            return self.extent.low / 100
        return round(self.total / self.weight / 100, 9) if self.weight else 0.0
