"""Finds out from the latest exposures whether a variation has far more users than a split allows. Pure; times are µs.

This is tested every few seconds for weeks, so only a gross excess counts. The readout finds smaller deviations.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from contracts.durations import HOUR, MINUTE
from contracts.exclusions import AttributeValue
from contracts.release_steps import Split
from readout.decide.release.traffic import evidence_against_plan
from readout.release_result import GroupTraffic

_SPANS: Final = (HOUR, 10 * MINUTE, MINUTE)

_TOLERANCE: Final = 0.5
"""A share of the smaller side of the split: 5% may be 7.5%, and 50% may be 75%."""

_DECISIVE_LOG_RATIO: Final = math.log(1_000_000)
"""A canary of 5% that goes to everyone reaches this with 6 units."""

_LATEST_UNITS: Final = 20
_MIN_FAILURES: Final = 5


class UnitExposure(NamedTuple):
    """The last exposure of a unit."""

    began_at: int
    variation: str
    attributes: Collection[tuple[str, str]]
    is_excluded: bool
    """Whether the flag file leaves the unit out of the test."""
    has_failed: bool = False
    other_model: str | None = None
    """The model that answered, if it is not the variation's model, and that model has stopped answering."""


def find_excess(units: Iterable[UnitExposure], variation: str, allowed: Split, now: int) -> list[GroupTraffic]:
    """Return the groups of users in which a variation's share is far above the allowed share."""
    segments = [*allowed.excluded, *allowed.included]
    by_segment = defaultdict[AttributeValue | None, list[UnitExposure]](list)
    for unit in units:
        segment = next((segment for segment in segments if (segment.attribute, segment.value) in unit.attributes), None)
        if segment or not unit.is_excluded:
            by_segment[segment].append(unit)

    excess = []
    for segment, members in by_segment.items():
        for span in _SPANS:
            variations = [unit.variation for unit in members if unit.began_at >= now - span]
            group = GroupTraffic(segment, allowed.share_of(segment), len(variations), variations.count(variation))
            is_above = group.candidate_units > group.planned * group.units
            if is_above and evidence_against_plan(group, _TOLERANCE) >= _DECISIVE_LOG_RATIO:
                excess.append(group)
                break
    return excess


def find_replacement(units: Iterable[UnitExposure], variation: str) -> str | None:
    """Return the model that has replaced a variation's own model, once 20 units have got other models."""
    eligible = (unit for unit in units if unit.variation == variation and not unit.is_excluded)
    models = Counter(unit.other_model for unit in eligible if unit.other_model)
    return models.most_common(1)[0][0] if models.total() >= _LATEST_UNITS else None


def find_failing(units: Iterable[UnitExposure]) -> list[str]:
    """Return the variations that have failed for most of their latest 20 units, and for at least 5 units."""
    failures = defaultdict[str, list[bool]](list)
    for unit in sorted(units, key=lambda unit: unit.began_at):
        failures[unit.variation].append(unit.has_failed)
    latest = {name: has_failed[-_LATEST_UNITS:] for name, has_failed in sorted(failures.items())}
    return [
        name for name, has_failed in latest.items() if sum(has_failed) >= max(_MIN_FAILURES, len(has_failed) // 2 + 1)
    ]
