"""Selects rows and columns of the view `source.records`, from stored rows or with SQL."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.wire.columns import Kind
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.arrays import Booleans, DictionaryColumn, map_lookup, to_mask, to_microseconds
from sinks.sql_text import literal, quote_identifier, string_list
from sinks.time_selection import TimeSelection
from unit_metrics.kernel.duplicates import COPY_COLUMNS, hash_copies
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.conditions import in_entries, in_map, number_sql
from unit_metrics.lake.hashing import hash_ids

OUTCOME_KINDS: Final[tuple[Kind, ...]] = ("outcome", "guardrail")
"""The kinds of event that say what came of a call."""

ROW_NUMBER: Final = "row_number"
"""The position of an event in its segment. If stored rows have this column, their selected events keep it."""


@dataclass(frozen=True, slots=True)
class RecordSelection:
    """Some columns of a flag's events of some kinds."""

    flag_key: str | None
    """None selects all flags."""
    kinds: Collection[Kind]
    columns: Collection[str]
    since: Instant = 0
    """The earliest `dated_at`."""

    def stored_columns(self, dated_at: str) -> set[str]:
        """Return the columns that `select` needs. `dated_at` is the stored column by which retention deletes rows."""
        return {*self._kept_columns, "flag_key", "kind", *([dated_at] if self.since else [])}

    def select(self, rows: pa.RecordBatch, dated_at: str) -> pa.RecordBatch | None:
        """Return the selected events among stored rows; None if there are none."""
        is_selected = _is_any_of(rows["kind"], self.kinds)
        if self.flag_key is not None:
            is_selected &= _is_any_of(rows["flag_key"], [self.flag_key])
        if "is_open" in rows.column_names:
            is_selected &= to_mask(rows["is_open"])
        if self.since and is_selected.any():
            is_selected &= to_microseconds(rows[dated_at]) >= self.since
        if not is_selected.any():
            return None

        names = [*self._kept_columns, *{ROW_NUMBER}.intersection(rows.column_names)]
        events = filter_batch(rows.select(names), is_selected)
        if "copy" not in self.columns:
            return events
        return events.append_column("copy", pa.array(hash_copies(events, hash_ids).view(np.uint64)))

    def sql(self) -> str:
        """Return the selection as a query of the view."""
        is_of_flag = "true" if self.flag_key is None else f"flag_key = {literal(self.flag_key)}"
        return f"""
            SELECT {", ".join(map(quote_identifier, self.columns))}
            FROM source.records
            WHERE {is_of_flag} AND kind IN {string_list(self.kinds)}
                AND dated_at >= make_timestamptz({self.since})
        """  # noqa: S608 - names and texts are escaped

    @property
    def _kept_columns(self) -> list[str]:
        """The stored columns that the result has. The column `copy` is not stored, but computed."""
        return sorted({*self.columns, *(COPY_COLUMNS if "copy" in self.columns else ())} - {"copy"})


def keep_selected_times(events: pa.RecordBatch, selection: TimeSelection | None) -> pa.RecordBatch:
    """Apply `TimeSelection.closed_at` to events with a flag. A version matters only to a reader of `values`."""
    if selection is None or selection.closed_at is None:
        return events
    times = to_microseconds(events["event_time"])
    is_kept = np.logical_or.reduce([(since <= times) & (times < until) for since, until in selection.spans])
    is_after_close = is_kept & (times >= selection.closed_at)
    if is_after_close.any() and "values" in events.column_names:
        is_kept &= ~(is_after_close & to_mask(map_lookup(events["values"], VERSION_MARKER).is_valid()))
    return filter_batch(events, is_kept)


def selected_times_sql(selection: TimeSelection | None, table: str) -> str:
    """Return `TimeSelection.closed_at` as a condition on a table of events or on `segments`; empty if unset."""
    if selection is None or selection.closed_at is None:
        return ""
    version = number_sql(VERSION_MARKER, in_entries if table == "segments" else in_map)
    spans = " OR ".join(f"epoch_us(event_time) BETWEEN {since} AND {until - 1}" for since, until in selection.spans)
    is_kept = f"({spans}) AND (epoch_us(event_time) < {selection.closed_at} OR {version} IS NULL)"
    if table == "unit_events" and selection.with_later_versions:
        return f"{is_kept} OR epoch_us(record_time) >= {min(selection.spans)[0]}"
    return is_kept


def _is_any_of(column: pa.Array, texts: Collection[str]) -> Booleans:
    return DictionaryColumn.encode(column).where(texts.__contains__)
