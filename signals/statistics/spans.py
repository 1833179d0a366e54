"""Computes a metric's share or mean in recent time spans, and tests it against a threshold. Pure.

For each sliding window, several spans of different lengths are tested, which all end when the window ends.

Arrays are indexed by span, variation and window. *Surprise* is -log10 of a p-value: 6 means one in a million.
"""

import math
from dataclasses import dataclass
from typing import Final, Self

import numpy as np

from contracts.metrics.traits import NEARLY_ALL_SHARE
from sinks.formats.arrays import Booleans
from unit_metrics.kernel.arrays import Floats

MAX_UNIT_WEIGHT: Final = 20
"""A unit weighs at most this many calls, so that a single script can neither hide harm nor fake it."""

_FEW_UNITS: Final = 5
"""With this many units or fewer, each unit is at most one trial of the binomial test, however many calls it made."""

_OUTLIER_FACTOR: Final = 10
"""A value above this multiple of the threshold is an outlier."""

_UNSEEN_OUTLIER_FACTOR: Final = 100.0
"""The variance allows for one unobserved value of this many times the mean.

The sample mean of a heavy-tailed metric is too low until the first such value arrives.
"""

_MAX_RATIO: Final = 3.0
"""A mean counts as at most this many times its threshold, so that a single extreme value never decides."""

_NULL_SHARES: Final = 200
"""How many true shares a comparison of two variations tries, to find the one that explains both best."""

_ROUNDING: Final = 1e-6


@dataclass(frozen=True, slots=True)
class SpanShares:
    """The shares of affected units or calls."""

    units: Floats
    observed: Floats
    """The observed share; 0 if there are no units."""
    trials: Floats
    hits: Floats
    """The effective trials and hits of the binomial test."""

    @staticmethod
    def terms(affected: Floats, size: Floats) -> list[Floats]:
        """Return each unit's terms of the sums that `of_sums` needs.

        `size` is the unit's number of values, such as calls, and `affected` is how many of these values show harm.
        """
        weight = np.minimum(size, MAX_UNIT_WEIGHT)
        hits = affected / np.maximum(size, 1) * weight
        return [np.sign(size), size, affected, weight, hits, weight**2, hits * weight, hits**2]

    @classmethod
    def of_sums(cls, sums: Floats) -> Self:
        """Use the effective sample size as the number of trials, because the calls of a unit are correlated.

        For example, 100 units with 10 calls each are only 100 trials if each unit's calls all fail or all succeed.
        """
        units, size, affected, weight, hits, weight_squares, products, hit_squares = sums
        share = np.clip(hits / np.maximum(weight, 1), 0, 1)
        residuals = np.maximum(hit_squares - 2 * share * products + share**2 * weight_squares, 0)
        max_residuals = share * (1 - share) * weight_squares  # if each unit is affected wholly or not at all
        correlation = np.divide(residuals, max_residuals, out=np.ones_like(share), where=max_residuals > _ROUNDING)
        correlation = np.minimum(correlation + _FEW_UNITS / np.maximum(units, 1), 1)

        trials = weight**2 / np.maximum(weight_squares, 1) / correlation
        affected = np.round(affected, 9) + 0.0  # without the rounding errors of running sums
        return cls(units, affected / np.maximum(size, 1), trials, share * trials)

    @property
    def estimate(self) -> Floats:
        return self.observed

    def surprise(self, null_value: float, *, is_above: bool) -> Floats:
        """Return the surprise of shares this far above, or below, a true share of `null_value`."""
        if is_above:
            return binomial_surprise(self.trials, self.hits, null_value)
        return binomial_surprise(self.trials, self.trials - self.hits, 1 - null_value)

    def drop(self) -> Floats:
        """Test whether the share has dropped: whether it is lower in each time span than in the next longer span.

        Returns -log10 of the p-value, by the Chernoff bound.
        """
        shares = np.clip(self.hits / np.maximum(self.trials, 1), 1e-9, 1 - 1e-9)
        short = shares[:-1]
        long = shares[1:]
        drop = np.zeros_like(shares)
        drop[:-1] = np.where(short < long, self.trials[:-1] * divergence(short, long) / math.log(10), 0)
        return drop

    def z_score(self, variation: int, other: int, margin: float = 0) -> float:
        """Return how clearly one variation's share exceeds another's by more than `margin`, for a single span.

        This is a likelihood-ratio test, since the normal approximation would trust a single failed request.
        """
        trials = self.trials.ravel()[[variation, other], np.newaxis]
        shares = self.hits.ravel()[[variation, other], np.newaxis] / np.maximum(trials, _ROUNDING)
        if shares[0] <= shares[1] + margin:
            return 0.0
        null_shares = np.linspace(shares[1].item(), shares[0].item() - margin, _NULL_SHARES) + np.array([[margin], [0]])
        ratios = trials * divergence(np.maximum(shares, _ROUNDING), np.clip(null_shares, _ROUNDING, 1 - _ROUNDING))
        return math.sqrt(2 * max(ratios.sum(axis=0).min(), 0))


