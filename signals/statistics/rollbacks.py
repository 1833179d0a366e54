"""Recognises from traffic alone that a variation was rolled back, and that it was restarted. Pure.

A signal must end between the two: otherwise harm after the restart raises no signal, and nothing rolls back again.

A pause is a rollback if the variation gets no units where 14 or more were expected, or 20 if the whole flag stops.
"""

from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant
from signals.statistics.windows import STEP, count_units
from signals.unit_values.observations import EventArrays
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.experiments.silences import has_stopped
from unit_metrics.kernel.arrays import Floats

_PAUSES: Final = [minutes * MINUTE for minutes in (1, 2, 3, 6, 12)]
"""The lengths of pauses that are tested. The less traffic there is, the longer a pause must be to stand out."""

_BASELINE: Final = 10 * MINUTE
"""The time before a pause that shows the usual traffic."""

ROLLBACK_LOOKBACK: Final[Duration] = _PAUSES[-1] + _BASELINE + STEP
"""How far before the end of a sliding window events are needed to recognise a rollback."""

_SWITCH_OFF_PAUSE: Final = 3 * MINUTE
"""A pause of this length counts as a rollback even if no other variation has units."""

PRIOR_UNITS: Final = 6
"""Added to the expected units of a pause, because harm makes a rollback likely beforehand.

For example, a pause in which 10 units were expected is tested as if 16 were expected. Without this prior, a short
rollback would have to last 40% longer to be noticed.
"""

_MIN_RESTART_UNITS: Final = 3
"""How many units must arrive after a pause to count as a restart."""


def is_rolled_back(observations: EventArrays, variation: int, windows: Integers) -> Booleans:
    """Return at the end of which sliding windows the variation has stopped getting units."""
    is_recent = (observations.time >= windows[0] - ROLLBACK_LOOKBACK) & (observations.time < windows[-1])
    observations = observations.by_unit(is_recent).by_variation()
    return _is_reassigned(observations, variation, windows) | _is_switched_off(observations, variation, windows)


def is_abandoned(observations: EventArrays, variation: int, times: Integers) -> Booleans:
    """Return at which times the variation has had no events for a day, or for an hour although many were expected."""
    variation_times = np.sort(observations.time[observations.variation == variation])
    flag_times = np.sort(observations.time)

    def count(events: Integers, length: Duration) -> Integers:
        return np.searchsorted(events, times) - np.searchsorted(events, times - length)

    expected = count(variation_times, DAY) / np.maximum(count(flag_times, DAY), 1) * count(flag_times, HOUR)
    is_missed: Booleans = (count(variation_times, HOUR) == 0) & has_stopped(expected + PRIOR_UNITS)
    return is_missed | np.equal(count(variation_times, DAY), 0)


def find_restarts(observations: EventArrays, variation: int, since: Instant, until: Instant) -> Integers:
    """Return the ends of the windows after `since` in which the variation got units again after a pause, in µs."""
    windows = np.arange(since // STEP + 1, until // STEP + 1) * STEP
    if not len(windows):
        return windows
    is_paused = is_rolled_back(observations, variation, windows)

    arrivals = np.searchsorted(np.sort(observations.time[observations.variation == variation]), windows)
    last_pause = np.maximum.accumulate(np.where(is_paused, np.arange(len(windows)), -1))
    is_back = (last_pause >= 0) & (arrivals - arrivals[last_pause] >= _MIN_RESTART_UNITS)
    return windows[np.diff(is_back, prepend=False) & is_back]


def last_pause(observations: EventArrays, variation: int, since: Instant, until: Instant) -> Instant:
    """Return when the variation was last seen to be rolled back, if it has had units since; otherwise 0.

    Harm from before that time was dealt with, and must not roll a repaired variation back again.
    """
    windows = np.arange(since // STEP + 1, until // STEP + 1) * STEP
    times = observations.time[(observations.variation == variation) & (observations.time < until)]
    windows = windows[windows <= times.max(initial=0)]
    return int(windows[is_rolled_back(observations, variation, windows)].max(initial=0)) if len(windows) else 0


def _is_reassigned(observations: EventArrays, variation: int, windows: Integers) -> Booleans:
    """Return in which sliding windows the flag has units, but the variation lacks its usual share of them."""
    is_reassigned = np.zeros(len(windows), bool)
    for pause in _PAUSES:
        before = _count_units(observations, variation, _BASELINE, windows - pause)
        during = _count_units(observations, variation, pause, windows)
        share = before[variation] / np.maximum(before.sum(axis=0), 1)
        expected = np.minimum(share * during.sum(axis=0), before[variation])
        is_reassigned |= has_stopped(expected + PRIOR_UNITS, during[variation])
    return is_reassigned


def _is_switched_off(observations: EventArrays, variation: int, windows: Integers) -> Booleans:
    """Return in which windows steady traffic has stopped. Bursty traffic is ignored, because it pauses often."""
    minutes = [windows - _SWITCH_OFF_PAUSE - earlier for earlier in range(MINUTE, _BASELINE // 2, MINUTE)]
    min_per_minute = np.min(
        [_count_units(observations, variation, MINUTE, ends)[variation] for ends in minutes], axis=0
    )
    expected = min_per_minute * _SWITCH_OFF_PAUSE / MINUTE
    during = _count_units(observations, variation, _SWITCH_OFF_PAUSE, windows)[variation]
    return has_stopped(expected, during)


def _count_units(observations: EventArrays, variation: int, length: Duration, windows: Integers) -> Floats:
    """Count the distinct units by variation and window. The result has a row for `variation` even without events."""
    variations = int(observations.variation.max(initial=variation)) + 1
    return count_units(observations, variations, length, windows)
