"""Counts the days of traffic that a metric's values cover, for `minimumDays`."""

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR
from contracts.metrics.intervals import ControlAndCandidate
from readout.thresholds import MAX_HOLIDAY
from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.measurement import DueUnits
from unit_metrics.kernel.spans import TimeSpan, is_during

_HOURS_PER_DAY: Final = DAY // HOUR


def days_with_values(cohort: Cohort, due: ControlAndCandidate[DueUnits], phase: TimeSpan) -> float:
    """Return the days with units that have a value, including the nights, weekends and holidays between them.

    `phase` is the time in which such units could have entered. An hour does not count if units entered in it, but none
    of them has a value. An hour does count if both variations had only returning units in it. For example, a product
    that is used from 9 to 17 on weekdays still gains seven days per week.
    """
    entry_hours = _distinct_hours(units.minutes.starts for units in cohort.units)
    due_minutes = [side.minutes.starts for side in due]
    hours_with_values = _distinct_hours(minutes[cohort.is_compared(minutes)] for minutes in due_minutes)
    if len(hours_with_values) < 2:  # noqa: PLR2004 - a duration needs two times
        return 0.0

    # An hour with only returning units counts like the last hour in which units entered.
    active_hours = _hours_of_both(cohort)
    active_hours = active_hours[(active_hours > hours_with_values[0]) & (active_hours < phase.until // HOUR)]
    last_entry_hours = entry_hours[np.searchsorted(entry_hours, active_hours, "right") - 1]
    hours_with_values = np.union1d(hours_with_values, active_hours[np.isin(last_entry_hours, hours_with_values)])

    busy_hours = np.union1d(entry_hours, active_hours)
    counted_hours = np.unique(np.concatenate([hours_with_values, *_idle_hours(busy_hours, phase, hours_with_values)]))

    # Outages do not count. The first and the last hour with values always stay, because the duration runs between them.
    is_first_or_last = np.isin(counted_hours, hours_with_values[[0, -1]])
    is_offline = is_during(cohort.experiment.spans_of_states(["offline"]), counted_hours * HOUR)
    return _total_hours(counted_hours[~is_offline | is_first_or_last], hours_with_values) / _HOURS_PER_DAY


def _total_hours(counted_hours: Integers, hours_with_values: Integers) -> float:
    """Return the time from the first counted hour to the end of the last.

    A gap of over a day counts only as much as the usual step between two hours with values.
    """
    usual_step = min(float(np.median(np.diff(hours_with_values))), _HOURS_PER_DAY)
    steps = np.diff(counted_hours)
    counted_steps = np.where(steps <= _HOURS_PER_DAY, steps, usual_step)

    # The last hour with values stands for a whole step: seven daily batches cover seven days, not six.
    end = hours_with_values[-1] + usual_step
    last_step = max(end - counted_hours[-1], 1)
    return float(counted_steps.sum() + last_step)


def _distinct_hours(times: Iterable[Integers]) -> Integers:
    """Return the hours since 1970 that contain any of these times. This is fast for ascending times."""
    hours = [array // HOUR for array in times]
    return np.unique(np.concatenate([array[is_run_start(array)] for array in hours]))


def _hours_of_both(cohort: Cohort) -> Integers:
    """Return the hours in which both variations had calls.

    An uptime probe always gets the same variation, so hours with only the probe's calls are left out.
    """
    traffic = cohort.experiment.traffic
    control, candidate = (_distinct_hours([traffic.first[traffic.is_variation(name)]]) for name in cohort.names)
    return np.intersect1d(control, candidate)


def _idle_hours(busy: Integers, phase: TimeSpan, hours_with_values: Integers) -> Iterator[Integers]:
    """Yield the hours of each pause in the traffic. `busy` has the hours that have traffic.

    A pause is skipped if it is longer than a holiday, or more than a day away from any metric value.
    """
    since = phase.since // HOUR if phase.since else busy[0]
    until = phase.until // HOUR
    # A pause lies between two of these hours that are not consecutive.
    limits = np.concatenate([[since - 1], busy[(busy >= since) & (busy < until)], [until]])

    for gap in np.flatnonzero(np.diff(limits) > 1):
        before, after = limits[gap : gap + 2]
        first, end = np.searchsorted(hours_with_values, [before - _HOURS_PER_DAY, after + _HOURS_PER_DAY])
        has_values_nearby = first < end
        # Allow one extra day, because the pause also includes the nights before and after the holiday.
        if has_values_nearby and after - before <= (MAX_HOLIDAY.days + 1) * _HOURS_PER_DAY:
            yield np.arange(before + 1, after)
