"""Checks the IDs of calls and readings, and prepares these rows for a recount.

Entries take each ID at its word. The units with a doubted ID are then counted again: different events with one
`eventId` all count, and contradicted requests are split. That shows whether a verdict rests on these IDs.

Differing copies may also be corrections without a version. So two further `ID_RECOUNTS` count each outcome once: as it
was first published, and as it was last published. A correction whose original is uncertain is recounted as a copy of
the nearest original. All three add the versions that may be `updates`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple, Self, get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration, Instant
from contracts.flags import ALLOWED_EARLINESS
from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.entries.call_counts import as_attempts, as_outcomes
from unit_metrics.kernel.arrays import hash_rows, is_set, min_by_group
from unit_metrics.kernel.call_outcomes import OutcomePreference
from unit_metrics.kernel.calls import IS_REQUEST_ID, CallMark, Codes
from unit_metrics.kernel.event_ids import EventCopies
from unit_metrics.kernel.first_exposures import FirstExposures
from unit_metrics.kernel.grouping import find_shared_keys
from unit_metrics.kernel.ranges import EntryWindows, UnitEvents, first_rows
from unit_metrics.kernel.request_ids import IdForm, RequestDoubts, find_reused
from unit_metrics.rows.chunks import as_copies, has_unit, mark_duplicates, with_columns
from unit_metrics.rows.entry_query import ID_RECOUNTS
from unit_metrics.rows.reading_rows import UNMATCHED

IdField = Literal["eventId", "userRequestId", "traceId", "version", "moved"]
ID_FIELDS: Final[Sequence[IdField]] = get_args(IdField)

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

    def of_units(self, units: Integers) -> Self:
        is_kept = has_unit(self.rows, units)
        return type(self)(self.rows.filter(pa.array(is_kept)), self.is_duplicate[is_kept], self.is_different[is_kept])

    def count_once(self) -> pa.Table:
        """Return one row for each ID."""
        return self.rows.filter(pa.array(~self.is_duplicate)) if self.is_duplicate.any() else self.rows

    def recount(self) -> pa.Table:
        """Return one row for each different event, with the columns of `_mark_restored`.

        An ID that such events share cannot pair a call with its outcome, so their times do that.
        """
        rows = _mark_restored(self.rows, self.is_different)
        has_shared_id = np.zeros(len(rows), bool)
        has_shared_id[_find_copies(rows, self.is_different)] = True
        for name in {"call_id", "is_from_client"}.intersection(rows.column_names):
            values = rows[name].to_numpy()
            rows = with_columns(rows, **{name: np.where(has_shared_id, np.zeros_like(values), values)})
        return rows.filter(pa.array(~self.is_duplicate | self.is_different))

    def count_as_published(self) -> Iterator[pa.Table]:
        """Yield one reading for each ID, as first and as last published. `is_restored` marks where another copy counts.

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
            rows = with_columns(self.rows.take(chosen), time=self.rows["time"].to_numpy())
            rows = _fill_unknown(rows, self.rows)
            is_restored = rows["bytes"].to_numpy() != self.rows["bytes"].to_numpy()
            yield _mark_restored(rows, is_restored).filter(pa.array(~self.is_duplicate))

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
    def of(cls, calls: UnitEvents, readings: UnitEvents) -> Self:
        checked = cls(calls, np.zeros(len(calls.rows), bool), calls["request_key"].copy())
        if not checked.split_keys.any():
            return checked

        is_attempt = ~CallMark.EVALUATION.is_in(calls["marks"])
        attempts = as_attempts(calls.without(~is_attempt))
        if len(find_shared_keys(attempts)):
            outcomes = as_outcomes(readings.without(np.equal(readings["preference"], OutcomePreference.NONE)))
            doubts = RequestDoubts.of(attempts, outcomes, calls["trace"][is_attempt], calls["id_form"][is_attempt])
            checked.is_doubted[is_attempt] = doubts.is_doubted
            checked.split_keys[is_attempt] = doubts.split_keys
        return checked

    def split(self) -> UnitEvents:
        """Return the calls, with the request keys of a recount."""
        table = self.calls.table
        keys = table["request_key"].to_numpy().copy()
        keys[self.calls.rows] = self.split_keys
        return replace(self.calls, table=with_columns(table, request_key=keys), _columns={})

    @property
    def doubted_units(self) -> Integers:
        """The hash of the unit of each doubted request."""
        return _as_integers(self.calls.table["unit"].take(self.calls.rows[self.is_doubted]))


