"""Finds changes of the split from each unit's last call. A ramp moves returning units, which entries do not show."""

import numpy as np

from contracts.comparison import ControlAndCandidate
from contracts.times import to_datetime
from readout.observed import CurrentSplit
from sinks.formats.arrays import Booleans
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.periods import find_periods


def current_split(cohort: Cohort) -> CurrentSplit | None:
    """Return how the units are split whose last call came after the last change of the split; None without units."""
    last_calls = [
        np.sort(np.concatenate([group["last_at"][group.was_last_in(name)] for group in cohort.groups]))
        for name in cohort.names
    ]
    if not any(map(len, last_calls)):
        return None
    period = find_periods(*last_calls)[-1]
    return CurrentSplit(to_datetime(period.since), ControlAndCandidate(period.control, period.candidate))


def count_moved(cohort: Cohort) -> ControlAndCandidate[int]:
    """Count each variation's units that got the other variation within their metric window, and still have it.

    Moves by a rollback or a full rollout do not count, because the comparison leaves out their time.
    """

    def has_moved(group: UnitGroup, other: str) -> Booleans:
        is_moved: Booleans = group["crossover"] & group.was_last_in(other)
        for stop in (*cohort.stops.control, *cohort.stops.candidate):
            is_moved &= ~stop.contains(group["last_at"])
        return is_moved

    moved = map(has_moved, cohort.groups, cohort.names[::-1])
    return ControlAndCandidate(*(int(np.count_nonzero(is_moved)) for is_moved in moved))
