"""The test for two flags that split their units alike. The readout and the doctor both use it."""

import math
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt

_Counts = npt.NDArray[np.int64]


class Overlap(NamedTuple):
    """How many units have one variation of one flag and one variation of another flag, compared with chance."""

    excess: float
    variance: float
    difference: float
    """By how much having either variation raises the share of units with the other variation."""

    @classmethod
    def of(cls, *, units: _Counts, first: _Counts, second: _Counts, both: _Counts) -> Self:
        """Add up groups of comparable units, as the Cochran-Mantel-Haenszel test does with its strata.

        Each argument has a count per group: all its units, and those with the first, the second and both variations.
        """
        first_share, second_share = (count / np.maximum(units, 1) for count in (first, second))
        first_spread, second_spread = (units * share * (1 - share) for share in (first_share, second_share))
        excess = float(both.sum() - (units * first_share * second_share).sum())
        variance = float((first_spread * second_spread / np.maximum(units - 1, 1)).sum())
        return cls(excess, variance, excess / min(first_spread.sum(), second_spread.sum()) if variance else 0.0)

    def is_significant(self, level: float) -> bool:
        """Return whether the excess is beyond chance, in one look. Bennett's inequality holds for rare variations."""
        if self.excess <= 0 or self.variance <= 0:
            return False
        exponent = (self.variance + self.excess) * math.log1p(self.excess / self.variance) - self.excess
        return math.exp(-exponent) < level
