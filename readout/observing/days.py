"""Counts the days of entry for which a metric is known, as `minimumDays` asks for them."""

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR
from readout.observing.samples import Sampler
from readout.thresholds import HOLIDAY
from sinks.formats.arrays import Integers, is_first
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.traffic import Span

_HOURS: Final = DAY // HOUR


def days_with_values(sampler: Sampler, phase: Span) -> float:
    """Return the days with units that have a value, and the nights, weekends and holidays between them.

    `phase` is the time in which such units could have entered. Time in which units entered, and none of them has a
    value, does not count. Time in which only earlier units return to both variations does.
    """
    cohort = sampler.cohort
    entered = _hours(group.entered_at for group in cohort.groups)
    valued = _hours(
        group.entered_at[values.is_due & (weights > 0)]
        for group, weights, values in zip(cohort.groups, cohort.weights, sampler.values, strict=True)
    )
    if len(valued) < 2:  # noqa: PLR2004 - no length
        return 0.0

    running = _hours_of_both(cohort)
    running = running[(running > valued[0]) & (running < phase.until // HOUR)]
    last_entry = entered[np.searchsorted(entered, running, "right") - 1]
    valued = np.union1d(valued, running[np.isin(last_entry, valued)])
    usual = min(float(np.median(np.diff(valued))), _HOURS)

    hours = np.unique(np.concatenate([valued, *_idle_hours(np.union1d(entered, running), phase, valued)]))
    for outage in cohort.history.during(["offline"]):
        hours = hours[~outage.contains(hours * HOUR) | np.isin(hours, valued[[0, -1]])]
    steps = np.diff(hours)
    last_step = max(valued[-1] + usual - hours[-1], 1)
    return float(np.where(steps <= _HOURS, steps, usual).sum() + last_step) / _HOURS


def _hours(times: Iterable[Integers]) -> Integers:
    """Return the hours since 1970 that have any of these times. It is fast for ascending ones."""
    hours = [each // HOUR for each in times]
    return np.unique(np.concatenate([each[is_first(each)] for each in hours]))


def _hours_of_both(cohort: Cohort) -> Integers:
    """Return the hours in which both variations had calls. An uptime probe is in only one."""
    traffic = cohort.history.traffic
    control, candidate = (_hours([traffic.first[traffic.of(name)]]) for name in cohort.names)
    return np.intersect1d(control, candidate)


def _idle_hours(busy: Integers, phase: Span, valued: Integers) -> Iterator[Integers]:
    """Yield the hours of each time between busy hours that is within a day of an hour with values."""
    since = phase.since // HOUR if phase.since else busy[0]
    until = phase.until // HOUR
    limits = np.concatenate([[since - 1], busy[(busy >= since) & (busy < until)], [until]])

    for gap in np.flatnonzero(np.diff(limits) > 1):
        before, after = limits[gap : gap + 2]
        is_near = np.searchsorted(valued, before - _HOURS) < np.searchsorted(valued, after + _HOURS)
        # The night before and the night after belong to a holiday.
        if is_near and after - before <= (HOLIDAY.days + 1) * _HOURS:
            yield np.arange(before + 1, after)
