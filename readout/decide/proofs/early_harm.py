"""Finds metrics whose provisional values are far worse than control's, before they have a verdict."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from contracts.flag_files.fields import ComparisonRule
from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.margins import Margin
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, compare
from readout.decide.objections import Cause, ReleaseObjection
from readout.format import format_value, is_percentage
from readout.observed import SamplePair
from readout.statistics import FAR_WORSE_LEVEL
from readout.thresholds import FAR_WORSE_FACTOR

_AWAITS_VALUES: Final = frozenset({"interval", "too_few", "not_comparable"})
"""The causes of an undecided verdict that are no fault in the data."""


def find_early_harm(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection for each metric that has no verdict yet, but whose provisional values are far worse."""
    for metric in _watched_metrics(assessment):
        verdict = assessment.verdicts[metric.name]
        provisional = assessment.stats.metrics[metric.name].provisional
        is_undecided = verdict.name in {"open", "too_few"} and verdict.cause in _AWAITS_VALUES
        if is_undecided and provisional and (objection := _far_worse_objection(assessment, metric, provisional)):
            yield objection


def _watched_metrics(assessment: CandidateAssessment) -> Iterator[Metric | RatioMetric]:
    """Yield the metrics to check for early harm: the primary metric and the guardrails.

    In the state `internal`, rollback rules with `worseBy` are off. Their metrics are then checked here instead, with
    `worseBy` as the margin.
    """
    yield from assessment.deciding_metrics
    if assessment.observed.phase != "internal":
        return

    rules = assessment.contract.rollback_rules.values()
    margins = {rule.metric: rule.worse_by for rule in rules if isinstance(rule, ComparisonRule)}
    for name, margin in margins.items():
        metric = assessment.contract.metric(name)
        if metric.role == "other":
            yield replace(metric, margin=margin)


def _far_worse_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, pair: SamplePair
) -> ReleaseObjection | None:
    """Return an objection if the whole interval is far worse.

    The objection pauses the rollout only if no later event could undo the harm. Otherwise it only prevents the next
    step: successes may come later in the candidate, or the missing values may be the good ones.
    """
    control, candidate = (sample.summary for sample in pair)
    if control is None or candidate is None:
        return None

    row = assessment.row(metric)
    far_loss = _far_loss(metric, control.value)
    with_far_margin = replace(metric, margin=Margin(far_loss, is_relative=False))
    comparison = compare(pair, with_far_margin, ComparisonCriteria(FAR_WORSE_LEVEL))
    is_valid = comparison.has_enough or is_percentage(row)  # the interval of a share holds for any number of units
    if not is_valid or comparison.effect is None:
        return None
    best_case = comparison.effect.absolute.towards(metric.goal).high
    if best_case >= -far_loss:
        return None

    is_irreversible = assessment.is_comparable and comparison.finding == "worse" and not _may_catch_up(metric)
    return assessment.objection(
        Cause.FAR_WORSE,
        [metric.name],
        value=format_value(candidate.value, row),
        control_value=format_value(control.value, row),
        stops_rollout=is_irreversible,
    )


def _far_loss(metric: Metric | RatioMetric, control: float) -> float:
    """Return the loss from which a metric is far worse, in its own unit. It is never less than the metric's margin.

    With a factor of 1.5, a cost of $0.02 is far worse from $0.03 up, and a success rate of 60% from 40% down.
    """
    share = FAR_WORSE_FACTOR - 1 if metric.goal == "decrease" else 1 - 1 / FAR_WORSE_FACTOR
    return max(share * abs(control), metric.margin.in_unit_of(control) if metric.margin else 0)


def _may_catch_up(metric: Metric | RatioMetric) -> bool:
    """Return whether later events of the same units can only improve the metric, as purchases do."""
    if isinstance(metric, RatioMetric):
        return True
    has_default = metric.missing is not None
    return metric.goal == "increase" and (has_default or aggregate_traits(metric.aggregate).grows)
