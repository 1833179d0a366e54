"""The exposures and readings of one metric: which units entered when, and their values as they were at any time."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np

from contracts.durations import DAY, Duration, Instant
from contracts.flag_files.fields import Goal
from contracts.flags import ALLOWED_EARLINESS, Contract, Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from signals.unit_values.observations import IGNORED, OFFLINE, EventArrays, without_step_columns
from signals.unit_values.observing import states_at
from signals.unit_values.readings import (
    MetricReadings,
    UnitValues,
    deduplicate_readings,
    follows_within,
    ignore_outside,
)
from signals.unit_values.steps import combine_steps
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import unit_time_keys
from unit_metrics.kernel.event_rows import ANY_VARIATION, UNIT_HASH_COUNT
from unit_metrics.kernel.outages import OutageIntervals
from unit_metrics.kernel.ranges import first_rows

_MAX_REPEAT_SHARE: Final = 0.01
"""A metric counts as reported once per unit if at most this share of units has a second reading."""


@dataclass(frozen=True)
class MetricTimeline:
    """One metric of a flag."""

    contract: Contract
    metric: Metric | RatioMetric
    observations: EventArrays

    @cached_property
    def exposures(self) -> EventArrays:
        """All exposures, including any outside the test, in order of unit and time."""
        return without_step_columns(self.observations).by_unit(self.observations.is_exposure)

    @cached_property
    def tested_exposures(self) -> EventArrays:
        """The exposures that take part in the test."""
        return self.exposures.at(self.exposures.label >= 0)

    @cached_property
    def distinct_readings(self) -> Sequence[EventArrays]:
        """The readings of each part of the metric, without duplicates. The steps of a request give one reading."""
        events = self.observations
        by_part = []
        for number, part in enumerate(self.metric.parts):
            is_reading = ~events.is_exposure & (events.label == number)
            readings = ignore_outside(part, events.at(is_reading), events)
            readings = deduplicate_readings(readings, self.contract.window.maximum)
            readings = combine_steps(part, events, readings)
            by_part.append(without_step_columns(readings).at(readings.value != IGNORED))
        return by_part

    @cached_property
    def readings(self) -> Sequence[MetricReadings]:
        """The readings that count for the units' values. After a crossover, the events of both variations count."""
        valid = [rows.at(~self._is_mismatched(rows) & ~self._is_from_outage(rows)) for rows in self.distinct_readings]
        return [*map(MetricReadings.of, self.metric.parts, valid, strict=True)]

    def values(self, unit: Integers, entered_at: Integers, until: Integers | Instant) -> UnitValues:
        """Return the values of some entries from their readings before `until`."""
        values, *denominator = (readings.after_entry(unit, entered_at, until) for readings in self.readings)
        return values.divided_by(denominator[0], self.metric) if isinstance(self.metric, RatioMetric) else values

    def first_entries(self, since: Instant) -> TimelineEntries:
        """Return each unit at its first exposure in the test at or after `since`."""
        exposures = self.tested_exposures.at(self.tested_exposures.time >= since)
        firsts = _first_of_runs(exposures, exposures.unit)
        return TimelineEntries(self, firsts, firsts.time + self.metric.window_us)

    def repeated_entries(self) -> TimelineEntries:
        """Return each unit at its first exposure in each `reentry_period`, so that later harm shows too.

        The periods are staggered by unit. A new entry ends the metric window of the previous entry, so the new entry is
        left out if the metric needs the rest of that window.
        """
        period = reentry_period(self.metric)
        window = self.metric.window_us
        shift = (self.tested_exposures.unit / UNIT_HASH_COUNT * period).astype(np.int64)
        entries = _first_of_runs(
            self.tested_exposures, self.tested_exposures.unit, (self.tested_exposures.time + shift) // period
        )
        if may_need_whole_window(self.metric) or any(part.after_us for part in self.metric.parts):
            entries = entries.at(~follows_within(entries, window))

        end = entries.time + window
        returns = np.flatnonzero(follows_within(entries, window))
        end[returns - 1] = entries.time[returns] - ALLOWED_EARLINESS
        return TimelineEntries(self, entries, end)

    @cached_property
    def settling_time(self) -> Duration:
        """How long after its entry a unit's value can show harm. Until then, a later event may still improve it."""
        waits = [0]
        for number, (part, goal) in enumerate(_with_goals(self.metric)):
            if _is_bad_without_event(part, goal) or (improves_with_events(part, goal) and self.is_repeated(number)):
                waits.append(part.window_us)
        return max(waits)

    def is_repeated(self, part: int = 0) -> bool:
        """Return whether units have several readings in a metric window."""
        is_further = follows_within(self.distinct_readings[part], self.metric.parts[part].window_us)
        return bool(is_further.sum() > _MAX_REPEAT_SHARE * (~is_further).sum())

    def last_exposures(self, readings: EventArrays) -> tuple[Integers, EventArrays]:
        """Return the rows of the readings that follow an exposure of their unit, and each reading's last exposure."""
        exposures = self.exposures
        places = unit_time_keys(exposures.unit, exposures.time - ALLOWED_EARLINESS)
        last = np.searchsorted(places, unit_time_keys(readings.unit, readings.time), "right") - 1
        rows = np.flatnonzero(np.append(exposures.unit, -1)[last] == readings.unit)
        return rows, exposures.at(last[rows])

    def _is_mismatched(self, readings: EventArrays) -> Booleans:
        exposures = self.exposures.at(self.exposures.label != OFFLINE)
        exposed = exposures.unit << 16 | exposures.variation
        exposed = np.append(-1, np.sort(exposed[is_run_start(exposed)]))
        named = readings.unit << 16 | readings.variation
        is_mismatched: Booleans = exposed[np.searchsorted(exposed, named, "right") - 1] != named
        return is_mismatched & np.not_equal(readings.variation, ANY_VARIATION)

    def _is_from_outage(self, readings: EventArrays) -> Booleans:
        """Return which readings are in the state `offline`, or follow a call in that state."""
        exposures = self.exposures
        aftermaths = OutageIntervals.of(exposures.unit, exposures.time, exposures.label == OFFLINE)
        is_offline = states_at(self.contract, readings.time).where(lambda state: state == "offline")
        return is_offline | aftermaths.contain(readings.unit, readings.time)