def find_reused_ids(units: Codes, request_keys: Integers, marks: Codes) -> Booleans:
    """Return which calls of a chunk have a request ID that another of its units has too.

    A constant or a turn's number is frequent enough to repeat in each chunk.
    """
    return find_reused(units, request_keys * ~(CallMark.EVALUATION | CallMark.OFFLINE).is_in(marks))


def with_reused_ids(calls: pa.Table, is_reused: Booleans) -> pa.Table:
    """Add the result of `find_reused_ids` to calls. All else in a unit's entries depends only on its own rows."""
    return with_columns(calls, id_form=calls["id_form"].to_numpy() | is_reused * np.uint8(IdForm.REUSED))


def recount_rows(
    calls: CheckedEvents, readings: CheckedEvents, units: Integers
) -> Iterator[tuple[Sequence[str], pa.Table, pa.Table]]:
    """Yield the names of some `ID_RECOUNTS`, with the calls and the readings that these units have in them."""
    calls, readings = calls.of_units(units), readings.of_units(units)
    if not (calls.is_different.any() or readings.is_different.any()):
        yield ID_RECOUNTS, calls.recount(), readings.recount()
        return

    all_events, *copies = ID_RECOUNTS
    yield [all_events], calls.recount(), readings.recount()
    counted_calls = replace(calls, is_different=np.zeros_like(calls.is_different)).recount()
    for name, counted_readings in zip(copies, readings.count_as_published(), strict=True):
        yield [name], counted_calls, counted_readings


def with_updates(readings: pa.Table, updates: pa.Table) -> pa.Table:
    """Add the result of `select_updates` to the readings of a recount, and the column `is_update`."""
    rows = pa.concat_tables([readings, _mark_restored(updates, np.zeros(len(updates), bool))])
    return rows.append_column("is_update", pa.array(np.arange(len(rows)) >= len(readings)))


def count_doubted_ids(
    entering: FirstExposures,
    requests: CheckedRequests,
    readings: UnitEvents,
    window: MetricWindow,
    grows_until: Instant,
) -> pa.StructArray:
    """Return for each entry and ID field the `count` of the doubts in the window, and the first event with a doubt.

    Rows have no texts, so that event is described by its `time`, and the hash of its `event_id`.
    """

    def count(events: UnitEvents, is_doubted: Booleans) -> dict[str, Integers]:
        windows = EntryWindows(events, entering.unit, entering.time, grows_until)
        ranges = windows.ranges(window, -ALLOWED_EARLINESS).among(is_doubted)
        first_doubt = np.where(ranges.sizes > 0, ranges.start, -1)  # without a doubt, the 0 that is appended
        first = {name: np.append(events[name][is_doubted], 0)[first_doubt] for name in ("time", "event_id")}
        return {"count": ranges.stop - ranges.start, **first}

    calls = requests.calls
    is_unmatched = readings["version"] == UNMATCHED
    exposures = count(calls, calls["is_restored"])
    outcomes = count(readings, readings["is_restored"] & ~is_unmatched)
    events = {name: np.where(exposures["count"], exposures[name], outcomes[name]) for name in exposures}
    has_request_id = calls["request_key"] & IS_REQUEST_ID > 0
    doubts = {
        "eventId": events | {"count": exposures["count"] + outcomes["count"]},
        "userRequestId": count(calls, requests.is_doubted & has_request_id),
        "traceId": count(calls, requests.is_doubted & ~has_request_id),
        "version": count(readings, is_unmatched),
        "moved": count(readings, readings["is_update"]),
    }
    by_field = {field: pa.record_batch(columns).to_struct_array() for field, columns in doubts.items()}
    return pa.record_batch(by_field).to_struct_array()


def _mark_restored(rows: pa.Table, is_restored: Booleans) -> pa.Table:
    """Add the column `is_restored`, and `event_id`, which keeps the hash in `call_id`."""
    return rows.append_column("is_restored", pa.array(is_restored)).append_column("event_id", rows["call_id"])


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
