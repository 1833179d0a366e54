"""Turns exposures and readings into entries: units, each with its value of a metric as it was at any time. Pure.

A unit enters at its first exposure, and at most once a day, so that a few busy users do not count as many units.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.aggregates import traits
from contracts.durations import DAY, MINUTE
from contracts.flags import ALLOWED_EARLINESS, Metric
from signals.readings import is_in_window
from signals.rules.detector import HASHES
from signals.statistics.windows import NEVER, Floats, Observations, aggregates_so_far, tiebreaks
from sinks.formats.arrays import Integers, is_first

EXPOSED: Final = np.nan
"""The value of an exposure among sightings."""

ANY_VARIATION: Final = -1
"""The variation of a reading that names no flag."""

_SETTLING: Final = 10 * MINUTE
"""A value counts once its unit has had no further reading for this long: a conversation may still be going on."""

_FEW: Final = 0.01
"""With a second reading in a smaller share of units, a metric counts as reported once per unit."""


@dataclass(frozen=True, slots=True)
class Entries:
    """Entries in the order of their times, and the values that they had. Times are µs."""

    time: Integers
    variation: Integers
    wait: int
    """How long after an entry its value counts at the earliest."""
    _entry: Integers
    """For each value: the number of its entry, ascending."""
    _value: Floats
    _since: Integers
    _until: Integers

    def between(self, since: int, until: int) -> slice:
        """Return the entries of a span of time."""
        return slice(*np.searchsorted(self.time, [since, until]).tolist())

    def values(self, entries: slice, at: int) -> Floats:
        """Return the values that these entries had at a time; NaN for those without one."""
        rows = slice(*np.searchsorted(self._entry, [entries.start, entries.stop]))
        is_current = (self._since[rows] <= at) & (self._until[rows] > at)
        values = np.full(entries.stop - entries.start, np.nan)
        values[self._entry[rows][is_current] - entries.start] = self._value[rows][is_current]
        return values


def period_of(metric: Metric) -> int:
    """Return the length of time in which a unit enters at most once, in µs."""
    return max(metric.window_us, DAY)


def may_wait(metric: Metric) -> bool:
    """Return whether the values of a metric may count only once its window has ended."""
    return _is_bad_without_event(metric) or _improves_with_events(metric)


def entries_of(seen: Observations, metric: Metric) -> Entries:
    """Return the entries of exposures, with the values of the readings that follow them."""
    seen = _in_order(seen)
    starts = _entering_rows(seen, metric)
    starts = starts[np.argsort(seen.time[starts], kind="stable")]
    entered = seen.at(starts)
    entry, read = _readings_by_entry(seen, starts, metric)

    is_new = is_first(entry)
    is_repeated = np.count_nonzero(~is_new) > _FEW * np.count_nonzero(is_new)
    waits = _is_bad_without_event(metric) or (is_repeated and _improves_with_events(metric))
    wait = metric.window_us if waits else 0

    # A slow call would vanish in its unit's mean, so each unit gives one call to a quantile of calls.
    aggregate = "last" if metric.per_call and metric.kind == "quantile" else metric.aggregate
    value = aggregates_so_far(read, np.cumsum(is_new), 2 * metric.window_us + ALLOWED_EARLINESS, aggregate)
    since = np.minimum(read.time + _SETTLING, entered.time[entry] + metric.window_us)
    until = np.roll(np.where(is_new, NEVER, read.time), -1)  # the next reading of the same entry

    if metric.missing is not None:
        first_reading = np.full(len(entered), NEVER)
        first_reading[entry[is_new]] = read.time[is_new]
        entry = np.append(np.arange(len(entered)), entry)
        value = np.append(np.full(len(entered), metric.missing), value)
        since = np.append(entered.time, since)
        until = np.append(first_reading, until)
    if metric.kind == "proportion":
        value = np.clip(value, 0, 1)

    since = np.maximum(since, entered.time[entry] + wait)
    order = np.argsort(entry, kind="stable")
    return Entries(entered.time, entered.variation, wait, entry[order], value[order], since[order], until[order])


def _in_order(seen: Observations) -> Observations:
    """Return the events by unit and time, without copies. Readings follow an exposure whose clock is a little ahead."""
    is_exposure = np.isnan(seen.value)
    time = seen.time - is_exposure * ALLOWED_EARLINESS
    tiebreak = np.where(is_exposure, 0, tiebreaks(seen))
    order = np.lexsort((tiebreak, time, seen.unit))
    return seen.at(order[is_first(seen.unit[order], time[order], tiebreak[order])])


def _entering_rows(seen: Observations, metric: Metric) -> Integers:
    """Return the row of each unit's first exposure in each period. Periods begin at another time for each unit.

    An entry ends the window of the one before. So it is left out if the metric needs the rest of that window.
    """
    period = period_of(metric)
    rows = np.flatnonzero(np.isnan(seen.value))
    unit = seen.unit[rows]
    shift = (unit / HASHES * period).astype(np.int64)
    rows = rows[is_first(unit, (seen.time[rows] + shift) // period)]

    if may_wait(metric) or metric.after_us:
        is_after_window = np.diff(seen.time[rows], prepend=0) >= metric.window_us
        return rows[is_first(seen.unit[rows]) | is_after_window]
    return rows


def _readings_by_entry(seen: Observations, starts: Integers, metric: Metric) -> tuple[Integers, Observations]:
    """Return the readings that count, by entry and time, and the number of the entry of each."""
    entry_of_row = np.full(len(seen), -1)
    entry_of_row[starts] = np.arange(len(starts))
    start = np.maximum.accumulate(np.where(entry_of_row >= 0, np.arange(len(seen)), 0))
    entry = entry_of_row[start]

    counts = ~np.isnan(seen.value) & (entry >= 0) & (seen.unit == seen.unit[start])
    counts &= (seen.variation == ANY_VARIATION) | (seen.variation == seen.variation[start])
    counts &= is_in_window(metric, seen.time - seen.time[start])
    rows = np.flatnonzero(counts)
    rows = rows[np.argsort(entry[rows], kind="stable")]
    return entry[rows], seen.at(rows)


def _is_bad_without_event(metric: Metric) -> bool:
    """Return whether a unit has a value before its first event that this event may improve, as for a purchase."""
    return metric.missing is not None and (metric.goal == "increase" or metric.missing > 0)


def _improves_with_events(metric: Metric) -> bool:
    falls = metric.aggregate in {"all", "min"}
    return traits(metric.aggregate).grows and falls == (metric.goal == "decrease")
