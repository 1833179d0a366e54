"""The fate of each event: which metric window it falls to, and whether it joins, waits or comes too late.

`decide` has the rules of docs/joining.md, for all units at once: arrays with one entry an event or one a window. Units
are numbers, and so are assignments: a unit with one of its variations. Times are µs since the epoch, intervals
half-open.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import KINDS
from contracts.fates import UNJOINED_REASONS
from pipeline.join.open_events import END_OF_TIME, CloseInput, RowIds, pieces_at, rows_at
from pipeline.join.windows import Windows, opening
from sinks.formats.arrays import Booleans, Coded, Integers, is_first, is_shared, times
from sinks.formats.segments import Source

FATES: Final = ("undecided", "decided_before", "joined", *UNJOINED_REASONS)
UNDECIDED, _DECIDED_BEFORE, JOINED, LATE, _DUPLICATE, _OUTSIDE_WINDOW, NO_EXPOSURE = range(len(FATES))

_OF_UNITS: Final = ["flag_key", "unit_id", "variation"]
_LEAST_BYTES: Final = 256
"""Compared of each value at a time: most values that differ do so early."""


@dataclass(frozen=True, slots=True)
class Events:
    """The events of some units, an entry in each array."""

    row_ids: RowIds
    unit: Integers
    assignment: Integers
    time: Integers
    rank: Integers
    """How many events come before it: by time, and those of one unit and kind by bytes, then offset."""
    copy: Integers
    """Equal for events of which only the first counts in a window, -1 for an event without a copy."""
    kind: Coded
    flag: Coded
    variation: Coded
    contract: Coded


@dataclass(frozen=True, slots=True)
class Fates:
    """The fates of events, and their windows."""

    fate: npt.NDArray[np.int8]
    """Of each event, as an index of `FATES`."""
    window: Integers
    """The window that each event falls to, -1 without one."""
    is_mismatched: Booleans
    """Whether that window is one of another variation."""
    windows: Windows
    closing: Integers
    """The windows that close now, in the order of the exposures that opened them."""


def decide(given: CloseInput, events: Events, closed: Windows) -> Fates:
    """Decide the events, given the windows of their units that earlier closes have closed."""
    is_new = events.row_ids >= given.first_new
    is_exposure = events.kind.where("exposure".__eq__)

    # Events that have no say any more: for a new one that means late, for an old one decided before. Their exposures
    # must be out before windows open, since a window that one of them opened could hold others.
    is_out = _is_past(given, events, closed, is_new, is_exposure)
    # Closed windows are among the others: an event that falls to one is out, and must not join the next best instead.
    windows = closed.joined_by(_opened(events, np.flatnonzero(is_exposure & ~is_out)))
    window = windows.of_assignment(events.assignment, events.time)
    others = np.flatnonzero((window < 0) & ~is_exposure)
    window[others] = _next_best(given, events, others, windows)

    # What is appended to the columns of windows is for events without one, whose window is -1.
    is_closed = windows.opener < 0
    is_out |= np.append(is_closed, [False])[window]
    is_mismatched = (window >= 0) & (np.append(windows.assignment, -1)[window] != events.assignment)
    closes = ~is_closed & (windows.end <= given.due_through)
    joined = np.flatnonzero(~is_out & np.append(closes, [False])[window])
    # An event without a window waits until every exposure that could still give it one would be late.
    reach = events.flag.numbers(given.longest_window)
    last_end = events.time + given.allowed_earliness + reach
    alone = np.flatnonzero(~is_out & (window < 0) & (last_end <= given.due_through))
    # The reason looks back for one window length, so it does not depend on how long closed windows are remembered.
    since = events.time[alone] - reach[alone]
    follows_window = windows.ended(events.unit[alone], since, events.time[alone])

    # Later lines replace earlier ones. `is_out` comes last: such an event may have a window, but has no say.
    fate = np.full(len(window), UNDECIDED, np.int8)
    fate[joined] = JOINED
    fate[joined[_is_copy(window[joined], events.copy[joined], events.rank[joined])]] = _DUPLICATE
    fate[alone] = np.where(follows_window, _OUTSIDE_WINDOW, NO_EXPOSURE)
    fate[is_out] = np.where(is_new[is_out], LATE, _DECIDED_BEFORE)
    closing = np.flatnonzero(closes)
    # Facts are read by the row IDs of their openers, which must ascend.
    return Fates(fate, window, is_mismatched, windows, closing[np.argsort(windows.opener[closing])])


def _is_past(given: CloseInput, events: Events, closed: Windows, is_new: Booleans, is_exposure: Booleans) -> Booleans:
    """Return which events are of a time that is decided, and which exposures a closed window shuts out."""
    # A new exposure is late sooner: it could open a window for an outcome that was decided without it.
    late = events.flag.numbers(given.late_through) + is_exposure * given.allowed_earliness
    found: Booleans = events.time <= np.where(is_new, late, events.flag.numbers(given.decided_through))
    if len(closed):
        new, old = np.flatnonzero(is_exposure & is_new), np.flatnonzero(is_exposure & ~is_new)
        # A window opens only after all closed ones of its unit. An earlier one might overlap them, and then their facts
        # would lack the mark `crossover`, and might have events that belong to it.
        found[new] |= closed.ended(events.unit[new], after=events.time[new], through=END_OF_TIME)
        # An old exposure may wait although a window of another variation has closed, so only its own one counts.
        found[old] |= closed.of_assignment(events.assignment[old], events.time[old]) >= 0
    return found


def _opened(events: Events, exposures: Integers) -> Windows:
    """Return the windows that these exposures open."""
    # By rank, not by time: of two exposures at the same time, the same one must open the window in every run.
    exposures = exposures[np.argsort(events.assignment[exposures] * len(events.rank) + events.rank[exposures])]
    assignment, start = events.assignment[exposures], events.time[exposures]
    end = start + events.contract.at(exposures).numbers(lambda contract: contract.window_us)
    opens = opening(assignment, start, end)
    opener = exposures[opens]
    return Windows(events.unit[opener], assignment[opens], start[opens], end[opens], opener)


def _next_best(given: CloseInput, events: Events, others: Integers, windows: Windows) -> Integers:
    """Return the window of outcomes and guardrails that no window of their own variation contains, -1 without one."""
    unit, assignment, time = events.unit[others], events.assignment[others], events.time[others]
    # A service may evaluate the flag again for the outcome, and name another variation. The fact gets a mark for it.
    window = windows.of_unit(unit, time)
    # Or it stamps the outcome a little before its exposure.
    early = np.flatnonzero(window < 0)
    window[early] = windows.upcoming(
        unit[early], assignment[early], time[early], within=given.allowed_earliness, since=given.strict_through
    )
    return window


def _is_copy(window: Integers, copy: Integers, rank: Integers) -> Booleans:
    """Return where an earlier event of the same window has the same `copy`."""
    found = np.zeros(len(window), np.bool_)
    # Within a window alone, since another close may decide the events of another one.
    known = np.flatnonzero(copy >= 0)
    known = known[np.lexsort((rank[known], copy[known], window[known]))]
    found[known] = ~is_first(window[known], copy[known])
    return found


# ── Reading the events in order ───────────────────────────────────────────────────────────────────────────────────────


def read_events(given: CloseInput, row_ids: RowIds, closed: pa.Table, size: int) -> tuple[Events, Windows]:
    """Read these events, and return closed windows with the same numbers for units; `size` as for `in_order`."""
    # Not the values and other large columns: they are read by piece, once it is known which events need them.
    rows = rows_at(given.sources, row_ids, [*_OF_UNITS, "event_time", "kind", "contract_version", "event_id"])
    # Events and closed windows are numbered together, so that a unit has the same number in both.
    unit, assignment = _numbered(pa.concat_tables([rows.select(_OF_UNITS), closed.select(_OF_UNITS)]))
    count, time = len(rows), times(rows["event_time"])
    kind, version = Coded.of(rows["kind"]), Coded.of(rows["contract_version"])
    rank, copy = in_order(time, unit[:count] * len(KINDS) + kind.codes, given.sources, row_ids, size)
    if rows["event_id"].null_count < count:
        ids = rows["event_id"].combine_chunks().dictionary_encode().indices.fill_null(-1).to_numpy().astype(np.int64)
        # Only the first event of a kind and ID counts. The numbers of other copies are less than `count`.
        copy = np.where(ids < 0, copy, count + ids * len(KINDS) + kind.codes)
    events = Events(
        row_ids=row_ids,
        unit=unit[:count],
        assignment=assignment[:count],
        time=time,
        rank=rank,
        copy=copy,
        kind=kind,
        flag=Coded.of(rows["flag_key"]),
        variation=Coded.of(rows["variation"]),
        contract=Coded(version.codes, [given.contracts[name] for name in version.values]),
    )
    start, end = times(closed["window_start"]), times(closed["window_end"])
    return events, Windows.sorted(unit[count:], assignment[count:], start, end, np.full(len(start), -1))


def _numbered(rows: pa.Table) -> tuple[Integers, Integers]:
    """Return numbers for unit and assignment of each row; assignments are in the order of units, then of variations."""
    ids = np.concatenate([chunk.indices for chunk in rows["unit_id"].dictionary_encode().chunks])
    flag, variation = Coded.of(rows["flag_key"]), Coded.of(rows["variation"])
    unit = ids * np.int64(len(flag.values)) + flag.codes
    if len(flag.values) > 1:  # without gaps again, since others allocate arrays by the highest number
        unit = pa.array(unit).dictionary_encode().indices.to_numpy().astype(np.int64)
    # Sorted, so that of two windows that start at once the same one comes first in every run.
    names = {name: number for number, name in enumerate(sorted(variation.values))}
    return unit, unit * len(names) + variation.numbers(names.__getitem__)


def in_order(
    time: Integers, alike: Integers, sources: Sequence[Source], row_ids: RowIds, size: int
) -> tuple[Integers, Integers]:
    """Return how many of the events with these ascending row IDs come before each, and a number that copies share.

    `alike` is equal for events of one unit and kind. Only where these also have the same time are bytes and offsets
    read, about `size` bytes at a time. Most events without a copy have the number -1.
    """
    order = np.argsort(time, kind="stable")
    rank, copy = np.empty_like(order), np.full(len(order), -1)
    rank[order] = np.arange(len(order))
    places = np.flatnonzero(is_shared(time[order]))
    rows = order[places]
    rank[rows] = places[_first_place(time[rows])]
    # To read the bytes of all events would take longer than the rest of the close, and few have the same time and unit.
    tied = rows = _refine(rank, rows, alike[rows])
    # One block of each value is compared at a time, so that no value is held whole.
    block, start = max(4 * size // max(len(rows), 1), _LEAST_BYTES), 0
    while len(rows):
        blocks = pa.chunked_array(
            chunk
            for _, piece in pieces_at(sources, row_ids[rows], ["value"], size)
            for chunk in pc.binary_slice(piece["value"], start, start + block).cast(pa.large_binary()).chunks
        ).combine_chunks()
        longer = rows[pc.binary_length(blocks).to_numpy() == block]
        rows = np.intersect1d(_refine(rank, rows, _ranked(blocks)), longer)
        start += block
    copy[tied] = rank[tied]
    _refine(rank, tied, _ranked(rows_at(sources, row_ids[tied], ["offset"])["offset"]))
    return rank, copy


def _refine(rank: Integers, rows: Integers, key: Integers) -> Integers:
    """Rank those of these rows that share a rank by a further key; return the rows that still do, ascending."""
    # Both keys as one number are sorted in half the time. Keys are no larger than a few times the number of events.
    key = rank[rows] * (key.max(initial=0) + 1) + key
    order = np.argsort(key)
    rows, key = rows[order], key[order]
    before = rank[rows]
    rank[rows] = before + _first_place(key) - _first_place(before)
    return np.sort(rows[is_shared(key)])


def _ranked(column: pa.Array | pa.ChunkedArray) -> Integers:
    return pc.rank(column, tiebreaker="dense").cast(pa.int64()).to_numpy()  # type: ignore[no-any-return]


def _first_place(key: Integers) -> Integers:
    """Return for each entry the place of the first one in its run of equal keys."""
    first = np.flatnonzero(is_first(key))
    return np.repeat(first, np.diff(first, append=len(key)))
