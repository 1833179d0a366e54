"""Computes the metrics of entries from the readings in their metric windows."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.aggregates import aggregate_traits
from contracts.flags import ALLOWED_EARLINESS, Metric
from sinks.formats.arrays import Booleans
from unit_metrics.query.metrics import MAX_COUNT, MetricColumn, MetricGroup, needs_every_value
from unit_metrics.unit_values.aggregating import Numbers, aggregate_groups, as_counted
from unit_metrics.unit_values.answers import count_faults
from unit_metrics.unit_values.first_exposures import FirstExposures
from unit_metrics.unit_values.pairs import EntryEventPairs, NumberedEvents, first_rows, min_by_group

ONLY_UNREADABLE: Final = -np.inf
"""The total of a unit whose values could not be read. The metric's `missing` does not apply to such a unit."""

_UNNAMED: Final = -1  # the variation of a reading without a flag


def measure(  # noqa: PLR0913 - options of the query
    entering: FirstExposures,
    readings: NumberedEvents,
    sources: Sequence[MetricGroup],
    longest_window: int,
    *,
    grows_until: int,
    with_calls: bool,
) -> dict[str, Any]:
    """Return the entries' columns that are computed from readings. The readings must have no duplicates.

    The first source has the lake's events. `with_calls` adds the individual values of all per-call metrics, even if no
    quantile needs them.
    """
    pairs = entering.pair_with(readings, range(-ALLOWED_EARLINESS, longest_window))
    is_mismatched = _find_mismatched(entering, readings, pairs, longest_window)
    is_within = pairs.age < sources[0].longest_window
    measured: dict[str, Any] = {
        "answered": pairs.where(is_within).having(readings["is_outcome"]).counts > 0,
        "variation_mismatch": pairs.where(is_within & is_mismatched).counts > 0,
    }

    matched = pairs.where(~is_mismatched)
    measured |= count_faults(matched, readings)
    for column in (column for source in sources for column in source.columns):
        in_window = matched.within(column.metric.window, readings, grows_until)
        for part, values in _summarise(column, in_window, readings, with_calls=with_calls):
            measured[column.name + part] = values
    return measured


def _find_mismatched(
    entering: FirstExposures, readings: NumberedEvents, pairs: EntryEventPairs, window: int
) -> Booleans:
    """Return which readings name a variation that their unit was not exposed to by the end of the entry's window."""
    calls = entering.calls
    named = readings["named"].take(pairs.event)
    suspects = np.flatnonzero((named != _UNNAMED) & (named != entering.variation.take(pairs.entry)))

    is_mismatched = np.zeros(len(named), bool)
    for variation in np.flatnonzero(np.bincount(named[suspects])):
        is_variation = calls["variation"] == variation
        first_exposed_at = min_by_group(calls["time"][is_variation], calls.unit[is_variation], calls.unit_count)
        is_unexposed = first_exposed_at[entering.unit] >= entering.time + window
        rows = suspects[named[suspects] == variation]
        is_mismatched[rows] = is_unexposed[pairs.entry[rows]]
    return is_mismatched


def _summarise(
    column: MetricColumn, pairs: EntryEventPairs, readings: NumberedEvents, *, with_calls: bool
) -> Iterator[tuple[str, Any]]:
    """Yield the suffix and the values of each column of a metric.

    A reading is null if the metric does not read its event, and NaN if the event lacks the field.
    """
    metric = column.metric
    values = readings[column.name]
    within = pairs.where(pairs.age >= metric.min_event_age)
    read = within.having(readings.table[column.name].is_valid().to_numpy())
    known = read.having(~np.isnan(values))

    if metric.per_call:
        call_values = as_counted(metric, values).take(known.event)
        yield "", np.where(known.counts > 0, np.bincount(known.entry, call_values, known.entry_count), np.nan)
        yield "_size", known.counts
        if metric.window.counts_later_visits:
            yield (
                "_last_age",
                np.where(known.counts > 0, -min_by_group(-known.age, known.entry, known.entry_count), np.nan),
            )
        if with_calls or metric.quantile:
            yield "_calls", _as_lists(call_values, known)
    else:
        deciding = _select_deciding_pairs(metric, known, readings)
        total = aggregate_groups(metric, values.take(deciding.event), deciding.entry, deciding.counts)
        if column.unreadable_mark:
            unreadable = read.having(readings.table[f"{column.name}_unreadable"].fill_null(fill_value=False).to_numpy())
            total = np.where((unreadable.counts > 0) & (known.counts == 0), ONLY_UNREADABLE, total)
        yield "", total

    if needs_every_value(metric):
        yield "_lacking", np.divide(read.counts - known.counts, np.maximum(read.counts, 1), dtype=np.float32)
    if column.may_report_calls:
        yield "_events", np.minimum(read.counts, MAX_COUNT).astype(np.uint8)


def _select_deciding_pairs(metric: Metric, pairs: EntryEventPairs, readings: NumberedEvents) -> EntryEventPairs:
    """Keep only each entry's first or last reading if the aggregate picks one, and otherwise keep all readings.

    Simultaneous readings are ordered by checksum, so the choice favours neither high nor low values.
    """
    if not aggregate_traits(metric.aggregate).is_ordered:
        return pairs
    order: list[npt.NDArray[np.integer]] = [pairs.age, readings["checksum"].take(pairs.event)]
    if aggregate_traits(metric.aggregate).reduction.picks == "last":
        order = [~column for column in order]
    return pairs.at(first_rows(pairs.entry, pairs.entry_count, *order))


def _as_lists(values: Numbers, pairs: EntryEventPairs) -> pa.ListArray:
    """Group the values of the pairs into a list per entry; null for an entry without pairs."""
    by_entry = np.argsort(pairs.entry.astype(np.min_scalar_type(pairs.entry_count)), kind="stable")  # a radix sort
    starts = np.append(0, np.cumsum(pairs.counts)).astype(np.int32)
    return pa.ListArray.from_arrays(starts, values.take(by_entry), mask=pa.array(pairs.counts == 0))
