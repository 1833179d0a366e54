"""Finds the corrections that may be *updates*: changes of a ticket or an order, which happened at their own time.

Both can be the same records. For example, a ticket is opened before its user's exposure, and a later version escalates
it. As a correction, that version has the time of the opening, and counts for nothing. So a recount also counts a
version whose own time is in a metric's window, while its original's time is not.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Instant
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import NEVER, hash_rows, is_set, min_by_group
from unit_metrics.kernel.call_outcomes import OUTCOME_COLUMNS
from unit_metrics.kernel.corrections import Corrected
from unit_metrics.kernel.ranges import first_rows
from unit_metrics.kernel.spans import TimeSpan, is_during
from unit_metrics.lake.metrics import MetricColumn


def find_redated(readings: pa.Table, corrected: Corrected, offline: Sequence[TimeSpan]) -> pa.Table:
    """Return the corrections with another time than their original, which is in the column `original_time`.

    A version at least as high settles the question, if it has the original's time or `evidence.moved`. An original
    of the state `offline` is in no window, and gets the time 0.
    """
    version = readings["version"].to_numpy()
    has_own_time = readings["time"].to_numpy() == corrected.time
    rows = np.flatnonzero(corrected.is_correction & ~corrected.is_unmatched & ~has_own_time)
    if len(rows):
        _, event = np.unique(corrected.copy, return_inverse=True)
        settled_version = -min_by_group(-version[has_own_time], event[has_own_time], len(event))
        rows = rows[version[rows] > settled_version[event[rows]]]

    original_time = np.where(is_during(offline, corrected.time[rows]), 0, corrected.time[rows])
    redated = readings.take(rows).append_column("original_time", pa.array(original_time))
    return redated.set_column(redated.column_names.index("copy"), "copy", pa.array(corrected.copy[rows].view("u8")))


def select_updates(
    redated: pa.Table, calls: pa.Table, metrics: Sequence[MetricColumn], grows_until: Instant
) -> pa.Table:
    """Return the readings that a recount adds: for each metric, an event's highest version in the metric's window.

    `calls` are the units' calls without duplicates.
    """
    entered_at = _find_entry_times(calls, redated["unit"])
    age, original_age = (redated[name].to_numpy() - entered_at for name in ("time", "original_time"))
    columns = {name: redated[name] for name in redated.column_names if name != "original_time"}
    _, event = np.unique(hash_rows(redated["copy"].to_numpy(), original_age), return_inverse=True)
    precedence = -redated["version"].to_numpy(), redated["checksum"].to_numpy(), age

    is_update = np.zeros(len(redated), bool)
    for column in metrics:
        min_age = column.metric.min_event_age
        length = np.clip(grows_until - entered_at, *column.metric.window)
        is_only_own = _is_between(age, min_age, length) & ~_is_between(original_age, min_age, length)
        in_window = np.flatnonzero(is_only_own)

        sort_keys = [key[in_window] for key in precedence]
        first_of_each_event = first_rows(event[in_window], len(event), *sort_keys)
        highest_versions = in_window[first_of_each_event]

        is_read = np.zeros(len(redated), bool)
        is_read[highest_versions] = True
        columns[column.name] = pc.if_else(is_read, redated[column.name], None)
        is_update |= is_set(columns[column.name].is_valid())

    # An update is not the outcome of a further call.
    columns |= {name: pa.repeat(0, len(redated)).cast(kind) for name, kind in OUTCOME_COLUMNS.items()}
    return pa.table(columns).filter(pa.array(is_update))


def _is_between(age: Integers, since: int, until: Integers) -> Booleans:
    return (age >= since) & (age < until)


def _find_entry_times(calls: pa.Table, units: pa.ChunkedArray) -> Integers:
    """Return when each of these units entered the first of `EntryQuery.scopes`; `NEVER` if it did not."""
    in_scope = calls.select(["unit", "time"]).filter(pa.array(calls["scopes"].to_numpy() & 1 > 0))
    entries = in_scope.group_by("unit", use_threads=False).aggregate([("time", "min")])
    return np.asarray(entries["time_min"].take(pc.index_in(units, entries["unit"])).fill_null(NEVER).to_numpy())
