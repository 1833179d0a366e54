"""Judges whether the traffic shows the split of a step.

A change takes seconds to reach all services, or hours if a person makes it. So the time of the change is estimated
first, and only the units after that time are compared with the split.
"""

import math
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import accumulate
from typing import Final, NamedTuple

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.steps import Split
from readout.release_result import GroupTraffic, SplitTraffic
from readout.thresholds import MIN_UNITS_FOR_ROUTE

_DECISIVE_LOG_RATIO: Final = math.log(10_000)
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
    """Return whether the units since a step show its new split, `after`, rather than the old split, `before`.

    The split is shown if the newest units fit it far better than the old split, and no segment is off its planned
    share. An exclusion of a rare segment cannot be proven like that, so it is accepted after enough other units,
    unless the segment's own units contradict it.
    """
    newest_first = sorted(counts, key=lambda count: count.at, reverse=True)
    since_change, log_ratio = _find_change(before, after, newest_first)
    groups = _sum_by_segment(after, since_change)
    units = sum(group.units for group in groups)

    has_enough = units >= MIN_UNITS_FOR_ROUTE or after.share == before.share
    is_proven = log_ratio >= _DECISIVE_LOG_RATIO and has_enough
    changes_only_exclusions = after == before.without(after.excluded)
    is_split_unchanged = after == before  # then there is no change to prove
    units_to_accept = MIN_UNITS_FOR_ROUTE if is_split_unchanged else MIN_UNITS_WITHOUT_SEGMENT
    is_accepted = changes_only_exclusions and units >= units_to_accept
    is_contradicted = any(_contradicts_exclusion(segment, after, newest_first) for segment in after.excluded)
    if (is_proven or is_accepted) and not is_contradicted and not any(map(is_off_plan, groups)):
        return SplitTraffic("shown", groups, since=since_change[-1].at)

    all_groups = _sum_by_segment(after, newest_first)
    return SplitTraffic("differs" if any(map(is_off_plan, all_groups)) else "too_few", all_groups)


def is_off_plan(group: GroupTraffic) -> bool:
    """Return whether the candidate's share of a group is off by more than the tolerance, beyond chance."""
    return evidence_against_plan(group, RELATIVE_TOLERANCE) >= _DECISIVE_LOG_RATIO


def evidence_against_plan(group: GroupTraffic, relative_tolerance: float) -> float:
    """Return the log likelihood ratio of a group's observed share against the nearest share that is tolerated."""
    smaller_side = min(group.planned, 1 - group.planned)
    is_all_or_none = smaller_side == 0
    tolerance = ALL_OR_NONE_TOLERANCE if is_all_or_none else relative_tolerance * smaller_side
    observed = group.candidate_units / group.units
    nearest_tolerated = min(max(observed, group.planned - tolerance), group.planned + tolerance)

    fit_of_observed = _binomial_log_likelihood(observed, group.units, group.candidate_units)
    fit_of_tolerated = _binomial_log_likelihood(nearest_tolerated, group.units, group.candidate_units)
    return fit_of_observed - fit_of_tolerated


def _find_change(before: Split, after: Split, newest_first: Sequence[UnitCount]) -> tuple[Sequence[UnitCount], float]:
    """Return the counts since the split most likely changed, and their log likelihood ratio for the new split.

    Of several equally likely times, the earliest is taken.
    """
    log_ratios = (_log_likelihood(after, count) - _log_likelihood(before, count) for count in newest_first)
    running_totals = [0.0, *accumulate(log_ratios)]
    best_total, length = max((total, length) for length, total in enumerate(running_totals))
    return newest_first[:length], best_total


def _contradicts_exclusion(segment: AttributeValue, split: Split, newest_first: Sequence[UnitCount]) -> bool:
    """Return whether an excluded segment has got the candidate, and its later units do not prove an end to that."""
    counts = [count for count in newest_first if count.segment == segment]
    without_exclusion = Split(split.share or 1)  # during internal traffic, only included users can be excluded
    _, log_ratio = _find_change(without_exclusion, split, counts)
    return log_ratio < _DECISIVE_LOG_RATIO and any(map(is_off_plan, _sum_by_segment(split, counts)))


def _sum_by_segment(split: Split, counts: Sequence[UnitCount]) -> list[GroupTraffic]:
    """Add up the counts of each segment over time, and give each segment its planned share in the split."""
    groups = []
    for segment in sorted({count.segment for count in counts}, key=lambda segment: str(segment or "")):
        segment_counts = [count for count in counts if count.segment == segment]
        units = sum(count.units for count in segment_counts)
        candidate_units = sum(count.candidate_units for count in segment_counts)
        groups.append(GroupTraffic(segment, split.share_of(segment), units, candidate_units))
    return groups


def _log_likelihood(split: Split, count: UnitCount) -> float:
    """Return the log likelihood of the candidate's units in a count, if this split was in effect."""
    return _binomial_log_likelihood(split.share_of(count.segment), count.units, count.candidate_units)


def _binomial_log_likelihood(share: float, units: int, hits: int) -> float:
    share = min(max(share, _STRAY_SHARE), 1 - _STRAY_SHARE)
    return hits * math.log(share) + (units - hits) * math.log(1 - share)
