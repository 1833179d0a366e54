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

from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.kernel.ranges import UnitEvents

_ENTRY_COLUMN: Final = re.compile(
    r"unit|variation|partition|segment_bits|segments|attributes|attribute_\d+|id_\d+|unit_id|assigned_id"
)


@dataclass(frozen=True)
class FirstExposures:
    """The calls at which units enter, in order of unit and time."""

    calls: UnitEvents
    positions: Integers
    """The position of each entry among the calls."""
    scopes: npt.NDArray[np.uint8]
    """For each entry, a bit mask of the scopes, such as the A/B test or the last day, in which it is the first call."""

    @classmethod
    def among(cls, calls: UnitEvents) -> Self:
        """Find the first exposures, given all calls of their units without duplicates."""
        # A call cannot be an entry if its unit's previous call was in the same scopes.
        changes = np.flatnonzero(is_run_start(calls.unit, calls["scopes"]))
        unit = calls.unit[changes]
        scopes = calls["scopes"][changes]

        entered = np.zeros_like(scopes)
        scope_count = int(scopes.max(initial=0)).bit_length()
        for number in range(scope_count):
            bit = 1 << number
            members = np.flatnonzero(scopes & bit > 0)
            entered[members[is_run_start(unit[members])]] |= bit
        return cls(calls, changes[entered > 0], entered[entered > 0])

    @cached_property
    def unit(self) -> Integers:
        return self.calls.unit[self.positions]

    @cached_property
    def time(self) -> Integers:
        return np.asarray(self.calls["time"][self.positions])

    def columns(self) -> dict[str, pa.ChunkedArray]:
        """Return the columns that the entries take from their calls."""
        table = self.calls.table
        rows = pa.array(self.calls.rows[self.positions])
        return {name: table[name].take(rows) for name in filter(_ENTRY_COLUMN.fullmatch, table.column_names)}


def count_members(entering: FirstExposures) -> Integers:
    """For entries of customers or similar units, count each customer's assigned units, such as its users."""
    calls = entering.calls
    members = pa.table({"unit": calls.unit, "member": calls.table["assigned_id"].take(calls.rows)})
    distinct = members.group_by(["unit", "member"], use_threads=False).aggregate([])
    return np.bincount(distinct["unit"].to_numpy(), minlength=calls.unit_count)[entering.unit]
