"""Keeps when a unit's readings and calls happened, for the effect over time.

A unit's readings are divided into *cells*: at each midnight UTC, and at each whole day after its entry. If Ada enters
on Monday at 15:00, cell 0 is the rest of Monday, cell 1 is Tuesday until 15:00, and cell 2 is the rest of Tuesday. So
any span of calendar days, and any span of days since entry, consists of whole cells. An entry has only the cells with
readings, and they depend on nothing but the unit's own rows.

Each readout copies all entries several times, so cells are small: 6 bytes each, with values of seven digits. An entry
has them in one binary value, which is filtered and sorted faster than a list.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import DAY
from contracts.flag_files.fields import MAX_WINDOW
from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import describes_visits
from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Booleans, Integers, expand_ranges, filter_array, is_run_start
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.aggregating import aggregate_groups, aggregate_ranges, as_counted, sum_ranges
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.first_exposures import FirstExposures
from unit_metrics.kernel.ranges import EntryWindows

ACTIVE_DAYS: Final = "active_days"
"""The column with the calendar days on which a unit had a call."""

_CELLS: Final = "_cells_"
_READINGS: Final = "_readings_"
"""The suffixes of a metric's columns. The length of the `daily_window` follows, since a ratio may need another one."""

_CELL: Final = np.dtype([("number", np.uint8), ("size", np.uint8), ("value", np.float32)])
_MAX_SIZE: Final = 255  # more readings continue in further cells with the same number
_READING: Final = np.dtype(np.float32)
_ACTIVE_DAY: Final = np.dtype([("days_after_entry", np.uint8), ("is_mixed", np.bool_)])


