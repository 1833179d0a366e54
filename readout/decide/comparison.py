"""Compares one metric of two samples, by a superiority test and a non-inferiority test.

Both tests assume the worst case for missing values. For example, take a success rate with a margin of 2 points, and an
effect of +1 point with the interval -1 to +3. The candidate is `as_good`, because it loses 1 point at most. If missing
values could hide another 1.5 points, the finding is `open`.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from contracts.comparison import ControlAndCandidate, SummaryStats, units_needed
from contracts.flags import Metric, RatioMetric, margin_problem
from contracts.margins import DEFAULT_MARGIN, Margin
from readout.decide.missing_data import MissingData, find_missing_data
from readout.decide.optional_values import among_respondents
from readout.observed import MetricSample, SamplePair
from readout.statistics import (
    CandidateEffect,
    ConfidenceInterval,
    ConfidenceLevel,
    effect_of,
    mean_bounds,
    quantile_bounds,
)
from readout.thresholds import MIN_CONTRAST, MIN_VALUES_IN_TAIL

IntervalFinding = Literal["worse", "open", "as_good", "better"]
"""What an interval shows, from worst to best. `readout.decide.verdicts` decides whether the finding is reliable."""

_CONTRAST_FLOOR: Final = 0.01  # keeps a loss finite when it is divided by the contrast
# Readouts saved by version 0.2.0 lack the worst-case bounds of quantiles, so their quantiles need this contrast.
_MIN_CONTRAST_WITHOUT_BOUND: Final = 0.95


@dataclass(frozen=True, slots=True)
class ComparisonCriteria:
    """The confidence levels of a comparison, and the corrections that it must apply."""

    level: ConfidenceLevel
    limit: ConfidenceLevel | None = None
    """A guardrail's confidence level for the test against its margin.

    A sequential test uses this level only for the harmful end of the interval.
    """
    contrast: float = 1.0
    """How much the routes that actually ran differ, from 0 to 1.

    If the candidate's route ran in only half of its calls, only half of its harm is visible. The margin is therefore
    reduced in proportion to the contrast.
    """
    exposed: ControlAndCandidate[float] = ControlAndCandidate(1.0, 1.0)  # noqa: RUF009 - immutable
    """The share of each variation's units that have an exposure; 1 unless the shares differ significantly."""


@dataclass(frozen=True, slots=True)
class MetricComparison:
    """One metric of a candidate against control."""

    pair: SamplePair
    margin: Margin
    """The non-inferiority margin. It is absolute if control is too close to 0 for a relative margin."""
    missing_data: Sequence[MissingData]
    effect: CandidateEffect | None = None
    """None if either variation has fewer than two values."""
    loss: float | None = None
    """How much worse the candidate could still be, in the unit of `margin`; negative if it is surely better."""
    has_enough: bool = False
    """Whether both variations have enough values for a valid interval."""
    finding: IntervalFinding = "open"
    hidden_loss: float = 0.0
    """For a quantile: how much worse the candidate could be without its calls that ran other routes.

    Any observed gain is subtracted. The loss is in the metric's unit of measurement, such as ms.
    """

    @property
    def absolute_margin(self) -> float:
        """The margin in the metric's own unit."""
        return self.margin.in_unit_of(_summary(self.pair.control).value)


