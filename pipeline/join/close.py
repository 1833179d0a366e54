"""The close: decides all windows and events up to a watermark, over the open events of a partition.

1. `parts` selects the units of which something may be decided, by time and a hash of the unit, and divides them.
2. `fates` reads what the rules need of their events, as numbers, and applies the rules of docs/joining.md to all units
   at once. `windows` finds the metric window of an event.
3. `facts` computes what facts say.

No clock, no Kafka, and no files but those that `CloseInput` names.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import EVENT, TIMESTAMP, utf8
from contracts.records import unframed
from pipeline.join.facts import OF_EVENTS, OF_OPENERS, Facts, kept_attributes
from pipeline.join.fates import FATES, JOINED, LATE, NO_EXPOSURE, UNDECIDED, Events, Fates, decide, read_events
from pipeline.join.open_events import END_OF_TIME, CloseInput, RowIds, count_rows, pieces_at, rows_where
from pipeline.join.parts import Part, free_memory, parts
from pipeline.runtime.allocator import releasing_memory
from sinks.committing.manifest import Horizon
from sinks.formats.arrays import Booleans, Coded, table_of, times
from sinks.formats.positions import ORIGIN, with_positions
from sinks.formats.tables import EVENTS, UNJOINED

MEMORY: Final = 10**9
"""Bytes that a close may take by default."""

_PIECES: Final = 24
"""The share of the memory that a piece of a table takes; with what is made of it, five times as much."""

_PIECE_BYTES: Final = 16 * 2**20
"""The most that a piece takes."""

_MANY_EVENTS: Final = 300_000
"""From which a close may need more memory than reading does."""

DEAD_LETTERS: Final = pa.schema(
    [
        pa.field("reason", pa.string(), nullable=False),
        pa.field("record_time", pa.int64(), nullable=False),  # µs
        *(utf8(EVENT).field(name) for name in ("topic", "offset", "flag_key", "variation", "key", "value", "headers")),
        utf8(EVENT).field("kind"),
        *(pa.field(name, pa.int32(), nullable=False) for name in ("generation", "partition")),
    ]
)
"""The dead letters of a close: the record as it was read, with the reason `late` or `no_exposure`."""

_OF_JOINED: Final = [name for name in EVENT.names if name in {*OF_EVENTS, *EVENTS.names, *ORIGIN}]
_OF_UNJOINED: Final = [name for name in EVENT.names if name in {*UNJOINED.names, *ORIGIN}]
_OF_DEAD_LETTERS: Final = [name for name in EVENT.names if name in {*DEAD_LETTERS.names, *ORIGIN}]

Write: TypeAlias = Callable[[str, pa.Table], None]
"""Takes the name of one of the lake's tables, and some rows of it."""

_FateOfEach: TypeAlias = npt.NDArray[np.int8]
"""For each event, an index of `FATES`."""


@dataclass(frozen=True, slots=True)
class Closed:
    """The result of a close, besides the rows that it has written."""

    is_waiting: Booleans
    """By row ID: the new events that a later close decides. Decided ones may be shown to it too, since it knows them by
    their time or by the closed window that holds them."""
    is_forgotten: Booleans
    """By row ID: the new events that it would not know, and that must not be shown to it."""
    horizons: Mapping[str, Horizon]
    past_events: Mapping[str, int]
    """By flag: later closes need no event up to this time."""
    past_windows: Mapping[str, int]
    """By flag: later closes need no closed window that ended by this time."""
    dead_letters: Iterator[pa.Table]
    """Yields rows of `DEAD_LETTERS`, once, for as long as the sources can be read."""


