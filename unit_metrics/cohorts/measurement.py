"""Decides which units' values of a metric count in a cohort.

A value is due if its metric window has ended, was not interrupted, and is covered by the metric's source.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import NamedTuple

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant
from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.traits import silence_counts_as_gap
from sinks.committing.manifest import merge_ranges
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.cohorts.caps import apply_cap
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues, ReadValues, read_ratio, values_of
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.silences import find_one_sided_silences, find_silences
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.tasks.summaries import Extent, TimeCounts, align_counts


class DueUnits(NamedTuple):
    """The units of a variation whose value is due."""

    minutes: TimeCounts
    """Their number in each minute of entry."""
    without_rows: TimeCounts
    """Like `minutes`, for the units for which the source has no row."""
    entry_times: Extent | None


@dataclass(frozen=True, slots=True)
class CohortMeasurement:
    """A metric in a cohort."""

    values: ReadValues
    due: ControlAndCandidate[DueUnits]
    uncovered: Sequence[TimeSpan]
    """The entry times of units for which the source delivered no matching rows. Their values are unknown."""
    silences: Sequence[TimeSpan]
    """The part of `uncovered` in which many units of both variations had no row."""
    uncovered_units: int
    pending_units: int
    """Units whose window has not ended yet."""
    stopped_since: ControlAndCandidate[Instant | None]
    """For each variation, the entry time since which it has had no rows while the other variation has had rows."""
    interrupted: Sequence[TimeSpan]
    """The entry times of units whose window was cut short; their values are left out."""
    cap: float | None = None
    """The highest value of a unit, if the metric has a cap."""


@dataclass(frozen=True, slots=True)
class _DueRule:
    """Says which units' values of a metric are due. Tasks apply it to their units."""

    metric: Metric
    left_out: Sequence[TimeSpan]
    """The entry times of units that do not count."""
    last_due_entry: Integers
    """For each partition, the last entry time whose window has ended."""
    per_step: bool

    def read(self, group: UnitGroup) -> GroupValues:
        is_due = group.entered_outside(self.left_out) & self.has_ended(group)
        return values_of(group, self.metric, is_due, per_step=self.per_step)

    def has_ended(self, group: UnitGroup) -> Booleans:
        last_due_entries: Integers = self.last_due_entry.take(group["partition"], mode="clip")
        return group.entered_at <= last_due_entries


class _Census(NamedTuple):
    """The units of a variation, before the gaps in the metric's source are known."""

    due: DueUnits
    pending: TimeCounts
    zeros: int
    """The number of units whose rows give the value 0."""


class _ReportCounts(NamedTuple):
    """The number of a metric's events, and of the answered requests and steps that could each have an event."""

    events: int
    requests: int
    steps: int


def measure(cohort: Cohort, metric: Metric | RatioMetric, *, so_far: bool = False) -> CohortMeasurement:
    """Return which values of a metric are due, and why the others are not.

    For a metric with a `minimumWindow`, only that minimum must have ended. With `so_far`, unfinished and interrupted
    windows count too, so that harm is found early: an hour after the entry, or a day for a success rate.
    """
    if isinstance(metric, RatioMetric):
        numerator, denominator = (measure(cohort, part, so_far=so_far) for part in metric.parts)
        if metric.numerator.history_us and not metric.denominator.history_us:
            denominator = _without_history(denominator)
        elif metric.denominator.history_us and not metric.numerator.history_us:
            numerator = _without_history(numerator)
        return _combine_ratio(cohort, numerator, denominator)

    interrupted = [] if so_far else _find_interrupted(cohort, metric)
    unknown = TimeSpan(0, cohort.horizon.known_since(metric, cohort.experiment))
    last_due_entry = cohort.horizon.known_until(metric) - time_until_due(metric, so_far=so_far)
    rule = _DueRule(metric, [unknown, *interrupted], last_due_entry, _reports_each_step(cohort, metric))

    census = cohort.summarise(_take_census, rule)
    due = ControlAndCandidate(census.control.due, census.candidate.due)
    uncovered, silences, stopped_since = _find_uncovered(
        cohort, metric, due, has_zeros=any(side.zeros for side in census)
    )

    covered = due
    if uncovered:
        rule = replace(rule, left_out=[*rule.left_out, *uncovered])
        covered = cohort.summarise(_count_due, rule.read)
    values, cap = apply_cap(cohort, rule.read, metric.cap) if metric.cap else (rule.read, None)
    return CohortMeasurement(
        values=values,
        cap=cap,
        due=covered,
        uncovered=uncovered,
        silences=silences,
        uncovered_units=_count_compared(cohort, due) - _count_compared(cohort, covered),
        pending_units=sum(cohort.count_compared(side.pending) for side in census),
        stopped_since=stopped_since,
        interrupted=interrupted,
    )


def is_conversion_rate(metric: Metric) -> bool:
    """Return whether a metric is the share of units with a success.

    Until the metric windows end, a variation whose successes come later looks worse than it is.
    """
    return metric.kind == "proportion" and metric.goal == "increase" and aggregate_traits(metric.aggregate).grows


def is_slow_conversion(metric: Metric | RatioMetric) -> bool:
    """Return whether a metric counts successes that may take over a day, so that recent units cannot be compared."""
    return any(is_conversion_rate(part) and part.window_us > DAY for part in metric.parts)


def time_until_due(metric: Metric, *, so_far: bool) -> Duration:
    """Return how long after its entry a unit's value can be compared. See `measure` for `so_far`."""
    if not so_far:
        return metric.window.minimum
    return min(metric.window.minimum, metric.after_us + (DAY if is_conversion_rate(metric) else HOUR))


