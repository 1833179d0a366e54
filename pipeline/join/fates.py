"""The fate of each event: which fact window it belongs to, and whether it joins, waits or comes too late.

`decide_fates` applies the rules of docs/joining.md to all units at once, on arrays with one entry per event or per
window. Units are numbered, and so are *assignments*: pairs of a unit and a variation. Times are µs since the epoch, and
intervals are half-open.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from zlib import crc32

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.fates import UNJOINED_REASONS
from pipeline.join.open_events import END_OF_TIME, CloseInput, RowIds, pieces_at, rows_at
from pipeline.join.windows import JoinWindows, find_openers
from sinks.formats.arrays import (
    Booleans,
    DictionaryColumn,
    Integers,
    equals_neighbour,
    is_run_start,
    to_microseconds,
)
from sinks.formats.segments import SegmentReader
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.duplicates import COPY_COLUMNS, Copies, find_repeated, hash_copies

FATES: Final = ("undecided", "decided_before", "joined", *UNJOINED_REASONS)
UNDECIDED, _DECIDED_BEFORE, JOINED, LATE, DUPLICATE, _OUTSIDE_WINDOW, NO_EXPOSURE = range(len(FATES))

ASSIGNMENT_COLUMNS: Final = ["flag_key", "unit_id", "variation"]
_JOIN_COLUMNS: Final = [*ASSIGNMENT_COLUMNS, "contract_version", "offset", *sorted(COPY_COLUMNS)]


@dataclass(frozen=True, slots=True)
class JoinEvents:
    """The events of some units, as parallel arrays."""

    row_ids: RowIds
    unit: Integers
    assignment: Integers
    time: Integers
    rank: Integers
    """The event's position in the order of time, checksum and offset."""
    copies: Copies
    """Without versions: a correction changes the metrics of a fact, but no fate."""
    kind: DictionaryColumn
    flag: DictionaryColumn
    variation: DictionaryColumn
    contract: DictionaryColumn

    def copies_in(self, window: Integers, rows: Integers) -> Copies:
        """Return some events, which are copies only within a window: another close may decide the other windows."""
        copies = self.copies.at(rows)
        return copies._replace(event=hash_rows(window[rows], copies.event))


@dataclass(frozen=True, slots=True)
class EventFates:
    """The fates of events, and their windows."""

    fate: npt.NDArray[np.int8]
    """The fate of each event, as an index of `FATES`."""
    window: Integers
    """The window that each event belongs to; -1 if it has no window."""
    is_mismatched: Booleans
    """Whether the event's window belongs to another variation."""
    windows: JoinWindows
    closing: Integers
    """The windows that close now, in the order of the exposures that opened them."""


def decide_fates(inputs: CloseInput, events: JoinEvents, closed: JoinWindows) -> EventFates:
    """Decide the events, given the windows of their units that earlier closes have closed."""
    is_new = events.row_ids >= inputs.first_new
    is_exposure = events.kind.where("exposure".__eq__)

    # A past event can no longer join: it is late if it is new, and otherwise was decided before. Exclude past exposures
    # before opening windows, or their windows could capture other events.
    is_past = _is_past(inputs, events, closed, is_new, is_exposure)
    # Search the closed windows too. An event that falls into a closed window can no longer join, and must not be
    # matched with another, open window instead.
    windows = closed.merge(_open_windows(events, np.flatnonzero(is_exposure & ~is_past)))
    window = windows.of_assignment(events.assignment, events.time)
    unmatched = np.flatnonzero((window < 0) & ~is_exposure)
    window[unmatched] = _next_best_window(inputs, events, unmatched, windows)

    # Events without a window have the index -1, which selects the value that is appended to each window column.
    is_closed = windows.opener < 0
    is_past |= np.append(is_closed, [False])[window]
    is_mismatched = (window >= 0) & (np.append(windows.assignment, -1)[window] != events.assignment)
    closes = ~is_closed & (windows.end <= inputs.due_through)
    joined = np.flatnonzero(~is_past & np.append(closes, [False])[window])
    # An event without a window waits until any exposure that could open a window for it would be late.
    longest_window = events.flag.map_to_integers(inputs.longest_window)
    last_end = events.time + inputs.allowed_earliness + longest_window
    expired = np.flatnonzero(~is_past & (window < 0) & (last_end <= inputs.due_through))
    # An unjoined event is `outside_window` if a window of its unit ended shortly before it, and otherwise
    # `no_exposure`. Look back only one window length, so that the result does not depend on how long closed windows are
    # kept.
    since = events.time[expired] - longest_window[expired]
    follows_window = windows.any_ended(events.unit[expired], since, events.time[expired])

    # Later assignments override earlier ones. Late and already decided events (`is_past`) come last, because they may
    # also lie in a window.
    fate = np.full(len(window), UNDECIDED, np.int8)
    fate[joined] = JOINED
    repeated = joined[find_repeated(hash_rows(window[joined], events.copies.event[joined]))]
    fate[repeated[events.copies_in(window, repeated).find_duplicates()]] = DUPLICATE
    fate[expired] = np.where(follows_window, _OUTSIDE_WINDOW, NO_EXPOSURE)
    fate[is_past] = np.where(is_new[is_past], LATE, _DECIDED_BEFORE)
    closing = np.flatnonzero(closes)
    # Sort the closing windows by their opening exposure, because these exposures must be read in row order.
    return EventFates(fate, window, is_mismatched, windows, closing[np.argsort(windows.opener[closing])])