def close(given: CloseInput, write: Write, memory: int = MEMORY, free: Callable[[], int] = free_memory) -> Closed:
    """Decide all that is due at `given.watermark`, and write it as rows of the tables facts, events and unjoined.

    Takes some 10 ms, 0.1 µs an open event, and 1 to 2 µs an event of a unit of which something is decided. Units are
    decided in parts and rows are written in pieces, so it holds about 200 MB, or `memory` bytes if that is less.

    Raises OutOfMemory if a single unit has more events than fit.
    """
    size = min(memory // _PIECES, _PIECE_BYTES)
    fate = np.full(count_rows(given.sources), UNDECIDED, np.int8)
    with releasing_memory() if len(fate) > _MANY_EVENTS else nullcontext():
        for part in parts(given, memory, free):
            fate[part.row_ids] = _close_units(given, part, write, size)
    _write_unjoined(given, fate, write, size)

    horizons = {}
    past_events = {}
    past_windows = {}
    for flag, horizon in given.horizons.items():
        # The last window that may take an event starts `allowed_earliness` after it.
        past = given.passed - horizon.longest_window - given.allowed_earliness
        # Closing everything decides no other event of these times: it must not make later ones late.
        decided_through = max(past, horizon.decided_through)
        horizons[flag] = horizon.model_copy(update={"decided_through": decided_through})
        past_events[flag] = END_OF_TIME if given.everything else decided_through
        # An undecided event may be a window long after the last one that ended, and is `outside_window` for as long.
        past_windows[flag] = past - horizon.longest_window

    is_waiting = fate == UNDECIDED
    is_waiting[: given.first_new] = False
    return Closed(
        is_waiting=is_waiting,
        is_forgotten=_find_forgotten(given, fate == LATE, horizons),
        horizons=horizons,
        past_events=past_events,
        past_windows=past_windows,
        dead_letters=_dead_letters(given, fate, size),
    )


def _close_units(given: CloseInput, part: Part, write: Write, size: int) -> _FateOfEach:
    """Decide all events of some units, and write their facts and joined events. Return the fate of each event."""
    events, windows = read_events(given, part.row_ids, part.closed_windows, size)
    fates = decide(given, events, windows)
    _write_events_and_facts(given, events, fates, write, size)
    return fates.fate


def _find_forgotten(given: CloseInput, is_late: Booleans, horizons: Mapping[str, Horizon]) -> Booleans:
    """Return which of the late events are exposures after all decided times.

    Later closes recognise a decided event by its time, or by the closed window that contains it. A late exposure is in
    no window, so one that they saw again would open one.
    """
    is_forgotten = np.zeros_like(is_late)
    for row_ids, events in rows_where(given.sources, is_late, ["kind", "flag_key", "event_time"]):
        is_exposure = Coded.of(events["kind"]).where("exposure".__eq__)
        decided_through = Coded.of(events["flag_key"]).numbers(lambda flag: horizons[flag].decided_through)
        is_forgotten[row_ids] = is_exposure & (times(events["event_time"]) > decided_through)
    return is_forgotten


# ── Rows of the lake's tables, in pieces of about `size` bytes ────────────────────────────────────────────────────────


def _write_events_and_facts(given: CloseInput, events: Events, fates: Fates, write: Write, size: int) -> None:
    """Write the joined events, and the facts of the windows that close."""
    windows = fates.windows
    closing = fates.closing
    opener = windows.opener[closing]
    start = windows.start[closing]
    variation = events.variation.at(opener)
    facts = Facts(events.contract.at(opener), start, windows.end[closing], windows.crossing()[closing])

    # `windows` has those that stay open, too; facts are numbered without them.
    fact_of_window = np.full(len(windows), -1)
    fact_of_window[closing] = np.arange(len(closing))

    # Each event is read once, for its own row and for what it adds to its fact. So facts come last.
    joined = np.flatnonzero(fates.fate == JOINED)
    for piece, rows in _records_at(given, events.row_ids[joined], _OF_JOINED, size):
        event = joined[piece]
        fact = fact_of_window[fates.window[event]]
        is_mismatched = fates.is_mismatched[event]
        facts.add(rows, fact, events.rank[event], is_mismatched)

        values = rows["values"].combine_chunks()
        is_result = Coded.of(rows["kind"]).where("exposure".__ne__)
        computed = {
            "fact_variation": variation.at(fact).texts(),
            "window_start": pa.array(start[fact], TIMESTAMP),
            "attributes": kept_attributes(events.contract.at(event), rows["attributes"], is_result),
            "mismatched": pa.array(is_mismatched),
            "values": pa.MapArray.from_arrays(values.offsets, values.keys, values.items),  # none instead of null
        }
        write("events", table_of(rows, computed, EVENTS))

    for piece, rows in pieces_at(given.sources, events.row_ids[opener], OF_OPENERS, size):
        write("facts", facts.rows(piece, rows, given.partition, given.checkpoint))


def _write_unjoined(given: CloseInput, fate: _FateOfEach, write: Write, size: int) -> None:
    row_ids = np.flatnonzero(fate > JOINED)
    for piece, rows in _records_at(given, row_ids, _OF_UNJOINED, size):
        value = rows["value"]
        if pc.any(pc.is_in(pc.binary_slice(value, 0, 1), pa.array([b"\0", b"\1"]))).as_py():
            # Schema-registry framing, which need not be text, is left out.
            value = pa.array([unframed(framed) or framed for framed in value.to_pylist()], pa.binary())
        reason = Coded(fate[row_ids[piece]].astype(np.int64), FATES)
        write("unjoined", table_of(rows, {"reason": reason.texts(), "value": value.cast(pa.string())}, UNJOINED))


def _dead_letters(given: CloseInput, fate: _FateOfEach, size: int) -> Iterator[pa.Table]:
    """Yield the dead letters of the events that are late or have no exposure."""
    for reason in (LATE, NO_EXPOSURE):
        for _, rows in _records_at(given, np.flatnonzero(fate == reason), _OF_DEAD_LETTERS, size):
            yield table_of(rows, {"reason": FATES[reason]}, DEAD_LETTERS)


def _records_at(given: CloseInput, row_ids: RowIds, columns: list[str], size: int) -> Iterator[tuple[slice, pa.Table]]:
    """Yield what `pieces_at` yields, with the generation and partition in which each record was read."""
    for piece, rows in pieces_at(given.sources, row_ids, columns, size):
        yield piece, with_positions(rows, given.generation, given.partition)
