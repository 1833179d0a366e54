"""Pairs entries with the events in their metric windows.

Units and entries are numbered, so that arrays take the place of hash tables. In SQL, this takes twice as long.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.windows import MetricWindow
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.unit_values.observations import NEVER


class NumberedEvents:
    """Rows of `calls.sql` or `readings.sql`, whose columns are read as arrays."""

    def __init__(self, table: pa.Table, unit: Integers, unit_count: int) -> None:
        self.table = table
        self.unit = unit
        """The number of each row's unit."""
        self.unit_count = unit_count
        self._arrays: dict[str, npt.NDArray[Any]] = {}

    def __getitem__(self, name: str) -> npt.NDArray[Any]:
        if name not in self._arrays:
            self._arrays[name] = self.table[name].to_numpy()
        return self._arrays[name]

    def without(self, is_dropped: Booleans) -> "NumberedEvents":
        if not is_dropped.any():
            return self
        return NumberedEvents(self.table.filter(pa.array(~is_dropped)), self.unit[~is_dropped], self.unit_count)


def number_units(calls: pa.Table, readings: pa.Table) -> tuple[NumberedEvents, NumberedEvents]:
    """Give each unit a number, which is the same in its calls and its readings."""
    units = pa.chunked_array([*calls["unit"].chunks, *readings["unit"].chunks], pa.uint64())
    coded = pc.dictionary_encode(units.combine_chunks())
    numbers = coded.indices.to_numpy().astype(np.int64)
    count = len(coded.dictionary)
    return NumberedEvents(calls, numbers[: len(calls)], count), NumberedEvents(readings, numbers[len(calls) :], count)


@dataclass(frozen=True)
class EntryEventPairs:
    """A row pairs an entry with one event of its unit."""

    entry_count: int
    entry: Integers
    event: Integers
    age: Integers
    """The time from the entry to the event, in µs."""

    @classmethod
    def of(cls, unit: Integers, entered_at: Integers, events: NumberedEvents, ages: range) -> Self:
        """Pair entries, which are in order of unit, with the events whose time since the entry is in `ages`."""
        first_entry = np.searchsorted(unit, np.arange(events.unit_count))
        place = np.arange(len(unit)) - first_entry[unit]  # among the entries of its unit

        def pairs_at(number: int) -> tuple[Integers, Integers, Integers]:
            since = np.full(events.unit_count, NEVER)
            since[unit[place == number]] = entered_at[place == number]
            age = events["time"] - since.take(events.unit)
            event = np.flatnonzero((age >= ages.start) & (age < ages.stop))
            return first_entry.take(events.unit.take(event)) + number, event, age.take(event)

        parts = map(pairs_at, range(place.max(initial=0) + 1))
        return cls(len(unit), *map(np.concatenate, zip(*parts, strict=True)))

    @cached_property
    def counts(self) -> npt.NDArray[np.int32]:
        """How many pairs each entry has."""
        return np.bincount(self.entry, minlength=self.entry_count).astype(np.int32)

    def at(self, rows: Integers) -> "EntryEventPairs":
        return EntryEventPairs(self.entry_count, self.entry.take(rows), self.event.take(rows), self.age.take(rows))

    def where(self, is_kept: Booleans) -> "EntryEventPairs":
        return self if is_kept.all() else self.at(np.flatnonzero(is_kept))

    def within(self, window: MetricWindow, events: NumberedEvents, grows_until: int) -> "EntryEventPairs":
        """Return the pairs whose event is before the end of the entry's metric window."""
        is_within = self.age < window.minimum
        if window.counts_later_visits:
            is_within |= (self.age < window.maximum) & (events["time"].take(self.event) < grows_until)
        return self.where(is_within)

    def having(self, is_marked: Booleans) -> "EntryEventPairs":
        """Return the pairs for whose event `is_marked` is true. The common cases, all events or none, are fast."""
        if is_marked.all():
            return self
        return self.where(is_marked.take(self.event)) if is_marked.any() else self.at(self.event[:0])


def min_by_group(values: npt.NDArray[np.integer], groups: Integers, count: int) -> npt.NDArray[Any]:
    """Return the minimum of each group; the largest value of the type for an empty group."""
    minima = np.full(count, np.iinfo(values.dtype).max, values.dtype)
    np.minimum.at(minima, groups, values)
    return minima


def first_rows(groups: Integers, count: int, *order: npt.NDArray[np.integer]) -> Integers:
    """Return the first row of each non-empty group, by the `order` columns. The result is sorted by group."""
    rows = np.flatnonzero(order[0] == min_by_group(order[0], groups, count).take(groups))
    for column in order[1:]:
        values = column.take(rows)
        row_groups = groups.take(rows)
        rows = rows[values == min_by_group(values, row_groups, count).take(row_groups)]

    first = np.full(count, -1)
    first[groups.take(rows)] = rows
    return first[first >= 0]
