"""Quantiles of weighted values, and their confidence limits; for readouts and rollback rules."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

if TYPE_CHECKING:
    import numpy.typing as npt

    Floats = npt.NDArray[np.float64]

_PILOT_SIZE: Final = 5_000  # a pilot sample of this size locates a quantile roughly
_PILOT_TOLERANCE: Final = 0.025  # how far the rank of the pilot's quantile may be off


class WeightedDistribution:
    """Weighted values. Only the values near the requested quantiles are sorted, which saves 80% of the time."""

    def __init__(self, values: "Floats", weights: "Floats | None" = None) -> None:
        self._values = values
        self._weights = None if weights is None or weights.min() == weights.max() else weights
        self._total = len(values) if self._weights is None else float(self._weights.sum())
        self._part: _SortedRange | None = None

    def quantiles(self, shares: "Floats") -> "Floats":
        """Return quantiles. With equal or no weights they are interpolated, as by `quantile_cont`."""
        if self._part is None or not self._part.covers(shares):
            self._part = self._sort_near(shares)
        part = self._part

        if part.weights is None:
            return np.asarray(
                np.interp(shares * (self._total - 1) - part.below, np.arange(len(part.values)), part.values)
            )
        places = np.searchsorted(part.below + np.cumsum(part.weights), shares * self._total * (1 - 1e-12))
        return np.asarray(part.values[places.clip(max=len(part.values) - 1)])

    def limits(self, quantile: float, effective_size: float, errors: "Floats") -> "Floats":
        """Return the confidence limits of a quantile at `errors` standard errors. 0 gives the quantile itself.

        The limits are order statistics, so they stay valid for long tails and for discrete values such as ratings.
        """
        shares = quantile + errors * np.sqrt(quantile * (1 - quantile) / effective_size)

        # The rank of a tail quantile is skewed. Apply the Cornish-Fisher correction only where it widens the interval.
        skew = np.maximum(errors**2 - 1, 0) * (1 - 2 * quantile) / 6 / effective_size
        shares += np.where(skew * errors > 0, skew, 0)
        return self.quantiles(shares.clip(0, 1))

    def _sort_near(self, shares: "Floats") -> "_SortedRange":
        values = self._values
        weights = self._weights
        if len(values) > 3 * _PILOT_SIZE:
            # The pilot is random, because evenly spaced rows could coincide with a periodic pattern.
            pilot = np.random.default_rng(0).integers(len(values), size=_PILOT_SIZE)
            rough = WeightedDistribution(values[pilot], None if weights is None else weights[pilot])
            low, high = rough.quantiles(
                np.array([shares.min() - _PILOT_TOLERANCE, shares.max() + _PILOT_TOLERANCE]).clip(0, 1)
            )
            is_below = values < low
            is_above = values > high
            near = np.flatnonzero(~(is_below | is_above))
            part = self._sort(near, self._weight_of(is_below), self._weight_of(is_above))
            if part.covers(shares):
                return part
        return self._sort(slice(None), 0, 0)

    def _sort(self, rows: "npt.NDArray[np.intp] | slice", below: float, above: float) -> "_SortedRange":
        values = self._values[rows]
        if self._weights is None:
            return _SortedRange(np.sort(values), None, below, above, self._total)
        order = np.argsort(values)
        return _SortedRange(values[order], self._weights[rows][order], below, above, self._total)

    def _weight_of(self, is_counted: "npt.NDArray[np.bool_]") -> float:
        weights = self._weights
        return float(np.count_nonzero(is_counted) if weights is None else np.einsum("i,i", weights, is_counted))


@dataclass(frozen=True, slots=True)
class _SortedRange:
    """The values of a distribution between two limits, in order."""

    values: "Floats"
    weights: "Floats | None"
    below: float
    above: float
    total: float
    """The total weight of the values below the range, above the range, and overall."""

    def covers(self, shares: "Floats") -> bool:
        """Return whether the range contains these quantiles and their neighbouring values."""
        padding = _PILOT_TOLERANCE / 10
        is_above_start = not self.below or self.below / self.total + padding < shares.min()
        return bool(is_above_start and (not self.above or shares.max() < 1 - self.above / self.total - padding))
