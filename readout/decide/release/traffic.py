"""Judges whether the traffic shows the split of a step. Pure.

A change takes seconds to reach all services, or hours if a person makes it. So the time of the change is estimated
first, and only the units after that time are compared with the split.
"""

import math
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import accumulate
from typing import Final, NamedTuple

from contracts.exclusions import AttributeValue
from contracts.release_steps import Split
from readout.release_result import GroupTraffic, SplitTraffic
from readout.thresholds import MIN_UNITS_FOR_ROUTE

_EVIDENCE: Final = math.log(10_000)
"""The log likelihood ratio that settles a question. An exclusion at an even split needs 14 units of its segment."""

_STRAY_SHARE: Final = 1e-5
"""Stands for a share of 0 in likelihoods, so that one unit cannot make a split impossible."""

RELATIVE_TOLERANCE: Final = 0.1
"""How far the smaller side of a split may be off: 5% may be 4.5% to 5.5%. The readout's own check is stricter."""

ALL_OR_NONE_TOLERANCE: Final = 0.01
"""How far a share of 0 or 1 may be off, for individually targeted users and cached flags."""

MIN_UNITS_WITHOUT_SEGMENT: Final = 1_000
"""After this many units, an exclusion counts as shown even if its segment is too rare to prove it."""


class UnitCount(NamedTuple):
    """The units of one group whose last exposure was in one short span of time."""

    at: datetime
    """The first of these exposures."""
    segment: AttributeValue | None
    units: int
    candidate_units: int


def segments_to_count(before: Split, after: Split) -> list[AttributeValue]:
    """Return the segments that have a share of their own in either split. A unit belongs to its first segment."""
    return [*dict.fromkeys([*after.excluded, *after.included, *before.included])]


def judge_traffic(before: Split, after: Split, counts: Iterable[UnitCount]) -> SplitTraffic:
    """Return whether the units since a step show its split, `after`."""
    counts = sorted(counts, key=lambda count: count.at, reverse=True)
    evidence = [0.0, *accumulate(_log_likelihood(after, count) - _log_likelihood(before, count) for count in counts)]
    length = max(range(len(evidence)), key=lambda length: (evidence[length], length))
    groups = _groups(after, counts[:length])

    units = sum(group.units for group in groups)
    is_exclusion = after == before.without(after.excluded)
    has_enough = units >= MIN_UNITS_FOR_ROUTE or after.share == before.share
    is_proven = evidence[length] >= _EVIDENCE and has_enough
    is_undisputed = is_exclusion and units >= (MIN_UNITS_FOR_ROUTE if after == before else MIN_UNITS_WITHOUT_SEGMENT)
    if (is_proven or is_undisputed) and not any(map(differs, groups)):
        return SplitTraffic("shown", groups, counts[length - 1].at)

    groups = _groups(after, counts)
    return SplitTraffic("differs" if any(map(differs, groups)) else "too_few", groups)


def differs(group: GroupTraffic) -> bool:
    """Return whether a group's share is off by more than the tolerance, beyond chance."""
    smaller_side = min(group.planned, 1 - group.planned)
    tolerance = RELATIVE_TOLERANCE * smaller_side or ALL_OR_NONE_TOLERANCE
    observed = group.candidate_units / group.units
    nearest = min(max(observed, group.planned - tolerance), group.planned + tolerance)
    counts = group.units, group.candidate_units
    return _binomial_log_likelihood(observed, *counts) - _binomial_log_likelihood(nearest, *counts) >= _EVIDENCE


def _groups(split: Split, counts: Sequence[UnitCount]) -> list[GroupTraffic]:
    groups = []
    for segment in sorted({count.segment for count in counts}, key=lambda segment: str(segment or "")):
        own = [count for count in counts if count.segment == segment]
        units = sum(count.units for count in own)
        groups.append(GroupTraffic(segment, _share(split, segment), units, sum(count.candidate_units for count in own)))
    return groups


def _share(split: Split, segment: AttributeValue | None) -> float:
    if segment in split.excluded:
        return 0
    return 1 if segment in split.included else split.share


def _log_likelihood(split: Split, count: UnitCount) -> float:
    return _binomial_log_likelihood(_share(split, count.segment), count.units, count.candidate_units)


def _binomial_log_likelihood(share: float, units: int, hits: int) -> float:
    share = min(max(share, _STRAY_SHARE), 1 - _STRAY_SHARE)
    return hits * math.log(share) + (units - hits) * math.log(1 - share)
