"""Finds the entries among the calls of some units.

An entry is a unit's first call in a scope, such as the A/B test or the last day.
"""

import re
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.formats.arrays import Integers
from unit_metrics.unit_values.pairs import EntryEventPairs, NumberedEvents, first_rows

ENTRY_COLUMN_PATTERN: Final = re.compile(
    r"unit|variation|partition|segment_bits|attribute_\d+|id_\d+|unit_id|assigned_id"
)
"""The columns that an entry takes from its call."""


def first_calls(
    groups: Integers, time: Integers, variation: npt.NDArray[np.integer], key: npt.NDArray[np.integer]
) -> Integers:
    """Return the row of each group's first call, in order of groups. The order of arrival has no effect."""
    return first_rows(groups, int(groups.max(initial=-1)) + 1, time, variation, key)


@dataclass(frozen=True)
class FirstExposures:
    """The calls at which units enter, in order of unit."""

    calls: NumberedEvents
    rows: Integers
    scopes: npt.NDArray[np.uint8]
    """For each entry, a bit mask of the scopes, such as the A/B test or the last day, in which it is the first call."""

    @classmethod
    def among(cls, calls: NumberedEvents) -> Self:
        """Find the first exposures, given all calls of their units without duplicates."""
        # Only a unit's first call in each combination of scopes can be an entry.
        occurs = np.bincount(calls["scopes"]) > 0
        combinations = int(occurs.sum())
        groups = calls.unit * combinations + (np.cumsum(occurs) - 1).take(calls["scopes"])
        firsts = first_calls(groups, calls["time"], calls["variation"], calls["copy"])

        unit = calls.unit[firsts]
        time = calls["time"][firsts]
        scopes = calls["scopes"][firsts]
        entered = np.zeros_like(scopes)
        for bit in (1 << number for number in range(int(scopes.max(initial=0)).bit_length())):
            members = np.flatnonzero(scopes & bit)
            entered[members[first_rows(unit[members], calls.unit_count, time[members])]] |= bit
        return cls(calls, firsts[entered > 0], entered[entered > 0])

    @cached_property
    def unit(self) -> Integers:
        return self.calls.unit[self.rows]

    @cached_property
    def time(self) -> Integers:
        return self.calls["time"][self.rows]

    @cached_property
    def variation(self) -> npt.NDArray[np.uint16]:
        return self.calls["variation"][self.rows]

    def pair_with(self, events: NumberedEvents, ages: range) -> EntryEventPairs:
        """Pair each entry with its unit's events whose time since the entry, in µs, is in `ages`."""
        return EntryEventPairs.of(self.unit, self.time, events, ages)


def count_members(entering: FirstExposures) -> Integers:
    """For entries of customers or similar units, count each customer's assigned units, such as its users."""
    calls = entering.calls
    members = pa.table({"unit": calls.unit, "member": calls.table["assigned_id"]})
    distinct = members.group_by(["unit", "member"], use_threads=False).aggregate([])
    return np.bincount(distinct["unit"].to_numpy(), minlength=calls.unit_count)[entering.unit]
