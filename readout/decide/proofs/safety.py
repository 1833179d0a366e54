"""The safety proof, which is called `control` in the JSON.

It requires that no rollback signal blocks the candidate, that it has no excess of severe findings, that no rule's
threshold is exceeded, that no provisional value is far worse, and that neither a segment nor recent traffic shows harm.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from contracts.flag_files.fields import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    RollbackRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.text.formatting import amount
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import has_enough_values
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.proofs.early_harm import find_early_harm
from readout.decide.proofs.findings import (
    ask_about_earlier_findings,
    ask_about_low_values,
    find_excess_findings,
    summarise_findings,
)
from readout.decide.proofs.hidden_harm import find_hidden_harm
from readout.decide.proofs.proof import Proof, against_control, share_metric
from readout.decide.proofs.returns import find_lost_returns
from readout.format import capitalize_first
from readout.observed import FAILURE_RATE, FALLBACK_RATE, MetricSample, MetricStats, ObservedSignal, SamplePair
from readout.statistics import ConfidenceLevel, ErrorBounds, quantile_bounds, single_mean_bounds
from signals.signal import LOST_NAME_PREFIX


class _Threshold(NamedTuple):
    """The metric that a rollback rule limits, its sample over the whole phase, and its limits."""

    metric: Metric | RatioMetric
    sample: MetricSample | None
    above: float | None
    below: float | None = None
    control: MetricSample | None = None


def prove_safety(assessment: CandidateAssessment) -> Proof:
    """Check for signals, findings, exceeded thresholds, early harm, harm in segments or lately, and lost visits."""
    objections = [
        *_signal_objections(assessment),
        *([*find_excess_findings(assessment)] or ask_about_earlier_findings(assessment)),
        *ask_about_low_values(assessment),
        *_threshold_objections(assessment),
        *find_early_harm(assessment),
        *find_hidden_harm(assessment),
        *find_lost_returns(assessment),
    ]
    is_complete = _is_compared(assessment, lambda stats: [stats.overall, *stats.recent.values()])
    summary = _summarise(assessment, is_complete=is_complete) + summarise_findings(assessment)
    return Proof("control", summary, objections, is_complete)


def _blocks(signal: ObservedSignal, variation: str) -> bool:
    """Return whether a signal keeps a variation from being expanded."""
    return signal.holds and signal.variation in {variation, None}


def _summarise(assessment: CandidateAssessment, *, is_complete: bool) -> str:
    """Say what was compared and showed no harm."""
    # Data quality reports the warnings about lost values, and would contradict "no signal".
    has_warning = any(_blocks(signal, assessment.names.candidate) for signal in assessment.observed.signals)
    signals = "No rollback rule has fired" if has_warning else "No signal is open"
    if not is_complete:
        why = (
            "too few metric windows have ended" if assessment.is_comparable else "the variations are not comparable yet"
        )
        return f"{signals}. Segments and recent traffic are not compared, because {why}."

    places = []
    segment_count = _count_compared_segments(assessment)
    if segment_count > 1:
        places.append(f"in {segment_count} segments")
    if _is_compared(assessment, lambda stats: stats.recent.values()):
        when = "" if all(assessment.stats.calls.is_running) else " in which both variations ran"
        places.append(f"in the last 1, 3 and 7 days{when}")

    is_worse = any(assessment.verdict(metric) == "worse" for metric in assessment.deciding_metrics)
    if is_worse or not places:
        return f"{signals}, and no threshold is exceeded."
    return f"{signals}, and no harm shows {' or '.join(places)}."


def _count_compared_segments(assessment: CandidateAssessment) -> int:
    """Return how many segments have enough values of any deciding metric to show harm."""
    segments = set()
    for metric in assessment.deciding_metrics:
        stats = assessment.stats.metrics[metric.name]
        for segment in (*stats.segments, *stats.recent_segments):
            if _has_enough(segment.pair, metric):
                segments.add((segment.attribute, segment.value))
    return len(segments)


def _is_compared(assessment: CandidateAssessment, select_pairs: Callable[[MetricStats], Iterable[SamplePair]]) -> bool:
    """Return whether any deciding metric has enough values to show harm, in any of the selected samples."""
    return assessment.is_comparable and any(
        _has_enough(pair, metric)
        for metric in assessment.deciding_metrics
        for pair in select_pairs(assessment.stats.metrics[metric.name])
    )


def _has_enough(pair: SamplePair, metric: Metric | RatioMetric) -> bool:
    return all(has_enough_values(sample, metric) for sample in pair)


def _signal_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield objections for the signals that block the candidate: severe issues, fired rules and missing telemetry."""
    name = assessment.names.candidate
    signals = [signal for signal in assessment.observed.signals if _blocks(signal, name)]

    issues = [signal for signal in signals if signal.is_severe_issue]
    unacknowledged = [issue for issue in issues if not issue.is_acknowledged]
    if own := [issue for issue in unacknowledged if issue.variation]:
        subject = "A severe issue blocks" if len(own) == 1 else f"{len(own)} severe issues block"
        yield assessment.objection(Cause.SEVERE_ISSUES, issues=subject, id=own[0].id[:8], stops_rollout=True)
    elif unacknowledged:
        newest = unacknowledged[0]
        summary = capitalize_first(newest.summary)
        yield assessment.objection(Cause.UNCERTAIN_ISSUE, summary=summary, id=newest.id[:8], stops_rollout=True)
    elif issues:
        yield assessment.objection(Cause.ACKNOWLEDGED_ISSUE, stops_rollout=True)

    if any(signal.severity == "severe" and not signal.is_severe_issue for signal in signals):
        yield assessment.objection(Cause.RULE_FIRED, stops_rollout=True)

    # A warning about latency or cost says nothing against the comparison. It holds only the step `finish`.
    other_signals = [signal for signal in signals if not signal.unusual and not signal.is_severe_issue]
    warnings = [signal for signal in other_signals if signal.severity != "severe"]
    # The proof of data quality reports the warnings about lost values. All other warnings are about telemetry.
    if any(not (signal.rule or "").startswith(LOST_NAME_PREFIX) for signal in warnings):
        yield assessment.objection(Cause.TELEMETRY)


