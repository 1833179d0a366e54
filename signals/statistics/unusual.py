"""Tests whether a route's newest requests are beyond the limits that its own past gives. Pure.

In a tested span of time, each unit has the same weight, however many requests it has sent. So one user's batch job
neither raises a signal nor hides one. Harm must have lasted: it must also show in the span's first and last sixth.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.durations import MINUTE, Instant
from signals.statistics.spans import binomial_surprise
from signals.statistics.usual import QUANTILES, UsualRange
from sinks.formats.arrays import Integers
from unit_metrics.kernel.arrays import Floats

SPANS: Final = 6 * MINUTE * 2 ** np.arange(4)
"""Six to 48 minutes. The longer spans serve sparse traffic."""

_EDGES_PER_SPAN: Final = 6
_VISIT: Final = 5 * MINUTE
_MIN_HARMED_UNITS: Final = 4
_MIN_SURPRISE: Final = 4


@dataclass(frozen=True)
class ValueLog:
    """One value of each request of a variation, in order of the requests' ends: its latency, cost, or 1 if unusable."""

    time: Integers
    unit: Integers
    value: Floats

    def between(self, since: Instant, until: Instant) -> Self:
        rows = slice(*np.searchsorted(self.time, [since, until]))
        return type(self)(self.time[rows], self.unit[rows], self.value[rows])

    @cached_property
    def unit_weights(self) -> Floats:
        """Weights that add up to 1 for each unit."""
        return _equal_weights(self.unit)

    @cached_property
    def visit_weights(self) -> Floats:
        """Weights that add up to 1 for each *visit*: a unit's requests within five minutes of the clock."""
        period = self.time // _VISIT
        visit = (period << 32) | self.unit  # one number for each pair of period and unit
        return _equal_weights(visit)

    def mean(self, since: Integers, until: Integers) -> Floats:
        """Return the mean of the visits in each of these spans; NaN for a span without requests."""
        first, stop = np.searchsorted(self.time, [since, until])
        weights, sums = (totals[stop] - totals[first] for totals in self._running_totals)
        return np.asarray(sums / np.where(stop > first, weights, np.nan))

    @cached_property
    def _running_totals(self) -> tuple[Floats, Floats]:
        weights = self.visit_weights
        return np.append(0, np.cumsum(weights)), np.append(0, np.cumsum(weights * self.value))


class ShareLimit(NamedTuple):
    """A limit on the share of units whose values are above `value`."""

    value: float
    share: float
    ordinary_value: float
    ordinary_share: float
    """The share above `ordinary_value` must exceed this share by more than chance explains."""

    def is_exceeded(self, log: ValueLog) -> bool:
        units = log.unit_weights.sum()
        harmed = log.unit_weights @ (log.value > self.value)
        if harmed < _MIN_HARMED_UNITS or harmed <= self.share * units:
            return False

        unusual = min(log.unit_weights @ (log.value > self.ordinary_value), units)
        [surprise] = binomial_surprise(np.array([units]), np.array([unusual]), self.ordinary_share)
        return bool(surprise >= _MIN_SURPRISE)


class HarmLimit(NamedTuple):
    """Harm is gross if the mean is above its limit, and any of the shares too, which no single value can decide."""

    mean: float
    shares: list[ShareLimit]

    @classmethod
    def of_unusable(cls, usual: UsualRange, min_margin: float) -> Self:
        """With 2% unusable answers as a rule and a limit of 30%, the share must be shown to be over 16%."""
        limit = usual.unusable_limit(min_margin)
        halfway = (usual.typical.mean + limit) / 2
        return cls(mean=limit, shares=[ShareLimit(value=0, share=limit, ordinary_value=0, ordinary_share=halfway)])

    @classmethod
    def of_values(cls, usual: UsualRange, min_factor: float) -> Self:
        """Require a median or 90th percentile that is above its limit, and shown to be above half of that limit."""
        mean, *limits = usual.limits(min_factor)
        shares = [
            ShareLimit(value=limit, share=1 - quantile, ordinary_value=limit / 2, ordinary_share=1 - quantile)
            for limit, quantile in zip(limits, QUANTILES, strict=True)
        ]
        return cls(mean, shares)

    @property
    def median(self) -> float:
        """The limit of the median, which a model's health shows for latency."""
        return self.shares[0].value

    def is_exceeded(self, log: ValueLog) -> bool:
        is_mean_exceeded = np.average(log.value, weights=log.unit_weights) > self.mean
        return bool(is_mean_exceeded) and any(share.is_exceeded(log) for share in self.shares)


def lasting_means(log: ValueLog, windows: Integers) -> Floats:
    """Return by span and sliding window the lowest mean of the span and its two edges; NaN if an edge is empty."""
    since = windows - SPANS[:, np.newaxis]
    until = np.broadcast_to(windows, since.shape)
    edge = SPANS[:, np.newaxis] // _EDGES_PER_SPAN
    parts = [(since, until), (since, since + edge), (until - edge, until)]
    return np.asarray(np.min([log.mean(*part) for part in parts], axis=0))


def _equal_weights(groups: Integers) -> Floats:
    _, group, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    return np.asarray(1 / sizes[group])
