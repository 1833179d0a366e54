"""Chooses among the recounts of a metric. `unit_metrics.entries.recount` explains them."""

from typing import get_args

from contracts.flags import Metric, RatioMetric
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, MetricComparison, compare
from readout.observed import MetricStats


def compare_recount(
    stats: MetricStats, metric: Metric | RatioMetric, criteria: ComparisonCriteria, *, is_harmed: bool = False
) -> MetricComparison | None:
    """Return the recount that most contradicts a result: the best after harm, else the worst. None without doubts."""
    if stats.recount is None:
        return None

    def merit(comparison: MetricComparison) -> tuple[int, float]:
        gain = comparison.effect.absolute.towards(metric.goal).estimate if comparison.effect else 0.0
        return get_args(IntervalFinding).index(comparison.finding), gain

    comparisons = [compare(pair, metric, criteria) for pair in (stats.recount, *stats.other_copies)]
    return max(comparisons, key=merit) if is_harmed else min(comparisons, key=merit)
