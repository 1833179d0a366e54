"""Compares one metric of a candidate with control: the effect, how bad it could still be, and the verdict."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from contracts.comparison import Arm, units_needed
from contracts.flags import Metric, Ratio
from contracts.margins import DEFAULT_MARGIN, Margin
from readout.observed import Pair, Sample
from readout.result import EffectRow, Verdict
from readout.statistics import Effect, Interval, Level, differ, effect_of, mean_reaches, quantile_reach, uneven

TOLERATED: Final = 0.01
"""The share of units that one variation may lose and another not."""

_UNUSUAL: Final = 3.0
"""Standard deviations by which units without a value may differ from the others."""

_IN_TAIL: Final = 5
"""Values beyond a quantile that it takes to bound it."""


@dataclass(frozen=True, slots=True)
class Standard:
    """What a comparison must meet."""

    level: Level
    limit: Level | None = None
    """The level of the interval's bad end, if it has its own."""
    contrast: float = 1.0
    """How different what the variations ran was, from 0 to 1. Dilution hides harm, so the margin shrinks with it."""
    may_win: bool = True
    """Harm is reported as soon as it shows; only a good verdict waits."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """One metric of a candidate against control."""

    effect: Effect | None
    """None where either side has fewer than two values."""
    verdict: Verdict
    margin: Margin
    """The non-inferiority margin. In the metric's own unit if control is too close to 0 for a share of it."""
    loss: float | None
    """How much worse it could still be, in the unit of `margin`; below 0 if it is better even then."""


def compare(pair: Pair, metric: Metric | Ratio, standard: Standard) -> Comparison:
    """Compare a candidate with control.

    Without a margin in the flag file, any harm that is shown is too much. If one variation has fewer units with a
    value, a verdict must hold even if the missing ones were unusual.
    """
    missing_share = _difference_in_missing(pair, metric, standard.level)
    margin = metric.margin or DEFAULT_MARGIN
    control, candidate = pair.control.arm, pair.candidate.arm
    if control is None or candidate is None or min(control.count, candidate.count) < 2:  # noqa: PLR2004 - no variance
        return Comparison(None, "unfit" if missing_share > TOLERATED else "too_few", margin, None)

    strict = _estimate(pair, metric, standard.level)
    effect = (
        _with_bad_end_of(_estimate(pair, metric, standard.limit), strict, metric.goal) if standard.limit else strict
    )

    # From here on, all is in the unit of the margin, and an improvement is above 0.
    bias = _possible_bias(pair, metric, missing_share)
    is_surely_better = strict.absolute.towards(metric.goal).low > bias
    improvement = effect.absolute.towards(metric.goal)
    if margin.is_relative and effect.relative:
        improvement = effect.relative.towards(metric.goal)
        bias /= abs(control.value)
    elif margin.is_relative:
        margin = Margin(margin.in_unit_of(control.value), is_relative=False)

    loss = bias - improvement.low
    if loss > 0:
        loss /= max(standard.contrast, TOLERATED)
    tolerated_harm = margin.amount if metric.margin else 0
    has_enough = min(control.count, candidate.count) >= values_needed(metric)

    verdict: Verdict = "open"
    if has_enough and improvement.high + bias < -tolerated_harm:
        verdict = "worse"
    elif missing_share > TOLERATED or bias > margin.amount / 2:
        verdict = "unfit"
    elif not has_enough or not standard.may_win:
        verdict = "too_few"
    elif is_surely_better:
        verdict = "better"
    elif loss < margin.amount and _can_be_as_good(metric, standard.contrast):
        verdict = "as_good"
    return Comparison(_within_the_possible(effect, pair, metric), verdict, margin, loss)


def looks_worse(row: EffectRow, metric: Metric | Ratio) -> bool:
    """Return whether a row's interval excludes "no change", and its estimate is worse than the margin allows."""
    if row.effect is None or row.low is None or row.high is None or row.control_value is None:
        return False
    improvement = Interval(row.effect, row.low, row.high).towards(metric.goal)
    margin = (metric.margin or DEFAULT_MARGIN).in_unit_of(row.control_value)
    return improvement.high < 0 and improvement.estimate < -margin


def contrast_needed(metric: Metric | Ratio | EffectRow) -> float:
    """Return the contrast below which non-inferiority cannot be shown. A quantile does not scale with dilution."""
    return 0.95 if metric.quantile else 0.5


