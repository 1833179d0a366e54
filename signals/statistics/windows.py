"""Counts units in sliding windows, for all windows at once. Pure.

A window ends at a whole multiple of `STEP`, begins its length before that, and excludes its end.
"""

from typing import Final

import numpy as np

from contracts.durations import Duration
from signals.unit_values.observations import EventArrays
from signals.unit_values.sliding import ConstantValueRanges, next_window
from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.kernel.arrays import NEVER, Floats

STEP: Final = 20_000_000
"""µs between the ends of two sliding windows."""

SLOW_STEP: Final = 15 * STEP
"""µs between two tests of slowly changing values, such as means."""


def count_by_window(observations: EventArrays, until: Integers, variations: int, windows: Integers) -> Floats:
    """Count events by variation and sliding window.

    An event counts in every window that ends after the event, and no later than the event's time in `until`.
    The windows must be evenly spaced.
    """
    begin, end = (next_window(windows, time) for time in (observations.time, until))
    return sum_by_window(ConstantValueRanges(observations, begin, end), None, variations, len(windows))


def count_units(observations: EventArrays, variations: int, length: Duration, windows: Integers) -> Floats:
    """Count the distinct units by variation and window. The events must be in order of variation, unit and time."""
    next_event = np.roll(
        np.where(is_run_start(observations.unit, observations.variation), NEVER, observations.time), -1
    )
    return count_by_window(observations, np.minimum(observations.time + length, next_event), variations, windows)


def sum_by_window(ranges: ConstantValueRanges, weights: Floats | None, variations: int, windows: int) -> Floats:
    """Return the sum of the units' weights, or their number, by variation and sliding window."""
    row_start = ranges.first_events.variation * (windows + 1)
    size = variations * (windows + 1)
    change = np.bincount(row_start + ranges.begin, weights, size) - np.bincount(row_start + ranges.end, weights, size)
    return np.cumsum(change.reshape(variations, windows + 1), axis=1)[:, :windows].astype(float)