class TimelineEntries:
    """The exposures at which units enter, in order of time."""

    def __init__(self, timeline: MetricTimeline, exposures: EventArrays, end: Integers) -> None:
        """Take exposures in order of unit, and the time from which readings no longer count for each exposure."""
        by_time = np.argsort(exposures.time, kind="stable")
        self.exposures = exposures.at(by_time)
        self.end = end[by_time]
        self._timeline = timeline
        self._final = timeline.values(exposures.unit, exposures.time, end).at(by_time)

    def between(self, since: Instant, until: Instant, variations: Sequence[int]) -> Integers:
        """Return the rows of the units that entered these variations in a span of time."""
        first, stop = np.searchsorted(self.exposures.time, [since, until])
        is_wanted = [self.exposures.variation[first:stop] == variation for variation in variations]
        return np.flatnonzero(np.logical_or.reduce(is_wanted)) + int(first)

    def values(self, rows: Integers, at: Instant) -> UnitValues:
        """Return the values that some entries had at a time."""
        final = self._final.at(rows)
        pending = np.flatnonzero(final.latest >= at)
        if not len(pending):
            return final
        pending = pending[np.argsort(self.exposures.unit[rows[pending]])]  # lookups in order are three times as fast
        unit, entered_at = self.exposures.unit[rows[pending]], self.exposures.time[rows[pending]]
        return final.with_values(pending, self._timeline.values(unit, entered_at, at))


def reentry_period(metric: Metric | RatioMetric) -> Duration:
    """Return the interval, at which rollback rules count a returning unit as a new entry.

    This is the metric window, but at least a day. A per-call metric normally uses a day, because its values are final
    before the window ends.
    """
    needs_window = not metric.per_call or any(part.after_us for part in metric.parts)
    return max(metric.window_us, DAY) if needs_window else DAY


def may_need_whole_window(metric: Metric | RatioMetric) -> bool:
    """Return whether the values of a metric may show harm only once its window has ended."""
    return any(
        _is_bad_without_event(part, goal) or improves_with_events(part, goal) for part, goal in _with_goals(metric)
    )


def improves_with_events(metric: Metric, goal: Goal) -> bool:
    return aggregate_traits(metric.aggregate).reduction.trend == ("rises" if goal == "increase" else "falls")


def _first_of_runs(exposures: EventArrays, *keys: Integers) -> EventArrays:
    """Return the first exposure of each group of consecutive rows with equal keys."""
    run = np.cumsum(is_run_start(*keys)) - 1
    run_count = int(run.max(initial=-1)) + 1
    return exposures.at(first_rows(run, run_count, exposures.time, exposures.variation, exposures.label))


def _is_bad_without_event(metric: Metric, goal: Goal) -> bool:
    """Return whether a unit starts with a default value that its first event may improve, such as 0 purchases."""
    return metric.missing is not None and (goal == "increase" or metric.missing > 0)


def _with_goals(metric: Metric | RatioMetric) -> list[tuple[Metric, Goal]]:
    """Return each part of a metric with its goal. A ratio's denominator has the opposite goal to the ratio."""
    opposite: Goal = "decrease" if metric.goal == "increase" else "increase"
    return [*zip(metric.parts, (metric.goal, opposite), strict=False)]
