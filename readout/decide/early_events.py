"""Tells events with a wrong time from events that really preceded a test.

A check during a long request precedes its exposure if neither has a timestamp. So does a row in Pacific time that is
read as UTC. Such events count for no metric, so 15% and 3% unsafe answers both look like 0%.
"""

from dataclasses import replace

from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import NEARLY_ALL_SHARE
from readout.decide.comparison import ComparisonCriteria, compare, looks_worse
from readout.observed import MetricStats
from readout.result import GOOD_VERDICTS
from readout.statistics import proportions_differ
from unit_metrics.history.silences import MIN_EXPECTED_HITS


def has_early_events(metric: Metric | RatioMetric, stats: MetricStats, criteria: ComparisonCriteria) -> bool:
    """Return whether nearly all of a metric's events precede their units' first calls, or those events show harm.

    A variation cannot affect what happened before it ran, so harm in these events contradicts their times. Purchases
    from before a test are alike in both variations, and hold nothing, even if they far outnumber the later ones.
    If more of the candidate's units have such events, they may hide harm too.
    """
    counted = sum(sample.units_with_rows for sample in stats.provisional or stats.overall)
    for number, part in enumerate(metric.parts):
        if (pair := stats.early.get(part.name)) is None:
            continue
        is_denominator = number > 0
        should_rise = (metric.goal == "increase") != is_denominator
        per_unit = replace(part, goal="increase" if should_rise else "decrease", quantile=None, role="guardrail")
        comparison = compare(pair, per_unit, criteria)
        if comparison.has_enough and looks_worse(comparison, per_unit):
            return True

        with_early, units = [sample.units_with_rows for sample in pair], [sample.units for sample in pair]
        has_more = (
            pair.candidate.units_with_rows * pair.control.units > pair.control.units_with_rows * pair.candidate.units
        )
        if has_more and proportions_differ(with_early, units):
            return True

        early = sum(with_early)
        is_harmless = counted >= MIN_EXPECTED_HITS and comparison.finding in GOOD_VERDICTS
        if early >= max(MIN_EXPECTED_HITS, NEARLY_ALL_SHARE * (early + counted)) and not is_harmless:
            return True
    return False
