"""Selects the units that may have events to decide, and divides them into parts that fit into memory.

A part is a range of unit hashes. Large partitions store their events by these ranges, so that a part reads few batches
of each segment: see `write_segment`. Outside of a part, each open event takes a few bytes.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.errors import OutOfMemory
from pipeline.join.open_events import CloseInput, RowIds, count_rows, rows_at, rows_where, scan
from sinks.formats.arrays import Booleans, DictionaryColumn, to_microseconds
from sinks.formats.parquet import coalesce_tables
from sinks.formats.segments import RESIDUE, SegmentReader, hash_range_count, hash_ranges

PART_EVENTS: Final = 600_000
"""The maximum number of events that a close processes at once.

They take about 130 MB, which a worker also needs to read a backlog. A higher limit would save little CPU time.
"""

_EVENT_BYTES: Final = 450
"""The bytes of memory that a close needs per event, excluding the event's ID strings."""

_SELECT_ALL_RATIO: Final = 10
"""If at least one event in this many can be decided, processing all units is faster than selecting some."""


@dataclass(frozen=True, slots=True)
class ClosePart:
    """All events and closed windows of some units."""

    row_ids: RowIds
    closed_windows: pa.Table
    """Rows of `RESIDUE`."""


@dataclass(frozen=True, slots=True)
class _Selection:
    """Which rows belong to the selected units."""

    events: Booleans
    closed_windows: Booleans


def split_into_parts(inputs: CloseInput, memory: int, free: Callable[[], int]) -> Iterator[ClosePart]:
    """Yield the units that may have events to decide, in parts that fit into `memory` bytes.

    Raises OutOfMemory if a part needs more than both `memory` and `free()` bytes.
    """
    selection = _select_units(inputs)
    events = np.count_nonzero(selection.events)
    if not events:
        return

    event_bytes = _EVENT_BYTES + 2 * _count_id_bytes(inputs.sources, selection.events) // events
    count = hash_range_count(max(events / PART_EVENTS, events * event_bytes / memory))
    part_of_event = _assign_parts(inputs.sources, selection.events, count)
    part_of_window = _assign_parts(inputs.residue, selection.closed_windows, count)
    del selection  # frees one byte per open event

    for number in sorted(set(pc.unique(part_of_event).to_pylist()) - {count}):
        row_ids = np.flatnonzero(part_of_event == number)
        needed = len(row_ids) * event_bytes
        if needed > memory and needed > free():
            raise OutOfMemory(
                f"partition {inputs.partition}: closing a unit with up to {len(row_ids):,} events takes "
                f"{needed / 1e9:.1f} GB, {free() / 1e9:.1f} GB are free; give the worker more memory"
            )
        yield ClosePart(row_ids, rows_at(inputs.residue, np.flatnonzero(part_of_window == number), RESIDUE.names))


