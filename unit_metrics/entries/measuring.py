"""Computes the metrics of entries from the readings in their metric windows."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import IntFlag
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.flag_files.fields import MAX_WINDOW
from contracts.flags import ALLOWED_EARLINESS, MAX_CLOCK_ERROR, Metric, RatioMetric
from contracts.metrics.traits import doubts_free_calls, may_ignore_zeros, reads_yes_or_no
from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Booleans, Integers, filter_array, is_run_start
from unit_metrics.entries.daily_values import ACTIVE_DAYS, daily_window, list_active_days, list_cells
from unit_metrics.kernel.aggregating import aggregate_ranges, as_counted, sum_ranges
from unit_metrics.kernel.arrays import NEVER, Floats, list_ranges, min_by_group
from unit_metrics.kernel.first_exposures import FirstExposures
from unit_metrics.kernel.ranges import EntryWindows, EventRanges, UnitEvents
from unit_metrics.kernel.steps import Steps
from unit_metrics.lake.metrics import MAX_COUNT, MetricColumn, MetricGroup, needs_every_value
from unit_metrics.rows.findings import FINDING_COLUMNS, combine_findings
from unit_metrics.rows.outside_readings import IS_OUTSIDE
from unit_metrics.rows.reading_rows import UNNAMED

ONLY_UNREADABLE: Final = -np.inf
"""The total of a unit whose values could not be read. The metric's `missing` does not apply to such a unit."""

_BY_REQUEST: Final = "_by_request"


class ReadingForm(IntFlag):
    """The bits of a metric's column `_forms`, which says what values a unit's readings have."""

    ZERO = 1
    ONE = 2
    AMOUNT = 4
    """Any other number."""
    REPEATED = 8
    """Several readings."""


def combine_steps(readings: UnitEvents, steps: Steps, source: MetricGroup) -> UnitEvents:
    """Add a column with one reading per request for each metric that counts requests.

    The readings of single steps stay, because they show whether events or fields are missing.
    """
    table = readings.table
    for column in source.columns:
        if column.metric.needs_requests:
            by_request = np.full(len(table), np.nan)
            by_request[readings.rows] = steps.combine(column.metric, readings[column.name])
            table = table.append_column(column.name + _BY_REQUEST, pa.array(by_request))
    return replace(readings, table=table)


def measure(  # noqa: PLR0913 - options of the query
    entering: FirstExposures,
    readings: UnitEvents,
    sources: Sequence[MetricGroup],
    longest_window: Duration,
    *,
    grows_until: Instant,
    with_calls: bool,
    with_readings: bool,
    deciding: Sequence[Metric | RatioMetric],
) -> dict[str, Any]:
    """Return the entries' columns that are computed from readings. The readings must have no duplicates.

    The first source has the lake's events. `with_calls` adds the individual values of all per-call metrics, even if no
    quantile needs them. `with_readings` adds the columns of `CountedReadings`, and `has_outside_events`.

    The `deciding` metrics also get a value from the readings just before the entry, and cells.
    """
    windows = EntryWindows(readings, entering.unit, entering.time, grows_until)
    matched = _without_mismatched(windows, _first_exposure_to_named(entering.calls, readings), longest_window)

    of_events = MetricWindow(*(min(length, longest_window) for length in sources[0].window))
    events = windows.ranges(of_events, -ALLOWED_EARLINESS)
    measured: dict[str, Any] = {
        "answered": events.count(readings["is_outcome"]) > 0,
        "variation_mismatch": matched.ranges(of_events, -ALLOWED_EARLINESS).sizes < events.sizes,
    }

    for name in filter(readings.table.column_names.__contains__, FINDING_COLUMNS):
        bits = matched.events.table[name].fill_null(0).to_numpy()[matched.events.rows]
        during_test = matched.ranges(MetricWindow(longest_window, MAX_WINDOW), -ALLOWED_EARLINESS)
        variations = entering.calls["variation"][entering.positions]
        measured[name] = combine_findings(bits, matched.events["named"], during_test, variations)

    if with_readings:
        measured["has_outside_events"] = events.count(_is_marked(readings, IS_OUTSIDE)) > 0

    is_compared = entering.scopes & 1 > 0
    measured[ACTIVE_DAYS] = list_active_days(entering, is_compared)
    early = _find_early(entering, windows)
    for column in (column for source in sources for column in source.columns):
        for part, values in _summarise(column, matched, with_calls=with_calls):
            measured[column.name + part] = values

        if with_readings:
            measured |= _list_readings(column, matched)

        metric = column.metric
        daily_windows = {daily_window(whole, metric) for whole in deciding if metric.name in _part_names(whole)}
        if daily_windows:
            measured[column.name + "_early"] = _summarise_early(column, readings, early)
        for window in sorted(daily_windows):
            cells = list_cells(metric, window, matched, _counted(column, matched.events), is_compared)
            measured |= {column.name + part: values for part, values in cells}
    return measured


