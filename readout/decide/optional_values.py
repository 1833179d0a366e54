"""Distinguishes optional values, such as ratings and orders, from values that a service must always report."""

from dataclasses import replace

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.metrics.traits import NEARLY_ALL_SHARE, is_expense
from readout.observed import MetricSample, SamplePair
from readout.thresholds import EXPECTED_SHARE


def is_optional(metric: Metric | RatioMetric, rates: ControlAndCandidate[float]) -> bool:
    """Return whether a metric's value is optional, given the share of each variation's units that have a value.

    A value is optional if under 75% of control's units have it, like a rating that 8% of users give. A safety check is
    never optional. Nor is a cost or a time that at least 90% of the candidate's units have.
    """
    is_check = any(part.reads == "guardrail" for part in metric.parts)
    is_required_expense = rates.candidate >= NEARLY_ALL_SHARE and any(map(is_expense, metric.parts))
    if is_check or is_required_expense:
        return False
    both_have_values = all(rates)
    return both_have_values and rates.control < EXPECTED_SHARE


def response_rates(pair: SamplePair) -> ControlAndCandidate[float]:
    """Return the share of each variation's units that have a value from an event."""
    return ControlAndCandidate(*(sample.value_share * _responding_share(sample) for sample in pair))


def among_respondents(pair: SamplePair, metric: Metric | RatioMetric) -> SamplePair:
    """Drop the units without events (0/0) from a ratio of optional values, so that it is judged like a mean."""
    if not is_optional(metric, response_rates(pair)):
        return pair
    return ControlAndCandidate(*map(_keep_respondents, pair))


def _responding_share(sample: MetricSample) -> float:
    """Return the share of the units with a value that have an event for any part of a ratio; 1 for other metrics."""
    if not sample.parts or not sample.units_with_rows:
        return 1.0
    return min(max(part.units_with_rows for part in sample.parts) / sample.units_with_rows, 1.0)


def _keep_respondents(sample: MetricSample) -> MetricSample:
    """Return a ratio's sample without the units that have no event. The value stays the same."""
    share = _responding_share(sample)
    if sample.summary is None or share == 1:
        return sample
    summary = SummaryStats(round(sample.summary.count * share), sample.summary.value, sample.summary.variance * share)
    return replace(
        sample,
        summary=summary,
        units_with_rows=round(sample.units_with_rows * share),
        value_share=sample.value_share * share,
    )
