"""Compares one metric of two samples, by a superiority test and a non-inferiority test.

Both tests assume the worst case for missing values. For example, take a success rate with a margin of 2 points, and an
effect of +1 point with the interval -1 to +3. The candidate is `as_good`, because it loses 1 point at most. If missing
values could hide another 1.5 points, the finding is `open`.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal

from contracts.flags import Metric, RatioMetric, margin_problem
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats, units_needed
from contracts.metrics.margins import DEFAULT_MARGIN, Margin
from readout.decide.missing_data import MissingData, find_missing_data, with_equal_event_rates
from readout.decide.optional_values import among_respondents
from readout.observed import MetricSample, SamplePair
from readout.statistics import (
    SPAN_LEVEL,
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
    cuped_width: float | None = None
    """The width of the interval as a share of the plain interval's; None if the samples are not adjusted."""

    @property
    def absolute_margin(self) -> float:
        """The margin in the metric's own unit."""
        return self.margin.in_unit_of(_summary(self.pair.control).value)


def compare(pair: SamplePair, metric: Metric | RatioMetric, criteria: ComparisonCriteria) -> MetricComparison:
    """Compare a candidate with control: estimate the effect, and find whether it is worse, as good, better or open.

    Without a margin in the flag file, any significant harm counts as worse.
    """
    metric = replace(metric, margin=declared_margin(metric))
    pair = among_respondents(pair, metric)
    missing_data = find_missing_data(pair, metric, criteria.level.alpha, criteria.exposed)
    margin = metric.margin or DEFAULT_MARGIN
    control, candidate = map(_summary, pair)
    if min(control.count, candidate.count) < 2:  # noqa: PLR2004 - no variance
        return MetricComparison(pair, margin, missing_data)

    strict_effect = _estimate_effect(pair, metric, criteria.level)
    effect = _effect_for_margin_test(pair, metric, criteria.limit, strict_effect)
    if margin.is_relative and not effect.relative:  # control may be 0, so there is no relative interval
        margin = Margin(margin.in_unit_of(control.value), is_relative=False)

    analysis = _WorstCaseAnalysis(pair, metric, criteria, margin, missing_data, effect, strict_effect)
    has_enough = all(has_enough_values(sample, metric) for sample in pair)
    finding = analysis.finding if has_enough else "open"
    loss = analysis.possible_loss
    if finding == "open" and [missing.kind for missing in missing_data] == ["rare_events"]:
        total = metric.parts[0]  # of a ratio, the numerator
        of_amounts = _compare_amounts(pair, total, margin, criteria)
        if total is metric and of_amounts.finding in {"as_good", "better"} and of_amounts.margin == margin:
            finding, loss = of_amounts.finding, of_amounts.loss or 0.0
        elif metric.role == "guardrail" and not looks_worse(of_amounts, total):
            # The fewer events, the less is known of their amounts. So only a sign of larger amounts holds a guardrail.
            as_counted = replace(analysis, missing_data=())
            if as_counted.finding in {"as_good", "better"}:
                finding, loss = "as_good", max(as_counted.possible_loss, 0)
    return MetricComparison(
        pair,
        margin,
        missing_data,
        effect=_clip_to_possible_range(effect, pair, metric),
        loss=loss,
        has_enough=has_enough,
        finding=finding,
        hidden_loss=analysis.hidden_loss,
        cuped_width=_width_against_plain(pair, metric, criteria.level) if pair.control.adjustment else None,
    )


def looks_worse(
    comparison: MetricComparison, metric: Metric | RatioMetric, overall: MetricComparison | None = None
) -> bool:
    """Return whether harm is likely: the estimate is beyond the margin, and the whole interval is worse than 0.

    For a subgroup, the whole interval must instead be worse than the `overall` effect.
    """
    if comparison.effect is None:
        return False
    improvement = comparison.effect.absolute.towards(metric.goal)
    return improvement.estimate < -comparison.absolute_margin and falls_behind(comparison, metric, overall)