def compare(pair: SamplePair, metric: Metric | RatioMetric, criteria: ComparisonCriteria) -> MetricComparison:
    """Compare a candidate with control. Without a margin in the flag file, any significant harm counts as worse."""
    if margin_problem(metric):
        metric = replace(metric, margin=None)
    pair = among_respondents(pair, metric)
    missing_data = find_missing_data(pair, metric, criteria.level.alpha, criteria.exposed)
    margin = metric.margin or DEFAULT_MARGIN
    control, candidate = map(_summary, pair)
    min_count = min(control.count, candidate.count)
    if min_count < 2:  # noqa: PLR2004 - no variance
        return MetricComparison(pair, margin, missing_data)

    strict = _estimate(pair, metric, criteria.level)
    effect = strict
    if criteria.limit:
        lenient = _estimate(pair, metric, criteria.limit)
        effect = _with_bad_end_of(lenient, strict, metric.goal) if criteria.limit.tuned_to else lenient
    if margin.is_relative and not effect.relative:
        margin = Margin(margin.in_unit_of(control.value), is_relative=False)

    favourable_bias = sum(missing.max_favourable_bias(metric.goal) for missing in missing_data)
    adverse_bias = sum(missing.max_adverse_bias(metric.goal) for missing in missing_data)
    is_better = strict.absolute.towards(metric.goal).low > favourable_bias
    has_unaccepted_harm = metric.margin is None and strict.absolute.towards(metric.goal).high < -adverse_bias

    # From here on, figures are in the unit of the margin, and an improvement is positive.
    scale = abs(control.value) if margin.is_relative else 1
    improvement = _improvement(effect, metric, margin)
    loss = favourable_bias / scale - improvement.low
    hidden = 0.0
    if undiluted := _undiluted_pair(pair):
        bound = _estimate(undiluted, metric, criteria.limit or criteria.level)
        observed = effect.absolute.towards(metric.goal).estimate
        worst = bound.absolute.towards(metric.goal).estimate
        hidden = max(min(observed, 0) - worst, 0)
        loss = favourable_bias / scale - _improvement(bound, metric, margin, scale).low
    elif loss > 0:
        loss /= max(criteria.contrast, _CONTRAST_FLOOR)

    needed_contrast = _MIN_CONTRAST_WITHOUT_BOUND if metric.quantile and not undiluted else MIN_CONTRAST
    has_enough = all(has_enough_values(sample, metric) for sample in pair)
    finding: IntervalFinding = "open"
    if has_enough and (has_unaccepted_harm or improvement.high + adverse_bias / scale < -margin.amount):
        finding = "worse"
    elif has_enough and is_better:
        finding = "better"
    elif has_enough and loss < margin.amount and has_margin(metric) and criteria.contrast >= needed_contrast:
        finding = "as_good"
    effect = _clip_to_possible_range(effect, pair, metric)
    return MetricComparison(pair, margin, missing_data, effect, loss, has_enough, finding, hidden)


def looks_worse(
    comparison: MetricComparison, metric: Metric | RatioMetric, overall: MetricComparison | None = None
) -> bool:
    """Return whether the estimate is worse than the margin allows, and the comparison `falls_behind`."""
    if comparison.effect is None:
        return False
    improvement = comparison.effect.absolute.towards(metric.goal)
    return improvement.estimate < -comparison.absolute_margin and falls_behind(comparison, metric, overall)


def falls_behind(subgroup: MetricComparison, metric: Metric | RatioMetric, overall: MetricComparison | None) -> bool:
    """Return whether a subgroup's whole interval is worse than the overall effect, or than 0 if that is unknown.

    Effects are compared in the unit of the margin. If all units cost 20% more, a segment with +26% (+15% to +38%) does
    not fall behind, however expensive its requests are.
    """
    if subgroup.effect is None:
        return False
    scale = abs(_summary(subgroup.pair.control).value)
    if overall is None or overall.effect is None or (overall.margin.is_relative and not scale):
        return subgroup.effect.absolute.towards(metric.goal).high < 0

    margin = overall.margin
    best_case = _improvement(subgroup.effect, metric, margin, scale if margin.is_relative else 1).high
    return best_case < _improvement(overall.effect, metric, margin).estimate


def has_margin(metric: Metric | RatioMetric) -> bool:
    """Return whether a metric can get the verdict `as_good`. A primary metric needs an explicit margin for that."""
    return metric.margin is not None or metric.role != "primary"


def has_enough_values(sample: MetricSample, metric: Metric | RatioMetric) -> bool:
    """Return whether a variation has enough values for a verdict. A quantile also needs values in its tail."""
    units = _summary(sample).count
    if not metric.quantile:
        return units >= units_needed(metric.kind)
    if metric.per_call and units >= units_needed("quantile"):
        return True

    needed_for_tail = round(MIN_VALUES_IN_TAIL / min(metric.quantile, 1 - metric.quantile))
    return units >= units_needed("mean") and max(units, sample.effective_calls) >= needed_for_tail


