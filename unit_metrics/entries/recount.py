"""Checks the IDs of calls and readings, and prepares these rows for a recount.

Entries take each ID at its word, and only note which units have a doubted ID. If any unit has one, a readout reads the
entries again, as a *recount*: different events with one `eventId` all count, and contradicted requests are
split. A recount decides nothing by itself. It shows whether a verdict rests on these IDs.

Differing copies may also be corrections without a version. So a recount has two further scopes, `COPY_SCOPES`, in which
each outcome counts once: as it was first published, and as it was last published. A correction whose original is
uncertain is recounted as a copy of the nearest original. All scopes add the versions that may be `updates`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, NamedTuple, Self, get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration, Instant
from contracts.flags import ALLOWED_EARLINESS
from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.entries.call_counts import as_attempts, as_outcomes
from unit_metrics.entries.chunks import as_copies, mark_duplicates
from unit_metrics.entries.reading_rows import UNMATCHED
from unit_metrics.kernel.arrays import hash_rows, is_set, min_by_group
from unit_metrics.kernel.call_outcomes import OutcomePreference
from unit_metrics.kernel.calls import IS_REQUEST_ID, CallMark
from unit_metrics.kernel.event_ids import EventCopies
from unit_metrics.kernel.first_exposures import FirstExposures
from unit_metrics.kernel.grouping import find_shared_keys
from unit_metrics.kernel.ranges import EntryWindows, UnitEvents, first_rows
from unit_metrics.kernel.request_ids import IdForms, RequestDoubts

IdField = Literal["eventId", "userRequestId", "traceId", "version", "moved"]
ID_FIELDS: Final[Sequence[IdField]] = get_args(IdField)

COPY_SCOPES: Final = ("first copies", "last copies")

_CALL_CONTENT: Final = ("variation", "marks", "routes", "request_key")
_READING_CONTENT: Final = ("named", "preference", "faults")


@dataclass(frozen=True)
class CheckedEvents:
    """Calls or readings with their duplicates."""

    rows: pa.Table
    is_duplicate: Booleans
    is_different: Booleans
    """Which duplicates are events of their own."""

    @classmethod
    def of_calls(cls, calls: pa.Table, within: Duration) -> Self:
        return cls._of(calls, mark_duplicates(calls, within), _CALL_CONTENT)

    @classmethod
    def of_readings(cls, readings: pa.Table, within: Duration) -> Self:
        values = [field.name for field in readings.schema if field.type == pa.float64()]
        is_duplicate = mark_duplicates(readings, within)
        checked = cls._of(readings, is_duplicate, [*_READING_CONTENT, *values])
        if checked.is_different.any():
            checked.is_different[_find_replaced(readings)] = False
        checked.is_different[readings["version"].to_numpy() == UNMATCHED] = True
        return checked

    @classmethod
    def _of(cls, rows: pa.Table, is_duplicate: Booleans, content: Iterable[str]) -> Self:
        is_different = np.zeros(len(rows), bool)
        if is_duplicate.any():
            copies = _find_copies(rows, is_duplicate)

            def read(name: str) -> Integers:
                return _as_integers(rows[name].take(copies))

            hashes = hash_rows(*map(read, content))
            suspects = EventCopies(read("copy"), read("time"), read("bytes"), hashes, is_duplicate[copies])
            is_different[copies] = suspects.find_different()
        return cls(rows, is_duplicate, is_different)

    def count_once(self) -> pa.Table:
        """Return one row for each ID."""
        return self.rows.filter(pa.array(~self.is_duplicate)) if self.is_duplicate.any() else self.rows

    def recount(self) -> pa.Table:
        """Return one row for each different event, with the column `is_restored`.

        An ID that such events share cannot pair a call with its outcome, so their times do that.
        """
        rows = self.rows.append_column("is_restored", pa.array(self.is_different))
        has_shared_id = np.zeros(len(rows), bool)
        has_shared_id[_find_copies(rows, self.is_different)] = True
        for name in {"call_id", "is_from_client"}.intersection(rows.column_names):
            values = rows[name].to_numpy()
            rows = _with_column(rows, name, np.where(has_shared_id, np.zeros_like(values), values))
        return rows.filter(pa.array(~self.is_duplicate | self.is_different))

    def count_as_published(self) -> Iterator[pa.Table]:
        """Yield one reading for each ID, for each of the `COPY_SCOPES`. `is_restored` marks where another copy counts.

        That copy gets the time of the copy that it replaces, since a correction may be dated when it was published.
        """
        copies = np.setdiff1d(_find_copies(self.rows, self.is_different), _find_replaced(self.rows))

        def read(name: str) -> Integers:
            return _as_integers(self.rows[name].take(copies))

        # An event's copies follow the copy that counts.
        keys = read("copy")
        order = np.lexsort([self.is_duplicate[copies], read("time"), -read("version"), keys])
        copies = copies[order]
        starts_event = is_run_start(keys[order]) | ~self.is_duplicate[copies]
        event = np.cumsum(starts_event) - 1

        # A retry of an earlier copy is no new publication.
        _, same_bytes = np.unique(hash_rows(event, read("bytes")), return_inverse=True)
        published = min_by_group(read("position"), same_bytes, len(copies))[same_bytes]

        for rank in (published, -published):
            chosen = np.arange(len(self.rows))
            chosen[copies[starts_event]] = copies[first_rows(event, len(copies), rank)]
            rows = _with_column(self.rows.take(chosen), "time", self.rows["time"].to_numpy())
            rows = _fill_unknown(rows, self.rows)
            is_restored = rows["bytes"].to_numpy() != self.rows["bytes"].to_numpy()
            yield rows.append_column("is_restored", pa.array(is_restored)).filter(pa.array(~self.is_duplicate))

    @property
    def doubted_units(self) -> Integers:
        """The hash of the unit of each different event."""
        return _as_integers(self.rows["unit"].take(np.flatnonzero(self.is_different)))


class CheckedRequests(NamedTuple):
    """Calls without duplicates, and the doubts about their requests."""

    calls: UnitEvents
    is_doubted: Booleans
    split_keys: Integers
    """These two columns are as in `RequestDoubts`, but for each call."""

    @classmethod
    def of(cls, calls: UnitEvents, readings: UnitEvents, assignment_unit: str | None) -> Self:
        checked = cls(calls, np.zeros(len(calls.rows), bool), calls["request_key"].copy())
        if not checked.split_keys.any():
            return checked

        is_attempt = ~CallMark.EVALUATION.is_in(calls["marks"])
        attempts = as_attempts(calls.without(~is_attempt))
        if len(find_shared_keys(attempts)):
            outcomes = as_outcomes(readings.without(np.equal(readings["preference"], OutcomePreference.NONE)))
            forms = _read_id_forms(calls.table, calls.rows[is_attempt], assignment_unit)
            doubts = RequestDoubts.of(attempts, outcomes, calls["trace"][is_attempt], forms)
            checked.is_doubted[is_attempt] = doubts.is_doubted
            checked.split_keys[is_attempt] = doubts.split_keys
        return checked

    def split(self) -> UnitEvents:
        """Return the calls, with the request keys of a recount."""
        table = self.calls.table
        keys = table["request_key"].to_numpy().copy()
        keys[self.calls.rows] = self.split_keys
        return replace(self.calls, table=_with_column(table, "request_key", keys), _columns={})

    @property
    def doubted_units(self) -> Integers:
        """The hash of the unit of each doubted request."""
        return _as_integers(self.calls.table["unit"].take(self.calls.rows[self.is_doubted]))


def recount_rows(calls: CheckedEvents, readings: CheckedEvents) -> Iterator[tuple[int, pa.Table, pa.Table]]:
    """Yield the calls and the readings of a recount's scopes, after a bit mask of the scopes in which they count."""
    if not (calls.is_different.any() or readings.is_different.any()):
        yield 0b111, calls.recount(), readings.recount()
        return

    yield 0b001, calls.recount(), readings.recount()
    counted_calls = replace(calls, is_different=np.zeros_like(calls.is_different)).recount()
    first_copies, last_copies = readings.count_as_published()
    yield 0b010, counted_calls, first_copies
    yield 0b100, counted_calls, last_copies