def falls_behind(subgroup: MetricComparison, metric: Metric | RatioMetric, overall: MetricComparison | None) -> bool:
    """Return whether a subgroup's whole interval is worse than the overall effect, or than 0 if that is unknown.

    Effects are compared in the unit of the margin. If all units cost 20% more, a segment with +26% (+15% to +38%) does
    not fall behind, however expensive its requests are. Other units decide this, so only `shows_loss` means harm.
    """
    if subgroup.effect is None:
        return False
    control_value = abs(_summary(subgroup.pair.control).value)
    # Compare with 0 also if the subgroup's effect cannot be made relative, because its control is 0.
    if overall is None or overall.effect is None or (overall.margin.is_relative and control_value == 0):
        return subgroup.effect.absolute.towards(metric.goal).high < 0

    margin = overall.margin
    scale = control_value if margin.is_relative else 1
    best_case = _improvement(subgroup.effect, metric, margin, scale).high
    return best_case < _improvement(overall.effect, metric, margin).estimate


def shows_loss(pair: SamplePair, metric: Metric | RatioMetric) -> bool:
    """Return whether a subgroup's own data shows a loss: its plain 95% interval is worse than 0."""
    return falls_behind(compare(pair, metric, ComparisonCriteria(SPAN_LEVEL)), metric, overall=None)


def declared_margin(metric: Metric | RatioMetric) -> Margin | None:
    """Return the flag file's margin; None if it has none, or a margin that any candidate would pass."""
    return None if margin_problem(metric) else metric.margin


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

    tail_share = min(metric.quantile, 1 - metric.quantile)  # 5% for a p95
    needed_for_tail = round(MIN_VALUES_IN_TAIL / tail_share)
    return units >= units_needed("mean") and max(units, sample.effective_calls) >= needed_for_tail


@dataclass(frozen=True)
class _WorstCaseAnalysis:
    """Tests an effect against 0 and against the margin, allowing for missing values and for calls of other routes."""

    pair: SamplePair
    metric: Metric | RatioMetric
    criteria: ComparisonCriteria
    margin: Margin
    missing_data: Sequence[MissingData]
    effect: CandidateEffect
    """For the test against the margin."""
    strict_effect: CandidateEffect
    """For the test against 0. It differs from `effect` only for a guardrail."""

    @property
    def finding(self) -> IntervalFinding:
        """What the interval shows, however the missing values would have turned out."""
        if self._is_worse:
            return "worse"
        least_gain = self.strict_effect.absolute.towards(self.metric.goal).low
        if least_gain > self._favourable_bias:  # more than the missing data could explain
            return "better"

        is_within_margin = has_margin(self.metric) and self.possible_loss < self.margin.amount
        return "as_good" if is_within_margin and self.criteria.contrast >= MIN_CONTRAST else "open"

    @property
    def possible_loss(self) -> float:
        """How much worse the candidate could still be, in the unit of the margin; negative if it is surely better.

        Calls of other routes dilute a loss. If the contrast is 0.5, an observed loss of 2 points may really be 4.
        """
        bias = self._favourable_bias / self._margin_scale
        if self._undiluted_effect:  # a quantile, whose worst case already allows for the other routes
            return bias - _improvement(self._undiluted_effect, self.metric, self.margin, self._margin_scale).low

        loss = bias - _improvement(self.effect, self.metric, self.margin).low
        return loss / max(self.criteria.contrast, _CONTRAST_FLOOR) if loss > 0 else loss

    @property
    def hidden_loss(self) -> float:
        """For a quantile: the loss that calls of other routes may hide, beyond any loss that is observed."""
        if self._undiluted_effect is None:
            return 0.0
        observed_gain = self.effect.absolute.towards(self.metric.goal).estimate
        worst_case_gain = self._undiluted_effect.absolute.towards(self.metric.goal).estimate
        return max(min(observed_gain, 0) - worst_case_gain, 0)

    @property
    def _is_worse(self) -> bool:
        """Whether even the best case is beyond the margin, or is any harm at all if the flag file names no margin."""
        goal = self.metric.goal
        adverse_bias = sum(missing.max_adverse_bias(goal) for missing in self.missing_data)
        if self.metric.margin is None and self.strict_effect.absolute.towards(goal).high < -adverse_bias:
            return True

        best_case = _improvement(self.effect, self.metric, self.margin).high + adverse_bias / self._margin_scale
        return best_case < -self.margin.amount

    @property
    def _favourable_bias(self) -> float:
        """By how much the missing data may make the candidate look better than it is, in the metric's unit."""
        return sum(missing.max_favourable_bias(self.metric.goal) for missing in self.missing_data)

    @property
    def _margin_scale(self) -> float:
        """The divisor that converts from the metric's unit to the unit of the margin."""
        return abs(_summary(self.pair.control).value) if self.margin.is_relative else 1

    @cached_property
    def _undiluted_effect(self) -> CandidateEffect | None:
        """For a quantile: the worst-case effect if each variation had run only its own route; None if both did."""
        if not any(sample.undiluted_limits for sample in self.pair):
            return None
        control, candidate = (
            replace(sample, quantile_limits=sample.undiluted_limits or sample.quantile_limits) for sample in self.pair
        )
        level = self.criteria.limit or self.criteria.level
        return _estimate_effect(ControlAndCandidate(control, candidate), self.metric, level)


