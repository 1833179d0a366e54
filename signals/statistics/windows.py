"""Counts units in sliding windows, for all windows at once, and computes how unlikely their share is. Pure.

A window ends at a whole multiple of `STEP`, begins its length before that, and excludes its end.
"""

import math
from typing import Final

import numpy as np

from sinks.formats.arrays import Integers
from sinks.unit_values.observations import Floats, Observations
from sinks.unit_values.sliding import Stays

STEP: Final = 20_000_000
"""µs between the ends of two windows."""

NEVER: Final = 2**62


def without_outliers(seen: Observations) -> Observations:
    """Return the events without the first and last hundredth: some clocks are wrong by years."""
    low, high = np.quantile(seen.time, (0.01, 0.99)) if len(seen) else (0, 0)
    return seen.at((seen.time >= low) & (seen.time <= high))


def counted(seen: Observations, until: Integers, variations: int, windows: Integers) -> Floats:
    """Return how many events count in each variation and window: from their time until another, which is included."""
    begin, end = (np.searchsorted(windows, time, "right") for time in (seen.time, until))
    return sum_by_window(Stays(seen, begin, end), None, variations, len(windows))


def sum_by_window(stays: Stays, weights: Floats | None, variations: int, windows: int) -> Floats:
    """Return the sum of the units' weights, or their number, by variation and window."""
    place, size = stays.firsts.variation * (windows + 1), variations * (windows + 1)
    change = np.bincount(place + stays.begin, weights, size) - np.bincount(place + stays.end, weights, size)
    return np.cumsum(change.reshape(variations, windows + 1), axis=1)[:, :windows].astype(float)


def surprise(units: Floats, affected: Floats, share: float) -> Floats:
    """Return -log10 of the chance that so many units or more are affected, if each is with probability `share`.

    The chance is that of the binomial tail, or a little more: Stirling's bound for its first term, and a geometric
    series for the others. 0 where no more are affected than expected.
    """
    is_more = affected > share * units
    units, affected = units[is_more], affected[is_more]
    with np.errstate(divide="ignore", invalid="ignore"):
        found = affected / units
        log_tail = -units * (_times_log(found, found / share) + _times_log(1 - found, (1 - found) / (1 - share)))
        log_tail -= np.log(np.maximum(2 * math.pi * units * found * (1 - found), 1)) / 2
        log_tail -= np.log1p(-(1 - found) * share / (found * (1 - share)))
    result = np.zeros(is_more.shape)
    result[is_more] = np.maximum(-log_tail / math.log(10), 0)
    return result


def _times_log(factor: Floats, ratio: Floats) -> Floats:
    return np.where(factor > 0, factor * np.log(np.where(factor > 0, ratio, 1)), 0.0)
