"""The open events of a partition: what a close is given, how it reads them, and which of them it may decide.

Few of the open events can be decided at any close, so it reads little of most of them. A row ID stands for each event.
Columns are read once they are needed, of the rows that need them.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.errors import OutOfMemory
from contracts.flags import ALLOWED_EARLINESS
from contracts.times import LATEST
from sinks.formats.arrays import Booleans, Coded, Integers, times
from sinks.formats.parquet import gathered
from sinks.formats.segments import RESIDUE, SEGMENT, Source

if TYPE_CHECKING:
    from contracts.flags import Contract
    from sinks.committing.manifest import Horizon

RowIds: TypeAlias = npt.NDArray[np.int64]
"""Rows of several sources: `PER_SOURCE` times the source's number, plus `_BATCH` times the batch's, plus the row's.

One integer for each, so that a close can sort, compare and keep millions of them as an array.
"""

_BATCH: Final = 2**24
"""More than the rows of any batch."""

PER_SOURCE: Final = _BATCH * 2**20
"""More than the row IDs of any source."""

END_OF_TIME: Final = 2**62
"""µs; still far from an overflow when a window is added to it."""


@dataclass(frozen=True, slots=True)
class CloseInput:
    """The open events of a partition, and up to when to decide them. Times are µs since the epoch, durations µs."""

    partition: int
    checkpoint: int
    """The number of the checkpoint that publishes the facts."""
    closed_through: int | None
    """The watermark of the last close."""
    watermark: int
    allowed_lateness: int
    horizons: Mapping[str, "Horizon"]
    """Of every flag."""
    contracts: Mapping[str, "Contract"]
    """Every version that the events name; none of their windows is longer than the horizon's."""
    old: Sequence[Source]
    """The events that earlier closes left undecided, and some that they decided."""
    new: Sequence[Source]
    """All events since the last close."""
    residue: Sequence[Source]
    """The windows that earlier closes closed, for as long as an event may need them."""
    everything: bool = False
    """Whether the input is complete, so that all windows close."""
    allowed_earliness: int = ALLOWED_EARLINESS
    strict_through: int = 0
    """Only windows that end later take early events; see `Manifest.strict_through`."""
    generation: int = 1

    @property
    def sources(self) -> Sequence[Source]:
        """All sources of events, in the order by which row IDs number them."""
        return [*self.old, *self.new]

    @property
    def passed(self) -> int:
        """The watermark less the allowed lateness: windows that end by then close."""
        return self.watermark - self.allowed_lateness

    @property
    def due_through(self) -> int:
        """The end of the last window that closes now."""
        return END_OF_TIME if self.everything else self.passed

    def is_new(self, row_ids: RowIds | int) -> Booleans:
        """Return which events no close has judged yet."""
        return np.greater_equal(row_ids, len(self.old) * PER_SOURCE)

    def longest_window(self, flag: str) -> int:
        """Return the longest window that the flag has had."""
        return self.horizons[flag].longest_window

    def decided_through(self, flag: str) -> int:
        """Return the time up to which the flag's old events are decided."""
        return self.horizons[flag].decided_through

    def late_through(self, flag: str) -> int:
        """Return the time up to which the flag's new outcomes and guardrails are late.

        Exposures are late up to `allowed_earliness` after it. Otherwise one could still open a window for an outcome
        that was decided without it.
        """
        passed = (self.closed_through or 0) - self.allowed_lateness
        # A longer window in a new contract must not make times undecided again.
        return max(self.decided_through(flag), passed - self.longest_window(flag) - self.allowed_earliness)


# ── Rows by ID ────────────────────────────────────────────────────────────────────────────────────────────────────────


