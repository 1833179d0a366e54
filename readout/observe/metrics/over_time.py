"""Samples a metric by calendar day, and by day since a unit's entry.

A unit's value in a span of days is the metric of its events in that span. The units have their usual weights, so a ramp
does not distort the figures. `counted_days` says which days are left out.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from statistics import median
from typing import Final

from contracts.durations import DAY
from contracts.flag_files.fields import MAX_WINDOW
from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate, units_needed
from contracts.metrics.traits import describes_visits, grows_with_visits
from readout.observe.metrics.counted_days import CountedDays
from readout.observe.metrics.samples import sample_from
from readout.observe.metrics.span_sums import DaySpan, SpanSums, sum_spans
from readout.observed import SamplePair, SpanSamples
from readout.result import SpanKind, TimeBasis
from readout.thresholds import LATER_VISIT_DAYS, MIN_UNITS_PER_DAY
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.measurement import CohortMeasurement, is_slow_conversion
from unit_metrics.cohorts.unit_sets import entry_span
from unit_metrics.kernel.spans import TimeSpan

_WEEK: Final = 7
_MAX_AGE: Final = MAX_WINDOW // DAY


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

        complete_days = range(entered.since // DAY, self._end_of_days(entered))
        days = range(complete_days.start, min(complete_days.stop, math.ceil(self.cohort.query.grows_until / DAY)))
        ages = range(min(len(complete_days), _MAX_AGE))
        if not days:
            return []

        counted = replace(CountedDays.find(self.cohort, complete_days), left_out=self._unknown_entries())
        daily = [*_divide("calendar", "day", [*days, days.stop]), *_divide("since_entry", "day", [*ages, ages.stop])]
        samples = self._sample(counted, [*daily, *self._first_and_latest(days), *self._later_visits(ages)])
        if end := self._earlier_end(samples):
            samples = [span for span in samples if span.basis != "calendar" or span.kind == "day"]
            samples += self._sample(counted, [*self._first_and_latest(range(days.start, end))])

        weekly = []
        if _are_days_noisy(samples, "calendar"):
            weekly += _divide("calendar", "week", [*days[::_WEEK], days.stop])
        if _are_days_noisy(samples, "since_entry"):  # the first day stays apart, since it often differs
            weekly += _divide("since_entry", "week", [0, 1, *ages[_WEEK::_WEEK], ages.stop])
        return samples + self._sample(counted, weekly)

    def _first_and_latest(self, days: range) -> Iterator[DaySpan]:
        """Yield the calendar spans that show whether the effect has changed."""
        if is_slow_conversion(self.metric):  # a variation whose successes come sooner would seem to fade
            return
        if length := min(len(days) // 2, _WEEK):
            yield DaySpan("calendar", "first", days.start, days.start + length)
            yield DaySpan("calendar", "latest", days.stop - length, days.stop)

    def _later_visits(self, ages: range) -> Iterator[DaySpan]:
        if describes_visits(self.metric) and not is_slow_conversion(self.metric):
            yield from (DaySpan("since_entry", "latest", age, ages.stop) for age in LATER_VISIT_DAYS if age in ages)

    def _earlier_end(self, samples: Sequence[SpanSamples]) -> int | None:
        """Return the end of the last day with enough units, if the latest span has too few, as after a ramp."""
        needed = units_needed(self.metric.kind)
        spans = [span for span in samples if span.basis == "calendar" and _fewest_units(span) >= needed]
        if is_slow_conversion(self.metric) or any(span.kind == "latest" for span in spans):
            return None
        return max((span.end for span in spans if span.kind == "day"), default=None)

    def _sample(self, counted: CountedDays, spans: Sequence[DaySpan]) -> list[SpanSamples]:
        if not spans:
            return []
        caps = [measured.cap for measured in self.measurements]
        sums = self.cohort.summarise(sum_spans, self.metric, caps, counted, spans)
        return [
            SpanSamples(*span, *self._finish(control, candidate))
            for span, control, candidate in zip(spans, *sums, strict=True)
            if control.sums.values and candidate.sums.values
            if control.sums.units_with_rows or candidate.sums.units_with_rows
        ]

    def _finish(self, *sums: SpanSums) -> tuple[SamplePair, ControlAndCandidate[float]]:
        """Return the samples, and `SpanSamples.presence`."""
        samples = ControlAndCandidate(*(sample_from(side.sums, self.metric.quantile) for side in sums))
        presences = [ControlAndCandidate(*(side.presence for side in sums))]
        if grows_with_visits(self.metric):
            presences.append(ControlAndCandidate(*(side.events_per_unit for side in sums)))
        return samples, max(presences, key=_imbalance)

    def _unknown_entries(self) -> list[TimeSpan]:
        """Return the entry times of the units whose events the lake lacks. Facts do not say when events happened."""
        horizon = self.cohort.horizon
        known_since = max(horizon.known_since(part, self.cohort.experiment) for part in self.metric.parts)
        uncovered = chain(*(measured.uncovered for measured in self.measurements))
        return [TimeSpan(0, max(known_since, horizon.events_since)), *uncovered]

    def _end_of_days(self, entered: TimeSpan) -> int:
        """Return the first day that is incomplete, or too late to have any event that counts."""
        horizon = self.cohort.horizon
        parts = self.metric.parts
        complete_until = min(map(horizon.complete_until, parts))
        is_closed_early = complete_until > horizon.watermark and not any(part.table for part in parts)  # an import
        last_event_at = max(self.cohort.query.grows_until, entered.until + max(part.window.minimum for part in parts))
        return min(complete_until // DAY + is_closed_early, last_event_at // DAY + 1)


def _has_daily_values(metric: Metric | RatioMetric) -> bool:
    """Return whether a day's value means anything. A `missing` of an hour, or a median of mostly zeros, does not."""
    allowed = {None} if metric.quantile else {None, 0}
    return all(part.missing in allowed for part in metric.parts)


def _fewest_units(span: SpanSamples) -> int:
    return min(sample.units for sample in span.pair)


def _imbalance(presence: ControlAndCandidate[float]) -> float:
    return max(presence) / min(presence) if min(presence) > 0 else math.inf


def _divide(basis: TimeBasis, kind: SpanKind, limits: Sequence[int]) -> list[DaySpan]:
    return [DaySpan(basis, kind, start, end) for start, end in pairwise(limits)]


def _are_days_noisy(samples: Sequence[SpanSamples], basis: TimeBasis) -> bool:
    """Return whether there are two weeks of days, of which most have few units with events."""
    days = [span for span in samples if (span.basis, span.kind) == (basis, "day")]
    if not days or days[-1].end - days[0].start < 2 * _WEEK:
        return False
    return median(min(sample.units_with_rows for sample in day.pair) for day in days) < MIN_UNITS_PER_DAY
