"""Finds a segment, or recent traffic, in which the candidate has none of the harmful events that it has elsewhere.

Its units then count as 0, which flatters it, and the totals do not show that.
"""

from collections.abc import Iterator

from contracts.flags import Metric, Ratio
from readout.observed import MetricSeen, Pair, Segment
from unit_metrics.population.cohort import Both, must_deliver
from unit_metrics.population.silences import has_stopped

Silence = Segment | str
"""A segment, or the name of a scope of recent traffic."""


def find_silence(metric: Metric | Ratio, seen: MetricSeen) -> Silence | None:
    """Return the longest such recent time, or else the first such segment."""
    places: list[tuple[Silence, Pair]] = [*reversed([*seen.recent.items()])]
    places += [(segment, segment.pair) for segment in seen.segments]
    for place, pair in places:
        for part, overall, there in zip(metric.parts, _parts(seen.overall), _parts(pair), strict=False):
            if _would_gain(part, overall) and _is_silent(overall, there):
                return place
    return None


def _parts(pair: Pair) -> Iterator[Pair]:
    """Yield the numerator and the denominator of a ratio, or else the metric itself."""
    return map(Both, *(sample.parts or [sample] for sample in pair))


def _would_gain(metric: Metric, overall: Pair) -> bool:
    """Return whether a silence of the candidate is a gap that looks like a gain."""
    has_cleared = any(sample.cleared for sample in overall)
    return metric.missing is not None and must_deliver(metric, has_cleared=has_cleared).candidate


def _is_silent(overall: Pair, there: Pair) -> bool:
    """Return whether the candidate has no event where control's rate, less the candidate's lead, predicts many."""
    control_rate, rate, control_rate_there = (each.read / max(each.units, 1) for each in (*overall, there.control))
    if there.candidate.read or not control_rate:
        return False
    return bool(has_stopped(there.candidate.units * control_rate_there * min(rate / control_rate, 1)))
