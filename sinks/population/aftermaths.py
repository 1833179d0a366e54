"""The time from a call during an outage to its unit's next call. Events in it are taken for outcomes of the first."""

from dataclasses import dataclass
from typing import Self

import numpy as np

from contracts.flags import ALLOWED_EARLINESS
from sinks.formats.arrays import Booleans, Integers
from sinks.population.traffic import ALWAYS
from sinks.unit_values.pairs import Events


@dataclass(frozen=True, slots=True)
class Aftermaths:
    """A row is a call during an outage, in order of unit and time."""

    unit: Integers
    since: Integers
    until: Integers

    @classmethod
    def of(cls, calls: Events) -> Self:
        rows = _rows_of_units(calls, calls.unit[calls["is_offline"]])
        rows = rows[np.lexsort((calls["time"][rows], calls.unit[rows]))]
        unit, time, is_offline = calls.unit[rows], calls["time"][rows], calls["is_offline"][rows]

        next_call = np.full(len(rows), ALWAYS.until)
        np.copyto(next_call[:-1], time[1:], where=unit[1:] == unit[:-1])
        return cls(unit[is_offline], time[is_offline], next_call[is_offline] - ALLOWED_EARLINESS)

    def contain(self, events: Events) -> Booleans:
        """Return which events are in an aftermath of their unit."""
        rows = _rows_of_units(events, self.unit)
        unit, time = events.unit[rows], events["time"][rows]

        # Complex numbers are ordered by their real part first, and hold times in µs exactly.
        latest = np.searchsorted(self.unit + 1j * self.since, unit + 1j * time, "right") - 1
        is_contained = np.zeros(len(events.unit), bool)
        is_contained[rows] = (latest >= 0) & (self.unit[latest] == unit) & (time < self.until[latest])
        return is_contained


def _rows_of_units(events: Events, units: Integers) -> Integers:
    return np.flatnonzero(np.isin(events.unit, units))
