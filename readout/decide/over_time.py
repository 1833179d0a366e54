"""Computes a metric's effect over time, and finds whether it has clearly changed.

Only some units have a value on a later day, and the variation may influence which. If a candidate keeps weaker users,
or only its hard cases return, its later values look worse although nobody is harmed. `survivor_bias` bounds that.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import inf, isfinite, sqrt
from typing import Any, NamedTuple

from contracts.durations import DAY
from contracts.flags import Metric, RatioMetric, unit_kind
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.traits import counts_every_unit
from contracts.text.formatting import count_of
from contracts.times import to_datetime
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, MetricComparison, compare
from readout.decide.rows import effect_figures, effect_row
from readout.format import at_point, change, day, finite_or_none, interval, plain, unit_name
from readout.observed import SamplePair, SpanSamples
from readout.result import EffectChange, EffectOverTime, EffectRow, TimePoint
from readout.statistics import (
    SPAN_LEVEL,
    ConfidenceInterval,
    ConfidenceLevel,
    ErrorBounds,
    effect_of,
    rates_differ,
)
from readout.thresholds import WORST_CASE_DEVIATIONS


class SpanPair(NamedTuple):
    """An early and a late span, whose effects are compared."""

    first: SpanSamples
    latest: SpanSamples


def effects_over_time(assessment: CandidateAssessment) -> Iterator[EffectOverTime]:
    """Yield the effect over time of each deciding metric."""
    for metric in assessment.deciding_metrics:
        spans = usable_spans(assessment, metric)
        points = [point for span in spans if (point := _point(span, metric))]
        yield EffectOverTime(
            name=metric.name,
            variation=assessment.names.candidate,
            is_total=counts_every_unit(metric),
            points=[*points, *_cumulative_points(assessment, metric)],
            change=_describe_change(assessment, metric, spans),
        )


def usable_spans(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> Sequence[SpanSamples]:
    """Return a metric's spans; none if its values cannot be trusted."""
    stats = assessment.stats.metrics[metric.name]
    is_doubted = assessment.verdict(metric) == "unfit" or assessment.subgroup_context.is_guessed
    return () if is_doubted or stats.coverage.problem else stats.over_time


def later_visits(spans: Sequence[SpanSamples]) -> list[SpanSamples]:
    """Return the spans of all visits after a unit's first day, after its first week, and so on."""
    return [span for span in spans if (span.basis, span.kind) == ("since_entry", "latest")]


def name_later_visits(span: SpanSamples, assignment_unit: str | None) -> str:
    """Return a text such as "after a user's first 7 days"."""
    return f"after {_each(assignment_unit)} first {_days(span.start)}"


def find_change(spans: Sequence[SpanSamples], metric: Metric | RatioMetric, level: ConfidenceLevel) -> SpanPair | None:
    """Return the two spans whose effects differ most, if any differ significantly."""
    pairs = [*_compared_spans(spans, metric)]
    sizes = [_size_of_change(pair, metric, level) for pair in pairs]
    return pairs[sizes.index(max(sizes))] if any(sizes) else None


def survivor_bias(span: SpanSamples, metric: Metric | RatioMetric) -> float:
    """Return how much of a span's effect may come from units that only one variation has, in the metric's unit.

    For example, 50% of the candidate's users return, and 40% of control's. So a fifth of the candidate's may be users
    whom control has lost. If they all fail, a success rate of 60% is 75% among the others. These are the bounds of Lee,
    "Training, wages, and sample selection", Review of Economic Studies 76 (2009), from a mean and a variance.
    """
    if metric.quantile:  # a few more units can move a tail by any amount
        units = [sample.units for sample in span.pair]
        expected = [count / presence for count, presence in zip(units, span.presence, strict=True)]
        return inf if rates_differ(units, expected) else 0.0

    control, candidate = span.pair
    fuller = (candidate if span.presence.candidate > span.presence.control else control).summary
    if fuller is None or min(span.presence) <= 0:
        return inf
    extra = max(span.presence) / min(span.presence) - 1  # per unit that both variations have
    deviation = sqrt(fuller.variance)
    is_share = metric.kind == "proportion" or (isinstance(metric, Metric) and metric.has_share_values)
    farthest = max(fuller.value, 1 - fuller.value) if is_share else WORST_CASE_DEVIATIONS * deviation
    return min(extra * farthest, sqrt(extra) * deviation)


