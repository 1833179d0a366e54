"""Finds changes of the split from each unit's last call. A ramp moves returning units, which entries do not show."""

from collections.abc import Sequence

import numpy as np

from contracts.durations import MINUTE
from contracts.metrics.intervals import ControlAndCandidate
from contracts.times import to_datetime
from readout.observed import CurrentSplit
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.periods import find_periods
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.spans import TimeSpan, is_during
from unit_metrics.tasks.summaries import TimeCounts


def current_split(cohort: Cohort) -> CurrentSplit | None:
    """Return since when the split has been constant, and the units with a call since then; None without units.

    Each unit counts for the variation of its last call.
    """
    control, candidate = cohort.summarise_both(_count_last_calls, cohort.names)
    if not control.total and not candidate.total:
        return None
    period = find_periods(control, candidate)[-1]
    return CurrentSplit(to_datetime(period.since), ControlAndCandidate(period.control, period.candidate))


def count_moved(cohort: Cohort) -> ControlAndCandidate[int]:
    """Count each variation's units that got the other variation within their metric window, and still have it.

    Moves by a rollback or a full rollout do not count, because the comparison leaves out their time.
    """
    return cohort.summarise(_count_moved, cohort.names, [*cohort.stops.control, *cohort.stops.candidate])


def _count_last_calls(group: UnitGroup, variations: Sequence[str]) -> list[TimeCounts]:
    """Return for each variation how many units had their last call on it, in each minute."""
    return [TimeCounts.of(np.sort(group["last_at"][group.was_last_in(name)]), MINUTE) for name in variations]


def _count_moved(group: UnitGroup, names: ControlAndCandidate[str], stops: Sequence[TimeSpan]) -> int:
    """Count a block's crossover units whose last call was on the other variation, and not during one of `stops`."""
    other_variation = names.candidate if group.variation == names.control else names.control
    has_moved = group["crossover"] & group.was_last_in(other_variation)
    return int(np.count_nonzero(has_moved & ~is_during(stops, group["last_at"])))
