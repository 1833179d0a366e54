"""Finds a segment, or recent traffic, in which one variation has none of the events that it has elsewhere.

Its units then count as 0, which flatters the candidate, and the totals do not show it.
"""

from collections.abc import Iterator
from typing import NamedTuple

from contracts.flags import Metric, Ratio
from readout.observed import MetricSeen, Pair, Segment
from sinks.population.cohort import Both
from sinks.population.silences import has_stopped


class Silence(NamedTuple):
    """Where a variation has had no events."""

    is_of_candidate: bool
    where: Segment | str
    """A segment, or the name of a scope of recent traffic."""


def find_silence(metric: Metric | Ratio, seen: MetricSeen) -> Silence | None:
    """Return the longest such recent time, or else the first such segment."""
    places: list[tuple[Segment | str, Pair]] = [*reversed([*seen.recent.items()])]
    places += [(segment, segment.pair) for segment in seen.segments]
    for where, pair in places:
        for part, overall, there in zip(metric.parts, _parts(seen.overall), _parts(pair), strict=False):
            is_of_candidate = part.goal == "decrease"
            if _must_deliver(part, overall) and _is_silent(overall, there, side=int(is_of_candidate)):
                return Silence(is_of_candidate, where)
    return None


def _parts(pair: Pair) -> Iterator[Pair]:
    """Yield the numerator and the denominator of a ratio, or else the metric itself."""
    return map(Both, *(sample.parts or [sample] for sample in pair))


def _must_deliver(metric: Metric, overall: Pair) -> bool:
    """Return whether silence gives a value and is no result. A guardrail that only reports harm may be silent."""
    return metric.missing is not None and (metric.reads != "guardrail" or any(sample.cleared for sample in overall))


def _is_silent(overall: Pair, there: Pair, side: int) -> bool:
    """Return whether a variation has next to no events where the other's rate, and its own lead, predict many."""
    own_rate, other_rate, other_rate_there = (
        sample.read / max(sample.units, 1) for sample in (overall[side], overall[1 - side], there[1 - side])
    )
    expected = there[side].units * other_rate_there * min(own_rate / other_rate, 1) if other_rate else 0
    return bool(has_stopped(expected, there[side].read))