def with_updates(readings: pa.Table, updates: pa.Table) -> pa.Table:
    """Add the result of `select_updates` to the readings of a recount, and the column `is_update`."""
    rows = pa.concat_tables([readings, updates.append_column("is_restored", pa.repeat(False, len(updates)))])  # noqa: FBT003 - a value
    return rows.append_column("is_update", pa.array(np.arange(len(rows)) >= len(readings)))


def mark_doubted_units(entering: FirstExposures, doubted_units: Integers) -> dict[str, Booleans]:
    """Return the entries' column `needs_recount`, given the hashes of the units with a doubt."""
    units = entering.calls.table["unit"].take(entering.calls.rows[entering.positions])
    return {"needs_recount": np.isin(_as_integers(units), doubted_units)}


def count_doubted_ids(
    entering: FirstExposures,
    requests: CheckedRequests,
    readings: UnitEvents,
    window: MetricWindow,
    grows_until: Instant,
) -> dict[str, Any]:
    """Return two columns of a recount's entries for each ID field: the doubts in the window, and an ID among them."""

    def count(events: UnitEvents, is_doubted: Booleans, id_column: str) -> tuple[Integers, pa.ChunkedArray]:
        windows = EntryWindows(events, entering.unit, entering.time, grows_until)
        ranges = windows.ranges(window, -ALLOWED_EARLINESS).among(is_doubted)
        ids = events.table[id_column].take(events.rows[is_doubted])
        return ranges.stop - ranges.start, ids.take(pa.array(ranges.start, mask=ranges.sizes == 0))

    calls = requests.calls
    exposure_counts, exposure_ids = count(calls, calls["is_restored"], "event_id")
    is_unmatched = readings["version"] == UNMATCHED
    outcome_counts, outcome_ids = count(readings, readings["is_restored"] & ~is_unmatched, "event_id")
    has_request_id = calls["request_key"] & IS_REQUEST_ID > 0
    doubts = {
        "eventId": (exposure_counts + outcome_counts, pc.coalesce(exposure_ids, outcome_ids)),
        "userRequestId": count(calls, requests.is_doubted & has_request_id, "request_id"),
        "traceId": count(calls, requests.is_doubted & ~has_request_id, "request_id"),
        "version": count(readings, is_unmatched, "event_id"),
        "moved": count(readings, readings["is_update"], "event_id"),
    }

    columns: dict[str, Any] = {}
    for field, (counts, ids) in doubts.items():
        columns |= {f"doubts_{field}": counts, f"doubted_{field}": ids}
    return columns


