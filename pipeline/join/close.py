"""The close: decides all windows and events up to a watermark, over the open events of a partition.

1. `selection` finds the events that may be decided, and `parts` divides them by unit.
2. `fates` reads their events as arrays of numbers, and applies the rules of docs/joining.md to all units at once.
   `windows` finds the fact window of each event.
3. `facts` computes the counts, marks and metrics of each closed window. If a window has an outcome with a version,
   `corrections` says which outcomes count, and its metrics are computed again.

A close uses no clock and no Kafka, and reads only the files in its `CloseInput`.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from pipeline.join.corrections import find_counted_outcomes, has_version
from pipeline.join.dead_letters import needs_dead_letter
from pipeline.join.facts import FACT_EVENT_COLUMNS, OPENER_COLUMNS, FactBuilder, kept_attributes
from pipeline.join.fates import (
    DUPLICATE,
    FATES,
    JOINED,
    LATE,
    NO_EXPOSURE,
    UNDECIDED,
    EventFates,
    JoinEvents,
    decide_fates,
    read_events,
)
from pipeline.join.metrics import OUTCOME_COLUMNS, FactMetrics
from pipeline.join.open_events import END_OF_TIME, CloseInput, RowIds, count_rows, pieces_at, rows_where
from pipeline.join.parts import ClosePart, free_memory, split_into_parts
from pipeline.join.selection import select_events
from pipeline.join.steps import STEP_COLUMNS
from pipeline.join.stored_values import values_without_ignored_text
from sinks.allocator import releasing_memory
from sinks.committing.manifest import Horizon
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, build_table, to_microseconds
from sinks.formats.positions import ORIGIN_COLUMNS, with_positions
from sinks.formats.tables import EVENTS, UNJOINED

DEFAULT_CLOSE_MEMORY: Final = 10**9
"""Bytes that a close may take by default."""

_MEMORY_PER_PIECE_RATIO: Final = 24
"""Rows are processed in pieces of at most 1/24 of the memory limit. Processing a piece takes five times its size."""

_PIECE_BYTES: Final = 16 * 2**20
"""The maximum size of the rows that a close reads or writes at a time."""

_LARGE_CLOSE_EVENTS: Final = 300_000
"""With more selected events than this, a close may need more memory than the worker uses for reading from Kafka."""

DEAD_LETTERS: Final = pa.schema(
    [
        pa.field("reason", pa.string(), nullable=False),
        pa.field("record_time", pa.int64(), nullable=False),  # µs
        *(
            plain_schema(EVENT).field(name)
            for name in ("topic", "offset", "flag_key", "variation", "key", "value", "headers")
        ),
        plain_schema(EVENT).field("kind"),
        *(pa.field(name, pa.int32(), nullable=False) for name in ("generation", "partition")),
    ]
)
"""The dead letters of a close: the record as it was read, with the reason `late` or `no_exposure`."""

_JOINED_COLUMNS: Final = [name for name in EVENT.names if name in {*FACT_EVENT_COLUMNS, *EVENTS.names, *ORIGIN_COLUMNS}]
_UNJOINED_COLUMNS: Final = [name for name in EVENT.names if name in {*UNJOINED.names, *ORIGIN_COLUMNS, "headers"}]
_DEAD_LETTER_COLUMNS: Final = [name for name in EVENT.names if name in {*DEAD_LETTERS.names, *ORIGIN_COLUMNS}]

type WriteRows = Callable[[str, pa.Table], None]
"""Takes the name of one of the lake's tables, and some rows of it."""

type _FateCodes = npt.NDArray[np.int8]
"""For each event, an index of `FATES`."""


@dataclass(frozen=True, slots=True)
class CloseResult:
    """The result of a close, besides the rows that it has written."""

    is_decided: Booleans
    """By row ID: the events that this close has decided. All other new events remain open.

    Decided events may stay in their segments, because a later close recognises them by their time or by the closed
    window that contains them.
    """
    must_drop: Booleans
    """By row ID: decided events that must be removed from segments, because a later close would treat them as open."""
    horizons: Mapping[str, Horizon]
    past_events: Mapping[str, int]
    """For each flag, the event time up to which stored events can be dropped, because no later close needs them."""
    past_windows: Mapping[str, int]
    """For each flag, a cutoff time: closed windows that ended by then can be dropped from the residue."""
    dead_letters: Iterator[pa.Table]
    """Yields rows of `DEAD_LETTERS` lazily. Iterate only once, and while the source files still exist."""


