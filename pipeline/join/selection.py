"""Selects the events that a close must read: few more than it decides, however many stay open.

They are found in the indexes of the segments, so the result does not depend on the order in which events are stored.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.durations import Instant
from pipeline.join.fates import ASSIGNMENT_COLUMNS, read_assignments
from pipeline.join.open_events import (
    TIMING_COLUMNS,
    CloseInput,
    count_rows,
    own_window_ends,
    pieces_at,
    rows_at,
    scan,
)
from pipeline.join.unit_keys import KEY_COLUMNS, Keys, UnitSet, keys_where, unit_keys
from sinks.formats.arrays import Booleans, DictionaryColumn, to_microseconds
from sinks.formats.segments import RESIDUE

_SELECT_ALL_RATIO: Final = 3
"""If at least one event in this many is due by its time, processing all units is faster than selecting some."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected rows of segments and of residue, by row ID."""

    events: Booleans
    closed_windows: Booleans


def select_events(inputs: CloseInput, piece_bytes: int) -> Selection:
    """Select the due events, and all events and closed windows that can affect their fates.

    These are all events of a unit that has a due exposure, or a new event that may fall into a closed window. Any other
    due event is selected alone: an open window that could take it would be due too, and so have a due exposure.
    """
    is_due, is_exposure = _find_due_events(inputs)
    if np.count_nonzero(is_due) * _SELECT_ALL_RATIO >= len(is_due):
        return Selection(np.ones_like(is_due), np.ones(count_rows(inputs.residue), np.bool_))

    is_due &= ~_find_decided(inputs, is_due, piece_bytes)
    whole_units = [*keys_where(inputs.sources, is_due & is_exposure), *_find_units_with_delayed_events(inputs)]
    single_events = keys_where(inputs.sources, is_due & ~is_exposure)

    UnitSet(whole_units).mark(is_due, inputs.scan_undecided(KEY_COLUMNS))
    return Selection(is_due, _find_closed_windows(inputs, [*whole_units, *single_events]))


def _find_due_events(inputs: CloseInput) -> tuple[Booleans, Booleans]:
    """Return which events this close may be able to decide, judging only by time; and which of them are exposures."""
    shortest_window: dict[str, int] = {}
    for contract in inputs.contracts.values():
        shortest_window[contract.flag_key] = min(
            contract.window_us, shortest_window.get(contract.flag_key, contract.window_us)
        )

    def late_through(flag: str) -> Instant:
        return inputs.late_through(flag) + inputs.allowed_earliness

    def expired_through(flag: str) -> Instant:
        return inputs.due_through - inputs.longest_window(flag) - inputs.allowed_earliness

    def due_through(flag: str) -> Instant:
        return max(late_through(flag), inputs.due_through - shortest_window.get(flag, 0))

    is_due = np.zeros(count_rows(inputs.sources), np.bool_)
    is_exposure = np.zeros_like(is_due)
    for span, events in inputs.scan_undecided(TIMING_COLUMNS, due_through):
        flag = DictionaryColumn.encode(events["flag_key"])
        time = to_microseconds(events["event_time"])
        is_exposure[span] = DictionaryColumn.encode(events["kind"]).where("exposure".__eq__)

        ends_now = own_window_ends(events, inputs.contracts) <= inputs.due_through
        is_due[span] = is_exposure[span] & (ends_now | (time <= flag.map_to_integers(late_through)))
        is_due[span] |= time <= flag.map_to_integers(lambda key: max(expired_through(key), inputs.late_through(key)))
        # Old segments still contain decided events, because skipping these costs less than rewriting the segment.
        if span.start < inputs.first_new:
            is_due[span] &= time > flag.map_to_integers(inputs.decided_through)
    return is_due, is_exposure


def _find_decided(inputs: CloseInput, is_due: Booleans, piece_bytes: int) -> Booleans:
    """Return which due events of old segments lie in a closed window of their own variation.

    For example, a user's second visit of a day is decided with the first, hours before its own time is due. It must not
    select the user again, because the user's next window is stored with the events of another close.
    """
    is_decided = np.zeros_like(is_due)
    row_ids = np.flatnonzero(is_due[: inputs.first_new])
    for piece, events in pieces_at(inputs.old, row_ids, [*ASSIGNMENT_COLUMNS, "event_time", "unit_hash"], piece_bytes):
        of_units = np.flatnonzero(_find_closed_windows(inputs, [unit_keys(events)]))
        _, assignment, closed = read_assignments(events, rows_at(inputs.residue, of_units, RESIDUE.names))
        is_decided[row_ids[piece]] = closed.of_assignment(assignment, to_microseconds(events["event_time"])) >= 0
    return is_decided


def _find_units_with_delayed_events(inputs: CloseInput) -> Iterator[Keys]:
    """Return the units that have a closed window, and a new event from before the last closed window's end.

    Such an event may be late although it is not due. Live events are newer, so returning users are not selected.
    """
    ends = (to_microseconds(windows["window_end"]) for _, windows in scan(inputs.residue, ["window_end"]))
    last_end = max((int(times.max(initial=0)) for times in ends), default=0)

    delayed = (
        unit_keys(events)[to_microseconds(events["event_time"]) < last_end]
        for _, events in scan(inputs.new, [*KEY_COLUMNS, "event_time"], through=lambda _: last_end)
    )
    return keys_where(inputs.residue, _find_closed_windows(inputs, delayed))


def _find_closed_windows(inputs: CloseInput, units: Iterable[Keys]) -> Booleans:
    """Return which rows of the residue belong to these units."""
    is_wanted = np.zeros(count_rows(inputs.residue), np.bool_)
    UnitSet(units).mark(is_wanted, scan(inputs.residue, KEY_COLUMNS))
    return is_wanted
