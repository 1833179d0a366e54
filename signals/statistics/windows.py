"""Counts units in sliding windows, for all windows at once. Pure.

A window ends at a whole multiple of `STEP`, begins its length before that, and excludes its end.
"""

from typing import Final

import numpy as np

from signals.unit_values.observations import EventArrays
from signals.unit_values.sliding import ConstantValueRanges
from sinks.formats.arrays import Integers
from unit_metrics.kernel.arrays import Floats

STEP: Final = 20_000_000
"""µs between the ends of two sliding windows."""

SLOW_STEP: Final = 15 * STEP
"""µs between two tests of slowly changing values, such as means."""


def count_by_window(observations: EventArrays, until: Integers, variations: int, windows: Integers) -> Floats:
    """Count events by variation and sliding window.

    An event counts in every window that ends after the event, and no later than the event's time in `until`.
    """
    begin, end = (np.searchsorted(windows, time, "right") for time in (observations.time, until))
    return sum_by_window(ConstantValueRanges(observations, begin, end), None, variations, len(windows))


def sum_by_window(ranges: ConstantValueRanges, weights: Floats | None, variations: int, windows: int) -> Floats:
    """Return the sum of the units' weights, or their number, by variation and sliding window."""
    row_start = ranges.first_events.variation * (windows + 1)
    size = variations * (windows + 1)
    change = np.bincount(row_start + ranges.begin, weights, size) - np.bincount(row_start + ranges.end, weights, size)
    return np.cumsum(change.reshape(variations, windows + 1), axis=1)[:, :windows].astype(float)