def _batches(
    sources: Sequence[Source], columns: Sequence[str], through: int = LATEST
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yield some columns of all rows, a batch at a time, each with the ID of its first row.

    Leaves out sources whose events are all after the time `through`, in µs.
    """
    for number, source in enumerate(sources):
        for place, batch in enumerate(source.batches if source.since <= through else ()):
            yield number * PER_SOURCE + place * _BATCH, batch(columns)


def all_row_ids(sources: Sequence[Source]) -> RowIds:
    """Return the IDs of all rows."""
    # Of all columns this one takes the fewest bytes; only the number of its rows counts.
    row_ids = np.empty(sum(source.rows for source in sources), np.int64)
    filled = 0
    for first, rows in _batches(sources, ["flag_key"]):
        row_ids[filled : filled + len(rows)] = np.arange(first, first + len(rows))
        filled += len(rows)
    return row_ids


def in_source(row_ids: RowIds, number: int) -> RowIds:
    """Return those of these ascending row IDs that are in one of the sources."""
    return row_ids[slice(*np.searchsorted(row_ids, (number * PER_SOURCE, (number + 1) * PER_SOURCE)))]


def pieces_at(
    sources: Sequence[Source], row_ids: RowIds, columns: Sequence[str], size: int
) -> Iterator[tuple[slice, pa.Table]]:
    """Yield the rows with these ascending IDs, about `size` bytes at a time, and which of the IDs they have."""
    first = 0
    for rows in gathered(_picked(sources, row_ids, columns), len(row_ids), size):
        yield slice(first, first + len(rows)), rows
        first += len(rows)


def rows_at(sources: Sequence[Source], row_ids: RowIds, columns: Sequence[str]) -> pa.Table:
    """Return some columns, of few bytes each, of the rows with these ascending IDs."""
    schema = {field.name: field for field in (*RESIDUE, *SEGMENT)}
    empty = pa.schema([schema[name] for name in columns]).empty_table()
    return pa.concat_tables([empty, *_picked(sources, row_ids, columns)]).unify_dictionaries()


def _picked(sources: Sequence[Source], row_ids: RowIds, columns: Sequence[str]) -> Iterator[pa.Table]:
    first = 0
    while first < len(row_ids):
        place = int(row_ids[first]) // _BATCH
        end = int(np.searchsorted(row_ids, (place + 1) * _BATCH))
        source, batch = divmod(place, PER_SOURCE // _BATCH)
        rows = sources[source].batches[batch](columns)
        if end - first < len(rows):
            rows = rows.take(pa.array(row_ids[first:end] % _BATCH))
        yield pa.Table.from_batches([rows])
        first = end


# ── The units that a close may decide ─────────────────────────────────────────────────────────────────────────────────

_MANY: Final = 10
"""Where more than one event in so many is due, taking all events costs less than selecting those of due units."""


def units_to_decide(given: CloseInput) -> tuple[RowIds, pa.Table]:
    """Return all events of the units of which something may be decided, and the closed windows of these units.

    Such a unit has an event that is late, closes its window or expires now, or a new event and closed windows.
    """
    due = _due_events(given)
    if len(due) * _MANY >= sum(source.rows for source in given.sources):
        return all_row_ids(given.sources), rows_at(given.residue, all_row_ids(given.residue), RESIDUE.names)
    # A new event may belong to a closed window, and then it is late, however recent it is.
    arrived = _hashes_at(given.new, all_row_ids(given.new))
    returned = _hashes_at(given.residue, _of_units(given.residue, arrived))
    units = np.concatenate([_hashes_at(given.sources, due), returned])
    # All events of these units, also those that are not due: each may decide what becomes of another.
    return _of_units(given.sources, units), rows_at(given.residue, _of_units(given.residue, units), RESIDUE.names)


def _due_events(given: CloseInput) -> RowIds:
    """Return the events that are late, expire now, or may close a window; time alone tells, so few columns are read."""
    shortest: dict[str, int] = {}
    for contract in given.contracts.values():
        shortest[contract.flag_key] = min(contract.window_us, shortest.get(contract.flag_key, contract.window_us))
    # The window of an exposure can only end by now if the shortest one does. An outcome expires later than that.
    through = {
        flag: max(given.late_through(flag) + given.allowed_earliness, given.due_through - shortest.get(flag, 0))
        for flag in given.horizons
    }
    found = [np.empty(0, np.int64)]
    for first, events in _batches(given.sources, ["flag_key", "event_time"], max(through.values(), default=0)):
        flag, time = Coded.of(events["flag_key"]), times(events["event_time"])
        # Old segments still have decided events, which cost less to skip than to write the others again.
        is_open = given.is_new(first) | (time > flag.numbers(given.decided_through))
        found.append(np.flatnonzero((time <= flag.numbers(through.__getitem__)) & is_open) + first)
    return np.concatenate(found)


def _hashes_at(sources: Sequence[Source], row_ids: RowIds) -> npt.NDArray[np.uint64]:
    return rows_at(sources, row_ids, ["unit_hash"])["unit_hash"].to_numpy()  # type: ignore[no-any-return]


def _of_units(sources: Sequence[Source], hashes: npt.NDArray[np.uint64]) -> RowIds:
    """Return all rows whose units have these hashes, and seldom others."""
    # Most rows are of other units. A table of bits excludes them in a fraction of the time that `is_in` takes.
    is_likely = np.zeros(2**20, np.bool_)  # by the highest bits: small enough for a processor's cache
    is_likely[hashes >> 44] = True
    row_ids, found = [np.empty(0, np.int64)], [np.empty(0, np.uint64)]
    for first, rows in _batches(sources, ["unit_hash"]):
        theirs = rows["unit_hash"].to_numpy()
        likely = np.flatnonzero(is_likely[theirs >> 44])
        row_ids.append(likely + first)
        found.append(theirs[likely])
    is_among = pc.is_in(pa.array(np.concatenate(found)), pa.array(hashes)).to_numpy(zero_copy_only=False)
    return np.concatenate(row_ids)[is_among]  # type: ignore[no-any-return]


# ── Parts that fit into memory ────────────────────────────────────────────────────────────────────────────────────────

_EVENT_BYTES: Final = 450
"""Taken by each event of a part, beside the texts of its IDs."""

_PRIME: Final = 99_991


def parts(given: CloseInput, row_ids: RowIds, memory: int, free: Callable[[], int]) -> Iterator[Integers]:
    """Divide these events into parts that fit into `memory` bytes, and yield their indices; no unit is divided.

    Raises OutOfMemory before a part that takes more than that and more than `free()` bytes.
    """
    # Units differ in the length of their IDs, so that is measured; the rest of an event always takes about the same.
    texts = 0
    part = np.empty(len(row_ids), np.uint32)
    for some, rows in pieces_at(given.sources, row_ids, ["unit_id", "event_id", "unit_hash"], size=0):
        texts += rows["unit_id"].nbytes + rows["event_id"].nbytes
        # By hash modulo a prime, since the hashes of all units of a partition agree in some bits.
        part[some] = rows["unit_hash"].to_numpy() % _PRIME

    size = _EVENT_BYTES + 2 * texts // max(len(row_ids), 1)
    part %= min(len(row_ids) * size // memory + 1, _PRIME)
    for number in pc.unique(part).sort().to_pylist():
        mine = np.flatnonzero(part == number)
        if len(mine) * size > max(memory, free()):
            raise OutOfMemory(
                f"partition {given.partition}: to close a unit with up to {len(mine):,} events takes "
                f"{len(mine) * size / 1e9:.1f} GB, {free() / 1e9:.1f} GB are free; give the worker more memory"
            )
        yield mine


def free_memory(machine: Path = Path("/proc/meminfo"), container: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the bytes that can still be allocated: of the machine, or of the container if that has fewer.

    Without these files, as on systems other than Linux, there is no bound.
    """
    free = sys.maxsize
    with suppress(OSError):
        fields = dict(line.split(":", 1) for line in machine.read_text().splitlines())
        free = int(fields["MemAvailable"].split()[0]) * 1024
    with suppress(OSError, ValueError):  # "max" if the container has no bound of its own
        most = int((container / "memory.max").read_text())
        cache = dict(line.split() for line in (container / "memory.stat").read_text().splitlines())["inactive_file"]
        free = min(free, most - int((container / "memory.current").read_text()) + int(cache))
    return free