def _without_history(part: CohortMeasurement) -> CohortMeasurement:
    """Drop the history of a ratio's part with `cuped: false`, so that only its other part adjusts the ratio."""
    return replace(part, values=partial(_read_without_history, read_values=part.values))


def _read_without_history(group: UnitGroup, read_values: ReadValues) -> GroupValues:
    return replace(read_values(group), history=None)


def _combine_ratio(cohort: Cohort, numerator: CohortMeasurement, denominator: CohortMeasurement) -> CohortMeasurement:
    """Return the measurement of a ratio. Its gaps are those of the part that lacks more units."""
    values = partial(read_ratio, numerator=numerator.values, denominator=denominator.values)
    stops = zip(numerator.stopped_since, denominator.stopped_since, strict=True)
    less_complete = max(numerator, denominator, key=lambda part: (part.uncovered_units, part.pending_units))
    return replace(
        less_complete,
        values=values,
        cap=None,
        due=cohort.summarise(_count_due, values),
        stopped_since=ControlAndCandidate(*(first or second for first, second in stops)),
    )


def _find_interrupted(cohort: Cohort, metric: Metric) -> list[TimeSpan]:
    """Return the entry times of the units that may still have been active when a variation's traffic stopped.

    Their values may be incomplete, so these units are left out of both variations. A pause is left out of both
    variations anyway, so it interrupts no unit.
    """
    stop_times = [cohort.experiment.span.until]
    for stop in chain(*cohort.stops):
        overlaps_pause = any(pause.intersection(stop).length for pause in cohort.experiment.pauses)
        if not overlaps_pause:
            stop_times.append(stop.since)

    return [
        TimeSpan(time - min(metric.window.minimum, cohort.active_duration), time)
        for time in stop_times
        if time != ALL_TIME.until
    ]


def _reports_each_step(cohort: Cohort, metric: Metric) -> bool:
    """Return whether control's events of a metric come about once per step of a request, rather than once per request.

    For example, an agent with 100 requests and 400 steps reports each step if the metric has over 250 events.
    """
    counts = cohort.units.control.summarise(_count_reports, metric)
    return (
        counts is not None and counts.steps > counts.requests and counts.events > (counts.steps + counts.requests) / 2
    )


def _find_uncovered(
    cohort: Cohort, metric: Metric, due: ControlAndCandidate[DueUnits], *, has_zeros: bool
) -> tuple[list[TimeSpan], list[TimeSpan], ControlAndCandidate[int | None]]:
    """Return the values of `uncovered`, `silences` and `stopped_since`."""
    minutes, units = align_counts(due.control.minutes, due.candidate.minutes)
    if not len(minutes):
        return [], [], ControlAndCandidate(None, None)
    with_rows = units - [side.without_rows.at(minutes) for side in due]
    shared_silences = find_silences(units.sum(axis=0), with_rows.sum(axis=0))
    silences = [*shared_silences]

    stopped_since: list[Instant | None] = [None, None]
    for side in np.flatnonzero(silence_counts_as_gap(metric, has_cleared=has_zeros)).tolist():
        own_silences = find_one_sided_silences(units[side], with_rows[side], units[1 - side], with_rows[1 - side])
        if metric.missing is not None:  # otherwise, units without rows have no value anyway
            silences += own_silences
        if own_silences and own_silences[-1].stop == len(minutes):
            stopped_since[side] = int(minutes[own_silences[-1].start])

    def span_of(run: slice) -> TimeSpan:
        return TimeSpan(int(minutes[run][0]), int(minutes[run][-1]) + MINUTE)

    spans = [*map(span_of, silences), *_find_undelivered(cohort, metric, entered=span_of(slice(None)))]
    return (
        [*map(TimeSpan._make, merge_ranges(spans))],
        [*map(span_of, shared_silences)],
        ControlAndCandidate(*stopped_since),
    )


def _find_undelivered(cohort: Cohort, metric: Metric, entered: TimeSpan) -> list[TimeSpan]:
    """Return the entry times of units for which the source delivered nothing during over a quarter of their window."""
    quarter = metric.window_us // 4
    long_gaps = [days for days in cohort.horizon.missing_days.get(metric.name, ()) if days.length > quarter]
    spans = [TimeSpan(days.since - 3 * quarter, days.until - quarter).intersection(entered) for days in long_gaps]
    return [span for span in spans if span.length]


def _count_compared(cohort: Cohort, due: ControlAndCandidate[DueUnits]) -> int:
    return sum(cohort.count_compared(side.minutes) for side in due)


# Tasks call the following functions with the units of a block.


def _take_census(group: UnitGroup, rule: _DueRule) -> _Census:
    values = rule.read(group)
    is_pending = group.entered_outside(rule.left_out) & ~rule.has_ended(group)
    return _Census(
        due=_summarise_due(group, values),
        pending=TimeCounts.of(group.entered_at[is_pending], MINUTE),
        zeros=int(np.count_nonzero(values.has_rows & (values.total == 0))),
    )


def _count_due(group: UnitGroup, read_values: ReadValues) -> DueUnits:
    return _summarise_due(group, read_values(group))


def _summarise_due(group: UnitGroup, values: GroupValues) -> DueUnits:
    entry_times = group.entered_at[values.is_due]
    without_rows = group.entered_at[values.is_due & ~values.has_rows]
    return DueUnits(TimeCounts.of(entry_times, MINUTE), TimeCounts.of(without_rows, MINUTE), Extent.of(entry_times))


def _count_reports(group: UnitGroup, metric: Metric) -> _ReportCounts | None:
    events = group.metric_column(metric.name, "_events")
    if events is None:
        return None
    requests = group.answers(metric.window)
    steps = group.answers(metric.window, per_step=True)
    return _ReportCounts(int(events.sum()), int(requests.sum()), int(steps.sum()))