def _is_past(
    inputs: CloseInput, events: JoinEvents, closed: JoinWindows, is_new: Booleans, is_exposure: Booleans
) -> Booleans:
    """Return a mask of the events that can no longer join a window.

    These are the events from a time that earlier closes have decided, and the exposures that conflict with a closed
    window.
    """
    # Exposures become late `allowed_earliness` sooner than other events. Otherwise a new exposure could open a window
    # that should have included an already decided outcome.
    late_through = events.flag.map_to_integers(inputs.late_through) + is_exposure * inputs.allowed_earliness
    is_past: Booleans = events.time <= np.where(
        is_new, late_through, events.flag.map_to_integers(inputs.decided_through)
    )
    if len(closed):
        new = np.flatnonzero(is_exposure & is_new)
        old = np.flatnonzero(is_exposure & ~is_new)
        # A new exposure is late if a closed window of its unit ends after it. Its window could overlap the closed
        # window, whose fact is already written and can no longer be marked as a crossover.
        is_past[new] |= closed.any_ended(events.unit[new], after=events.time[new], through=END_OF_TIME)
        # An exposure that an earlier close has seen is only decided if a closed window of its own variation contains
        # it. It may still be open after another variation's window has closed.
        is_past[old] |= closed.of_assignment(events.assignment[old], events.time[old]) >= 0
    return is_past


def _open_windows(events: JoinEvents, exposures: Integers) -> JoinWindows:
    """Return the windows that these exposures open."""
    # Sort by rank, which breaks ties in time, so that the same exposure opens the window in every run.
    exposures = exposures[np.argsort(events.assignment[exposures] * len(events.rank) + events.rank[exposures])]
    assignment = events.assignment[exposures]
    start = events.time[exposures]
    end = start + events.contract.take(exposures).map_to_integers(lambda contract: contract.window_us)
    opens = find_openers(assignment, start, end)
    opener = exposures[opens]
    return JoinWindows(events.unit[opener], assignment[opens], start[opens], end[opens], opener)


def _next_best_window(inputs: CloseInput, events: JoinEvents, unmatched: Integers, windows: JoinWindows) -> Integers:
    """Find a window for outcomes and guardrails that are in no window of their own variation; -1 if there is none."""
    unit = events.unit[unmatched]
    assignment = events.assignment[unmatched]
    time = events.time[unmatched]
    # A service may evaluate the flag again for the outcome, and name another variation. The fact gets a mark for it.
    window = windows.of_unit(unit, time)
    # A service may also give the outcome a timestamp slightly before its exposure.
    early = np.flatnonzero(window < 0)
    window[early] = windows.upcoming(
        unit[early], assignment[early], time[early], within=inputs.allowed_earliness, since=inputs.strict_through
    )
    return window


# ── Reading the events in order ───────────────────────────────────────────────────────────────────────────────────────


