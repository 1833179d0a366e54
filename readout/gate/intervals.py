"""Confidence intervals for the paired difference of two means, for a single look.

Each end is a quantile of a Bayesian bootstrap of the cases and of one further, extreme case (Gaffke's bound). That case
stands for what the sample has not shown, so twenty equal answers prove little. If cases only ever fail, the bound is
that of Clopper and Pearson; with many cases, it approaches the paired t interval.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

TAIL_PROBABILITY: Final = 0.025
"""The probability that the true difference is beyond one end of the interval."""

_DRAWS: Final = 4_000
_CASES_PER_BATCH: Final = 200

CasePairs = npt.NDArray[np.float64]
"""A row for each case: the value of control, and that of the candidate."""


class MeanDifference(NamedTuple):
    """By how much the candidate's mean is above control's."""

    absolute: float
    relative: float
    """As a share of control; not finite if that is 0."""


def mean_difference(pairs: CasePairs) -> MeanDifference:
    control, candidate = pairs.mean(axis=0)
    with np.errstate(divide="ignore", invalid="ignore"):
        return MeanDifference(float(candidate - control), float((candidate - control) / abs(control)))


def confidence_limit(pairs: CasePairs, extreme: tuple[float, float], *, copies: float = 1) -> MeanDifference:
    """Return the end of the interval on the side of the `extreme` pair.

    For planning, each case can count as several `copies`.
    """
    rng = np.random.default_rng(0)  # the same results always get the same verdict
    distinct, counts = np.unique(pairs, axis=0, return_counts=True)

    total = rng.standard_exponential(_DRAWS)
    sums = np.outer(total, extreme)
    for first in range(0, len(distinct), _CASES_PER_BATCH):
        batch = slice(first, first + _CASES_PER_BATCH)
        weights = rng.standard_gamma(copies * counts[batch], (_DRAWS, len(counts[batch])))
        sums += weights @ distinct[batch]
        total += weights.sum(axis=1)

    control, candidate = sums.T / total
    with np.errstate(divide="ignore", invalid="ignore"):
        changes = [candidate - control, (candidate - control) / np.abs(control)]
    share = TAIL_PROBABILITY if extreme[1] < extreme[0] else 1 - TAIL_PROBABILITY
    return MeanDifference(*np.quantile(changes, share, axis=1, method="nearest").tolist())
