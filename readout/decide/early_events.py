"""Tells events with a wrong time from events that really preceded a test.

A check during a long request precedes its exposure if neither has a timestamp. So does a row in Pacific time that is
read as UTC. Such events count for no metric, so 15% and 3% unsafe answers both look like 0%.
"""

from dataclasses import replace

from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import NEARLY_ALL_SHARE
from readout.decide.comparison import ComparisonCriteria, compare, looks_worse
from readout.observed import EarlyEvents, MetricSample, MetricStats
from readout.result import GOOD_VERDICTS
from readout.statistics import proportions_differ
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS


def has_early_events(metric: Metric | RatioMetric, stats: MetricStats, criteria: ComparisonCriteria) -> bool:
    """Return whether nearly all of a metric's events precede their units' first calls, or those events show harm.

    A variation cannot affect what happened before it ran, so harm in these events contradicts their times. Purchases
    from before a test are alike in both variations, and hold nothing, even if they far outnumber the later ones.
    """
    counted = sum(sample.units_with_rows for sample in stats.provisional or stats.overall)
    for number, part in enumerate(metric.parts):
        if (events := stats.early.get(part.name)) is None:
            continue
        is_denominator = number > 0
        should_rise = (metric.goal == "increase") != is_denominator
        per_unit = replace(part, goal="increase" if should_rise else "decrease", quantile=None, role="guardrail")
        comparison = compare(events.values, per_unit, criteria)
        if comparison.has_enough and looks_worse(comparison, per_unit):
            return True
        control = stats.overall.control
        if _may_flatter_candidate(events, per_unit, control.parts[number] if control.parts else control):
            return True

        early = sum(sample.units_with_rows for sample in events.values)
        is_harmless = counted >= MIN_EXPECTED_HITS and comparison.finding in GOOD_VERDICTS
        if early >= max(MIN_EXPECTED_HITS, NEARLY_ALL_SHARE * (early + counted)) and not is_harmless:
            return True
    return False


def _may_flatter_candidate(events: EarlyEvents, metric: Metric, counted_of_control: MetricSample) -> bool:
    """Return whether more of the candidate's units have early events, or more of control's, and those are good ones.

    Control's quick failures can only make control look better than it is. Its quick successes make it look worse.
    """
    control, candidate = (sample.summary for sample in events.units)
    if control is None or candidate is None:
        return False
    marked = [round(summary.value * summary.count) for summary in (control, candidate)]
    if not proportions_differ(marked, [control.count, candidate.count]):
        return False
    if candidate.value > control.value:
        return True

    early, counted = events.values.control.summary, counted_of_control.summary
    if early is None or counted is None or metric.missing is not None:  # with `missing`, the values show the harm
        return False
    return early.value > counted.value if metric.goal == "increase" else early.value < counted.value