class UnitCells(NamedTuple):
    """The cells of a group's units for one metric, in order of unit and time."""

    unit: Integers
    """The row of each cell's unit in the group."""
    day: Integers
    """The calendar day, counted from 1970."""
    age: npt.NDArray[np.uint8]
    """The whole days since the unit's entry."""
    sizes: Integers
    """The number of readings."""
    values: Floats
    """The aggregate of each cell, but the sum for a mean."""
    readings: npt.NDArray[np.float32] | None
    """All readings, cell after cell, if the metric is a quantile of calls."""

    @classmethod
    def of(cls, group: UnitGroup, metric: Metric, window: MetricWindow) -> Self:
        cells, unit = _unpack(group.metric_column(metric.name, f"{_CELLS}{window.maximum}"), _CELL)
        numbers = cells["number"].copy()
        day = (group.entered_at // DAY).take(unit) + (numbers + 1 >> 1)
        readings = None
        if _keeps_readings(metric):
            readings = _view(group.metric_column(metric.name, f"{_READINGS}{window.maximum}"), _READING)
        return cls(unit, day, numbers >> 1, cells["size"].astype(np.int64), cells["value"].astype(float), readings)


class ActiveDays(NamedTuple):
    """The calendar days on which a group's units had a call."""

    unit: Integers
    day: Integers
    is_mixed: Booleans
    """Whether the unit got another variation than its own on that day."""

    @classmethod
    def of(cls, group: UnitGroup) -> Self:
        days, unit = _unpack(group[ACTIVE_DAYS], _ACTIVE_DAY)
        return cls(unit, (group.entered_at // DAY).take(unit) + days["days_after_entry"], days["is_mixed"])


def daily_window(metric: Metric | RatioMetric, part: Metric) -> MetricWindow:
    """Return in which time after a unit's entry the readings of a metric's part count for the effect over time."""
    return MetricWindow(part.window.minimum, MAX_WINDOW) if describes_visits(metric) else part.window


def list_cells(
    metric: Metric, window: MetricWindow, windows: EntryWindows, readings: Floats, is_compared: Booleans
) -> Iterator[tuple[str, pa.Array]]:
    """Yield the suffix and the values of each column with a metric's cells. Only compared entries get any."""
    is_known = ~np.isnan(readings)
    ranges = windows.ranges(window, metric.min_event_age).among(is_known)
    counts = ranges.sizes * is_compared
    rows = expand_ranges(ranges.start, counts)
    values = filter_array(readings, is_known).take(rows).astype(float, copy=False)
    values = as_counted(metric, values) if metric.per_call else values

    entered_at = np.repeat(windows.entered_at, counts)
    times = np.maximum(filter_array(windows.events["time"], is_known).take(rows), entered_at)
    numbers = (times // DAY - entered_at // DAY + (times - entered_at) // DAY).astype(np.uint8)
    starts, cell_counts = _find_runs(numbers, counts, _MAX_SIZE)
    stops = np.append(starts, len(rows))[1:]

    is_mean = metric.aggregate == "mean"
    totals = sum_ranges(values, starts, stops) if is_mean else aggregate_ranges(metric, values, starts, stops)
    with np.errstate(over="ignore"):  # an infinite value gives its span no figure
        cells = np.rec.fromarrays([numbers[starts], stops - starts, totals], _CELL)
        values = values.astype(_READING)
    yield f"{_CELLS}{window.maximum}", _pack(cells, cell_counts)
    if _keeps_readings(metric):
        yield f"{_READINGS}{window.maximum}", _pack(values, counts)


def list_active_days(entering: FirstExposures, is_compared: Booleans) -> pa.Array:
    """Return the column `ACTIVE_DAYS`. Only compared entries get any days."""
    calls = entering.calls
    counts = (calls.find(entering.unit, entering.time + MAX_WINDOW) - entering.positions) * is_compared
    rows = expand_ranges(entering.positions, counts)
    days = (calls["time"].take(rows) // DAY - np.repeat(entering.time // DAY, counts)).astype(np.uint8)
    is_other = calls["variation"].take(rows) != np.repeat(calls["variation"][entering.positions], counts)

    starts, day_counts = _find_runs(days, counts)
    return _pack(np.rec.fromarrays([days[starts], np.logical_or.reduceat(is_other, starts)], _ACTIVE_DAY), day_counts)


def combine_cells(metric: Metric, values: Floats, unit: Integers, sizes: Floats) -> Floats:
    """Return each unit's metric from some cells, which have `sizes` readings per unit. For `each`, return the sum."""
    if not metric.per_call:
        return aggregate_groups(metric, values, unit, sizes.astype(np.int64))
    totals = np.bincount(unit, values, len(sizes)) / (np.maximum(sizes, 1) if metric.shares_unit_weight else 1)
    return np.where(sizes > 0, totals, np.nan)


def _keeps_readings(metric: Metric) -> bool:
    return metric.per_call and metric.quantile is not None


def _find_runs(
    numbers: npt.NDArray[np.uint8], counts: npt.NDArray[np.integer], max_size: int | None = None
) -> tuple[Integers, Integers]:
    """Return where each run of equal numbers begins, and how many runs each entry has. Entries have `counts` rows.

    A run has at most `max_size` rows.
    """
    first_rows = np.cumsum(counts) - counts
    is_first = is_run_start(numbers)
    is_first[first_rows[counts > 0]] = True
    if max_size and counts.max(initial=0) > max_size:
        rows = np.arange(len(numbers))
        is_first |= (rows - np.maximum.accumulate(rows * is_first)) % max_size == 0
    starts = np.flatnonzero(is_first)
    return starts, np.diff(starts.searchsorted(first_rows), append=len(starts))


def _pack(items: npt.NDArray[Any], counts: npt.NDArray[np.integer]) -> pa.Array:
    """Return a binary column in which each entry has its number of items."""
    offsets = (np.append(0, np.cumsum(counts)) * items.itemsize).astype(np.int32)
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(items.tobytes())]
    return pa.Array.from_buffers(pa.binary(), len(counts), buffers)


def _unpack(column: pa.Array, item: np.dtype[Any]) -> tuple[npt.NDArray[Any], Integers]:
    """Return the items of a binary column, and the row of each item."""
    counts = np.diff(_offsets(column)) // item.itemsize
    return _view(column, item), np.repeat(np.arange(len(counts)), counts)


def _view(column: pa.Array, item: np.dtype[Any]) -> npt.NDArray[Any]:
    offsets = _offsets(column)
    return np.frombuffer(column.buffers()[2][offsets[0] : offsets[-1]] if offsets[-1] else b"", item)


def _offsets(column: pa.Array) -> npt.NDArray[np.int32]:
    if not len(column):
        return np.zeros(1, np.int32)
    return np.frombuffer(column.buffers()[1], np.int32, len(column) + 1, 4 * column.offset)
