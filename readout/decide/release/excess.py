"""Finds out from the latest exposures whether a variation has far more users than a split allows. Pure.

A responder tests this every few seconds for weeks, so only a gross excess counts. `traffic` finds smaller deviations.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from contracts.durations import HOUR, MINUTE, Instant
from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.steps import Split
from readout.decide.release.traffic import evidence_against_plan
from readout.release_result import GroupTraffic

MAX_UNITS: Final = 1_000
"""How many of a flag's latest units are examined."""

_SPANS: Final = (HOUR, 10 * MINUTE, MINUTE)

_TOLERANCE: Final = 0.5
"""A share of the smaller side of the split: 5% may be 7.5%, and 50% may be 75%."""

_DECISIVE_LOG_RATIO: Final = math.log(1_000_000)
"""A canary of 5% that goes to everyone reaches this with 6 units."""


class UnitExposure(NamedTuple):
    """The last exposure of a unit."""

    began_at: Instant
    variation: str
    attributes: Collection[tuple[str, str]]
    is_excluded: bool
    """Whether the flag file leaves the unit out of the test."""
    has_failed: bool = False
    other_model: str | None = None
    """The model that answered, if it is not the variation's model, and that model has stopped answering."""


def find_excess(units: Iterable[UnitExposure], variation: str, allowed: Split, now: Instant) -> list[GroupTraffic]:
    """Return the groups of users in which a variation's share is far above the allowed share."""
    excess: dict[AttributeValue | None, GroupTraffic] = {}
    for group in groups_above_plan(units, variation, allowed, now):
        if evidence_against_plan(group, _TOLERANCE) >= _DECISIVE_LOG_RATIO:
            excess.setdefault(group.segment, group)
    return [*excess.values()]


def groups_above_plan(
    units: Iterable[UnitExposure], variation: str, allowed: Split, now: Instant
) -> Iterator[GroupTraffic]:
    """Yield each group whose share is above the allowed share: in the last hour, the last ten minutes or the last."""
    segments = [*allowed.excluded, *allowed.included]
    by_segment = defaultdict[AttributeValue | None, list[UnitExposure]](list)
    for unit in units:
        segment = next((segment for segment in segments if (segment.attribute, segment.value) in unit.attributes), None)
        if segment or not unit.is_excluded:
            by_segment[segment].append(unit)

    for segment, members in by_segment.items():
        for span in _SPANS:
            variations = [unit.variation for unit in members if unit.began_at >= now - span]
            group = GroupTraffic(segment, allowed.share_of(segment), len(variations), variations.count(variation))
            if group.is_above_plan:
                yield group
