"""Finds the entries among the calls of some units, and counts what became of the calls in their metric windows.

An entry is a call that is its unit's first in any scope.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.formats.arrays import Integers
from sinks.query.metrics import MOST_COUNTED
from sinks.unit_values.pairs import Events, Pairs, first_rows, least

AT_ENTRY: Final = re.compile(r"unit|variation|partition|segment_bits|attribute_\d+|id_\d+|unit_id|assigned_id")
"""The columns that an entry takes from its call."""


@dataclass(frozen=True)
class Entering:
    """The calls at which units enter, in order of unit."""

    calls: Events
    rows: Integers
    scopes: npt.NDArray[np.uint8]
    """A bit for each scope that the unit enters then."""

    @classmethod
    def among(cls, calls: Events) -> Self:
        """Find them, given all calls of their units, each call once."""
        # Only a unit's first call in each combination of scopes may enter any. Its arrival plays no part.
        occurs = np.bincount(calls["scopes"]) > 0
        combinations = int(occurs.sum())
        groups = calls.unit * combinations + (np.cumsum(occurs) - 1).take(calls["scopes"])
        firsts = first_rows(groups, calls.unit_count * combinations, calls["time"], calls["variation"], calls["copy"])

        unit, time, scopes = calls.unit[firsts], calls["time"][firsts], calls["scopes"][firsts]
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

    def beside(self, events: Events, ages: range) -> Pairs:
        """Return each entry beside its unit's events of these ages."""
        return Pairs.of(self.unit, self.time, events, ages)


def describe_calls(entering: Entering, windows: Sequence[int], routes: Iterable[tuple[int, int]]) -> dict[str, Any]:
    """Return the columns of entries that their calls determine.

    `windows` are the lengths of the metric windows in µs. `routes` has the number of a compared variation and a window
    for each column `ran_…`.
    """
    calls = entering.calls
    pairs = entering.beside(calls, range(max(windows)))
    is_answered = ~(calls["failed"] | calls["cancelled"])
    has_crossed = calls["variation"].take(pairs.event) != entering.variation.take(pairs.entry)
    fallbacks = pairs.having(calls["fell_back"]).counts

    at_entry = filter(AT_ENTRY.fullmatch, calls.table.column_names)
    columns = {name: calls.table[name].take(entering.rows) for name in at_entry} | {
        "entered_at": entering.time,
        "scopes": entering.scopes,
        "calls": pairs.counts,
        "unanswered": pairs.having(~is_answered).counts,
        "fallbacks": fallbacks,
        "fallback": fallbacks > 0,
        "failed": pairs.having(calls["failed"]).counts > 0,
        "cancelled": pairs.having(calls["cancelled"]).counts > 0,
        "route_drift": pairs.having(calls["has_drifted"]).counts > 0,
        "crossover": pairs.where(has_crossed).counts > 0,
        "active_seconds": (-least(-pairs.age, pairs.entry, pairs.entry_count) // 1_000_000).astype(np.int32),
    }

    within = {window: pairs.where(pairs.age < window) for window in windows}
    for window, own in within.items():
        columns[f"answers_{window}"] = np.minimum(own.having(is_answered).counts, MOST_COUNTED).astype(np.uint8)
    for route, window in routes:
        ran = within[window].having(calls["routes"] & (1 << route) > 0).counts
        columns[f"ran_{route}_{window}"] = np.rint(100.0 * ran / within[window].counts).astype(np.uint8)
    return columns


def count_members(entering: Entering) -> Integers:
    """Return how many assigned units each entry's unit has, such as the users of a customer."""
    calls = entering.calls
    members = pa.table({"unit": calls.unit, "member": calls.table["assigned_id"]})
    distinct = members.group_by(["unit", "member"], use_threads=False).aggregate([])
    return np.bincount(distinct["unit"].to_numpy(), minlength=calls.unit_count)[entering.unit]
