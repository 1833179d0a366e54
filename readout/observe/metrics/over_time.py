"""Samples a metric by calendar day, and by day since a unit's entry.

A unit's value in a span of days is the metric of its events in that span. The units have their usual weights, so a ramp
does not distort the figures. Unfinished days, and times in which units met the other variation, are left out.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from statistics import median
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY, Instant
from contracts.flag_files.fields import MAX_WINDOW
from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.traits import describes_visits
from readout.observe.metrics.samples import sample_from
from readout.observe.metrics.span_sums import CountedTime, DaySpans, SpanSums, sum_spans
from readout.observed import SamplePair, SpanSamples
from readout.result import TimeBasis
from readout.thresholds import LATER_VISIT_DAYS, MAX_MOVED_SHARE, MIN_UNITS_PER_DAY
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.measurement import CohortMeasurement, is_slow_conversion
from unit_metrics.cohorts.unit_sets import entry_span
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.spans import TimeSpan, is_during

_WEEK: Final = 7
_MAX_AGE: Final = MAX_WINDOW // DAY


class _Returns(NamedTuple):
    """The units that came back on a later day, and those of them that last had another variation."""

    units: int
    moved: int


@dataclass(frozen=True)
class TimeSampler:
    """Samples one metric of a cohort over time."""

    cohort: Cohort
    metric: Metric | RatioMetric
    measurements: Sequence[CohortMeasurement]
    """Of each part of the metric."""

    def sample(self) -> list[SpanSamples]:
        """Return the samples of all spans in which both variations have values; none if a span can have no value."""
        entered = entry_span(self.cohort.units)
        if entered is None or not self.cohort.is_concurrent or not _has_daily_values(self.metric):
            return []

        counted = self._counted_time(entered)
        days = range(entered.since // DAY, -(-min(counted.until, self.cohort.query.grows_until) // DAY))
        ages = range(min(-((entered.since - counted.until) // DAY), counted.max_age))
        if not days or not ages:
            return []

        daily = [DaySpans("calendar", "day", [*days, days.stop]), DaySpans("since_entry", "day", [*ages, ages.stop])]
        samples = self._sample(counted, [*daily, *self._first_and_latest(days, ages)])
        weekly = [
            DaySpans("calendar", "week", [*days[::_WEEK], days.stop]),
            DaySpans("since_entry", "week", [0, 1, *ages[_WEEK::_WEEK], ages.stop]),  # the first day often differs
        ]
        return samples + self._sample(counted, [weeks for weeks in weekly if _are_days_noisy(samples, weeks.basis)])

    def _first_and_latest(self, days: range, ages: range) -> Iterator[DaySpans]:
        """Yield the spans that show whether the effect has changed, or later visits are harmed."""
        if is_slow_conversion(self.metric):  # a variation whose successes come sooner would seem to fade
            return
        if length := min(len(days) // 2, _WEEK):
            yield DaySpans("calendar", "first", [days.start, days.start + length])
            yield DaySpans("calendar", "latest", [days.stop - length, days.stop])
        if describes_visits(self.metric):
            yield from (DaySpans("since_entry", "latest", [age, ages.stop]) for age in LATER_VISIT_DAYS if age in ages)

    def _sample(self, counted: CountedTime, divisions: Sequence[DaySpans]) -> list[SpanSamples]:
        if not divisions:
            return []
        caps = [measured.cap for measured in self.measurements]
        sums = self.cohort.summarise(sum_spans, self.metric, caps, self.cohort.weights, counted, divisions)
        spans = [(each.basis, each.kind, *limits) for each in divisions for limits in pairwise(each.limits)]
        return [
            SpanSamples(*span, *self._finish(control, candidate))
            for span, control, candidate in zip(spans, *sums, strict=True)
            if control.sums.values and candidate.sums.values
            if control.sums.units_with_rows or candidate.sums.units_with_rows
        ]

    def _finish(self, *sums: SpanSums) -> tuple[SamplePair, ControlAndCandidate[float]]:
        samples = ControlAndCandidate(*(sample_from(side.sums, self.metric.quantile) for side in sums))
        return samples, ControlAndCandidate(*(side.presence for side in sums))

    def _counted_time(self, entered: TimeSpan) -> CountedTime:
        """Return which units and days count."""
        cohort = self.cohort
        horizon = cohort.horizon
        parts = self.metric.parts
        # Facts outlast events, but do not say when the events happened.
        known_since = max(horizon.events_since, *(horizon.known_since(part, cohort.history) for part in parts))
        left_out = [TimeSpan(0, known_since), *chain(*(measured.uncovered for measured in self.measurements))]

        complete_until = min(map(horizon.complete_until, parts))
        last_event_at = max(cohort.query.grows_until, entered.until + max(part.window.minimum for part in parts))
        until = _midnight(complete_until) if complete_until < last_event_at else _midnight(last_event_at) + DAY

        stops = [stop for stop in chain(*cohort.stops) if stop.since > entered.since]
        stopped_days = [TimeSpan(_midnight(stop.since), stop.until) for stop in stops]
        counted = CountedTime(left_out, until, stopped_days, changes=[], max_age=_MAX_AGE)

        returns = cohort.summarise(_count_returns, stops)
        if all(side.moved <= MAX_MOVED_SHARE * side.units for side in returns):
            return counted
        changes = self._changes_of_split(entered)
        return counted._replace(changes=changes) if changes else counted._replace(max_age=1)

    def _changes_of_split(self, entered: TimeSpan) -> list[Instant]:
        """Return when the split of new units changed, or the flag file got another allocation."""
        edits = [allocation.used.until for allocation in self.cohort.history.allocations[:-1] if allocation.used]
        period_ends = [period.until for period in self.cohort.periods[:-1]]
        return sorted(time for time in {*edits, *period_ends} if time > entered.since)


def _has_daily_values(metric: Metric | RatioMetric) -> bool:
    """Return whether a day's value means anything. A `missing` of an hour, or a median of mostly zeros, does not."""
    allowed = {None} if metric.quantile else {None, 0}
    return all(part.missing in allowed for part in metric.parts)


def _are_days_noisy(samples: Sequence[SpanSamples], basis: TimeBasis) -> bool:
    """Return whether there are two weeks of days, of which most have few units with events."""
    days = [span for span in samples if (span.basis, span.kind) == (basis, "day")]
    if not days or days[-1].end - days[0].start < 2 * _WEEK:
        return False
    return median(min(sample.units_with_rows for sample in day.pair) for day in days) < MIN_UNITS_PER_DAY


def _midnight(time: Instant) -> Instant:
    return time // DAY * DAY


def _count_returns(group: UnitGroup, stops: Sequence[TimeSpan]) -> _Returns:
    """Count the returning units. A last call during a stop says nothing about the split."""
    has_returned = (group["return_days"] > 0) & ~is_during(stops, group["last_at"])
    has_moved = has_returned & ~group.was_last_in(group.variation)
    return _Returns(int(np.count_nonzero(has_returned)), int(np.count_nonzero(has_moved)))
