"""Finds whether a metric's effect has clearly changed, and whether its gain has lasted.

Only some units have a value on a later day, and the variation may influence which. If a candidate keeps weaker users,
or only its hard cases return, its later values look worse although nobody is harmed. `survivor_bias` bounds that.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import inf, isfinite, sqrt
from typing import NamedTuple

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, compare, shows_loss
from readout.observed import SamplePair, SpanSamples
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


class _Change(NamedTuple):
    spans: SpanPair
    size: float


def later_visits(spans: Sequence[SpanSamples]) -> list[SpanSamples]:
    """Return the spans of all visits after a unit's first day, after its first week, and so on."""
    return [span for span in spans if (span.basis, span.kind) == ("since_entry", "latest")]


def can_show_change(spans: Sequence[SpanSamples], metric: Metric | RatioMetric) -> bool:
    """Return whether `find_change` has any two spans with enough values to compare."""
    pairs = _compared_spans(spans, metric)
    return any(all(_effects_of(span, metric, SPAN_LEVEL) for span in pair) for pair in pairs)


def find_change(spans: Sequence[SpanSamples], metric: Metric | RatioMetric, level: ConfidenceLevel) -> SpanPair | None:
    """Return the two spans whose effects differ most, if any differ significantly. A lost gain takes priority."""
    compared = [_Change(pair, _size_of_change(pair, metric, level)) for pair in _compared_spans(spans, metric)]
    changes = [change for change in compared if change.size]
    if not changes:
        return None
    lost_gains = [change for change in changes if _best_estimate(change.spans.latest, metric) <= 0]
    largest = max(lost_gains or changes, key=lambda change: change.size)
    return largest.spans


def limit_by_latest(changed: SpanPair | None, metric: Metric | RatioMetric) -> IntervalFinding:
    """Return the best finding that a metric may have after a change of its effect.

    If the latest estimate is no gain, the metric is at most as good. A primary metric needs a margin for that, which
    covers the estimate. Such a margin also accepts the later visits, since each new unit still gains in its first.
    """
    if changed is None or (gain := _best_estimate(changed.latest, metric)) > 0:
        return "better"
    latest = compare(changed.latest.pair, metric, ComparisonCriteria(SPAN_LEVEL))
    is_accepted = metric.margin is not None and -gain < latest.absolute_margin
    if is_accepted and changed.latest.basis == "since_entry":
        return "better"
    return "as_good" if is_accepted or metric.role != "primary" else "open"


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


def loss_in_best_case(span: SpanSamples, metric: Metric | RatioMetric) -> SamplePair | None:
    """Return a span's samples, with the candidate improved by `survivor_bias`; None unless they still show a loss.

    Their whole 95% interval must be worse than 0. To fall behind the overall effect is no sign of harm here, since
    every gain that fades does so.
    """
    bias = survivor_bias(span, metric)
    control, candidate = span.pair
    if candidate.summary is None or not isfinite(bias):
        return None
    value = candidate.summary.value + (bias if metric.goal == "increase" else -bias)
    best_case = ControlAndCandidate(control, replace(candidate, summary=replace(candidate.summary, value=value)))
    return best_case if shows_loss(best_case, metric) else None


def _best_estimate(span: SpanSamples, metric: Metric | RatioMetric) -> float:
    """Return a span's gain in the metric's unit. Who returns may explain a loss in later visits, so that is added."""
    effect = compare(span.pair, metric, ComparisonCriteria(SPAN_LEVEL)).effect
    gain = effect.absolute.towards(metric.goal).estimate if effect else 0.0
    return gain + survivor_bias(span, metric) if span.basis == "since_entry" else gain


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
    first, latest = (_effects_of(span, metric, level) for span in spans)
    if first is None or latest is None:
        return 0.0

    absolute_change, relative_change = (effect_of(*bounds).absolute for bounds in zip(first, latest, strict=True))
    if absolute_change.low > 0:
        return max(relative_change.low, 0)
    return max(-relative_change.high, 0) if absolute_change.high < 0 else 0.0


def _effects_of(
    span: SpanSamples, metric: Metric | RatioMetric, level: ConfidenceLevel
) -> tuple[ErrorBounds, ErrorBounds] | None:
    """Return a span's absolute and relative effect, widened by `survivor_bias`; None if it has too few values."""
    comparison = compare(span.pair, metric, ComparisonCriteria(level))
    effect, control = comparison.effect, span.pair.control.summary
    if not (comparison.has_enough and effect and effect.relative and control):
        return None
    bias = survivor_bias(span, metric)
    return _as_bounds(effect.absolute, bias), _as_bounds(effect.relative, bias / abs(control.value))


def _as_bounds(effect: ConfidenceInterval, bias: float) -> ErrorBounds:
    return ErrorBounds(effect.estimate, effect.estimate - effect.low + bias, effect.high - effect.estimate + bias)