def _estimate_effect(pair: SamplePair, metric: Metric | RatioMetric, level: ConfidenceLevel) -> CandidateEffect:
    """Return the effect with its confidence intervals. Each variation needs at least two values."""
    control, candidate = (sample.adjusted or _summary(sample) for sample in pair)
    standard_errors = level.critical_value(control.count + candidate.count)
    if pair.control.quantile_limits and pair.candidate.quantile_limits:
        return effect_of(*(quantile_bounds(sample.quantile_limits, standard_errors) for sample in pair))

    # A sample may lack a rare event by chance, so the interval is widened by one such event.
    rare_event_size = max(_typical_reading(sample, metric) for sample in pair)
    return effect_of(*mean_bounds(control, candidate, standard_errors, rare_event_size))


def _width_against_plain(pair: SamplePair, metric: Metric | RatioMetric, level: ConfidenceLevel) -> float:
    plain_pair = ControlAndCandidate(*(replace(sample, adjustment=None) for sample in pair))
    adjusted, plain = (_estimate_effect(samples, metric, level).absolute for samples in (pair, plain_pair))
    return (adjusted.high - adjusted.low) / (plain.high - plain.low) if plain.high > plain.low else 1.0


def _effect_for_margin_test(
    pair: SamplePair, metric: Metric | RatioMetric, guardrail_level: ConfidenceLevel | None, strict: CandidateEffect
) -> CandidateEffect:
    """Return the effect that is tested against the margin: `strict`, unless a guardrail has a more lenient level.

    A sequential test uses the lenient level only for the harmful end of the interval.
    """
    if guardrail_level is None:
        return strict
    lenient = _estimate_effect(pair, metric, guardrail_level)
    is_sequential = bool(guardrail_level.tuned_to)
    return _combine_ends(lenient, strict, metric.goal) if is_sequential else lenient


def _improvement(
    effect: CandidateEffect, metric: Metric | RatioMetric, margin: Margin, scale: float = 1
) -> ConfidenceInterval:
    """Return an effect as an improvement: relative to control if the margin is relative, and otherwise absolute.

    `scale` is control's value; it is used if the effect has no relative interval.
    """
    if margin.is_relative and effect.relative:
        return effect.relative.towards(metric.goal)
    absolute = effect.absolute
    scaled = ConfidenceInterval(absolute.estimate / scale, absolute.low / scale, absolute.high / scale)
    return scaled.towards(metric.goal)


