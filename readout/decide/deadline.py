"""Says where the A/B test of a release plan stands against its deadline."""

from datetime import timedelta
from typing import Literal

from contracts.flags import Metric, RatioMetric
from contracts.times import to_datetime
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import MetricComparison
from readout.result import GOOD_VERDICTS
from readout.thresholds import MAX_SOURCE_DELAY

TestTime = Literal["running", "last_values", "over", "incomplete"]
"""`last_values`: the time is over, but metric windows are open. `incomplete`: their values have not arrived in time."""


def time_of_test(assessment: CandidateAssessment) -> TestTime:
    """Return how far the test is. A test without a release plan runs until a person ends it."""
    observed = assessment.observed
    decision_time = assessment.contract.decision_time
    if observed.plan is None or decision_time is None or observed.as_of < to_datetime(decision_time):
        return "running"

    metrics = assessment.deciding_metrics
    if all(assessment.stats.metrics[metric.name].final for metric in metrics):
        return "over"
    longest_window = timedelta(microseconds=max(metric.window.minimum for metric in metrics))
    values_due_at = to_datetime(decision_time) + longest_window
    if observed.planned_end is None:  # there will be no final analysis
        return "last_values" if observed.as_of < values_due_at else "over"
    return "last_values" if observed.as_of < values_due_at + MAX_SOURCE_DELAY else "incomplete"


def are_estimates_within_margins(assessment: CandidateAssessment) -> bool:
    """Return whether each deciding metric has passed, or is inconclusive with an estimate within its margin.

    That estimate must hold under all second readings.
    """
    for metric in assessment.deciding_metrics:
        verdict = assessment.verdicts[metric.name]
        if verdict.name in GOOD_VERDICTS:
            continue
        if not verdict.is_inconclusive or not _is_within_margin(verdict.comparison, metric):
            return False
        for reading in assessment.second_readings(metric, assessment.stats.metrics[metric.name]):
            result = reading.judge(assessment.criteria(metric))
            if (
                result.finding
                and result.comparison.has_enough
                and not _is_within_margin(result.comparison, result.metric)
            ):
                return False
    return True


def _is_within_margin(comparison: MetricComparison, metric: Metric | RatioMetric) -> bool:
    effect = comparison.effect
    return effect is not None and effect.absolute.towards(metric.goal).estimate > -comparison.absolute_margin