def _read_id_forms(calls: pa.Table, rows: Integers, assignment_unit: str | None) -> IdForms | None:
    """Return the forms of some calls' request IDs; None except in a recount, since only a recount reads the texts."""
    if "request_id" not in calls.column_names:
        return None
    unit_ids = calls["assigned_id" if "assigned_id" in calls.column_names else "unit_id"]
    return IdForms.of(calls["request_id"].take(rows), unit_ids.take(rows), assignment_unit)


def _find_copies(rows: pa.Table, is_marked: Booleans) -> Integers:
    """Return the marked rows, and all other rows with their IDs."""
    marked_keys = rows["copy"].to_numpy()[is_marked]
    return np.flatnonzero(is_set(pc.is_in(rows["copy"], pa.array(marked_keys))))


def _find_replaced(readings: pa.Table) -> Integers:
    """Return the readings whose event has a higher version. They differ from that version on purpose."""
    copies = as_copies(readings)
    rows = copies.sort(_find_copies(readings, copies.version > 0))
    is_first = is_run_start(copies.event[rows])
    counted = rows[is_first][np.cumsum(is_first) - 1]

    version = copies.version[rows]
    is_replaced = np.where(copies.has_flag[rows], version < copies.version[counted], ~is_first)
    return np.compress(is_replaced & (version != UNMATCHED), rows)


def _fill_unknown(readings: pa.Table, counted: pa.Table) -> pa.Table:
    """Keep the counted copy's value where another copy lacks a field: such a follow-up contradicts nothing."""
    for index, field in enumerate(readings.schema):
        if field.type == pa.float64():
            is_unknown = pc.is_nan(readings[index]).fill_null(fill_value=False)
            readings = readings.set_column(index, field, pc.if_else(is_unknown, counted[index], readings[index]))
    return readings


def _as_integers(column: pa.ChunkedArray) -> Integers:
    """Return a column of numbers as integers that are equal where the numbers are equal, or both unknown."""
    values = np.asarray(column.to_numpy())
    if values.dtype == np.float64:
        return np.where(np.isnan(values), np.nan, values).view(np.int64)
    return values.astype(np.int64)


def _with_column(rows: pa.Table, name: str, values: Integers | Booleans) -> pa.Table:
    return rows.set_column(rows.column_names.index(name), name, pa.array(values))
