"""Finds the flags whose variations go together with the variations of a test, as if they had the same split."""

from collections.abc import Sequence
from typing import Final

import numpy as np

from readout.overlap import Overlap
from readout.statistics import SPLIT_LEVEL
from sinks.formats.arrays import Integers, is_in_sorted
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.history.assignments import Assignments

_LEVEL: Final = SPLIT_LEVEL / 4
"""The level of one readout. Repeated readouts of a growing test then raise a false alarm in under 1% of tests."""


def find_dependent_flags(cohort: Cohort, assignments: Assignments, *, among_exposed: bool) -> list[str]:
    """Return the flags with a variation that is more common in control, or in the candidate.

    For a flag that runs during the test, count only `among_exposed` units, since the candidate may lead users to it.
    Before the release, any exposure counts: a feature that is on or off exposes only one of its variations.

    Units are compared within each period of the test, since two flags that were ramped up together look dependent.
    """
    compared = [number for number, period in enumerate(cohort.periods) if period.weight]
    if not assignments or not compared:
        return []
    control, candidate = cohort.summarise(_count_units, assignments, cohort.weights.period_starts)
    level = _LEVEL / sum(map(len, assignments.values()))
    entered = np.array([[period.control, period.candidate] for period in cohort.periods]).T

    def depends(flag: str) -> bool:
        exposed, *by_variation = np.stack([control[flag], candidate[flag]], axis=1)[:, :, compared]
        units = exposed if among_exposed else entered[:, compared]
        return any(differs_by_variation(marked, units, level) for marked in by_variation)

    return [*filter(depends, sorted(assignments))]


def differs_by_variation(marked: Integers, units: Integers, level: float) -> bool:
    """Return whether the marked units are more common in control, or in the candidate.

    Both counts have a row for control and a row for the candidate, and a column for each period.
    """
    overlaps = (
        Overlap.of(units=units.sum(axis=0), first=own_units, second=marked.sum(axis=0), both=own_marked)
        for own_units, own_marked in zip(units, marked, strict=True)
    )
    return any(overlap.is_significant(level) for overlap in overlaps)


def _count_units(group: UnitGroup, assignments: Assignments, period_starts: Sequence[int]) -> dict[str, Integers]:
    """Count for each flag, in each period, the units that have had any of its variations, and then each variation."""
    units = group["unit"].view(np.int64)
    order = np.argsort(units)
    period = np.searchsorted(period_starts, group.entered_at[order], "right") - 1

    counts = {}
    for flag, variations in assignments.items():
        members = [is_in_sorted(units[order], variations[name]) for name in sorted(variations)]
        rows = [np.logical_or.reduce(members), *members]
        counts[flag] = np.array([np.bincount(period[row], minlength=len(period_starts)) for row in rows])
    return counts
