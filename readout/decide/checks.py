"""Builds the table of checks, which compares the variations' losses and incidents.

The table is informational: decisions use the proofs.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from readout.observed import INCIDENTS, ObservedRelease, StrayRecords
from readout.result import CheckRow, Grade
from readout.statistics import proportions_differ, rates_differ
from readout.thresholds import MAX_MISSING_SHARE


def check_rows(
    observed: ObservedRelease, refused: Mapping[str, int], *, is_split_as_declared: bool
) -> Iterator[CheckRow]:
    """Yield the rows of the table of checks. A check of counts is ok unless the variations differ significantly.

    `refused` counts the missing rejected records of each variation.
    """
    units = observed.units
    losses = observed.losses
    total = max(sum(units.values()), 1)
    shares = {name: count / total for name, count in units.items()}
    yield CheckRow("split", is_split_as_declared, units, shares)

    for check, column in {"answered": "answered", **INCIDENTS}.items():
        yield _compare_counts(check, observed.marks.get(column, {}), units, proportions_differ)

    yield _compare_counts("refused", refused, units, refused_unequally)
    yield CheckRow("accounted", losses.unaccounted == 0, {}, {})
    yield _compare_counts("unexposed", losses.unexposed, units, exposed_unequally)


def exposed_unequally(unexposed: Sequence[int], exposed: Sequence[int]) -> bool:
    """Return whether variations differ beyond chance in their share of units without an exposure."""
    all_units = [sum(counts) for counts in zip(exposed, unexposed, strict=True)]
    return proportions_differ(unexposed, all_units)


def refused_unequally(records: Sequence[float], units: Sequence[float]) -> bool:
    """Return whether variations differ in refused records, beyond chance and by enough to matter."""
    rates = [count / unit_count for count, unit_count in zip(records, units, strict=True) if unit_count]
    return bool(rates) and max(rates) - min(rates) > MAX_MISSING_SHARE and rates_differ(records, units)


def strays_differ(strays: StrayRecords, units: int) -> bool:
    """Return whether two variations with so many units differ in stray records, as in `refused_unequally`.

    It compares the units' first record, their first two, and so on. Otherwise 5,000 records about one busy user would
    hide that each user of the candidate has two.
    """
    return any(_capped_strays_differ(strays, group.per_unit, units) for group in strays.groups)


def _capped_strays_differ(strays: StrayRecords, most_per_unit: int, units: int) -> bool:
    """Like `strays_differ`, counting at most so many records of each unit.

    The records of one unit are not independent, so the counts are divided by their variance-to-mean ratio. For example,
    5,000 records about one busy user weigh as much as a single record.
    """
    squares = 0
    expected_in_control = 0.0
    for group in strays.groups:
        per_unit = min(group.per_unit, most_per_unit)
        squares += per_unit**2 * sum(group.units)
        expected_in_control += per_unit * group.expected_in_control

    records = strays.count(most_per_unit)
    total = sum(records)
    dispersion = max(squares / total - total / units, 1)
    control_share = min(expected_in_control / total, 1)
    expected_units = [units * share / dispersion for share in (control_share, 1 - control_share)]
    return refused_unequally([count / dispersion for count in records], expected_units)


def grade_evidence(faults: Collection[str]) -> Grade:
    """Grade the evidence, given the names of the failed checks. `blocked` means that no candidate can win."""
    if "split" in faults or "accounted" in faults:
        return "blocked"
    return "contaminated" if faults else "clean"


def _compare_counts(
    check: str,
    counts: Mapping[str, int],
    units: Mapping[str, int],
    differ: Callable[[Sequence[int], Sequence[int]], bool],
) -> CheckRow:
    """Return a check's row with each variation's count and rate per unit. `differ` tests counts against units."""
    by_variation = {name: counts.get(name, 0) for name in units}
    rates = {name: count / max(units[name], 1) for name, count in by_variation.items()}
    is_alike = not differ([*by_variation.values()], [*units.values()])
    return CheckRow(check, is_alike, by_variation, rates)
