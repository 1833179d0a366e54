"""Finds a segment or a recent time in which the candidate's harmful events have stopped arriving.

The affected units count as 0, which makes the candidate look better, and the overall totals do not reveal the gap.
"""

from collections.abc import Iterator

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.traits import silence_counts_as_gap
from readout.observed import MetricSample, MetricStats, SamplePair, SegmentSamples
from unit_metrics.experiments.silences import has_stopped

SilentSubgroup = SegmentSamples | str
"""A segment, or the name of a scope of recent traffic."""


def find_silence(metric: Metric | RatioMetric, stats: MetricStats) -> SilentSubgroup | None:
    """Return the longest span of recent days in which the candidate's events are missing, or else such a segment."""
    longest_span_first = reversed([*stats.recent.items()])
    segments = [(segment, segment.pair) for segment in stats.segments]
    subgroups: list[tuple[SilentSubgroup, SamplePair]] = [*longest_span_first, *segments]

    for subgroup, pair in subgroups:
        for part, overall, in_subgroup in zip(metric.parts, _parts(stats.overall), _parts(pair), strict=False):
            if _gains_from_lost_events(part, overall) and _is_silent(overall, in_subgroup):
                return subgroup
    return None


def _parts(pair: SamplePair) -> Iterator[SamplePair]:
    """Yield the samples of a ratio's numerator and then of its denominator. Any other metric is its only part."""
    control_parts = pair.control.parts or [pair.control]
    candidate_parts = pair.candidate.parts or [pair.candidate]
    for control, candidate in zip(control_parts, candidate_parts, strict=False):
        yield ControlAndCandidate(control, candidate)


def _gains_from_lost_events(metric: Metric, overall: SamplePair) -> bool:
    """Return whether lost events of the candidate would make this metric look better than it is."""
    reports_zeros = any(sample.units_with_zero for sample in overall)
    has_default_value = metric.missing is not None  # a unit without events then still counts
    return has_default_value and silence_counts_as_gap(metric, has_cleared=reports_zeros).candidate


def _is_silent(overall: SamplePair, subgroup: SamplePair) -> bool:
    """Return whether the candidate has no event in a subgroup, although many are expected.

    For example, control has events in 10% of the subgroup's units, and the candidate's overall rate is half of
    control's. Then 1,000 of the candidate's units in the subgroup should have 50 events.
    """
    if subgroup.candidate.units_with_rows or not _event_rate(overall.control):
        return False
    rate_ratio = min(_event_rate(overall.candidate) / _event_rate(overall.control), 1)
    expected_events = subgroup.candidate.units * _event_rate(subgroup.control) * rate_ratio
    return bool(has_stopped(expected_events))


def _event_rate(sample: MetricSample) -> float:
    """Return the share of units that have an event."""
    return sample.units_with_rows / max(sample.units, 1)