def read_events(
    inputs: CloseInput, row_ids: RowIds, closed: pa.Table, piece_bytes: int
) -> tuple[JoinEvents, JoinWindows]:
    """Read the events with these row IDs as arrays, and convert their units' closed windows, rows of `RESIDUE`.

    Only small columns are read. Large columns are read later, in pieces, and only for the events that need them.
    """
    rows = rows_at(inputs.sources, row_ids, _JOIN_COLUMNS)
    if rows["checksum"].null_count:
        rows = _with_checksums(rows, inputs.sources, row_ids, piece_bytes)
    time = to_microseconds(rows["event_time"])
    version = DictionaryColumn.encode(rows["contract_version"])
    unit, assignment, closed_windows = read_assignments(rows, closed)

    copies = Copies.without_versions(hash_copies(rows, _number_texts), time, rows["checksum"].to_numpy())
    copies = copies._replace(position=rows["offset"].to_numpy())
    events = JoinEvents(
        row_ids=row_ids,
        unit=unit,
        assignment=assignment,
        time=time,
        rank=_rank_by_time(copies),
        copies=copies,
        kind=DictionaryColumn.encode(rows["kind"]),
        flag=DictionaryColumn.encode(rows["flag_key"]),
        variation=DictionaryColumn.encode(rows["variation"]),
        contract=DictionaryColumn(version.codes, [inputs.contracts[name] for name in version.values]),
    )
    return events, closed_windows


def read_assignments(events: pa.Table, closed: pa.Table) -> tuple[Integers, Integers, JoinWindows]:
    """Return the unit and the assignment of each event as numbers, and rows of `RESIDUE` with the same numbers."""
    names = pa.concat_tables([events.select(ASSIGNMENT_COLUMNS), closed.select(ASSIGNMENT_COLUMNS)])
    all_units, all_assignments = _number_units(names)
    unit, closed_unit = np.split(all_units, [len(events)])
    assignment, closed_assignment = np.split(all_assignments, [len(events)])

    start = to_microseconds(closed["window_start"])
    end = to_microseconds(closed["window_end"])
    windows = JoinWindows.sorted(closed_unit, closed_assignment, start, end, opener=np.full(len(closed), -1))
    return unit, assignment, windows


def _with_checksums(rows: pa.Table, sources: Sequence[SegmentReader], row_ids: RowIds, piece_bytes: int) -> pa.Table:
    """Compute the checksums that the open events of the lake formats 1 and 2 lack."""
    pieces = (events["value"].to_pylist() for _, events in pieces_at(sources, row_ids, ["value"], piece_bytes))
    computed = np.array([crc32(value) for values in pieces for value in values], np.uint32).view(np.int32)
    checksums = pc.coalesce(rows["checksum"], pa.array(computed))
    return rows.set_column(rows.column_names.index("checksum"), "checksum", checksums)


def _number_texts(texts: pa.ChunkedArray) -> Integers:
    """Return a number from 1 for each distinct text. Unlike hashes, the numbers of two IDs are never equal."""
    return np.asarray(texts.combine_chunks().dictionary_encode().indices.fill_null(-1), np.int64) + 1


def _number_units(rows: pa.Table) -> tuple[Integers, Integers]:
    """Return a unit number and an assignment number for each row.

    An assignment is a pair of unit and variation. Assignments are numbered by unit first, then by variation name.
    """
    ids = np.concatenate([chunk.indices for chunk in rows["unit_id"].dictionary_encode().chunks])
    flag = DictionaryColumn.encode(rows["flag_key"])
    variation = DictionaryColumn.encode(rows["variation"])
    unit = ids * np.int64(len(flag.values)) + flag.codes
    if len(flag.values) > 1:  # renumber without gaps, because later code sizes arrays by the highest number
        unit = pa.array(unit).dictionary_encode().indices.to_numpy().astype(np.int64)
    # Sort the variations, so that two windows with the same start have the same order in every run.
    names = {name: number for number, name in enumerate(sorted(variation.values))}
    return unit, unit * len(names) + variation.map_to_integers(names.__getitem__)


def _rank_by_time(events: Copies) -> Integers:
    """Return `JoinEvents.rank`. Simultaneous events are in the order of copies, so no duplicate opens a window."""
    order = np.argsort(events.time, kind="stable")
    is_tied = equals_neighbour(events.time[order])
    tied = order[is_tied]
    # One key for time and checksum is nearly sorted already, so this takes a fraction of the time of `Copies.sort`.
    time_and_checksum = (np.cumsum(is_run_start(events.time[tied])) << 32) + events.checksum[tied]
    order[is_tied] = tied[np.lexsort([events.position[tied], time_and_checksum])]

    rank = np.empty_like(order)
    rank[order] = np.arange(len(order))
    return rank
