"""Confidence intervals for the paired difference of two means, for a single look.

Each end is a quantile of a Bayesian bootstrap of the cases and of one further, extreme case (Gaffke's bound). The
extreme case represents results that the sample may have missed, so twenty equal answers still give a wide interval. If
cases only ever fail, the bound is that of Clopper and Pearson; with many cases, it approaches the paired t interval.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

TAIL_PROBABILITY: Final = 0.05
"""The probability that the true difference is beyond one end of the interval."""

_DRAWS: Final = 4_000
_EXACT_PAIRS: Final = 200  # the most unusual pairs; the weighted sum of the other pairs is close to normal

CasePairs = npt.NDArray[np.float64]
"""A row for each case: the value of control, and that of the candidate."""


class MeanDifference(NamedTuple):
    """By how much the candidate's mean is above control's."""

    absolute: float
    relative: float
    """As a share of control's mean; not finite if that mean is 0."""


def mean_difference(pairs: CasePairs) -> MeanDifference:
    control, candidate = pairs.mean(axis=0)
    with np.errstate(divide="ignore", invalid="ignore"):
        return MeanDifference(float(candidate - control), float((candidate - control) / abs(control)))


def confidence_limit(
    pairs: CasePairs, extreme: tuple[float, float], quantile: float, *, copies: float = 1
) -> MeanDifference:
    """Return a confidence limit of the mean difference, as a quantile of its bootstrap distribution.

    The `extreme` pair of values is added as one more case. To predict the limit for a larger evaluation, each real case
    is counted `copies` times.
    """
    rng = np.random.default_rng(0)  # the same results always get the same verdict
    distinct, counts = np.unique(pairs, axis=0, return_counts=True)

    order = np.argsort(-np.abs(distinct - pairs.mean(axis=0)).sum(axis=1), kind="stable")
    exact, others = np.split(order, [_EXACT_PAIRS])
    terms = np.column_stack([distinct, np.ones(len(distinct))])  # the third column sums the weights
    weights = copies * counts

    sums = np.outer(rng.standard_exponential(_DRAWS), [*extreme, 1])
    sums += rng.standard_gamma(weights[exact], (_DRAWS, len(exact))) @ terms[exact]
    if len(others):
        weighted = terms[others].T * weights[others]
        sums += rng.multivariate_normal(weighted.sum(axis=1), weighted @ terms[others], _DRAWS, check_valid="ignore")

    control, candidate = sums.T[:2] / sums.T[2]
    with np.errstate(divide="ignore", invalid="ignore"):
        changes = [candidate - control, (candidate - control) / np.abs(control)]
    return MeanDifference(*np.quantile(changes, quantile, axis=1, method="nearest").tolist())