def _threshold_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection for each rule whose threshold is exceeded over the whole phase, beyond sampling error."""
    rules = assessment.contract.rollback_rules
    thresholds = {name: threshold for name, rule in rules.items() if (threshold := _threshold(assessment, rule))}
    level = assessment.budget.calls(len(thresholds))
    for rule_name, threshold in thresholds.items():
        bounds = _error_bounds(threshold, level)
        if bounds is None:
            continue

        if threshold.above is not None and bounds.value - bounds.down > threshold.above:
            side = "above"
            limit = threshold.above
        elif threshold.below is not None and bounds.value + bounds.up < threshold.below:
            side = "below"
            limit = threshold.below
        else:
            continue

        metric = threshold.metric
        kind = "proportion" if metric.name in assessment.observed.share_metrics else metric.kind
        yield assessment.objection(
            Cause.THRESHOLD,
            [metric.name],
            value=rule_name,
            amount=amount(bounds.value, kind),
            side=side,
            threshold=amount(limit, kind),
            against=against_control(threshold.control, assessment.names.control),
            stops_rollout=True,
        )


def _error_bounds(threshold: _Threshold, level: ConfidenceLevel) -> ErrorBounds | None:
    """Return the candidate's value of a threshold's metric with its error bounds; None if it has too few values."""
    sample = threshold.sample
    if sample is None or sample.summary is None or not has_enough_values(sample, threshold.metric):
        return None

    standard_errors = level.critical_value(sample.summary.count)
    if sample.quantile_limits:
        return quantile_bounds(sample.quantile_limits, standard_errors)

    # A sample may lack a rare event by chance, so the bounds allow for one more. That adds 1 to a proportion's count.
    # For other metrics its size is unknown, and the bounds are not widened.
    rare_event_size = 1.0 if threshold.metric.kind == "proportion" else 0.0
    return single_mean_bounds(sample.summary, standard_errors, rare_event_size)


def _threshold(assessment: CandidateAssessment, rule: RollbackRule) -> _Threshold | None:
    """Return the fixed threshold of a rule with the candidate's sample; None for a rule that has no such threshold."""
    rates = assessment.stats.calls.rates
    match rule:
        case FallbackRule():
            return _Threshold(
                share_metric(FALLBACK_RATE), rates.get("fallback"), rule.above, control=rates.get("control_fallback")
            )
        case FailureRule():
            sample = rates.get("unanswered" if rule.cancelled else "failure")
            return _Threshold(share_metric(FAILURE_RATE), sample, rule.above)
        case MetricRule():
            [metric] = assessment.contract.metric(rule.metric).parts
            # Before the test, windows are still open, so a growing value such as a sum is too low.
            may_be_low = assessment.observed.phase != "ab" and aggregate_traits(metric.aggregate).grows
            sample = assessment.stats.metrics[metric.name].overall.candidate
            below = None if may_be_low else rule.below
            return _Threshold(metric, sample, rule.above, below)
        case ComparisonRule() | GrossHarmRule() | GuardrailRule() | SegmentRule() | TelemetryRule():
            return None
