"""Counts the days of traffic that a metric's values cover, for `minimumDays`."""

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR
from readout.observe.samples import MetricSampler
from readout.thresholds import MAX_HOLIDAY
from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.traffic import TimeSpan

_HOURS_PER_DAY: Final = DAY // HOUR


def days_with_values(sampler: MetricSampler, phase: TimeSpan) -> float:
    """Return the days with units that have a value, including the nights, weekends and holidays between them.

    `phase` is the time in which such units could have entered. An hour does not count if units entered in it, but none
    of them has a value. An hour does count if both variations had only returning units in it. For example, a product
    that is used from 9 to 17 on weekdays still gains seven days per week.
    """
    cohort = sampler.cohort
    entry_hours = _distinct_hours(group.entered_at for group in cohort.groups)
    hours_with_values = _distinct_hours(
        group.entered_at[values.is_due & (weights > 0)]
        for group, weights, values in zip(cohort.groups, cohort.weights, sampler.values, strict=True)
    )
    if len(hours_with_values) < 2:  # noqa: PLR2004 - a duration needs two times
        return 0.0

    active_hours = _hours_of_both(cohort)
    active_hours = active_hours[(active_hours > hours_with_values[0]) & (active_hours < phase.until // HOUR)]
    last_entry = entry_hours[np.searchsorted(entry_hours, active_hours, "right") - 1]
    hours_with_values = np.union1d(hours_with_values, active_hours[np.isin(last_entry, hours_with_values)])
    usual_step = min(float(np.median(np.diff(hours_with_values))), _HOURS_PER_DAY)

    hours = np.unique(
        np.concatenate(
            [hours_with_values, *_idle_hours(np.union1d(entry_hours, active_hours), phase, hours_with_values)]
        )
    )
    for outage in cohort.history.spans_of_states(["offline"]):
        hours = hours[~outage.contains(hours * HOUR) | np.isin(hours, hours_with_values[[0, -1]])]
    steps = np.diff(hours)
    last_step = max(hours_with_values[-1] + usual_step - hours[-1], 1)
    return float(np.where(steps <= _HOURS_PER_DAY, steps, usual_step).sum() + last_step) / _HOURS_PER_DAY


def _distinct_hours(times: Iterable[Integers]) -> Integers:
    """Return the hours since 1970 that contain any of these times. This is fast for ascending times."""
    hours = [array // HOUR for array in times]
    return np.unique(np.concatenate([array[is_run_start(array)] for array in hours]))


def _hours_of_both(cohort: Cohort) -> Integers:
    """Return the hours in which both variations had calls.

    An uptime probe always gets the same variation, so hours with only the probe's calls are left out.
    """
    traffic = cohort.history.traffic
    control, candidate = (_distinct_hours([traffic.first[traffic.is_variation(name)]]) for name in cohort.names)
    return np.intersect1d(control, candidate)


def _idle_hours(busy: Integers, phase: TimeSpan, hours_with_values: Integers) -> Iterator[Integers]:
    """Yield the hours of each pause in the traffic. `busy` has the hours that have traffic.

    Pauses that are more than a day away from any metric value are skipped.
    """
    since = phase.since // HOUR if phase.since else busy[0]
    until = phase.until // HOUR
    limits = np.concatenate([[since - 1], busy[(busy >= since) & (busy < until)], [until]])

    for gap in np.flatnonzero(np.diff(limits) > 1):
        before, after = limits[gap : gap + 2]
        is_near = np.searchsorted(hours_with_values, before - _HOURS_PER_DAY) < np.searchsorted(
            hours_with_values, after + _HOURS_PER_DAY
        )
        # Allow one extra day, because the pause also includes the nights before and after the holiday.
        if is_near and after - before <= (MAX_HOLIDAY.days + 1) * _HOURS_PER_DAY:
            yield np.arange(before + 1, after)
