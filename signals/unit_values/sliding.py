"""The values of units in sliding windows, for all windows at once. A unit counts once in each window and variation."""

from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.durations import HOUR, Duration, Instant
from contracts.flags import ALLOWED_EARLINESS, Metric
from contracts.metrics.aggregates import aggregate_traits
from signals.unit_values.observations import EXCLUDED, UNTESTED, EventArrays
from signals.unit_values.readings import MetricReadings, UnitValues, follows_within
from signals.unit_values.timeline import MetricTimeline
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import list_ranges
from unit_metrics.kernel.event_rows import ANY_VARIATION, UNIT_HASH_COUNT

LOOKBACK: Final[Duration] = 3 * HOUR
"""How far back to look for a unit's earlier events."""

_FILTER_SIZE: Final = 2**19


class ConstantValueRanges(NamedTuple):
    """Each row is a range of consecutive sliding windows in which one unit's value does not change."""

    first_events: EventArrays
    """The unit's first event in these windows."""
    begin: Integers
    end: Integers
    """The numbers of the windows in the range: `begin` is included, and `end` is excluded."""


@dataclass(frozen=True, slots=True)
class SlidingUnits:
    """The events that determine which units count in each sliding window, and the readings for the units' values."""

    events: EventArrays
    """In order of variation, unit and time."""
    readings: MetricReadings
    delay: Duration = 0
    """How long after its event a unit starts to count in the sliding windows."""

    @classmethod
    def of_readings(cls, metric: Metric, readings: EventArrays) -> Self:
        """Count a unit in each sliding window in which it has a reading.

        The readings must have variations, and be in order of unit and time.
        """
        rows = readings.by_variation()
        rows = replace(rows, unit=rows.variation * UNIT_HASH_COUNT + rows.unit)
        if aggregate_traits(metric.aggregate).reduction.picks == "first":
            rows = rows.at(~follows_within(rows, min(metric.window_us, LOOKBACK)))
        return cls(rows, MetricReadings(metric, rows))

    @classmethod
    def of_outcomes(cls, timeline: MetricTimeline) -> Self:
        """Count a unit in each sliding window in which it has one of the metric's events.

        The unit's last exposure before an event decides whether the event counts, and for which variation.
        """
        [metric] = timeline.metric.parts
        [readings] = timeline.distinct_readings
        rows, exposures = timeline.last_exposures(readings)
        age = readings.time[rows] - exposures.time
        is_known = age < LOOKBACK

        variation = readings.variation.copy()
        inherits = is_known & (variation[rows] == ANY_VARIATION)
        variation[rows[inherits]] = exposures.variation[inherits]
        is_counted = variation != ANY_VARIATION
        is_counted[rows[is_known & ((exposures.label == EXCLUDED) | (age >= metric.window_us))]] = False
        return cls.of_readings(metric, replace(readings, variation=variation).at(is_counted))

    @classmethod
    def of_exposures(cls, timeline: MetricTimeline) -> Self:
        """Count a unit in each sliding window in which it has an exposure, with its provisional value."""
        exposures = timeline.exposures.at(timeline.exposures.label >= UNTESTED)
        return cls(exposures.by_variation(), timeline.readings[0])

    @classmethod
    def of_ended_windows(cls, timeline: MetricTimeline) -> Self:
        """Count a unit in each sliding window that contains the end of its metric window.

        An exposure starts a metric window only if the unit had no exposure during the preceding metric window length,
        or during `LOOKBACK` if that is shorter.
        """
        window = timeline.metric.window_us
        exposures = timeline.exposures.at(timeline.exposures.label >= UNTESTED)
        entries = exposures.at(~follows_within(exposures, min(window, LOOKBACK)))
        return cls(entries.by_variation(), timeline.readings[0], delay=window)

    @property
    def enter_at_exposure(self) -> bool:
        return self.events is not self.readings.rows

    def at(self, rows: Booleans) -> Self:
        """Return the units of some of the events."""
        events = self.events.at(rows)
        readings = self.readings if self.enter_at_exposure else MetricReadings(self.readings.metric, events)
        return replace(self, events=events, readings=readings)

    @property
    def arrivals(self) -> EventArrays:
        """The events with `delay` added to their times, which is when they start to count in sliding windows."""
        return replace(self.events, time=self.events.time + self.delay)

    def constant_value_ranges(self, ends: Integers, length: Duration) -> ConstantValueRanges:
        """Return for each unit the ranges of consecutive sliding windows in which its value stays the same.

        `ends` has the exclusive end of each window, and must be evenly spaced. All windows have the same `length`.
        """
        limits = ends - self.delay
        events = self.events.at((self.events.time >= limits[0] - length) & (self.events.time < limits[-1]))
        is_new = is_run_start(events.variation, events.unit)

        # A slot is one window of one unit. The unit's value changes in the slots in which an event enters or leaves.
        slots = len(ends) + 1
        first_slot = (np.cumsum(is_new) - 1) * slots
        enters = first_slot + next_window(limits, events.time)
        leaves = first_slot + next_window(limits, events.time + length)
        changes = [enters, leaves]
        for readings in filter(None, [self.readings, self.readings.unreadable]) if self.enter_at_exposure else ():
            start = readings.find(events.unit[is_new], int(ends[0]))
            owner, rows = list_ranges(start, readings.find(events.unit[is_new], int(ends[-1])) - start)
            changes.append(owner * slots + next_window(ends, readings.rows.time[rows]))
        slot = np.sort(np.concatenate(changes))
        slot = slot[is_run_start(slot)]

        first = np.searchsorted(leaves, slot, "right")
        present = np.flatnonzero(np.searchsorted(enters, slot, "right") > first)
        return ConstantValueRanges(events.at(first[present]), slot[present] % slots, slot[present + 1] % slots)

    def values(self, unit: Integers, since: Integers, until: Integers) -> UnitValues:
        """Return each unit's value in a sliding window, from its first event (`since`) to the window's end."""
        metric = self.readings.metric
        if self.enter_at_exposure:
            return self.readings.after_entry(unit, since, until)
        if not metric.per_call:
            until = np.minimum(until, since + metric.window_us)
        return self.readings.between(unit, since, until)


def select_recent(metric: Metric, events: EventArrays, since: Instant) -> EventArrays:
    """Keep only the events that are needed to evaluate time spans that begin at or after `since`.

    Sorting all events of the `LOOKBACK` would take five times as long.
    """
    is_recent = events.time >= since - ALLOWED_EARLINESS
    needs_earlier_readings = aggregate_traits(metric.aggregate).reduction.picks == "first" or metric.needs_requests
    is_context = (events.time >= since - LOOKBACK) & (events.is_exposure | needs_earlier_readings)
    has_readings = np.zeros(_FILTER_SIZE, bool)  # a hash collision only keeps a few extra events
    has_readings[events.unit[is_recent & ~events.is_exposure] & _FILTER_SIZE - 1] = True
    return events.at(is_recent | events.has_versions | (is_context & has_readings.take(events.unit & _FILTER_SIZE - 1)))


def next_window(ends: Integers, time: Integers) -> Integers:
    """Return the number of the first window that ends after each time."""
    if not len(ends):
        return np.zeros_like(time)
    step = int(ends[1] - ends[0]) if len(ends) > 1 else 1
    return np.clip((time - int(ends[0])) // step + 1, 0, len(ends))