def free_memory(machine: Path = Path("/proc/meminfo"), container: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the free memory in bytes: the machine's or the container's, whichever is less.

    Without these files, as on systems other than Linux, there is no bound.
    """
    free = sys.maxsize
    with suppress(OSError):
        fields = dict(line.split(":", 1) for line in machine.read_text().splitlines())
        free = int(fields["MemAvailable"].split()[0]) * 1024
    with suppress(OSError, ValueError):  # "max" if the container has no bound of its own
        limit = int((container / "memory.max").read_text())
        cache = dict(line.split() for line in (container / "memory.stat").read_text().splitlines())["inactive_file"]
        free = min(free, limit - int((container / "memory.current").read_text()) + int(cache))
    return free


def _count_id_bytes(sources: Sequence[SegmentReader], is_selected: Booleans) -> int:
    """Return the total bytes of the selected events' IDs. All other fields that a close loads have a fixed size."""
    return sum(ids.nbytes for _, ids in rows_where(sources, is_selected, ["unit_id", "event_id"]))


def _assign_parts(
    sources: Sequence[SegmentReader], is_selected: Booleans, count: int
) -> npt.NDArray[np.unsignedinteger]:
    """Assign each selected row to one of `count` parts, by its unit hash. Unselected rows get the number `count`."""
    part = np.full(len(is_selected), count, np.min_scalar_type(count))
    for row_ids, rows in rows_where(sources, is_selected, ["unit_hash"]):
        part[row_ids] = hash_ranges(rows, count)
    return part


# ── The units that a close may decide ─────────────────────────────────────────────────────────────────────────────────


def _select_units(inputs: CloseInput) -> _Selection:
    """Select the units that have a due event, or a new event that may fall into one of their closed windows.

    All events of these units are selected, because any event can affect the fate of another.
    """
    is_due = _find_due_events(inputs)
    if np.count_nonzero(is_due) * _SELECT_ALL_RATIO >= len(is_due):
        return _Selection(np.ones_like(is_due), np.ones(count_rows(inputs.residue), np.bool_))

    due = rows_where(inputs.sources, is_due, ["unit_hash"])
    maybe_late = rows_where(inputs.residue, _find_windows_with_delayed_events(inputs), ["unit_hash"])
    units = pa.chunked_array([rows["unit_hash"].chunk(0) for _, rows in chain(due, maybe_late)], pa.uint64())
    return _Selection(_find_units(inputs.sources, units), _find_units(inputs.residue, units))


def _find_due_events(inputs: CloseInput) -> Booleans:
    """Return a mask of the events that this close may be able to decide, judging only by flag and time."""
    shortest_window: dict[str, int] = {}
    for contract in inputs.contracts.values():
        shortest_window[contract.flag_key] = min(
            contract.window_us, shortest_window.get(contract.flag_key, contract.window_us)
        )
    # Skip events that are too recent for even the flag's shortest window to have ended. An outcome without a window
    # waits longer still.
    through = {
        flag: max(
            inputs.late_through(flag) + inputs.allowed_earliness, inputs.due_through - shortest_window.get(flag, 0)
        )
        for flag in inputs.horizons
    }

    first_new = inputs.first_new
    is_due = np.zeros(count_rows(inputs.sources), np.bool_)
    for span, events in scan(inputs.sources, ["flag_key", "event_time"], max(through.values(), default=0)):
        flag = DictionaryColumn.encode(events["flag_key"])
        time = to_microseconds(events["event_time"])
        is_due[span] = time <= flag.map_to_integers(through.__getitem__)
        # Old segments still contain decided events, because skipping these costs less than rewriting the segment.
        if span.start < first_new:
            is_due[span] &= time > flag.map_to_integers(inputs.decided_through)
    return is_due


def _find_windows_with_delayed_events(inputs: CloseInput) -> Booleans:
    """Return which closed windows are of a unit that has a new event from before the last closed window's end.

    Such an event may be late although it is not due. Live events are newer, so returning users are not selected.
    """
    ends = (to_microseconds(windows["window_end"]) for _, windows in scan(inputs.residue, ["window_end"]))
    last_end = max((int(times.max(initial=0)) for times in ends), default=0)

    is_delayed = np.zeros(count_rows(inputs.new), np.bool_)
    for span, events in scan(inputs.new, ["event_time"], last_end):
        is_delayed[span] = to_microseconds(events["event_time"]) < last_end

    has_delayed_events = np.zeros(count_rows(inputs.residue), np.bool_)
    delayed = (events for _, events in rows_where(inputs.new, is_delayed, ["unit_hash"]))
    for events in coalesce_tables(delayed, PART_EVENTS, sys.maxsize):
        has_delayed_events |= _find_units(inputs.residue, events["unit_hash"])
    return has_delayed_events


def _find_units(sources: Sequence[SegmentReader], unit_hashes: pa.ChunkedArray) -> Booleans:
    """Return which rows have one of these hashes."""
    wanted = np.sort(unit_hashes.to_numpy())
    # Most rows are of other units. A table of bits excludes them in a fraction of the time that a search takes.
    is_likely = np.zeros(2**20, np.bool_)  # by the highest bits: small enough for a processor's cache
    is_likely[wanted >> 44] = True

    is_wanted = np.zeros(count_rows(sources), np.bool_)
    for span, rows in scan(sources, ["unit_hash"]):
        hashes = rows["unit_hash"].to_numpy()
        likely = np.flatnonzero(is_likely[hashes >> 44])
        nearest = wanted.take(wanted.searchsorted(hashes[likely]), mode="clip")
        is_wanted[span.start + likely] = nearest == hashes[likely]
    return is_wanted