def _compare_amounts(pair: SamplePair, total: Metric, margin: Margin, criteria: ComparisonCriteria) -> MetricComparison:
    """Compare a rare sum, or a ratio's rare numerator, as if equally many units of both variations had the event.

    The worst case ignores how many units have the event, so chance in that number need not widen it. A numerator gets
    the ratio's `margin` if that allows larger amounts than its own margin does.
    """
    if not pair.control.parts:
        return compare(with_equal_event_rates(pair), total, criteria)

    numerators = ControlAndCandidate(*(sample.parts[0] for sample in pair))
    of_amounts = compare(with_equal_event_rates(numerators), total, criteria)
    denominator = abs(_summary(pair.control.parts[1]).value)
    allowed = max(of_amounts.absolute_margin, margin.in_unit_of(_summary(pair.control).value) * denominator)
    return replace(of_amounts, margin=Margin(allowed, is_relative=False))


def _summary(sample: MetricSample) -> SummaryStats:
    return sample.summary or SummaryStats(0, 0.0, 0.0)


def _combine_ends(lenient: CandidateEffect, strict: CandidateEffect, goal: str) -> CandidateEffect:
    """Return an effect whose intervals have the harmful end of `lenient`, and the favourable end of `strict`."""

    def combine(harmful: ConfidenceInterval, favourable: ConfidenceInterval) -> ConfidenceInterval:
        if goal == "increase":
            return ConfidenceInterval(favourable.estimate, harmful.low, favourable.high)
        return ConfidenceInterval(favourable.estimate, favourable.low, harmful.high)

    relative = combine(lenient.relative, strict.relative) if lenient.relative and strict.relative else None
    return CandidateEffect(combine(lenient.absolute, strict.absolute), relative)


def _clip_to_possible_range(effect: CandidateEffect, pair: SamplePair, metric: Metric | RatioMetric) -> CandidateEffect:
    """Cut the limits where the candidate's value would be below 0, or a share above 1."""
    control = _summary(pair.control).value
    is_share = metric.kind == "proportion" or (isinstance(metric, Metric) and metric.has_share_values)
    is_non_negative = is_share or not any(sample.may_be_negative for sample in pair)
    lowest = -control if is_non_negative else -math.inf
    highest = 1 - control if is_share else math.inf

    def cut(interval: ConfidenceInterval, scale: float) -> ConfidenceInterval:
        return ConfidenceInterval(
            interval.estimate, max(interval.low, lowest / scale), min(interval.high, highest / scale)
        )

    relative = cut(effect.relative, abs(control)) if effect.relative else None
    return CandidateEffect(cut(effect.absolute, 1), relative)


def _typical_reading(sample: MetricSample, metric: Metric | RatioMetric) -> float:
    """Estimate how much one more occurrence of a rare event, such as a refund, would add to the metric's total.

    Intervals are widened by this amount, because a sample may lack such events by chance.
    """
    summary = _summary(sample)
    if metric.kind == "proportion":
        return _typical_share(summary) if metric.window.counts_later_visits else 1  # otherwise a unit gives 0 or 1
    if not sample.units_with_rows:
        return 0.0
    if not summary.variance:  # all units have the same value
        return abs(summary.value)

    # Nearly all of the variance comes from the few units that have the event.
    sum_of_squares = summary.variance * sample.units * sample.value_share
    return math.sqrt(sum_of_squares / sample.units_with_rows)


def _typical_share(summary: SummaryStats) -> float:
    """Return the typical value, E[x²] / E[x], of a unit that has the rarer result of a proportion at all.

    If a unit's later visits count, its value can be between 0 and 1: one failure in four visits gives 0.25.
    """
    rarer_share = min(summary.value, 1 - summary.value)
    return min(rarer_share + summary.variance / rarer_share, 1) if rarer_share > 0 else 1
