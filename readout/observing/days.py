"""Counts the days of entry for which a metric is known, as `minimumDays` asks for them."""

from collections.abc import Iterator
from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR
from readout.observing.samples import Sampler
from readout.thresholds import HOLIDAY
from sinks.formats.arrays import Integers, is_first
from sinks.population.traffic import Span, Traffic

_HOURS: Final = DAY // HOUR


def days_with_values(sampler: Sampler, phase: Span) -> float:
    """Return the days with units that have a value, and the nights, weekends and holidays without any traffic.

    `phase` is the time in which such units could have entered. A day with traffic but without them does not count.
    """
    by_group: list[Integers] = []
    for group, weights, values in zip(sampler.cohort.groups, sampler.cohort.weights, sampler.values, strict=True):
        entered = group.entered_at[values.is_due & (weights > 0)] // HOUR
        by_group.append(entered[is_first(entered)])

    valued = np.unique(np.concatenate(by_group))
    if len(valued) < 2:  # noqa: PLR2004 - no length
        return 0.0
    usual = min(float(np.median(np.diff(valued))), _HOURS)

    hours = np.unique(np.concatenate([valued, *_idle_hours(sampler.cohort.history.traffic, phase, valued)]))
    steps = np.diff(hours)
    last_step = max(valued[-1] + usual - hours[-1], 1)
    return float(np.where(steps <= _HOURS, steps, usual).sum() + last_step) / _HOURS


def _idle_hours(traffic: Traffic, phase: Span, valued: Integers) -> Iterator[Integers]:
    """Yield the hours of each time without traffic that is within a day of an hour with values."""
    busy = np.unique(traffic.slot_times // HOUR)
    since = phase.since // HOUR if phase.since else busy[0]
    until = phase.until // HOUR
    limits = np.concatenate([[since - 1], busy[(busy >= since) & (busy < until)], [until]])

    for gap in np.flatnonzero(np.diff(limits) > 1):
        before, after = limits[gap : gap + 2]
        is_near = np.searchsorted(valued, before - _HOURS) < np.searchsorted(valued, after + _HOURS)
        # The night before and the night after belong to a holiday.
        if is_near and after - before <= (HOLIDAY.days + 1) * _HOURS:
            yield np.arange(before + 1, after)
