"""Finds the interval from each call during an outage (the state `offline`) to the unit's next call.

Events in that interval are treated as outcomes of the call during the outage.
"""

from dataclasses import dataclass
from typing import Self

import numpy as np

from contracts.flags import ALLOWED_EARLINESS
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import NEVER, unit_time_keys


@dataclass(frozen=True, slots=True)
class OutageIntervals:
    """A row is a call during an outage, in order of unit and time."""

    unit: Integers
    since: Integers
    until: Integers

    @classmethod
    def of(cls, unit: Integers, time: Integers, is_offline: Booleans) -> Self:
        """Find the intervals, given all calls of their units."""
        rows = np.flatnonzero(np.isin(unit, unit[is_offline]))
        rows = rows[np.lexsort((time[rows], unit[rows]))]
        unit = unit[rows]
        time = time[rows]
        is_offline = is_offline[rows]

        next_call = np.full(len(rows), NEVER)
        np.copyto(next_call[:-1], time[1:], where=unit[1:] == unit[:-1])
        return cls(unit[is_offline], time[is_offline], next_call[is_offline] - ALLOWED_EARLINESS)

    def contain(self, unit: Integers, time: Integers) -> Booleans:
        """Return which events are in an outage interval of their unit."""
        is_contained = np.isin(unit, self.unit)
        rows = np.flatnonzero(is_contained)
        unit = unit[rows]
        time = time[rows]

        latest = np.searchsorted(unit_time_keys(self.unit, self.since), unit_time_keys(unit, time), "right") - 1
        is_contained[rows] = (latest >= 0) & (self.unit[latest] == unit) & (time < self.until[latest])
        return is_contained
