"""The safety proof, which is called `control` in the JSON.

It requires that no rollback signal blocks the candidate, that no rule's threshold is exceeded, and that neither a
segment nor recent traffic shows harm.
"""

from collections.abc import Iterator
from typing import NamedTuple

from contracts.aggregates import aggregate_traits
from contracts.flag_files import FailureRule, FallbackRule, MetricRule, RollbackRule
from contracts.flags import Metric, RatioMetric
from contracts.formatting import amount
from readout.assessment import CandidateAssessment
from readout.comparison import has_enough_values
from readout.objections import ReleaseObjection
from readout.observed import FAILURE_RATE, FALLBACK_RATE, MetricSample, ObservedSignal
from readout.proofs.hidden_harm import find_hidden_harm
from readout.proofs.proof import Proof, share_metric
from readout.statistics import mean_bounds, quantile_bounds


class _Threshold(NamedTuple):
    """The metric that a rollback rule limits, its sample over the whole phase, and its limits."""

    metric: Metric | RatioMetric
    sample: MetricSample | None
    above: float | None
    below: float | None = None


def prove_safety(assessment: CandidateAssessment) -> Proof:
    objections = [
        *_signal_objections(assessment),
        *_threshold_objections(assessment),
        *find_hidden_harm(assessment),
    ]
    return Proof("control", _summarise(assessment), objections)


def holds(signal: ObservedSignal, variation: str) -> bool:
    """Return whether a signal keeps a variation from being expanded."""
    return signal.holds and signal.variation in {variation, None}


def _summarise(assessment: CandidateAssessment) -> str:
    is_worse = any(assessment.verdict(metric) == "worse" for metric in assessment.deciding_metrics)
    if is_worse or not assessment.is_comparable:
        return "No signal is open, and no threshold is exceeded."

    all_segments = [segment for stats in assessment.trial.metrics.values() for segment in stats.segments]
    segments = len({(segment.attribute, segment.value) for segment in all_segments})
    where = f"in {segments} segments or " if segments > 1 else ""
    when = "" if all(assessment.trial.calls.is_running) else " in which both variations ran"
    return f"No signal is open, and no harm shows {where}in the last 1, 3 and 7 days{when}."


def _signal_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    name = assessment.names.candidate
    signals = [signal for signal in assessment.observed.signals if holds(signal, name)]
    if issues := [signal for signal in signals if signal.is_severe_issue]:
        cause = "severe_issue" if len(issues) == 1 else "severe_issues"
        yield assessment.objection(cause, count=len(issues), id=issues[0].id[:8], breaks=True)
    if any(signal.severity == "severe" and not signal.is_severe_issue for signal in signals):
        yield assessment.objection("rule_fired", breaks=True)
    if any(signal.severity != "severe" for signal in signals):
        yield assessment.objection("telemetry")


def _threshold_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the rules whose threshold the candidate exceeds over the whole phase, beyond sampling error."""
    thresholds = {name: _threshold(assessment, rule) for name, rule in assessment.contract.rollback_rules.items()}
    level = assessment.budget.calls(sum(threshold is not None for threshold in thresholds.values()))
    for rule, threshold in thresholds.items():
        sample = threshold.sample if threshold else None
        if threshold is None or sample is None or sample.arm is None or not has_enough_values(sample, threshold.metric):
            continue

        errors = level.critical_value(sample.arm.count)
        bounds, _ = mean_bounds(sample.arm, sample.arm, errors, rare=float(threshold.metric.kind == "proportion"))
        if sample.ladder:
            bounds = quantile_bounds(sample.ladder, errors)

        if threshold.above is not None and bounds.value - bounds.down > threshold.above:
            side = "above"
            limit = threshold.above
        elif threshold.below is not None and bounds.value + bounds.up < threshold.below:
            side = "below"
            limit = threshold.below
        else:
            continue
        yield assessment.objection(
            "threshold",
            [threshold.metric.name],
            value=rule,
            amount=amount(bounds.value, threshold.metric.kind),
            side=side,
            threshold=amount(limit, threshold.metric.kind),
            breaks=True,
        )


def _threshold(assessment: CandidateAssessment, rule: RollbackRule) -> _Threshold | None:
    rates = assessment.trial.calls.rates
    match rule:
        case FallbackRule():
            return _Threshold(share_metric(FALLBACK_RATE), rates.get("fallback"), rule.above)
        case FailureRule():
            sample = rates.get("unanswered" if rule.cancelled else "failure")
            return _Threshold(share_metric(FAILURE_RATE), sample, rule.above)
        case MetricRule():
            [metric] = assessment.contract.metric(rule.metric).parts
            # Before the test, windows are still open, so a growing value such as a sum is too low.
            may_be_low = assessment.observed.phase != "ab" and aggregate_traits(metric.aggregate).grows
            sample = assessment.trial.metrics[metric.name].overall.candidate
            below = None if may_be_low else rule.below
            return _Threshold(metric, sample, rule.above, below)
        case _:
            return None