@dataclass(frozen=True, slots=True)
class SpanMeans:
    """The means of a metric, with the methods of `SpanShares`."""

    units: Floats
    observed: Floats
    estimate: Floats
    """The mean, adjusted to the rate of outliers in the longest span."""
    variance: Floats
    weight: Floats
    usual_size: Floats
    """By window: the size of the values other than 0, in the longest span of all variations; NaN if there are none.

    It is 0 if nearly all units of some variation have such a value, or if nearly all have reported a 0 and no unit has
    another value. A run of zeros is then no bad luck.
    """

    @staticmethod
    def terms(total: Floats, size: Floats, threshold: float, *, has_events: Booleans | bool = True) -> list[Floats]:
        weight = np.minimum(size, MAX_UNIT_WEIGHT)
        value = total / np.maximum(size, 1)
        is_outlier = (np.abs(value) > _OUTLIER_FACTOR * abs(threshold)) & (threshold != 0)
        usual = value * weight * ~is_outlier
        outlying = value * weight * is_outlier
        counts = [np.sign(size), size, total, weight, weight * (value != 0), weight * has_events]
        return [*counts, usual, usual**2, outlying, outlying**2]

    @classmethod
    def of_sums(cls, sums: Floats) -> Self:
        """Estimate outliers from the longest span, because a short span has too few or too many outliers by chance.

        Outliers are scaled with the other values: if every call costs twice as much, so do the outliers.
        """
        units, size, total, weight, nonzero, reported, usual, usual_squares, outlying, outlying_squares = sums
        count = np.maximum(weight, 1)
        usual_mean = usual / count
        outlying_mean = outlying[-1] / count[-1]
        scaling = np.clip(outlying[-1] / np.where(usual[-1] == 0, np.inf, usual[-1]), 0, 1)
        estimate = usual_mean + outlying_mean + scaling * (usual_mean - usual_mean[-1])

        unseen = _UNSEEN_OUTLIER_FACTOR * (usual_mean[-1] + outlying_mean)
        outlying_variance = (outlying_squares[-1] + unseen**2) / count[-1] ** 2
        usual_variance = (1 + scaling) ** 2 * usual_squares / count**2

        squares, amounts = (usual_squares + outlying_squares)[-1], (np.abs(usual) + np.abs(outlying))[-1]
        usual_size = squares.sum(axis=0) / np.where(amounts.any(axis=0), amounts.sum(axis=0), np.nan)
        expected = np.where(np.isnan(usual_size), reported[-1], nonzero[-1])
        are_zeros_rare = (expected >= NEARLY_ALL_SHARE * (weight[-1] + _FEW_UNITS)).any(axis=0)
        usual_size = np.where(are_zeros_rare, 0, usual_size)
        observed = np.sign(units) * total / np.maximum(size, 1)
        return cls(units, observed, estimate, usual_variance + outlying_variance, weight, usual_size)

    def surprise(self, null_value: float, *, is_above: bool) -> Floats:
        """Use the tail of a gamma distribution for positive means, and else that of a normal distribution.

        Zeros have no variance, so they are tested like a count. If purchases are about 50, a mean of 2 needs 4 of them
        in 100 units. The chance of seeing none is e^-4.
        """
        mean = self.estimate
        variance = np.maximum(self.variance, 1e-300)
        with np.errstate(over="ignore"):
            exponent = (mean - null_value) ** 2 / variance / 2
        if null_value > 0:
            ratio = np.clip(mean / null_value, 1 / _MAX_RATIO, _MAX_RATIO)
            exponent = np.where(mean > 0, mean**2 / variance * (ratio - 1 - np.log(ratio)), exponent)
            size = np.nan_to_num(self.usual_size, nan=_UNSEEN_OUTLIER_FACTOR * null_value)
            exponent = np.where(mean == 0, self.weight * null_value / np.maximum(size, null_value), exponent)

        is_beyond = mean > null_value if is_above else mean < null_value
        return np.where(is_beyond & (self.units > 0), exponent / math.log(10), 0.0)

    def drop(self) -> Floats:
        return np.zeros_like(self.units)

    def z_score(self, variation: int, other: int) -> float:
        """Return how clearly one variation's mean exceeds another's, for a single span."""
        means = self.estimate.ravel()
        variance = self.variance.ravel()[[variation, other]].sum()
        return float((means[variation] - means[other]) / math.sqrt(max(variance, 1e-300)))


def binomial_surprise(trials: Floats, hits: Floats, share: Floats | float) -> Floats:
    """Return the surprise of a one-sided binomial test; 0 where there are no more hits than expected.

    It is slightly conservative: Stirling's formula bounds the first term of the tail, and a geometric series the rest.
    """
    is_more = hits > share * trials
    share = np.broadcast_to(share, is_more.shape)[is_more]
    trials = trials[is_more]
    observed = hits[is_more] / trials
    with np.errstate(divide="ignore", invalid="ignore"):
        log_tail = -trials * divergence(observed, share)
        log_tail -= np.log(np.maximum(2 * math.pi * trials * observed * (1 - observed), 1)) / 2
        log_tail -= np.log1p(-(1 - observed) * share / (observed * (1 - share)))

    surprise = np.zeros(is_more.shape)
    surprise[is_more] = np.maximum(-log_tail / math.log(10), 0)
    return surprise


def find_onset(sizes: Floats, affected: Floats, threshold: float) -> int:
    """Return the index of the event at which the share most likely rose above the threshold; 0 if it never did.

    This is the maximum-likelihood change point. For the events 0 1 0 0 0 0 0 0 1 1 1, it is the third from the end.
    """
    trials = np.cumsum(sizes[::-1])[::-1]
    shares = np.cumsum(affected[::-1])[::-1] / np.maximum(trials, 1)
    with np.errstate(divide="ignore", invalid="ignore"):
        log_likelihood = trials * divergence(shares, max(threshold, _ROUNDING))
    return int(np.argmax(np.where(shares > threshold, log_likelihood, 0)))


def divergence(observed: Floats, null_value: Floats | float) -> Floats:
    """Return the Kullback-Leibler divergence of the `observed` share, which must be above 0, from `null_value`."""
    with np.errstate(divide="ignore", invalid="ignore"):
        of_misses = np.where(observed < 1, (1 - observed) * np.log((1 - observed) / (1 - null_value)), 0)
    return np.asarray(observed * np.log(observed / null_value) + of_misses)