def _estimate(pair: SamplePair, metric: Metric | RatioMetric, level: ConfidenceLevel) -> CandidateEffect:
    """Return the effect with its confidence limits; each side needs two values."""
    control, candidate = map(_summary, pair)
    errors = level.critical_value(control.count + candidate.count)
    if pair.control.quantile_limits and pair.candidate.quantile_limits:
        return effect_of(*(quantile_bounds(sample.quantile_limits, errors) for sample in pair))

    rare = max(_typical_reading(sample, metric) for sample in pair)
    return effect_of(*mean_bounds(control, candidate, errors, rare))


def _improvement(
    effect: CandidateEffect, metric: Metric | RatioMetric, margin: Margin, scale: float = 1
) -> ConfidenceInterval:
    """Return an effect as an improvement: relative to control if the margin is relative, and otherwise absolute.

    `scale` is control's value; it is used if the effect has no relative interval.
    """
    if margin.is_relative and effect.relative:
        return effect.relative.towards(metric.goal)
    absolute = effect.absolute
    return ConfidenceInterval(absolute.estimate / scale, absolute.low / scale, absolute.high / scale).towards(
        metric.goal
    )


def _undiluted_pair(pair: SamplePair) -> SamplePair | None:
    """Return the samples with the worst-case quantiles that each variation could have if only its own route had run.

    Returns None if no variation ran a mix of routes.
    """
    if not any(sample.undiluted_limits for sample in pair):
        return None
    return ControlAndCandidate(
        *(replace(sample, quantile_limits=sample.undiluted_limits or sample.quantile_limits) for sample in pair)
    )


def _summary(sample: MetricSample) -> SummaryStats:
    return sample.summary or SummaryStats(0, 0.0, 0.0)


def _with_bad_end_of(lenient: CandidateEffect, strict: CandidateEffect, goal: str) -> CandidateEffect:
    def combine(bad: ConfidenceInterval, good: ConfidenceInterval) -> ConfidenceInterval:
        if goal == "increase":
            return ConfidenceInterval(good.estimate, bad.low, good.high)
        return ConfidenceInterval(good.estimate, good.low, bad.high)

    relative = combine(lenient.relative, strict.relative) if lenient.relative and strict.relative else None
    return CandidateEffect(combine(lenient.absolute, strict.absolute), relative)


def _clip_to_possible_range(effect: CandidateEffect, pair: SamplePair, metric: Metric | RatioMetric) -> CandidateEffect:
    """Cut the limits where the candidate's value would be below 0, or a proportion above 1."""
    control = _summary(pair.control).value
    is_proportion = metric.kind == "proportion"
    is_non_negative = is_proportion or not any(sample.may_be_negative for sample in pair)
    lowest = -control if is_non_negative else -math.inf
    highest = 1 - control if is_proportion else math.inf

    def cut(interval: ConfidenceInterval, scale: float) -> ConfidenceInterval:
        return ConfidenceInterval(
            interval.estimate, max(interval.low, lowest / scale), min(interval.high, highest / scale)
        )

    return CandidateEffect(cut(effect.absolute, 1), cut(effect.relative, abs(control)) if effect.relative else None)


def _typical_reading(sample: MetricSample, metric: Metric | RatioMetric) -> float:
    """Return the typical size of a reading.

    For a rare event such as a refund, this estimates how much one more occurrence would add to the total.
    """
    summary = _summary(sample)
    if metric.kind == "proportion":
        # A unit's value is normally 0 or 1, so one more occurrence adds 1. If later visits count, a unit's value is a
        # share of its visits instead, and the typical size of that share is E[x²] / E[x].
        share = min(summary.value, 1 - summary.value)
        return min(share + summary.variance / share, 1) if metric.window.grows and share > 0 else 1
    if not sample.units_with_rows:
        return 0.0
    return math.sqrt(summary.variance * sample.units * sample.value_share / sample.units_with_rows) or abs(
        summary.value
    )