def measure_means(entering: UnitEvents, readings: UnitEvents, sources: Sequence[MetricGroup]) -> dict[str, Floats]:
    """Return one value of each metric for the calls at which units enter, with `missing` applied; NaN for no value."""
    windows = EntryWindows(readings, entering.unit, entering["time"], NEVER)
    means = {}
    for column in (column for source in sources for column in source.columns):
        parts = dict(_summarise(column, windows, with_calls=False))
        values = parts[""] / np.maximum(parts.get("_size", 1), 1)
        if column.metric.missing is not None:
            values[np.isnan(values)] = column.metric.missing
        means[column.name] = np.where(values == ONLY_UNREADABLE, np.nan, values)
    return means


def _first_exposure_to_named(calls: UnitEvents, readings: UnitEvents) -> Integers:
    """Return for each reading when its unit was first exposed to the variation that the reading names.

    The time is 0 if the reading names no variation, or the variation of the unit's first call.
    """
    first_calls = np.flatnonzero(is_run_start(calls.unit))
    first_variation = np.full(calls.unit_count, UNNAMED, np.int16)
    first_variation[calls.unit[first_calls]] = calls["variation"][first_calls]

    named = readings["named"]
    suspects = np.flatnonzero((named != UNNAMED) & (named != first_variation[readings.unit]))
    exposed_at = np.zeros(len(named), np.int64)
    for variation in np.flatnonzero(np.bincount(named[suspects])):
        is_variation = calls["variation"] == variation
        by_unit = min_by_group(calls["time"][is_variation], calls.unit[is_variation], calls.unit_count)
        rows = suspects[named[suspects] == variation]
        exposed_at[rows] = by_unit[readings.unit[rows]]
    return exposed_at


def _without_mismatched(windows: EntryWindows, exposed_at: Integers, longest_window: Duration) -> EntryWindows:
    """Leave out the readings of a variation that their unit was not exposed to by the end of the entry's window.

    A reading may match a later entry of its unit, but not an earlier one. So an affected entry gets a unit number of
    its own, with a copy of the readings that match it.
    """
    readings = windows.events
    ranges = windows.ranges(MetricWindow.fixed(longest_window), -ALLOWED_EARLINESS)
    affected = np.flatnonzero(ranges.count(exposed_at > readings["time"]))
    if not len(affected):
        return windows

    owner, positions = list_ranges(ranges.start[affected], ranges.stop[affected] - ranges.start[affected])
    is_matched = exposed_at[positions] < windows.entered_at[affected][owner] + longest_window
    with_copies = UnitEvents(
        readings.table,
        rows=np.append(readings.rows, readings.rows[positions[is_matched]]),
        unit=np.append(readings.unit, readings.unit_count + owner[is_matched]),
        unit_count=readings.unit_count + len(affected),
    )
    unit = windows.unit.copy()
    unit[affected] = readings.unit_count + np.arange(len(affected))
    return EntryWindows(with_copies, unit, windows.entered_at, windows.grows_until)


def _summarise(column: MetricColumn, windows: EntryWindows, *, with_calls: bool) -> Iterator[tuple[str, Any]]:
    """Yield the suffix and the values of each column of a metric.

    A reading is null if the metric does not read its event, and NaN if the event lacks the field.
    """
    metric = column.metric
    readings = windows.events
    in_window = windows.ranges(metric.window, metric.min_event_age)
    read_counts = in_window.count(readings.has_value(column.name))

    has_steps = column.name + _BY_REQUEST in readings.table.column_names
    counted = _counted(column, readings)
    is_known = ~np.isnan(counted)
    known = in_window.among(is_known)
    values = filter_array(counted, is_known)

    yield from _describe_values(metric, values, known)
    if metric.per_call:
        values = as_counted(metric, values)
        yield "", sum_ranges(values, known.start, known.stop)
        yield "_size", known.sizes
        if metric.window.counts_later_visits:
            last_times = np.append(0, filter_array(readings["time"], is_known))[known.stop]
            yield "_last_age", np.where(known.sizes > 0, last_times - windows.entered_at, np.nan)
        if with_calls or metric.quantile:
            starts = known.start.astype(np.int32)
            yield "_calls", pa.ListViewArray.from_arrays(starts, known.sizes, values, mask=pa.array(known.sizes == 0))
    else:
        total = aggregate_ranges(metric, values, known.start, known.stop)
        if column.unreadable_mark:
            is_unreadable = _is_marked(readings, f"{column.name}_unreadable") & readings.has_value(column.name)
            has_unreadable = in_window.count(is_unreadable) > 0
            total = np.where(has_unreadable & (known.sizes == 0), ONLY_UNREADABLE, total)
        yield "", total

    lacking = []
    if needs_every_value(metric) or may_ignore_zeros(metric):
        lacking.append(read_counts - (in_window.count(~np.isnan(readings[column.name])) if has_steps else known.sizes))
    if doubts_free_calls(metric):
        lacking.append(in_window.count(_is_marked(readings, "is_unpriced") & (readings[column.name] == 0)))
    if lacking:
        yield "_lacking", np.divide(sum(lacking), np.maximum(read_counts, 1), dtype=np.float32)
    if metric.reads_usage:
        abandoned = in_window.count(_is_marked(readings, "is_abandoned") & _lacks_field(column, readings))
        yield "_abandoned", np.rint(100 * abandoned / np.maximum(read_counts, 1)).astype(np.uint8)
    if column.may_report_calls:
        yield "_events", np.minimum(read_counts, MAX_COUNT).astype(np.uint8)