def values_needed(metric: Metric | Ratio) -> int:
    """Return how many units with a value each variation needs for a verdict."""
    needed = units_needed(metric.kind)
    if metric.quantile and not metric.per_call:
        return max(needed, round(_IN_TAIL / min(metric.quantile, 1 - metric.quantile)))
    return needed


def refused_unequally(records: Sequence[int], units: Sequence[int]) -> bool:
    """Return whether variations differ in refused records, beyond chance and by enough to matter."""
    rates = [count / of for count, of in zip(records, units, strict=True) if of]
    return bool(rates) and max(rates) - min(rates) > TOLERATED and uneven(records, units)


def _estimate(pair: Pair, metric: Metric | Ratio, level: Level) -> Effect:
    """Return the effect with its confidence limits; each side needs two values."""
    control, candidate = map(_arm, pair)
    errors = level.errors(control.count + candidate.count)
    if pair.control.ladder and pair.candidate.ladder:
        return effect_of(*(quantile_reach(sample.ladder, errors) for sample in pair))

    rare = 1.0 if metric.kind == "proportion" else max(map(_usual_reading, pair))
    return effect_of(*mean_reaches(control, candidate, errors, rare))


def _can_be_as_good(metric: Metric | Ratio, contrast: float) -> bool:
    """Nobody has said how much worse a primary metric without a margin may be, so it is never as good."""
    has_margin = metric.margin is not None or metric.role != "primary"
    return has_margin and contrast >= contrast_needed(metric)


def _arm(sample: Sample) -> Arm:
    return sample.arm or Arm(0, 0.0, 0.0)


def _with_bad_end_of(lenient: Effect, strict: Effect, goal: str) -> Effect:
    def combine(bad: Interval, good: Interval) -> Interval:
        if goal == "increase":
            return Interval(good.estimate, bad.low, good.high)
        return Interval(good.estimate, good.low, bad.high)

    relative = combine(lenient.relative, strict.relative) if lenient.relative and strict.relative else None
    return Effect(combine(lenient.absolute, strict.absolute), relative)


def _within_the_possible(effect: Effect, pair: Pair, metric: Metric | Ratio) -> Effect:
    """Cut the limits where the candidate's value would be below 0, or a proportion above 1."""
    control = _arm(pair.control).value
    is_proportion = metric.kind == "proportion"
    lowest = -control if is_proportion or not any(sample.may_be_negative for sample in pair) else -math.inf
    highest = 1 - control if is_proportion else math.inf

    def cut(interval: Interval, scale: float) -> Interval:
        return Interval(interval.estimate, max(interval.low, lowest / scale), min(interval.high, highest / scale))

    return Effect(cut(effect.absolute, 1), cut(effect.relative, abs(control)) if effect.relative else None)


def _difference_in_missing(pair: Pair, metric: Metric | Ratio, level: Level) -> float:
    """Return by how much the shares of units with a value differ; 0 if that may be chance.

    A metric that takes absence for a value has one for each unit. It lacks them all, 1, if no event came from one
    variation while the other has too many for that to be chance.
    """
    if isinstance(metric, Metric) and metric.missing is not None:
        read = [sample.read for sample in pair]
        # A guardrail or an error that only one variation causes is a result, not a fault of the feed.
        may_be_silent = metric.reads == "guardrail" or (metric.goal == "decrease" and not pair.control.read)
        is_silent = not min(read) and uneven(read, [sample.units for sample in pair], level.alpha)
        return float(is_silent and not may_be_silent)

    valued = [_arm(sample).count for sample in pair]
    units = [round(count / sample.known) if count else sample.units for count, sample in zip(valued, pair, strict=True)]
    return abs(pair.control.known - pair.candidate.known) if differ(valued, units, level.alpha) else 0.0


def _possible_bias(pair: Pair, metric: Metric | Ratio, missing_share: float) -> float:
    """Return by how much the units that only one variation lacks could move the effect."""
    spread = 1.0
    if metric.kind != "proportion":
        spread = _UNUSUAL * math.sqrt(max(_arm(sample).variance for sample in pair))
    return spread * missing_share / max(sample.known for sample in pair)


def _usual_reading(sample: Sample) -> float:
    """Return what a single unit may add that most do not have: the usual size of what was read."""
    arm = _arm(sample)
    if not sample.read:
        return 0.0
    return math.sqrt(arm.variance * sample.units * sample.known / sample.read) or abs(arm.value)
