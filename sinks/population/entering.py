"""Finds the entries among the calls of some units, and counts what became of the calls in their metric windows.

An entry is a call that is its unit's first in any scope. Units and entries are numbered here, so that arrays take the
place of hash tables: in SQL, this takes twice as long.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from sinks.formats.arrays import Booleans, Integers, is_first
from sinks.population.traffic import ALWAYS
from sinks.query.metrics import MOST_COUNTED

AT_ENTRY: Final = re.compile(r"unit|variation|partition|segment_bits|attribute_\d+|id_\d+|unit_id|assigned_id")
"""The columns that an entry takes from its call."""


def find_entries(all_calls: pa.Table, windows: Sequence[int], routes: Iterable[tuple[int, int]]) -> pa.Table:
    """Return the entries, given all rows of `calls.sql` that their units have, each call once.

    `windows` are the lengths of the metric windows in µs. `routes` has the number of a compared variation and a window
    for each column `ran_…`. Calls during an outage do not count.
    """
    is_offline = all_calls["is_offline"]
    calls = _Calls(all_calls.filter(pc.invert(is_offline)) if pc.any(is_offline).as_py() else all_calls)
    firsts = _find_firsts(calls)
    rows, scopes = _entering(calls, firsts)
    pairs = _Pairs.of(calls, rows, max(windows))
    is_answered = ~(calls["failed"] | calls["cancelled"])
    has_crossed = calls["variation"].take(pairs.call) != calls["variation"][rows].take(pairs.entry)
    fallbacks = pairs.having(calls["fell_back"]).count()

    columns = {name: calls.table[name].take(rows) for name in filter(AT_ENTRY.fullmatch, calls.table.column_names)}
    columns |= {
        "entered_at": calls["time"][rows],
        "scopes": scopes,
        "variations_met": _variations_met(calls, firsts, rows, max(windows)),
        "calls": pairs.count(),
        "unanswered": pairs.having(~is_answered).count(),
        "fallbacks": fallbacks,
        "fallback": fallbacks > 0,
        "failed": pairs.having(calls["failed"]).count() > 0,
        "cancelled": pairs.having(calls["cancelled"]).count() > 0,
        "route_drift": pairs.having(calls["has_drifted"]).count() > 0,
        "crossover": pairs.where(has_crossed).count() > 0,
        "active_seconds": (pairs.greatest_age() // 1_000_000).astype(np.int32),
    }

    within = {window: pairs.where(pairs.age < window) for window in windows}
    for window, own in within.items():
        columns[f"answers_{window}"] = np.minimum(own.having(is_answered).count(), MOST_COUNTED).astype(np.uint8)
    for route, window in routes:
        ran = within[window].having(calls["routes"] & (1 << route) > 0).count()
        columns[f"ran_{route}_{window}"] = np.rint(100.0 * ran / within[window].count()).astype(np.uint8)
    return pa.table(columns)


class _Calls:
    """The columns of calls as arrays."""

    def __init__(self, table: pa.Table) -> None:
        self.table = table
        self._array = cache(lambda name: table[name].to_numpy())
        self.unit = _numbered(self["unit"])
        """The number of each call's unit."""
        self.unit_count = int(self.unit.max(initial=-1)) + 1

    def __getitem__(self, name: str) -> npt.NDArray[Any]:
        array: npt.NDArray[Any] = self._array(name)
        return array


def _find_firsts(calls: _Calls) -> Integers:
    """Return the rows of each unit's earliest calls in each variation and combination of scopes.

    They are in order of unit and time. Those of one time are in an order that does not depend on their arrival.
    """
    time, variation = calls["time"], calls["variation"]
    kind = _numbered((calls.unit << 24) | (variation.astype(np.int64) << 8) | calls["scopes"])
    rows = np.flatnonzero(time == _earliest(time, kind, kind.max(initial=-1) + 1).take(kind))
    return rows[np.lexsort((calls["copy"][rows], variation[rows], time[rows], calls.unit[rows]))]


def _entering(calls: _Calls, firsts: Integers) -> tuple[Integers, npt.NDArray[np.uint8]]:
    """Return the rows of the entries, in order of unit, and a bit for each scope that they enter."""
    unit, scopes = calls.unit[firsts], calls["scopes"][firsts]
    entered = np.zeros_like(scopes)
    for bit in (1 << number for number in range(8)):
        members = np.flatnonzero(scopes & bit)
        entered[members[is_first(unit[members])]] |= bit
    return firsts[entered > 0], entered[entered > 0]


def _variations_met(calls: _Calls, firsts: Integers, rows: Integers, window: int) -> Integers:
    """Return for each entry a bit for each variation that its unit has met by the end of a window."""
    variations = calls["variation"][firsts]
    met = np.zeros(len(rows), np.int64)
    for variation in np.flatnonzero(np.bincount(variations)):
        own = firsts[variations == variation]
        met_at = _earliest(calls["time"][own], calls.unit[own], calls.unit_count)
        met[met_at[calls.unit[rows]] < calls["time"][rows] + window] |= 1 << (variation % 63)
    return met


@dataclass(frozen=True)
class _Pairs:
    """Entries, each beside the calls of its unit in a window."""

    entry_count: int
    entry: Integers
    call: Integers
    age: Integers
    """The time from the entry to the call."""

    @classmethod
    def of(cls, calls: _Calls, rows: Integers, window: int) -> Self:
        """Pair the entries in these rows, which are in order of unit."""
        unit, entered_at = calls.unit[rows], calls["time"][rows]
        first_entry = np.searchsorted(unit, np.arange(calls.unit_count))
        place = np.arange(len(rows)) - first_entry[unit]  # among the entries of its unit

        def pairs_at(number: int) -> tuple[Integers, Integers, Integers]:
            since = np.full(calls.unit_count, ALWAYS.until)
            since[unit[place == number]] = entered_at[place == number]
            age = calls["time"] - since.take(calls.unit)
            call = np.flatnonzero((age >= 0) & (age < window))
            return first_entry.take(calls.unit.take(call)) + number, call, age.take(call)

        parts = map(pairs_at, range(place.max(initial=0) + 1))
        return cls(len(rows), *map(np.concatenate, zip(*parts, strict=True)))

    def where(self, is_kept: Booleans) -> "_Pairs":
        if is_kept.all():
            return self
        kept = np.flatnonzero(is_kept)
        return _Pairs(self.entry_count, self.entry.take(kept), self.call.take(kept), self.age.take(kept))

    def having(self, is_marked: Booleans) -> "_Pairs":
        """Return the pairs whose calls have a mark."""
        return self.where(is_marked.take(self.call))

    def count(self) -> npt.NDArray[np.int32]:
        """Return how many pairs each entry has."""
        return np.bincount(self.entry, minlength=self.entry_count).astype(np.int32)

    def greatest_age(self) -> Integers:
        ages = np.zeros(self.entry_count, np.int64)
        np.maximum.at(ages, self.entry, self.age)
        return ages


def _numbered(keys: npt.NDArray[np.integer]) -> Integers:
    """Return numbers without gaps, which are equal where the keys are."""
    numbers: Integers = pa.array(keys).dictionary_encode().indices.to_numpy().astype(np.int64)
    return numbers


def _earliest(times: Integers, groups: Integers, count: int) -> Integers:
    """Return the earliest time of each group; the end of time for one without any."""
    earliest = np.full(count, ALWAYS.until)
    np.minimum.at(earliest, groups, times)
    return earliest
