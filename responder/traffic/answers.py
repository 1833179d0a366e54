"""Finds out from the latest exposures whether a variation runs another model, or mostly fails. Pure."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final

from readout.decide.release.excess import UnitExposure

_LATEST_UNITS: Final = 20
_MIN_FAILURES: Final = 5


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
