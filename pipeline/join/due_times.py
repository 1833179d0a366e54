"""Estimates when open events are due, so that a segment can store the events of one close next to each other.

An event is due when its window ends. For example, with windows of a day, a user's visits at 9:00 and 17:00 are both due
at 9:00 on the next day. The estimate ignores variations and later arrivals. A wrong estimate makes a close read more
batches, and changes no result.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa

from pipeline.join.open_events import END_OF_TIME, TIMING_COLUMNS, CloseInput, TimeOfFlag, own_window_ends, scan
from pipeline.join.unit_keys import KEY_COLUMNS, UnitSet
from sinks.formats.arrays import DictionaryColumn, Integers, to_microseconds
from sinks.formats.segments import SegmentReader

_WINDOWS_PER_UNIT: Final = 2
"""How many open windows of each unit are found. The second begins while the first waits for the allowed lateness."""


class DueTimes:
    """The ends of the open windows of some units."""

    def __init__(self, units: UnitSet, inputs: CloseInput, residue: Sequence[SegmentReader], past: TimeOfFlag) -> None:
        """Find the windows after those of `residue`. Each flag's events up to the time from `past` are decided."""
        self._units = units
        self._inputs = inputs
        self._past = past

        closed_end = np.zeros(len(units), np.int64)
        for _, windows in scan(residue, [*KEY_COLUMNS, "window_end"]):
            indices, unit = units.find(windows)
            np.maximum.at(closed_end, unit, to_microseconds(windows["window_end"])[indices])

        self._ends = [closed_end]
        for _ in range(_WINDOWS_PER_UNIT):
            self._ends.append(self._next_ends(self._ends[-1]))

    @property
    def first_ends(self) -> Integers:
        """When the first open window of each unit ends."""
        return self._ends[1]

    def order(self, events: pa.Table) -> Integers:
        """Return the indices that sort events of these units by due time. Each unit's events keep their order."""
        _, unit = self._units.find(events)
        time = to_microseconds(events["event_time"])

        due = own_window_ends(events, self._inputs.contracts)
        for ends in reversed(self._ends):
            end = ends[unit]
            # An event that is long before a unit's next window belongs to no window.
            due = np.where((time < end) & (end <= due), end, due)
        return np.lexsort((unit, due))

    def _next_ends(self, previous_end: Integers) -> Integers:
        """Return the end of the first window that each unit opens after its previous window."""
        earliest = int(previous_end.min(initial=END_OF_TIME))

        def after(flag: str) -> int:
            return max(self._past(flag), earliest - 1)

        ends = np.full(len(self._units), END_OF_TIME)
        for _, rows in scan(self._inputs.sources, [*TIMING_COLUMNS, "unit_hash"], after=after):
            indices, unit = self._units.find(rows)
            events = rows.take(indices)
            time = to_microseconds(events["event_time"])

            may_open = DictionaryColumn.encode(events["kind"]).where("exposure".__eq__)
            may_open &= time > DictionaryColumn.encode(events["flag_key"]).map_to_integers(after)
            may_open &= time >= previous_end[unit]
            np.minimum.at(ends, unit[may_open], own_window_ends(events, self._inputs.contracts)[may_open])
        return ends