def _list_readings(column: MetricColumn, windows: EntryWindows) -> dict[str, pa.Array]:
    """Return the lists of each entry's readings that have a value."""
    readings = windows.events
    counted = _counted(column, readings)
    is_known = ~(np.isnan(readings[column.name]) & np.isnan(counted))
    known = windows.ranges(column.metric.window, column.metric.min_event_age).among(is_known)
    lists = {"time": readings["time"], "position": readings["position"], "value": readings[column.name]}
    return {
        f"{column.name}_reading_{name}": pa.ListViewArray.from_arrays(
            known.start.astype(np.int32), known.sizes, values[is_known]
        )
        for name, values in (lists | {"counted": counted}).items()
    }


def _counted(column: MetricColumn, readings: UnitEvents) -> Floats:
    """Return the readings that a metric counts: one per request, if it combines the steps of requests."""
    by_request = column.name + _BY_REQUEST
    return readings[by_request if by_request in readings.table.column_names else column.name]


def _part_names(metric: Metric | RatioMetric) -> list[str]:
    return [part.name for part in metric.parts]


def _describe_values(metric: Metric, values: Floats, ranges: EventRanges) -> Iterator[tuple[str, Any]]:
    """Yield the columns that show whether zeros are left out, and whether a yes-or-no metric gets ratings."""
    if may_ignore_zeros(metric):
        yield "_forms", _find_forms(values, ranges)
    if reads_yes_or_no(metric):
        yield (
            "_rating",
            np.divide(sum_ranges(values, ranges.start, ranges.stop), ranges.sizes.clip(1), dtype=np.float32),
        )
        yield "_has_one", ranges.count(values == 1) > 0


def _find_early(entering: FirstExposures, windows: EntryWindows) -> EventRanges:
    """Return each entry's readings that a wrong clock may have put before it; none if an earlier call explains them."""
    early = windows.ranges(MetricWindow.fixed(-ALLOWED_EARLINESS), -MAX_CLOCK_ERROR)
    is_first_call = is_run_start(entering.calls.unit)[entering.positions]
    return EventRanges(early.start, np.where(is_first_call, early.stop, early.start))


def _summarise_early(column: MetricColumn, readings: UnitEvents, early: EventRanges) -> npt.NDArray[np.float32]:
    """Return the value that a metric would have from each entry's early readings alone; NaN without any.

    Corrections are left out: they have their original's time, but the variation may have changed their value.
    """
    if not early.sizes.any():
        return np.full(len(early.start), np.nan, np.float32)
    is_correction = (readings["version"] != 0) & (readings["subject"] != 0)
    is_known = ~np.isnan(readings[column.name]) & ~is_correction
    known = early.among(is_known)
    values = filter_array(readings[column.name], is_known)
    return aggregate_ranges(column.metric, values, known.start, known.stop).astype(np.float32)


def _lacks_field(column: MetricColumn, readings: UnitEvents) -> Booleans:
    return np.asarray(readings.has_value(column.name) & np.isnan(readings[column.name]))


def _is_marked(readings: UnitEvents, column: str) -> Booleans:
    return np.asarray(readings.table[column].fill_null(fill_value=False))[readings.rows]


def _find_forms(values: Floats, ranges: EventRanges) -> npt.NDArray[np.uint8]:
    """Return the `ReadingForm` of each range of values."""
    zeros = ranges.count(values == 0)
    ones = ranges.count(values == 1)
    forms = np.zeros(len(zeros), np.uint8)
    forms[zeros > 0] |= ReadingForm.ZERO.value
    forms[ones > 0] |= ReadingForm.ONE.value
    forms[ranges.sizes > zeros + ones] |= ReadingForm.AMOUNT.value
    forms[ranges.sizes > 1] |= ReadingForm.REPEATED.value
    return forms
