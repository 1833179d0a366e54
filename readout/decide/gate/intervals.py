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
    control, candidate = _bootstrap_means(pairs, extreme, copies)
    with np.errstate(divide="ignore", invalid="ignore"):
        absolute = candidate - control
        relative = absolute / np.abs(control)
    limits = np.quantile([absolute, relative], quantile, axis=1, method="nearest")
    return MeanDifference(*limits.tolist())


def _bootstrap_means(pairs: CasePairs, extreme: tuple[float, float], copies: float) -> npt.NDArray[np.float64]:
    """Return two rows, control's means and the candidate's means, with a column for each draw of a Bayesian bootstrap.

    A draw gives each case a random, exponentially distributed weight. Equal cases share one gamma-distributed weight.
    """
    rng = np.random.default_rng(0)  # the same results always get the same verdict
    distinct, counts = np.unique(pairs, axis=0, return_counts=True)
    mean_weights = copies * counts
    terms = np.column_stack([distinct, np.ones(len(distinct))])  # the third column sums the weights

    distance_from_mean = np.abs(distinct - pairs.mean(axis=0)).sum(axis=1)
    unusual, ordinary = np.split(np.argsort(-distance_from_mean, kind="stable"), [_EXACT_PAIRS])

    sums = np.outer(rng.standard_exponential(_DRAWS), [*extreme, 1])
    sums += rng.standard_gamma(mean_weights[unusual], (_DRAWS, len(unusual))) @ terms[unusual]
    if len(ordinary):  # their weighted sum is close to normal, which is much faster to draw
        weighted = terms[ordinary].T * mean_weights[ordinary]
        covariance = weighted @ terms[ordinary]
        sums += rng.multivariate_normal(weighted.sum(axis=1), covariance, _DRAWS, check_valid="ignore")

    control_sums, candidate_sums, weight_sums = sums.T
    return np.array([control_sums / weight_sums, candidate_sums / weight_sums])
