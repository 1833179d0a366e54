"""Keeps when a unit's readings and calls happened, for the effect over time.

A unit's readings are divided into *cells*: at each midnight UTC, and at each whole day after its entry. If Ada enters
on Monday at 15:00, cell 0 is the rest of Monday, cell 1 is Tuesday until 15:00, and cell 2 is the rest of Tuesday. So
any span of calendar days, and any span of days since entry, consists of whole cells. An entry lists only the cells that
have readings, and they depend on nothing but the unit's own rows.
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
"""The column with each calendar day on which a unit had a call: twice the days since its entry, plus 1 if mixed."""

_CELLS: Final = "_cells_"
_SIZES: Final = "_cell_sizes_"
_VALUES: Final = "_cell_values_"
"""The suffixes of a metric's columns. The length of the `daily_window` follows, since a ratio may need another one."""


class UnitCells(NamedTuple):
    """The cells of a group's units for one metric, in order of unit and time."""

    unit: Integers
    """The row of each cell's unit in the group."""
    day: Integers
    """The calendar day, counted from 1970."""
    age: Integers
    """The whole days since the unit's entry."""
    sizes: Integers
    """The number of readings."""
    values: npt.NDArray[np.number]
    """The aggregate of each cell, but the sum for a mean. For a quantile of calls: all readings, cell after cell."""

    @classmethod
    def of(cls, group: UnitGroup, part: Metric, window: MetricWindow) -> Self:
        cells, sizes, values = (
            group.metric_column(part.name, f"{suffix}{window.maximum}") for suffix in (_CELLS, _SIZES, _VALUES)
        )
        counts = cells.sizes.to_numpy()
        numbers = _flatten(cells).astype(np.int16)
        day = np.repeat(group.entered_at // DAY, counts) + (numbers + 1 >> 1)
        unit = np.repeat(np.arange(len(counts)), counts)
        return cls(unit, day, numbers >> 1, _flatten(sizes), _flatten(values))

    def only(self, is_kept: Booleans) -> UnitCells:
        """Return some of the cells."""
        if is_kept.all():
            return self
        has_all_readings = len(self.values) > len(self.sizes)
        values = self.values[np.repeat(is_kept, self.sizes) if has_all_readings else is_kept]
        return UnitCells(self.unit[is_kept], self.day[is_kept], self.age[is_kept], self.sizes[is_kept], values)


class ActiveDays(NamedTuple):
    """The calendar days on which a group's units had a call."""

    unit: Integers
    day: Integers
    is_mixed: Booleans
    """Whether the unit got another variation than its own on that day."""

    @classmethod
    def of(cls, group: UnitGroup) -> Self:
        counts = group[ACTIVE_DAYS].sizes.to_numpy()
        numbers = _flatten(group[ACTIVE_DAYS])
        day = np.repeat(group.entered_at // DAY, counts) + (numbers >> 1)
        return cls(np.repeat(np.arange(len(counts)), counts), day, numbers & 1 > 0)


def daily_window(metric: Metric | RatioMetric, part: Metric) -> MetricWindow:
    """Return in which time after a unit's entry the readings of a metric's part count for the effect over time."""
    return MetricWindow(part.window.minimum, MAX_WINDOW) if describes_visits(metric) else part.window


def keeps_readings(metric: Metric | RatioMetric) -> bool:
    """Return whether cells have all readings of a metric, rather than one value each."""
    return metric.per_call and metric.quantile is not None


def list_cells(
    metric: Metric, window: MetricWindow, windows: EntryWindows, readings: Floats, is_compared: Booleans
) -> Iterator[tuple[str, pa.ListViewArray]]:
    """Yield the suffix and the values of each column with a metric's cells. Only compared entries get any."""
    is_known = ~np.isnan(readings)
    ranges = windows.ranges(window, metric.min_event_age).among(is_known)
    counts = ranges.sizes * is_compared
    rows = expand_ranges(ranges.start, counts)
    values = filter_array(readings, is_known).take(rows)
    values = as_counted(metric, values) if metric.per_call else values

    entered_at = np.repeat(windows.entered_at, counts)
    times = np.maximum(filter_array(windows.events["time"], is_known).take(rows), entered_at)
    cells = (times // DAY - entered_at // DAY + (times - entered_at) // DAY).astype(np.uint8)

    starts, cell_counts = _find_runs(cells, counts)
    stops = np.append(starts, len(rows))[1:]

    yield f"{_CELLS}{window.maximum}", _as_lists(cells[starts], cell_counts)
    yield f"{_SIZES}{window.maximum}", _as_lists((stops - starts).astype(np.int32), cell_counts)
    if keeps_readings(metric):
        yield f"{_VALUES}{window.maximum}", _as_lists(values, counts)
    elif metric.aggregate == "mean":
        yield f"{_VALUES}{window.maximum}", _as_lists(sum_ranges(values, starts, stops), cell_counts)
    else:
        yield f"{_VALUES}{window.maximum}", _as_lists(aggregate_ranges(metric, values, starts, stops), cell_counts)


def list_active_days(entering: FirstExposures, is_compared: Booleans) -> pa.ListViewArray:
    """Return the column `ACTIVE_DAYS`. Only compared entries get any days."""
    calls = entering.calls
    counts = (calls.find(entering.unit, entering.time + MAX_WINDOW) - entering.positions) * is_compared
    rows = expand_ranges(entering.positions, counts)
    days = (calls["time"].take(rows) // DAY - np.repeat(entering.time // DAY, counts)).astype(np.uint8)
    is_other = calls["variation"].take(rows) != np.repeat(calls["variation"][entering.positions], counts)

    starts, day_counts = _find_runs(days, counts)
    return _as_lists(2 * days[starts] + np.logical_or.reduceat(is_other, starts), day_counts)


def combine_cells(metric: Metric, values: npt.NDArray[np.number], group: Integers, sizes: Floats) -> Floats:
    """Return the metric of each group of cells, which has `sizes` readings. With `aggregate: each`, return the sum."""
    if metric.per_call:
        totals = np.bincount(group, values, len(sizes))
        return totals / sizes if metric.shares_unit_weight else totals
    return aggregate_groups(metric, values.astype(float), group, sizes.astype(np.int64))


def _find_runs(numbers: npt.NDArray[np.uint8], counts: npt.NDArray[np.integer]) -> tuple[Integers, Integers]:
    """Return where each run of equal numbers begins, and how many runs each entry has. Entries have `counts` rows."""
    first_rows = np.cumsum(counts) - counts
    is_first = is_run_start(numbers)
    is_first[first_rows[counts > 0]] = True
    starts = np.flatnonzero(is_first)
    return starts, np.diff(starts.searchsorted(first_rows), append=len(starts))


def _as_lists(values: npt.NDArray[Any], counts: npt.NDArray[np.integer]) -> pa.ListViewArray:
    sizes = counts.astype(np.int32)
    return pa.ListViewArray.from_arrays(np.cumsum(sizes, dtype=np.int32) - sizes, sizes, values)


def _flatten(lists: pa.ListViewArray) -> npt.NDArray[Any]:
    """Return the numbers of all lists. Consecutive lists need no copy."""
    starts, sizes = lists.offsets.to_numpy(), lists.sizes.to_numpy()
    numbers: npt.NDArray[Any] = lists.values.to_numpy()
    if len(starts) and np.array_equal(starts[1:], (starts + sizes)[:-1]):
        return numbers[starts[0] : starts[-1] + sizes[-1]]
    return numbers.take(expand_ranges(starts, sizes))
