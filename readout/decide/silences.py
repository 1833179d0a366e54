"""Finds a segment or a recent time in which the candidate's harmful events have stopped arriving.

The affected units count as 0, which makes the candidate look better, and the overall totals do not reveal the gap.
"""

from collections.abc import Iterator

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric, RatioMetric
from contracts.metric_traits import silence_counts_as_gap
from readout.observed import MetricStats, SamplePair, SegmentSamples
from unit_metrics.population.silences import has_stopped

SilentSubgroup = SegmentSamples | str
"""A segment, or the name of a scope of recent traffic."""


def find_silence(metric: Metric | RatioMetric, stats: MetricStats) -> SilentSubgroup | None:
    """Return the longest recent scope in which the candidate has no events, or else the first such segment."""
    subgroups: list[tuple[SilentSubgroup, SamplePair]] = [*reversed([*stats.recent.items()])]
    subgroups += [(segment, segment.pair) for segment in stats.segments]
    for subgroup, pair in subgroups:
        for part, overall, in_subgroup in zip(metric.parts, _parts(stats.overall), _parts(pair), strict=False):
            if _would_gain(part, overall) and _is_silent(overall, in_subgroup):
                return subgroup
    return None


def _parts(pair: SamplePair) -> Iterator[SamplePair]:
    """Yield the numerator and the denominator of a ratio, or else the metric itself."""
    return map(ControlAndCandidate, *(sample.parts or [sample] for sample in pair))


def _would_gain(metric: Metric, overall: SamplePair) -> bool:
    """Return whether lost events of the candidate would make this metric look better than it is."""
    has_cleared = any(sample.units_with_zero for sample in overall)
    return metric.missing is not None and silence_counts_as_gap(metric, has_cleared=has_cleared).candidate


def _is_silent(overall: SamplePair, subgroup: SamplePair) -> bool:
    """Return whether the candidate has no event in a subgroup, although many are expected.

    For example, control has events in 10% of the subgroup's units, and the candidate's overall rate is half of
    control's. Then 1,000 of the candidate's units in the subgroup should have 50 events.
    """
    control_rate, candidate_rate, subgroup_rate = (
        sample.units_with_rows / max(sample.units, 1) for sample in (*overall, subgroup.control)
    )
    if subgroup.candidate.units_with_rows or not control_rate:
        return False
    return bool(has_stopped(subgroup.candidate.units * subgroup_rate * min(candidate_rate / control_rate, 1)))
