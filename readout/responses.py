"""Distinguishes optional values, such as ratings and orders, from values that a service must always report."""

from dataclasses import replace

from contracts.comparison import Arm
from contracts.flags import Metric, Ratio
from readout.observed import Pair, Sample
from readout.thresholds import EXPECTED_SHARE, OWED_SHARE
from unit_metrics.population.cohort import Both
from unit_metrics.population.values import is_expense


def is_chosen(metric: Metric | Ratio, rates: Both[float]) -> bool:
    """Return whether a metric's value is optional, given the share of each variation's units that have a value.

    A value is optional if under 75% of control's units have it, like a rating that 8% of users give. A safety check is
    never optional. Nor is a cost or a time that at least 90% of the candidate's units have.
    """
    is_check = any(part.reads == "guardrail" for part in metric.parts)
    is_billed = rates.candidate >= OWED_SHARE and any(map(is_expense, metric.parts))
    return all(rates) and rates.control < EXPECTED_SHARE and not (is_check or is_billed)


def response_rates(pair: Pair) -> Both[float]:
    """Return the share of each variation's units that have a value, and an event for it."""
    return Both(*(sample.known * _responding_share(sample) for sample in pair))


def among_respondents(pair: Pair, metric: Metric | Ratio) -> Pair:
    """Drop the units with 0 of 0 from a ratio of optional values, so that it is judged like a mean of those values."""
    if not is_chosen(metric, response_rates(pair)):
        return pair
    return Both(*map(_without_silent_units, pair))


def _responding_share(sample: Sample) -> float:
    """Return the share of the units with a value that have an event for any part of a ratio; 1 for other metrics."""
    if not sample.parts or not sample.read:
        return 1.0
    return min(max(part.read for part in sample.parts) / sample.read, 1.0)


def _without_silent_units(sample: Sample) -> Sample:
    share = _responding_share(sample)
    if sample.arm is None or share == 1:
        return sample
    arm = Arm(round(sample.arm.count * share), sample.arm.value, sample.arm.variance * share)
    return replace(sample, arm=arm, read=round(sample.read * share), known=sample.known * share)
