"""Counts units in sliding windows, for all windows at once. Pure.

A window ends at a whole multiple of `STEP`, begins its length before that, and excludes its end.
"""

from typing import Final

import numpy as np

from sinks.formats.arrays import Integers
from unit_metrics.unit_values.observations import Floats, Observations
from unit_metrics.unit_values.sliding import Stays

STEP: Final = 20_000_000
"""µs between the ends of two windows."""

SLOW_STEP: Final = 15 * STEP
"""µs between two tests of what changes slowly."""


def count_by_window(seen: Observations, until: Integers, variations: int, windows: Integers) -> Floats:
    """Return how many events count in each variation and window: from their time until another, which is included."""
    begin, end = (np.searchsorted(windows, time, "right") for time in (seen.time, until))
    return sum_by_window(Stays(seen, begin, end), None, variations, len(windows))


def sum_by_window(stays: Stays, weights: Floats | None, variations: int, windows: int) -> Floats:
    """Return the sum of the units' weights, or their number, by variation and window."""
    place, size = stays.firsts.variation * (windows + 1), variations * (windows + 1)
    change = np.bincount(place + stays.begin, weights, size) - np.bincount(place + stays.end, weights, size)
    return np.cumsum(change.reshape(variations, windows + 1), axis=1)[:, :windows].astype(float)