def in_best_case(span: SpanSamples, metric: Metric | RatioMetric) -> SamplePair | None:
    """Return a span's samples, with the candidate improved by `survivor_bias`; None if that has no limit."""
    bias = survivor_bias(span, metric)
    control, candidate = span.pair
    if candidate.summary is None or not isfinite(bias):
        return None
    value = candidate.summary.value + (bias if metric.goal == "increase" else -bias)
    return ControlAndCandidate(control, replace(candidate, summary=replace(candidate.summary, value=value)))


def _compared_spans(spans: Sequence[SpanSamples], metric: Metric | RatioMetric) -> Iterator[SpanPair]:
    """Yield the first and the last calendar days, and a unit's first day with each span of its later visits."""
    by_name = {(span.basis, span.kind): span for span in spans}
    if (first := by_name.get(("calendar", "first"))) and (latest := by_name.get(("calendar", "latest"))):
        yield SpanPair(first, latest)

    # "At least once" means something else in one day than in many.
    if isinstance(metric, RatioMetric) or not aggregate_traits(metric.aggregate).grows:
        first_days = (span for span in spans if (span.basis, span.kind, span.start) == ("since_entry", "day", 0))
        yield from (SpanPair(first, later) for first in first_days for later in later_visits(spans))


def _size_of_change(spans: SpanPair, metric: Metric | RatioMetric, level: ConfidenceLevel) -> float:
    """Return by how much the relative effect has changed at least; 0 unless the absolute effect has changed alike.

    A gain of 10% is steady even if it is worth less when the base falls, and so is a gain of 5 points. The spans count
    as independent. That widens the interval if the same units are in both.
    """
    absolute, relative = [], []
    for span in spans:
        comparison = compare(span.pair, metric, ComparisonCriteria(level))
        effect, control = comparison.effect, span.pair.control.summary
        if not (comparison.has_enough and effect and effect.relative and control):
            return 0.0
        bias = survivor_bias(span, metric)
        absolute.append(_as_bounds(effect.absolute, bias))
        relative.append(_as_bounds(effect.relative, bias / abs(control.value)))

    absolute_change, relative_change = (effect_of(*bounds).absolute for bounds in (absolute, relative))
    if absolute_change.low > 0:
        return max(relative_change.low, 0)
    return max(-relative_change.high, 0) if absolute_change.high < 0 else 0.0


def _as_bounds(effect: ConfidenceInterval, bias: float) -> ErrorBounds:
    return ErrorBounds(effect.estimate, effect.estimate - effect.low + bias, effect.high - effect.estimate + bias)


def _describe_change(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, spans: Sequence[SpanSamples]
) -> EffectChange | None:
    changed = find_change(spans, metric, assessment.budget.change(len(assessment.deciding_metrics)))
    first, latest = (_point(span, metric) for span in changed) if changed else (None, None)
    if not (changed and first and latest):
        return None

    row = effect_row(metric, assessment.names.candidate, assessment.verdicts[metric.name])
    before, now = (at_point(row, point, is_total=counts_every_unit(metric)) for point in (first, latest))
    subject = f"The effect on {plain(metric.name)}"
    if len(assessment.observed.candidates) > 1:
        subject = f"The effect of {row.variation} on {plain(metric.name)}"
    unit = metric.unit or assessment.contract.assignment_unit
    return EffectChange(first, latest, f"{subject} {_tell_change(changed, before, now, unit)}")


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
