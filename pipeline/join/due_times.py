"""Estimates when open events are due, so that a segment can store the events of one close next to each other.

An event is due when its window ends. For example, with windows of a day, a user's visits at 9:00 and 17:00 are both due
at 9:00 on the next day. The estimate ignores variations and later arrivals. A wrong estimate makes a close read more
batches, and changes no result.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa

from pipeline.join.open_events import END_OF_TIME, CloseInput, own_window_ends, scan
from pipeline.join.unit_keys import KEY_COLUMNS, UnitSet, unit_keys
from sinks.formats.arrays import DictionaryColumn, Integers, to_microseconds
from sinks.formats.segments import INDEX_COLUMNS, SegmentReader

_WINDOWS_PER_UNIT: Final = 2
"""How many open windows of each unit are found. The second begins while the first waits for the allowed lateness."""


class DueTimes:
    """The ends of the open windows of some units."""

    def __init__(
        self, units: UnitSet, inputs: CloseInput, residue: Sequence[SegmentReader], past: Mapping[str, int]
    ) -> None:
        """Find the windows after those of `residue`. Each flag's events up to its time in `past` are decided."""
        self._units = units
        self._inputs = inputs
        self._past = past

        closed_end = np.zeros(len(units), np.int64)
        for _, windows in scan(residue, [*KEY_COLUMNS, "window_end"]):
            indices, unit = units.find(unit_keys(windows))
            np.maximum.at(closed_end, unit, to_microseconds(windows["window_end"])[indices])

        self._ends = [closed_end]
        for _ in range(_WINDOWS_PER_UNIT):
            self._ends.append(self._next_ends(self._ends[-1]))

    def order(self, events: pa.Table) -> Integers:
        """Return the indices that sort events of these units by due time. Each unit's events keep their order."""
        keys = unit_keys(events)
        _, unit = self._units.find(keys)
        time = to_microseconds(events["event_time"])

        due = own_window_ends(events, self._inputs.contracts)
        for ends in reversed(self._ends):
            end = ends[unit]
            # An event that is long before a unit's next window belongs to no window.
            due = np.where((time < end) & (end <= due), end, due)
        return np.lexsort((keys, due))

    def _next_ends(self, previous_end: Integers) -> Integers:
        """Return the end of the first window that each unit opens after its previous window."""
        earliest = int(previous_end.min(initial=END_OF_TIME))

        def after(flag: str) -> int:
            return max(self._past[flag], earliest - 1)

        ends = np.full(len(self._units), END_OF_TIME)
        for _, events in scan(self._inputs.sources, INDEX_COLUMNS, after=after):
            time = to_microseconds(events["event_time"])
            is_exposure = DictionaryColumn.encode(events["kind"]).where("exposure".__eq__)
            exposures = np.flatnonzero(
                is_exposure & (time > DictionaryColumn.encode(events["flag_key"]).map_to_integers(after))
            )
            indices, unit = self._units.find(unit_keys(events)[exposures])
            exposures = exposures[indices]
            may_open = time[exposures] >= previous_end[unit]
            np.minimum.at(ends, unit[may_open], own_window_ends(events, self._inputs.contracts)[exposures[may_open]])
        return ends
