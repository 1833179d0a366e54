"""Divides the events that a close has selected into parts that fit into memory.

A part should read few batches of each segment. If most events are in sorted segments, its units are due at about the
same time. Otherwise it is a range of unit hashes: see `write_segment`. Outside of a part, each open event takes a few
bytes.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.errors import OutOfMemory
from contracts.wire.limits import MAX_UNIT_ID_LENGTH
from pipeline.join.due_times import DueTimes
from pipeline.join.open_events import CloseInput, RowIds, row_id_spans, rows_at, rows_where
from pipeline.join.selection import Selection
from pipeline.join.unit_keys import KEY_COLUMNS, UnitSet, keys_where
from sinks.formats.arrays import Booleans, Integers
from sinks.formats.segments import RESIDUE, SegmentReader, hash_range_count, hash_ranges

PART_EVENTS: Final = 600_000
"""The maximum number of events that a close processes at once.

They take about 130 MB, which a worker also needs to read a backlog. A higher limit would save little CPU time.
"""

_EVENT_BYTES: Final = 450
"""The bytes of memory that a close needs per event, excluding the event's ID strings."""

_MAX_ID_BYTES: Final = 8 * MAX_UNIT_ID_LENGTH
"""An upper bound on the bytes of an event's two IDs. It saves a small close from reading their lengths."""

type _PartOfRows = Callable[[pa.Table], npt.NDArray[np.integer]]
"""Returns the part of each row, given its `KEY_COLUMNS`."""


@dataclass(frozen=True, slots=True)
class ClosePart:
    """All events and closed windows of some units."""

    row_ids: RowIds
    closed_windows: pa.Table
    """Rows of `RESIDUE`."""


def split_into_parts(
    inputs: CloseInput, selection: Selection, memory: int, free: Callable[[], int]
) -> Iterator[ClosePart]:
    """Yield the selected events, in parts that fit into `memory` bytes.

    Raises OutOfMemory if a part needs more than both `memory` and `free()` bytes.
    """
    events = int(np.count_nonzero(selection.events))
    if not events:
        return

    event_bytes = _EVENT_BYTES + 2 * _MAX_ID_BYTES
    if events * event_bytes > memory:
        event_bytes = _EVENT_BYTES + 2 * _count_id_bytes(inputs.sources, selection.events) // events
    count = hash_range_count(max(events / PART_EVENTS, events * event_bytes / memory))
    part_of_event: npt.NDArray[np.unsignedinteger]
    part_of_window: npt.NDArray[np.unsignedinteger]
    if count == 1:
        part_of_event = (~selection.events).view(np.uint8)
        part_of_window = (~selection.closed_windows).view(np.uint8)
    else:
        part_of = _choose_parts(inputs, selection, count)
        part_of_event = _assign_parts(inputs.sources, selection.events, part_of, count)
        part_of_window = _assign_parts(inputs.residue, selection.closed_windows, part_of, count)

    for number in sorted(pc.unique(part_of_event[selection.events]).to_pylist()):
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


def _choose_parts(inputs: CloseInput, selection: Selection, count: int) -> _PartOfRows:
    """Divide the selected units into `count` parts with about as many events each."""
    spans = zip(inputs.sources, row_id_spans(inputs.sources), strict=True)
    in_sorted = sum(np.count_nonzero(selection.events[span]) for source, span in spans if source.index)
    if 2 * in_sorted < np.count_nonzero(selection.events):
        return partial(hash_ranges, count=count)

    units = UnitSet(keys_where(inputs.sources, selection.events))
    sizes = np.zeros(len(units), np.int64)
    for _, rows in rows_where(inputs.sources, selection.events, KEY_COLUMNS):
        np.add.at(sizes, units.find(rows)[1], 1)
    by_due_time = np.argsort(DueTimes(units, inputs, inputs.residue, inputs.decided_through).first_ends)
    part_of_unit = np.empty_like(sizes)
    part_of_unit[by_due_time] = (np.cumsum(sizes[by_due_time]) - 1) * count // sizes.sum()

    def part_of(rows: pa.Table) -> Integers:
        indices, unit = units.find(rows)
        part = np.full(len(rows), count)  # a closed window may be of a unit without events
        part[indices] = part_of_unit[unit]
        return part

    return part_of


def _assign_parts(
    sources: Sequence[SegmentReader], is_selected: Booleans, part_of: _PartOfRows, count: int
) -> npt.NDArray[np.unsignedinteger]:
    """Return the part of each selected row. Other rows get the number `count`."""
    part = np.full(len(is_selected), count, np.min_scalar_type(count))
    for row_ids, rows in rows_where(sources, is_selected, KEY_COLUMNS):
        part[row_ids] = part_of(rows)
    return part