def close(
    inputs: CloseInput, write: WriteRows, memory: int = DEFAULT_CLOSE_MEMORY, free: Callable[[], int] = free_memory
) -> CloseResult:
    """Decide all events that are due at the watermark, and write rows of the tables facts, events and unjoined.

    Takes about 10 ms per file, plus 0.03 µs per open event, plus a few µs per selected event. Units are decided in
    parts and rows are written in pieces, so it holds about 200 MB, or `memory` bytes if that is less.

    Raises OutOfMemory if a single unit has more events than fit.
    """
    piece_bytes = min(memory // _MEMORY_PER_PIECE_RATIO, _PIECE_BYTES)
    fate = np.full(count_rows(inputs.sources), UNDECIDED, np.int8)
    selection = select_events(inputs, piece_bytes)
    with releasing_memory() if np.count_nonzero(selection.events) > _LARGE_CLOSE_EVENTS else nullcontext():
        for part in split_into_parts(inputs, selection, memory, free):
            fate[part.row_ids] = _close_units(inputs, part, write, piece_bytes)
    is_dead_letter = _write_unjoined(inputs, fate, write, piece_bytes)

    horizons = {}
    past_events = {}
    past_windows = {}
    for flag, horizon in inputs.horizons.items():
        # An event can join a window that starts up to `allowed_earliness` after the event. So its fate is only certain
        # once such a window would have closed.
        past = inputs.lateness_cutoff - horizon.longest_window - inputs.allowed_earliness
        # Use this time even when all windows are closed at the end of the input. A later time would make the events of
        # the worker's next run late.
        decided_through = max(past, horizon.decided_through)
        horizons[flag] = horizon.model_copy(update={"decided_through": decided_through})
        past_events[flag] = END_OF_TIME if inputs.everything else decided_through
        # An event up to one window length after a closed window is `outside_window`, so keep windows that much longer.
        past_windows[flag] = past - horizon.longest_window

    return CloseResult(
        is_decided=fate >= JOINED,
        must_drop=_find_exposures_to_drop(inputs, fate == LATE, horizons),
        horizons=horizons,
        past_events=past_events,
        past_windows=past_windows,
        dead_letters=_dead_letters(inputs, fate, is_dead_letter, piece_bytes),
    )


def _close_units(inputs: CloseInput, part: ClosePart, write: WriteRows, piece_bytes: int) -> _FateCodes:
    """Decide all events of some units, and write their facts and joined events. Return the fate of each event."""
    events, windows = read_events(inputs, part.row_ids, part.closed_windows, piece_bytes)
    fates = decide_fates(inputs, events, windows)
    _write_events_and_facts(inputs, events, fates, write, piece_bytes)
    return fates.fate


def _find_exposures_to_drop(inputs: CloseInput, is_late: Booleans, horizons: Mapping[str, Horizon]) -> Booleans:
    """Return which late events are exposures that are newer than their flag's `decided_through`.

    Later closes recognise a decided event by its time, or by the closed window that contains it. A late exposure is in
    no window, so it would open a window if a later close saw it again.
    """
    must_drop = np.zeros_like(is_late)
    for row_ids, events in rows_where(inputs.sources, is_late, ["kind", "flag_key", "event_time"]):
        is_exposure = DictionaryColumn.encode(events["kind"]).where("exposure".__eq__)
        decided_through = DictionaryColumn.encode(events["flag_key"]).map_to_integers(
            lambda flag: horizons[flag].decided_through
        )
        must_drop[row_ids] = is_exposure & (to_microseconds(events["event_time"]) > decided_through)
    return must_drop


# Rows of the lake's tables, in pieces of about `piece_bytes`


def _write_events_and_facts(
    inputs: CloseInput, events: JoinEvents, fates: EventFates, write: WriteRows, piece_bytes: int
) -> None:
    """Write the joined events, and the facts of the windows that close."""
    windows = fates.windows
    closing = fates.closing
    opener = windows.opener[closing]
    start = windows.start[closing]
    variation = events.variation.take(opener)
    facts = FactBuilder(
        events.contract.take(opener), variation, start, windows.end[closing], windows.crossing()[closing]
    )

    # `windows` includes windows that stay open, but only closing windows get a fact number.
    fact_of_window = np.full(len(windows), -1)
    fact_of_window[closing] = np.arange(len(closing))

    # One pass over the events both writes their rows and accumulates their facts. So the facts are written last.
    joined = np.flatnonzero(fates.fate == JOINED)
    is_versioned = np.zeros(len(fates.fate), np.bool_)
    for piece, rows in _records_at(inputs, events.row_ids[joined], _JOINED_COLUMNS, piece_bytes):
        event = joined[piece]
        fact = fact_of_window[fates.window[event]]
        is_mismatched = fates.is_mismatched[event]
        facts.add(rows, fact, events.rank[event], is_mismatched)
        is_versioned[event] = has_version(rows)

        values = rows["values"].combine_chunks()
        kinds, names = (DictionaryColumn.encode(rows[column]) for column in ("kind", "event"))
        computed = {
            "fact_variation": variation.take(fact).map_to_strings(),
            "window_start": pa.array(start[fact], TIMESTAMP),
            "attributes": kept_attributes(events.contract.take(event), rows["attributes"], kinds, names),
            "mismatched": pa.array(is_mismatched),
            # An empty map instead of null.
            "values": pa.MapArray.from_arrays(values.offsets, values.keys, values.items),
        }
        write("events", build_table(rows, computed, EVENTS))

    duplicates = np.flatnonzero(fates.fate == DUPLICATE)
    for piece, rows in pieces_at(inputs.sources, events.row_ids[duplicates], ["values"], piece_bytes):
        is_versioned[duplicates[piece]] = has_version(rows)
    versioned_windows = np.unique(fates.window[is_versioned & events.kind.where("outcome".__eq__)])
    if len(versioned_windows):
        corrected = _measure_corrected(inputs, events, fates, versioned_windows, piece_bytes)
        facts.replace_metrics(fact_of_window[versioned_windows], corrected)

    for piece, rows in pieces_at(inputs.sources, events.row_ids[opener], OPENER_COLUMNS, piece_bytes):
        write("facts", facts.rows(piece, rows, inputs.partition, inputs.checkpoint))


def _measure_corrected(
    inputs: CloseInput, events: JoinEvents, fates: EventFates, windows: Integers, piece_bytes: int
) -> pa.MapArray:
    """Return the metrics of some closing windows, given in ascending order, after their corrections."""
    metrics = FactMetrics(events.contract.take(fates.windows.opener[windows]), fates.windows.start[windows])
    number = np.searchsorted(windows, fates.window)

    is_in_window = (fates.fate == JOINED) & np.isin(fates.window, windows)
    exposures = np.flatnonzero(is_in_window & events.kind.where("exposure".__eq__))
    for piece, rows in pieces_at(inputs.sources, events.row_ids[exposures], sorted(STEP_COLUMNS), piece_bytes):
        metrics.add_exposures(rows, number[exposures[piece]])

    counted = find_counted_outcomes(inputs, events, fates, windows, piece_bytes)
    columns = [name for name in OUTCOME_COLUMNS if name != "event_time"]
    for piece, rows in pieces_at(inputs.sources, events.row_ids[counted.event], columns, piece_bytes):
        outcomes = rows.append_column("event_time", pa.array(counted.time[piece], TIMESTAMP))
        metrics.add(outcomes, number[counted.event[piece]], counted.rank[piece])
    return metrics.maps


def _write_unjoined(inputs: CloseInput, fate: _FateCodes, write: WriteRows, piece_bytes: int) -> Booleans:
    """Write the events that belong to no fact. Return by row ID which events become dead letters."""
    is_dead_letter = np.zeros(len(fate), np.bool_)
    row_ids = np.flatnonzero(fate > JOINED)
    for piece, rows in _records_at(inputs, row_ids, _UNJOINED_COLUMNS, piece_bytes):
        events = row_ids[piece]
        is_dead_letter[events] = needs_dead_letter(rows, fate[events], inputs.contracts)
        computed = {
            "reason": DictionaryColumn(fate[events].astype(np.int64), FATES).map_to_strings(),
            "value": values_without_ignored_text(rows),
            "is_dead_letter": pa.array(is_dead_letter[events]),
            "rejected_at": pa.array(
                np.full(len(rows), inputs.now or 0), TIMESTAMP, mask=~is_dead_letter[events] | (inputs.now is None)
            ),
        }
        write("unjoined", build_table(rows, computed, UNJOINED))
    return is_dead_letter


def _dead_letters(
    inputs: CloseInput, fate: _FateCodes, is_dead_letter: Booleans, piece_bytes: int
) -> Iterator[pa.Table]:
    """Yield the dead letters of the events that are late or have no exposure."""
    for reason in (LATE, NO_EXPOSURE):
        row_ids = np.flatnonzero(is_dead_letter & (fate == reason))
        for _, rows in _records_at(inputs, row_ids, _DEAD_LETTER_COLUMNS, piece_bytes):
            yield build_table(rows, {"reason": FATES[reason]}, DEAD_LETTERS)


def _records_at(
    inputs: CloseInput, row_ids: RowIds, columns: list[str], piece_bytes: int
) -> Iterator[tuple[slice, pa.Table]]:
    """Like `pieces_at`, but add the generation and partition from which each record was read."""
    for piece, rows in pieces_at(inputs.sources, row_ids, columns, piece_bytes):
        yield piece, with_positions(rows, inputs.generation, inputs.partition)
