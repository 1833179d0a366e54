"""Recognises from traffic alone that a variation was rolled back, and that it was restarted. Pure.

A signal must end between the two: otherwise harm after the restart raises no signal, and nothing rolls back again.
"""

from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE
from signals.statistics.windows import STEP, count_by_window
from sinks.formats.arrays import Booleans, Integers, is_first
from unit_metrics.population.silences import has_stopped
from unit_metrics.unit_values.observations import NEVER, Floats, Observations

_PAUSES: Final = [minutes * MINUTE for minutes in (1, 2, 3, 6, 12)]
"""The lengths of pauses that are tested. The less traffic there is, the longer a pause must be to stand out."""

_BASELINE: Final = 10 * MINUTE
"""The time before a pause that shows the usual traffic."""

REACH: Final = _PAUSES[-1] + _BASELINE + STEP
"""How long before the end of a window the events begin that show a rollback, in µs."""

_SWITCHED_OFF: Final = 3 * MINUTE
"""The length of a pause that counts although no other variation has units either."""

_HARM: Final = 6
"""Harm makes it likely that a variation's units are moved to others, so it is as much evidence as 6 missing units.

Without it, a short rollback would have to last 40% longer to be noticed.
"""

_RESTARTED: Final = 3
"""Units after a pause that show a restart."""


def is_rolled_back(seen: Observations, variation: int, windows: Integers) -> Booleans:
    """Return at the end of which windows the variation has stopped getting units."""
    seen = seen.at((seen.time >= windows[0] - REACH) & (seen.time < windows[-1])).by_unit().by_variation()
    return _is_reassigned(seen, variation, windows) | _is_switched_off(seen, variation, windows)


def is_abandoned(seen: Observations, variation: int, times: Integers) -> Booleans:
    """Return at which times the variation has had no events for a day, or for an hour although many were expected."""
    own = np.sort(seen.time[seen.variation == variation])
    every = np.sort(seen.time)

    def count(events: Integers, length: int) -> Integers:
        return np.searchsorted(events, times) - np.searchsorted(events, times - length)

    expected = count(own, DAY) / np.maximum(count(every, DAY), 1) * count(every, HOUR)
    is_missed: Booleans = (count(own, HOUR) == 0) & has_stopped(expected + _HARM)
    return is_missed | np.equal(count(own, DAY), 0)


def restarts(seen: Observations, variation: int, since: int, until: int) -> Integers:
    """Return the ends of the windows in which the variation got units again after a pause since a time, in µs."""
    windows = np.arange(since // STEP + 1, until // STEP + 1) * STEP
    if not len(windows):
        return windows
    is_paused = is_rolled_back(seen, variation, windows)

    arrivals = np.searchsorted(np.sort(seen.time[seen.variation == variation]), windows)
    last_pause = np.maximum.accumulate(np.where(is_paused, np.arange(len(windows)), -1))
    is_back = (last_pause >= 0) & (arrivals - arrivals[last_pause] >= _RESTARTED)
    return windows[np.diff(is_back, prepend=False) & is_back]


def _is_reassigned(seen: Observations, variation: int, windows: Integers) -> Booleans:
    """Return in which windows the flag has units, but the variation lacks its usual share of them."""
    is_reassigned = np.zeros(len(windows), bool)
    for pause in _PAUSES:
        before = _count_units(seen, variation, _BASELINE, windows - pause)
        during = _count_units(seen, variation, pause, windows)
        share = before[variation] / np.maximum(before.sum(axis=0), 1)
        expected = np.minimum(share * during.sum(axis=0), before[variation])
        is_reassigned |= has_stopped(expected + _HARM, during[variation])
    return is_reassigned


def _is_switched_off(seen: Observations, variation: int, windows: Integers) -> Booleans:
    """Return in which windows steady traffic has stopped. Traffic that comes in bursts pauses all the time."""
    minutes = [windows - _SWITCHED_OFF - earlier for earlier in range(MINUTE, _BASELINE // 2, MINUTE)]
    least = np.min([_count_units(seen, variation, MINUTE, ends)[variation] for ends in minutes], axis=0)
    expected = least * _SWITCHED_OFF / MINUTE
    during = _count_units(seen, variation, _SWITCHED_OFF, windows)[variation]
    return has_stopped(expected, during)


def _count_units(seen: Observations, variation: int, length: int, windows: Integers) -> Floats:
    """Return the distinct units by variation, including this one, and by window."""
    variations = int(seen.variation.max(initial=variation)) + 1
    next_event = np.roll(np.where(is_first(seen.unit, seen.variation), NEVER, seen.time), -1)
    return count_by_window(seen, np.minimum(seen.time + length, next_event), variations, windows)
