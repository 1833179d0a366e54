"""The open events of a partition: what a close is given, and how it reads them.

A close can decide only a few of the open events, so it refers to events by row ID. It reads a column only when it needs
it, and only for the rows in question.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Final

import numpy as np
import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.flags import ALLOWED_EARLINESS
from contracts.times import MAX_TIME
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, to_microseconds
from sinks.formats.parquet import coalesce_tables
from sinks.formats.segments import RESIDUE, SEGMENT, SegmentReader

if TYPE_CHECKING:
    from contracts.flags import Contract
    from sinks.committing.manifest import Horizon

type RowIds = Integers
"""Row numbers that start at 0 and run through several segments, as if these were one table."""

TIMING_COLUMNS: Final = ["kind", "event_time", "flag_key", "contract_version"]
"""The columns that say when an event may be due."""

END_OF_TIME: Final = 2**62
"""A time after all events, in µs. Adding a window's length to it does not overflow."""

type TimeOfFlag = Callable[[str], int]
"""Returns a time in µs for a flag key."""


@dataclass(frozen=True, slots=True)
class CloseInput:
    """The open events of a partition, and up to when to decide them."""

    partition: int
    checkpoint: int
    """The number of the checkpoint that publishes the facts."""
    closed_through: Instant | None
    """The watermark of the last close; None if only the flags' horizons make events late."""
    watermark: Instant
    allowed_lateness: Duration
    horizons: Mapping[str, Horizon]
    """By flag key: the flag's longest fact window, and the time up to which its events are decided."""
    contracts: Mapping[str, Contract]
    """Every contract version that the events refer to. No version's window exceeds its flag's `longest_window`."""
    old: Sequence[SegmentReader]
    """The segments that an earlier close has read. Besides open events, they may still contain decided events."""
    new: Sequence[SegmentReader]
    """All events since the last close."""
    residue: Sequence[SegmentReader]
    """The windows that earlier closes closed, for as long as an event may need them."""
    everything: bool = False
    """Whether the input is complete, so that all windows close."""
    allowed_earliness: Duration = ALLOWED_EARLINESS
    strict_through: Instant = 0
    """Only windows that end after this time accept events from just before their start.

    See `Manifest.strict_through`.
    """
    generation: int = 1
    now: Instant | None = None
    """The processing time, which only dates the rows of dead letters."""

    @property
    def sources(self) -> Sequence[SegmentReader]:
        """All segments, old and new, in the order by which row IDs number their events."""
        return [*self.old, *self.new]

    @property
    def lateness_cutoff(self) -> Instant:
        """The watermark less the allowed lateness: windows that end by then close."""
        return self.watermark - self.allowed_lateness

    @property
    def due_through(self) -> Instant:
        """The end of the last window that closes now."""
        return END_OF_TIME if self.everything else self.lateness_cutoff

    @property
    def first_new(self) -> int:
        """The row ID of the first event that no close has judged yet."""
        return count_rows(self.old)

    def longest_window(self, flag: str) -> Duration:
        """Return the longest window that the flag has had."""
        return self.horizons[flag].longest_window

    def decided_through(self, flag: str) -> Instant:
        """Return the event time up to which earlier closes have decided the flag's events."""
        return self.horizons[flag].decided_through

    def late_through(self, flag: str) -> Instant:
        """Return the time up to which the flag's new outcomes and guardrails are late.

        Exposures are late up to `allowed_earliness` after this time. Otherwise an exposure could still open a window
        for an outcome that is already decided.
        """
        passed = (self.closed_through or 0) - self.allowed_lateness
        # Never return less than the time that is already decided, even if a new contract has lengthened the window.
        return max(self.decided_through(flag), passed - self.longest_window(flag) - self.allowed_earliness)

    def scan_undecided(
        self, columns: Sequence[str], through: TimeOfFlag = lambda _: MAX_TIME
    ) -> Iterator[tuple[slice, pa.RecordBatch]]:
        """Like `scan` for all sources, but skip the flags of old segments that earlier closes have decided."""
        yield from scan(self.old, columns, after=self.decided_through, through=through)
        first_new = self.first_new
        for span, rows in scan(self.new, columns, through=through):
            yield slice(first_new + span.start, first_new + span.stop), rows


