"""Finds the events in the metric windows of entries.

Events are sorted by unit and time, so a window is a range of rows. Counting in a range takes two lookups in a
cumulative sum, however many events it has.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration, Instant
from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Booleans, Integers, equals_neighbour
from unit_metrics.kernel.arrays import NEVER, Floats, is_set, min_by_group, unit_time_keys

Counts = npt.NDArray[np.int32]


@dataclass(frozen=True)
class UnitEvents:
    """Calls or readings in order of unit and time. `events["time"]` returns a column in that order."""

    table: pa.Table
    rows: Integers
    """The row of each event in `table`."""
    unit: Integers
    """The number of each event's unit."""
    unit_count: int
    _columns: dict[str, npt.NDArray[Any]] = field(default_factory=dict)

    def __getitem__(self, name: str) -> npt.NDArray[Any]:
        """Return a column. Null becomes NaN."""
        if name not in self._columns:
            self._columns[name] = self.table[name].to_numpy().take(self.rows)
        return self._columns[name]

    def has_value(self, name: str) -> Booleans:
        """Return in which events a column is not null."""
        column = self.table[name]
        return is_set(column.is_valid()).take(self.rows) if column.null_count else np.ones(len(self.rows), bool)

    def without(self, is_dropped: Booleans) -> UnitEvents:
        if not is_dropped.any():
            return self
        kept = np.flatnonzero(~is_dropped)
        return UnitEvents(self.table, self.rows.take(kept), self.unit.take(kept), self.unit_count)

    def find(self, unit: Integers, time: Integers) -> Integers:
        """Return the position of each unit's first event at or after a time."""
        return np.searchsorted(self._event_keys, self._sort_keys(unit, time))

    def _sort_keys(self, unit: Integers, time: Integers) -> Integers | npt.NDArray[np.complex128]:
        """Return keys that sort by unit and time among the events. Integers are searched twice as fast, if they fit."""
        first, last = self._time_limits
        keys_per_unit = last - first + 2
        if self.unit_count * keys_per_unit >= 2**63:  # for example, 300,000 units in a year
            return unit_time_keys(unit, time)
        elapsed: Integers = (time - first).clip(0, keys_per_unit - 1)
        return unit * keys_per_unit + elapsed

    @cached_property
    def _event_keys(self) -> Integers | npt.NDArray[np.complex128]:
        return self._sort_keys(self.unit, self["time"])

    @cached_property
    def _time_limits(self) -> tuple[int, int]:
        time = self["time"]
        return (int(time.min()), int(time.max())) if len(time) else (0, 0)


def sort_by_unit(calls: pa.Table, readings: pa.Table) -> tuple[UnitEvents, UnitEvents]:
    """Give each unit a number, which is the same in its calls and its readings, and sort both.

    Simultaneous events are ordered by their content. Neither their arrival nor the size of a value has an effect.
    """
    units = pa.chunked_array([*calls["unit"].chunks, *readings["unit"].chunks], pa.uint64())
    coded = pc.dictionary_encode(units.combine_chunks())
    numbers = coded.indices.to_numpy().astype(np.int64)
    return (
        _sort(calls, numbers[: len(calls)], len(coded.dictionary), ["variation", "copy"]),
        _sort(readings, numbers[len(calls) :], len(coded.dictionary), ["checksum"]),
    )


@dataclass(frozen=True)
class EventRanges:
    """A range of events for each entry. The ranges of a unit's entries may overlap."""

    start: Integers
    stop: Integers

    @cached_property
    def sizes(self) -> Counts:
        return (self.stop - self.start).astype(np.int32)

    def among(self, is_kept: Booleans) -> EventRanges:
        """Return the same ranges for a filtered column, `column[is_kept]`."""
        if is_kept.all():
            return self
        if not is_kept.any():
            return self._empty
        kept_before = np.zeros(len(is_kept) + 1, np.int64)
        np.cumsum(is_kept, out=kept_before[1:])
        return EventRanges(kept_before.take(self.start), kept_before.take(self.stop))

    def count(self, is_marked: Booleans) -> Counts:
        """Return the number of marked events in each range."""
        return self.among(is_marked).sizes

    def sum(self, numbers: Floats) -> Floats:
        """Return the sum of a number of each event in each range."""
        before = np.zeros(len(numbers) + 1)
        np.cumsum(numbers, out=before[1:])
        return np.asarray(before.take(self.stop) - before.take(self.start))

    @cached_property
    def _empty(self) -> EventRanges:
        """An empty range for each entry. Most incidents never occur, so their counts share one array of zeros."""
        zeros = np.zeros(len(self.start), np.int64)
        return EventRanges(zeros, zeros)


@dataclass(frozen=True)
class EntryWindows:
    """Finds the events in each entry's metric window, given its unit and time. Window ends are cached."""

    events: UnitEvents
    unit: Integers
    entered_at: Integers
    grows_until: Instant
    """From this time on, only events within a window's minimum length count."""
    _ends: dict[MetricWindow, Integers] = field(default_factory=dict)

    def ranges(self, window: MetricWindow, min_age: Duration = 0) -> EventRanges:
        """Return each entry's events from `min_age` after the entry until the end of its window."""
        start = self._end_of(MetricWindow.fixed(min_age))
        return EventRanges(start, np.maximum(self._end_of(window), start))

    def _end_of(self, window: MetricWindow) -> Integers:
        if window not in self._ends:
            lengths = np.clip(self.grows_until - self.entered_at, window.minimum, window.maximum)
            self._ends[window] = self.events.find(self.unit, self.entered_at + lengths)
        return self._ends[window]


def first_rows(groups: Integers, count: int, *order: npt.NDArray[np.integer]) -> Integers:
    """Return the first row of each non-empty group, by the `order` columns. The result is sorted by group."""
    rows = np.flatnonzero(order[0] == min_by_group(order[0], groups, count)[groups])
    for column in order[1:]:
        values = column[rows]
        row_groups = groups[rows]
        rows = rows[values == min_by_group(values, row_groups, count)[row_groups]]

    first: Integers = np.full(count, -1)
    first[groups[rows]] = rows
    return first[first >= 0]


def _sort(table: pa.Table, unit: Integers, unit_count: int, tie_breakers: Sequence[str]) -> UnitEvents:
    """Sort events by one 63-bit key, which takes a tenth of the time of `lexsort`.

    A key consists of the unit, as many of the time's highest bits as fit, and the row number. With 200,000 rows of
    10,000 units in 14 days, it tells times apart that differ by a millisecond. Only closer events are sorted again.
    """
    time = table["time"].to_numpy()
    row_bits = len(time).bit_length()
    time_bits = 63 - unit_count.bit_length() - row_bits
    elapsed = time - time.min(initial=NEVER)
    coarse_time = elapsed >> max(int(elapsed.max(initial=0)).bit_length() - time_bits, 0)

    keys = np.sort((unit << time_bits | coarse_time) << row_bits | np.arange(len(time)))
    rows = keys & (1 << row_bits) - 1
    keys >>= row_bits

    close = np.flatnonzero(equals_neighbour(keys))
    close_rows = rows[close]
    exact_keys = table.select(["time", *tie_breakers]).take(close_rows).add_column(0, "key", pa.array(keys[close]))
    order = pc.sort_indices(exact_keys, [(name, "ascending") for name in exact_keys.column_names])
    rows[close] = close_rows[order.to_numpy()]
    return UnitEvents(table, rows, keys >> time_bits, unit_count)
