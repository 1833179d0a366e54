"""Builds the table of checks, which compares the variations' losses and incidents.

The table is informational: decisions use the proofs.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from readout.observed import INCIDENTS, ObservedRelease
from readout.result import CheckRow, Grade
from readout.statistics import proportions_differ, rates_differ
from readout.thresholds import MAX_REFUSAL_GAP


def check_rows(observed: ObservedRelease, *, is_split_as_declared: bool) -> Iterator[CheckRow]:
    units = observed.units
    total = max(sum(units.values()), 1)
    yield CheckRow("split", is_split_as_declared, units, {name: count / total for name, count in units.items()})

    for check, mark in {"answered": "answered", **INCIDENTS}.items():
        counts = _by_variation(observed.marks.get(mark, {}), units)
        yield CheckRow(
            check, not proportions_differ([*counts.values()], [*units.values()]), counts, _rates(counts, units)
        )

    refused = _by_variation(observed.losses.refused, units)
    is_alike = not refused_unequally([*refused.values()], [*units.values()])
    yield CheckRow("refused", is_alike, refused, _rates(refused, units))
    yield CheckRow("accounted", observed.losses.unaccounted == 0, {}, {})

    unexposed = _by_variation(observed.losses.unexposed, units)
    is_alike = not exposed_unequally([*unexposed.values()], [*units.values()])
    yield CheckRow("unexposed", is_alike, unexposed, _rates(unexposed, units))


def exposed_unequally(unexposed: Sequence[int], units: Sequence[int]) -> bool:
    """Return whether variations differ beyond chance in their units without an exposure."""
    return proportions_differ(unexposed, [count + outside for count, outside in zip(units, unexposed, strict=True)])


def refused_unequally(records: Sequence[int], units: Sequence[int]) -> bool:
    """Return whether variations differ in refused records, beyond chance and by enough to matter."""
    rates = [count / unit_count for count, unit_count in zip(records, units, strict=True) if unit_count]
    return bool(rates) and max(rates) - min(rates) > MAX_REFUSAL_GAP and rates_differ(records, units)


def grade_evidence(faults: Collection[str]) -> Grade:
    """Grade the evidence, given the names of the failed checks. `blocked` means that no candidate can win."""
    if "split" in faults or "accounted" in faults:
        return "blocked"
    return "contaminated" if faults else "clean"


def _by_variation(counts: Mapping[str, int], units: Mapping[str, int]) -> dict[str, int]:
    return {name: counts.get(name, 0) for name in units}


def _rates(counts: Mapping[str, int], units: Mapping[str, int]) -> dict[str, float]:
    return {name: count / max(units[name], 1) for name, count in counts.items()}