def own_window_ends(events: pa.Table | pa.RecordBatch, contracts: Mapping[str, Contract]) -> Integers:
    """Return for each event when its window would end, if the event opened one. `contracts` are by version."""
    version = DictionaryColumn.encode(events["contract_version"])
    return to_microseconds(events["event_time"]) + version.map_to_integers(lambda name: contracts[name].window_us)


# ── Rows by ID ────────────────────────────────────────────────────────────────────────────────────────────────────────


def count_rows(sources: Sequence[SegmentReader]) -> int:
    return sum(source.rows for source in sources)


def row_id_spans(sources: Sequence[SegmentReader]) -> list[slice]:
    """Return the range of row IDs of each segment."""
    bounds = accumulate((source.rows for source in sources), initial=0)
    return [slice(first, end) for first, end in pairwise(bounds)]


def scan(
    sources: Sequence[SegmentReader],
    columns: Sequence[str],
    *,
    after: TimeOfFlag = lambda _: -END_OF_TIME,
    through: TimeOfFlag = lambda _: MAX_TIME,
) -> Iterator[tuple[slice, pa.RecordBatch]]:
    """Yield the given columns of all rows, a batch at a time, with the batch's row IDs.

    Skips a file if no flag can have rows in it whose times are in `(after, through]`.
    """
    for source, span in zip(sources, row_id_spans(sources), strict=True):
        may_match = [source.since <= through(flag) for flag, latest in source.flags.items() if latest > after(flag)]
        if source.flags and not any(may_match):
            continue
        first = span.start
        for read in source.fastest_for(columns).batches:
            rows = read(columns)
            yield slice(first, first + len(rows)), rows
            first += len(rows)


def rows_where(
    sources: Sequence[SegmentReader], is_wanted: Booleans, columns: Sequence[str]
) -> Iterator[tuple[RowIds, pa.Table]]:
    """Yield some columns of the wanted rows, a batch at a time, each with its row IDs."""
    for source, span in zip(sources, row_id_spans(sources), strict=True):
        for indices, rows in _read(source, np.flatnonzero(is_wanted[span]), columns):
            yield span.start + indices, rows


def pieces_at(
    sources: Sequence[SegmentReader], row_ids: RowIds, columns: Sequence[str], size: int
) -> Iterator[tuple[slice, pa.Table]]:
    """Yield the rows with these ascending IDs in pieces of about `size` bytes, each with its slice of `row_ids`."""
    first = 0
    for rows in coalesce_tables(_read_by_id(sources, row_ids, columns), len(row_ids), size):
        yield slice(first, first + len(rows)), rows
        first += len(rows)


def rows_at(sources: Sequence[SegmentReader], row_ids: RowIds, columns: Sequence[str]) -> pa.Table:
    """Return the rows with these ascending IDs as one table. Use it only for small columns."""
    schema = {field.name: field for field in (*RESIDUE, *SEGMENT)}
    empty = pa.schema([schema[name] for name in columns]).empty_table()
    return pa.concat_tables([empty, *_read_by_id(sources, row_ids, columns)]).unify_dictionaries()


def _read_by_id(sources: Sequence[SegmentReader], row_ids: RowIds, columns: Sequence[str]) -> Iterator[pa.Table]:
    for source, span in zip(sources, row_id_spans(sources), strict=True):
        for _, rows in _read(source, _between(row_ids, span.start, span.stop) - span.start, columns):
            yield rows


def _read(source: SegmentReader, indices: Integers, columns: Sequence[str]) -> Iterator[tuple[Integers, pa.Table]]:
    """Yield the indices and rows of a segment at these ascending indices. Skips batches without such rows."""
    if not len(indices):
        return
    source = source.fastest_for(columns)
    cuts = indices.searchsorted(source.bounds)
    for number in np.flatnonzero(np.diff(cuts)).tolist():
        in_batch = indices[cuts[number] : cuts[number + 1]]
        rows = source.batches[number](columns)
        if len(in_batch) < len(rows):
            rows = rows.take(pa.array(in_batch - source.bounds[number]))
        yield in_batch, pa.Table.from_batches([rows])


def _between(ascending: Integers, first: int, end: int) -> Integers:
    return ascending[ascending.searchsorted(first) : ascending.searchsorted(end)]
