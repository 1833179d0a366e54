"""Computes the figures of a metric's effect over time, and says in words whether it has changed."""

from collections.abc import Iterator
from typing import Any, Final

from contracts.durations import DAY
from contracts.flags import Metric, RatioMetric, unit_kind
from contracts.metrics.traits import counts_every_unit
from contracts.text.formatting import count_of
from contracts.times import to_datetime
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, MetricComparison, compare
from readout.decide.effect_change import SpanPair, can_show_change
from readout.decide.rows import effect_figures, effect_row
from readout.format import at_point, change, day, finite_or_none, interval, plain, unit_name
from readout.observed import SpanSamples
from readout.result import EffectChange, EffectOverTime, EffectRow, TimePoint
from readout.statistics import (
    SPAN_LEVEL,
)

_UNCHANGED: Final = {True: "is steady, with no clear change over time", False: "was not checked for a change over time"}
"""By whether the effect was checked."""


def effects_over_time(assessment: CandidateAssessment) -> Iterator[EffectOverTime]:
    """Yield the effect over time of each deciding metric."""
    for metric in assessment.deciding_metrics:
        spans = assessment.usable_spans(metric)
        points = [point for span in spans if (point := _point(span, metric))]
        changed = _describe_change(assessment, metric)
        is_checked = can_show_change(spans, metric)
        yield EffectOverTime(
            name=metric.name,
            variation=assessment.names.candidate,
            is_total=counts_every_unit(metric),
            points=[*points, *_cumulative_points(assessment, metric)],
            change=changed,
            is_checked=is_checked,
            text=changed.text if changed else f"{_name_effect(assessment, metric)} {_UNCHANGED[is_checked]}.",
        )


def name_later_visits(span: SpanSamples, assignment_unit: str | None) -> str:
    """Return a text such as "after a user's first 7 days"."""
    return f"after {_each(assignment_unit)} first {_days(span.start)}"


def _name_effect(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> str:
    of_candidate = f" of {assessment.names.candidate}" if len(assessment.observed.candidates) > 1 else ""
    return f"The effect{of_candidate} on {plain(metric.name)}"


def _describe_change(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> EffectChange | None:
    changed = assessment.effect_change(metric)
    first, latest = (_point(span, metric) for span in changed) if changed else (None, None)
    if not (changed and first and latest):
        return None

    row = effect_row(metric, assessment.names.candidate, assessment.verdicts[metric.name])
    before, now = (at_point(row, point, is_total=counts_every_unit(metric)) for point in (first, latest))
    unit = metric.unit or assessment.contract.assignment_unit
    return EffectChange(first, latest, f"{_name_effect(assessment, metric)} {_tell_change(changed, before, now, unit)}")


def _tell_change(spans: SpanPair, before: EffectRow, now: EffectRow, unit: str | None) -> str:
    latest = f"{change(now)} ({interval(now)})"
    if spans.latest.basis == "since_entry":
        return (
            f"changes from {change(before)} on {_each(unit)} first day to {latest} after the first "
            f"{_days(spans.latest.start)}; plan with the later figure for {unit_name(unit)} who return."
        )

    length = spans.latest.end - spans.latest.start
    last_day = day(to_datetime((spans.latest.end - 1) * DAY))
    first, last = f"in the first {length} days", f"in the {length} days up to {last_day}"
    if length == 1:
        first, last = "on the first day", f"on {last_day}"
    return f"has changed from {change(before)} {first} to {latest} {last}; plan with the latest figure."


def _point(span: SpanSamples, metric: Metric | RatioMetric) -> TimePoint | None:
    """Return the figures of a span; None if it has too few values."""
    comparison = compare(span.pair, metric, ComparisonCriteria(SPAN_LEVEL))
    limits: dict[str, Any] = {"from_day": span.start, "until_day": span.end}
    if span.basis == "calendar":
        limits = {"from_time": to_datetime(span.start * DAY), "until_time": to_datetime(span.end * DAY)}
    return _as_point(comparison, basis=span.basis, span=span.kind, **limits)


def _cumulative_points(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> Iterator[TimePoint]:
    """Yield the readout's own result for the units that had entered by each time."""
    stats = assessment.stats.metrics[metric.name]
    for samples in () if stats.coverage.problem else stats.trend:
        comparison = compare(samples.pair, metric, assessment.criteria(metric))
        if point := _as_point(comparison, basis="cumulative", span="all", until_time=samples.at):
            yield point


def _as_point(comparison: MetricComparison, **when: Any) -> TimePoint | None:  # noqa: ANN401 - fields of the point
    figures = effect_figures(comparison)
    control, candidate = comparison.pair
    if not comparison.has_enough or candidate.summary is None or None in (figures["low"], figures["high"]):
        return None
    return TimePoint(
        **when,
        **figures,
        value=finite_or_none(candidate.summary.value),
        control_units=control.units,
        units=candidate.units,
    )


def _each(assignment_unit: str | None) -> str:
    return f"each {plain(unit_kind(assignment_unit or 'unit'))}'s"


def _days(count: int) -> str:
    return count_of(count, "day").removeprefix("1 ")
