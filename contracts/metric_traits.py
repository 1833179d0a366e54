"""What the definition of a metric implies about the events that it expects."""

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric


def is_expense(metric: Metric) -> bool:
    """Return whether a metric is an amount in outcomes that should be low, such as a cost or a time."""
    is_amount = metric.kind != "proportion" and metric.field is not None
    return is_amount and metric.reads == "outcome" and metric.goal == "decrease"


def is_expected_per_request(metric: Metric) -> bool:
    """Return whether a metric may need an event for every request, as a sum of costs or a safety check does."""
    return metric.aggregate == "sum" or metric.reads == "guardrail"


def silence_counts_as_gap(metric: Metric, *, has_cleared: bool) -> ControlAndCandidate[bool]:
    """Return for each variation whether a time without rows is missing data, rather than a real result.

    `has_cleared` is whether the source has ever reported a 0 or `false`. A guardrail that never did so reports only
    harm, so its silence is a result.
    """
    if metric.missing is None:
        return ControlAndCandidate(control=True, candidate=True)
    if metric.reads == "guardrail" and not has_cleared:
        return ControlAndCandidate(control=False, candidate=False)
    return ControlAndCandidate(
        metric.goal == "increase", metric.goal == "decrease"
    )  # only a silence that would favour the candidate is a gap
