"""Finds the flags whose variations go together with the variations of a test, as if they had the same split."""

from collections.abc import Sequence

import numpy as np

from readout.statistics import SPLIT_LEVEL, proportions_differ
from sinks.formats.arrays import Integers, is_in_sorted
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.history.assignments import Assignments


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
    level = SPLIT_LEVEL / (len(compared) * sum(map(len, assignments.values())))

    def depends(flag: str, period: int) -> bool:
        exposed, *by_variation = np.column_stack([control[flag][:, period], candidate[flag][:, period]]).tolist()
        units = exposed if among_exposed else [cohort.periods[period].control, cohort.periods[period].candidate]
        return any(proportions_differ(marked, units, level) for marked in by_variation)

    return [flag for flag in sorted(assignments) if any(depends(flag, period) for period in compared)]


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
