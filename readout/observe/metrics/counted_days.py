"""Finds the days whose events count for the effect over time.

A day counts once it is complete, unless units got another variation than their own. That would look like a fading
effect. For example, a ramp from 10% to 50% moves almost half of control's users to the candidate. From that day on,
both variations lose the units of the first period, while those of the second period count. A rollback costs
only its own days.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np

from readout.result import TimeBasis
from readout.thresholds import MAX_MOVED_SHARE
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.cohorts.cohort import Cohort, UnitWeights
from unit_metrics.entries.daily_values import ActiveDays
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.spans import TimeSpan


class _ActiveUnits(NamedTuple):
    """The units with a call, and those that got another variation, at each of `CountedDays.positions`."""

    all: Integers
    mixed: Integers


@dataclass(frozen=True)
class CountedDays:
    """For the units of each period, on which calendar days their events count."""

    weights: UnitWeights
    days: range
    """From the first entry to the last complete day, counted from 1970."""
    is_counted: Booleans
    """A row for each period, with a column for each day. A last column, for all later days, is false."""
    left_out: Sequence[TimeSpan] = ()
    """The entry times of the units that do not count at all."""

    @classmethod
    def find(cls, cohort: Cohort, days: range) -> Self:
        counted = cls(cohort.weights, days, np.ones((len(cohort.periods), len(days) + 1), bool))
        for units in cohort.summarise(_count_active_units, counted):
            counted.is_counted.ravel()[units.mixed > MAX_MOVED_SHARE * units.all] = False
        counted.is_counted[:, -1] = False
        return counted

    def periods_of(self, group: UnitGroup) -> Integers:
        """Return the number of the period in which each unit entered."""
        return np.searchsorted(self.weights.period_starts, group.entered_at, "right") - 1

    def positions(self, periods: Integers, days: Integers) -> Integers:
        """Return the positions of some periods and days in the flattened `is_counted`."""
        return np.asarray(periods * (len(self.days) + 1) + np.minimum(days - self.days.start, len(self.days)))

    def contains(self, periods: Integers, days: Integers) -> Booleans:
        return self.is_counted.take(self.positions(periods, days))

    def has_any(self, basis: TimeBasis, start: int, end: int) -> Booleans:
        """Return for each period and day of entry whether a span has a day that counts, like `is_counted`."""
        entry_days = np.arange(len(self.days) + 1)
        if basis == "since_entry":  # a day since entry reaches into the next calendar day
            first, after = entry_days + start, entry_days + end + 1
        else:
            first, after = np.maximum(entry_days, start - self.days.start), np.array([end - self.days.start])
        counted_before = self.is_counted.cumsum(axis=1) - self.is_counted
        return np.asarray(counted_before.take(after, 1, mode="clip") > counted_before.take(first, 1, mode="clip"))


def _count_active_units(group: UnitGroup, counted: CountedDays) -> _ActiveUnits:
    active = ActiveDays.of(group)
    positions = counted.positions(counted.periods_of(group)[active.unit], active.day)
    size = counted.is_counted.size
    return _ActiveUnits(np.bincount(positions, minlength=size), np.bincount(positions[active.is_mixed], minlength=size))
