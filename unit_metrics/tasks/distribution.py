"""Quantiles of weighted values, from a summary that merges across slices and does not grow with their number."""

from dataclasses import dataclass
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.summaries import Extent

MAX_EXACT_VALUES: Final = 8_192
"""Up to this many distinct values are kept exactly. More values are put into buckets."""

_DROPPED_BITS: Final = 42
"""A bucket has the values that differ only in the last 42 bits of their mantissa, so by less than 0.1%."""


@dataclass(frozen=True, slots=True)
class WeightedDistribution:
    """A histogram of at least one weighted value, in ascending order.

    A bucket has one distinct value, or values within 0.1% of each other, which count as evenly spaced. For example, the
    bucket of 2000, 2000.2 and 2000.9 stands for 2000, 2000.45 and 2000.9. The result of merging does not depend on how
    the values were divided.
    """

    lowest: Floats
    highest: Floats
    counts: Integers
    weights: Floats
    """The lowest value, the highest value, the number of values and their total weight, for each bucket."""
    weight_range: Extent
    """The lowest and the highest weight of a value."""
    squared_weights: float

    @classmethod
    def of(cls, values: npt.NDArray[np.number], weights: Floats | float = 1.0) -> Self:
        """Return the exact distribution of values, which have one weight each or the same weight."""
        weights = np.atleast_1d(weights)
        weight_range = Extent(float(weights.min()), float(weights.max()))
        if weight_range.is_constant:
            weight = weight_range.low
            distinct, counts, totals = _tally(values, None)
            return cls(distinct, distinct, counts, totals * weight, weight_range, len(values) * weight**2)

        distinct, counts, totals = _tally(values, weights)
        return cls(distinct, distinct, counts, totals, weight_range, float(np.square(weights).sum()))

    def compact(self) -> WeightedDistribution:
        """Combine the buckets of equal values, and of close values if there are more than `MAX_EXACT_VALUES`."""
        is_first = is_run_start(self.lowest)
        is_exact = np.count_nonzero(is_first) <= MAX_EXACT_VALUES and np.array_equal(self.lowest, self.highest)
        starts = np.flatnonzero(is_first if is_exact else is_run_start(self.lowest.view(np.int64) >> _DROPPED_BITS))
        if len(starts) == len(self.lowest):
            return self
        return WeightedDistribution(
            self.lowest[starts],
            np.maximum.reduceat(self.highest, starts),
            np.add.reduceat(self.counts, starts),
            np.add.reduceat(self.weights, starts),
            self.weight_range,
            self.squared_weights,
        )

    def __add__(self, other: WeightedDistribution) -> WeightedDistribution:
        lowest = np.concatenate([self.lowest, other.lowest])
        order = np.argsort(lowest, kind="stable")  # merges the two sorted halves in linear time
        return WeightedDistribution(
            lowest[order],
            np.concatenate([self.highest, other.highest])[order],
            np.concatenate([self.counts, other.counts])[order],
            np.concatenate([self.weights, other.weights])[order],
            self.weight_range + other.weight_range,
            self.squared_weights + other.squared_weights,
        ).compact()

    @property
    def effective_size(self) -> float:
        """Kish's effective sample size, which is the number of values if all weights are equal."""
        return float(
            self.counts.sum() if self.weight_range.is_constant else self.weights.sum() ** 2 / self.squared_weights
        )

    def quantiles(self, shares: Floats) -> Floats:
        """Return quantiles. With equal weights they are interpolated, as by DuckDB's `quantile_cont`."""
        counts_through = np.cumsum(self.counts)
        last_rank = counts_through[-1] - 1
        if self.weight_range.is_constant:
            ranks = shares * last_rank
            below, above = (self._values_at(rank, counts_through) for rank in (np.floor(ranks), np.ceil(ranks)))
            return np.asarray(below + (above - below) * (ranks - np.floor(ranks)))

        # The quantile is the first value at which the cumulative weight reaches the share.
        weights_through = np.cumsum(self.weights)
        wanted_weights = shares * weights_through[-1] * (1 - 1e-12)
        counts_needed = np.interp(wanted_weights, np.append(0, weights_through), np.append(0, counts_through))
        return self._values_at(np.clip(np.ceil(counts_needed) - 1, 0, last_rank), counts_through)

    def limits(self, quantile: float, effective_size: float, errors: Floats) -> Floats:
        """Return the confidence limits of a quantile at `errors` standard errors. 0 gives the quantile itself.

        The limits are order statistics, so they stay valid for long tails and for discrete values such as ratings.
        """
        shares = quantile + errors * np.sqrt(quantile * (1 - quantile) / effective_size)

        # The rank of a tail quantile is skewed. Apply the Cornish-Fisher correction only where it widens the interval.
        skew = np.maximum(errors**2 - 1, 0) * (1 - 2 * quantile) / 6 / effective_size
        shares += np.where(skew * errors > 0, skew, 0)
        return self.quantiles(shares.clip(0, 1))

    def share_up_to(self, limit: float) -> float:
        """Return the weighted share of the values that are at most `limit`."""
        middles = self.lowest + (self.highest - self.lowest) / 2
        return float(self.weights[middles <= limit].sum() / self.weights.sum())

    def _values_at(self, ranks: Floats, counts_through: Integers) -> Floats:
        """Return the values with these ranks, counted from 0. `counts_through` is the cumulative sum of `counts`."""
        buckets = np.searchsorted(counts_through, ranks, "right")
        counts = self.counts[buckets]
        rank_in_bucket = ranks - (counts_through[buckets] - counts)
        width = self.highest[buckets] - self.lowest[buckets]
        return np.asarray(self.lowest[buckets] + width * rank_in_bucket / np.maximum(counts - 1, 1))


def _tally(values: npt.NDArray[Any], weights: Floats | None) -> tuple[Floats, Integers, Floats]:
    """Return the distinct values in ascending order, with the number and the total weight of each. None weighs 1."""
    if np.can_cast(values.dtype, np.uint16):  # such as latencies in ms; counting takes a quarter of the time of sorting
        counts = np.bincount(values)
        used = np.flatnonzero(counts)
        totals = counts if weights is None else np.bincount(values, weights)
        return used.astype(float), counts[used], totals[used].astype(float)

    order = None if weights is None else np.argsort(values)
    values = np.sort(values) if order is None else values[order]
    starts = np.flatnonzero(is_run_start(values))
    distinct = values[starts].astype(float) + 0.0  # turns -0.0 into 0.0, whose bits differ
    counts = np.diff(starts, append=len(values))
    return distinct, counts, counts.astype(float) if weights is None else np.add.reduceat(weights[order], starts)
