"""Writes the files of a checkpoint: table files, segments of open events, and the residue of closed windows.

No manifest names them yet. Segments and residue get their final names at once, which are unique to the checkpoint and
its writer; table files go to a staging directory.

A segment is new until a close has read it. If that close decides at most half of its events, the segment stays as it
is: later closes recognise decided events by their time or by the closed window that contains them. Otherwise the
open events are written to another segment.

Checkpoints write segments quickly, in the order of arrival. Once there are enough of these, a close sorts their open
events by due time. A sorted segment is compressed more, closes read little of it, and it stays until it expires.
`segment_plans` says which files are merged, sorted or dropped. At each of these steps, a large flag gets its own files.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from itertools import chain, count
from math import ceil
from typing import Final, Literal

import numpy as np
import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.errors import EvidenceError
from pipeline.join.close import CloseResult, close
from pipeline.join.due_times import DueTimes
from pipeline.join.open_events import CloseInput, count_rows, row_id_spans, rows_where
from pipeline.join.parts import PART_EVENTS
from pipeline.join.unit_keys import UnitSet, keys_where
from pipeline.write.gaps import with_compacted_records
from pipeline.write.partition_buffer import PartitionBuffer
from pipeline.write.segment_plans import (
    ReadSegment,
    divide_by_flags,
    drop_expired,
    has_needed_rows,
    in_groups,
    is_worth_sorting,
    merge_plan,
    small_to_merge,
    sort_plan,
)
from sinks.committing.contract_store import ContractStore
from sinks.committing.first_windows import first_windows_of, merge_first_windows
from sinks.committing.manifest import (
    Close,
    ContractUse,
    FileRef,
    Horizon,
    Manifest,
    ResidueRef,
    SegmentRef,
    merge_ranges,
)
from sinks.formats.arrays import Booleans, build_table
from sinks.formats.parquet import FileOrigin, coalesce_tables
from sinks.formats.positions import as_ranges
from sinks.formats.segments import (
    RESIDUE,
    SEGMENT,
    BatchReader,
    SegmentReader,
    in_memory_segment,
    open_segment,
    with_unit_hashes,
    write_residue,
    write_segment,
    write_sorted_segment,
)
from sinks.formats.table_writer import TableWriter
from sinks.formats.tables import REFUSED, UNIT_EVENTS
from sinks.maintenance.rewriting import count_by_fate, record_removal
from sinks.storage import BlockedFile, Storage, parallel_map

type _WriteFile[F] = Callable[..., F | None]
"""`write_segment` or `write_residue`."""

MaintenanceStep = Literal["merge", "archive", "retention", "compaction"]
"""The steps that may fail without delaying any record."""

type FailureHandler = Callable[[MaintenanceStep, int], AbstractContextManager[None]]
"""Returns a context manager for a step and a partition. If it suppresses an error, the step is retried later."""

_SORTED_ROWS: Final = 200_000
_SORTED_BYTES: Final = 128 * 2**20
"""The limits of a sorted segment, whose events are in memory while it is written."""

_CHUNK_ROWS: Final = 8_000
_CHUNK_BYTES: Final = 4 * 2**20
"""Batches in memory are combined up to this size, because reading a batch has a fixed cost."""

_WAITING_BYTES: Final = 24 * 2**20
_WAITING_SHARE: Final = 0.04
"""Limits on the output rows that a close buffers in order to write fewer, larger table files.

One limit is in bytes, and the other is a share of the close's memory.
"""


class ClosePostponed(EvidenceError):
    """A close was abandoned for a more urgent checkpoint. Nothing of it is committed."""


class StagedCheckpoint:
    """The files of one checkpoint: what `unsaved` adds to `base`."""

    def __init__(  # noqa: PLR0913, PLR0917 - what a checkpoint has, one argument each
        self,
        storage: Storage,
        contracts: ContractStore,
        base: Manifest,
        unsaved: PartitionBuffer,
        stamp: FileOrigin,
        tolerated: FailureHandler,
        must_postpone: Callable[[], bool],
    ) -> None:
        """Write nothing yet. A close raises ClosePostponed as soon as `must_postpone` returns True."""
        self.dead_letters: Iterable[pa.Table] = ()
        """The close's dead letters, as rows of `pipeline.join.close.DEAD_LETTERS`, read lazily."""
        self.facts: list[pa.Table] = []
        """Flag key, marks and record counts of each fact."""
        self._storage = storage
        self._stamp = stamp
        self._base = base
        self._unsaved = unsaved
        self._tolerated = tolerated
        self._must_postpone = must_postpone

        self._segments = [*base.segments]
        self._residue = [*base.residue]
        self._files: list[FileRef] = []
        self._close: Close | None = None
        self._totals = Counter(base.totals)
        self._parts = defaultdict[object, Iterator[int]](count)
        """For each kind of file, a counter that numbers the files of this checkpoint."""

        unsorted_events = sum(segment.rows for segment in base.segments if not segment.index_size)
        expected_events = unsorted_events + unsaved.rows + unsaved.unread
        # Group each segment's rows by unit hash, with one group for each part into which a later close will be split.
        self._write_segment = partial(write_segment, ranges=ceil(expected_events / PART_EVENTS))

        self._contracts = contracts
        self._uses = dict(base.contracts)
        self._horizons = dict(base.horizons)
        self._first_windows = base.first_windows
        for version, offsets in unsaved.versions.items():
            self._note_use(version, offsets)

    def write_events(self) -> None:
        """Write the new events as a segment, for a later close."""
        sources = [*map(in_memory_segment, _as_tables(self._unsaved.events))]
        for rows in _rows_of_each_file(sources, SEGMENT):
            self._segments += self._write_file(self._write_segment, rows)

    def write_close(
        self, watermark: Instant, allowed_lateness: Duration, memory: int, *, everything: bool, now: Instant
    ) -> None:
        """Close the windows up to the watermark. Write the decided rows in parts, then the events that stay open."""
        base = self._base
        new, loaded = self._load_small([segment for segment in base.segments if base.is_new(segment)], memory)
        old = [segment for segment in base.segments if not base.is_new(segment)]
        inputs = CloseInput(
            partition=base.partition,
            checkpoint=self._stamp.seq,
            # Imports come in any order of time, so only what was decided for their own flag makes their events late.
            closed_through=None if base.is_local else base.closed_through,
            watermark=watermark if base.closed_through is None else max(watermark, base.closed_through),
            allowed_lateness=allowed_lateness,
            horizons=self._horizons,
            contracts={version: self._contracts.load(version) for version in sorted(self._uses)},
            old=self._open_sources(old),
            new=[*self._open_sources(new), *map(in_memory_segment, _as_tables([*loaded, *self._unsaved.events]))],
            residue=self._open_sources(base.residue),
            everything=everything,
            strict_through=base.strict_through,
            generation=base.generation,
            now=now,
        )

        self._residue = []  # `_write` adds the windows that close now; older windows are added at the end
        tables = TableWriter(self._storage, self._stamp, min(round(memory * _WAITING_SHARE), _WAITING_BYTES))
        closed = close(inputs, partial(self._write, tables), memory)
        self._files += tables.finish()
        self._horizons = dict(closed.horizons)
        self.dead_letters = closed.dead_letters
        self._close = Close(
            seq=self._stamp.seq,
            closed_through=inputs.watermark,
            allowed_lateness=inputs.allowed_lateness,
            allowed_earliness=inputs.allowed_earliness,
            everything=inputs.everything,
            next_offsets=self._unsaved.next_offsets,
        )

        self._keep_open_events(inputs, closed, [*old, *new], memory)
        self._residue += self._prune_and_merge(base.residue, RESIDUE, "window_end", closed.past_windows, write_residue)
        self._must_postpone = lambda: False  # its dead letters are read and sent next, and must not be sent twice

    def write_records(self) -> None:
        """Write the records that need no close: refused records, and events that name a unit but no flag."""
        origin = {"generation": self._base.generation, "partition": self._base.partition}
        refused = [record._asdict() | origin for record in self._unsaved.refused]
        tables = TableWriter(self._storage, self._stamp, max_buffered_bytes=0)
        self._write(tables, "refused", pa.Table.from_pylist(refused, schema=REFUSED))
        for events in _as_tables(self._unsaved.unit_events):
            self._write(tables, "unit_events", build_table(events, origin, UNIT_EVENTS))
        self._files += tables.finish()

    def manifest(self, now: Instant) -> Manifest:
        """Return the manifest that names all that was written, created at `now`."""
        base = self._base
        unsaved = self._unsaved
        new_close = self._close
        for first, end in chain.from_iterable(unsaved.undelivered.values()):
            self._totals["undelivered"] += end - first

        topics = {}
        for kind, topic in base.topics.items():
            next_offset = unsaved.next_offsets[topic.name]
            changes = {
                "next_offset": next_offset,
                "closed_offset": topic.closed_offset if new_close is None else next_offset,
                "last_record": unsaved.last_records.get(topic.name),
                "undelivered": merge_ranges([*topic.undelivered, *unsaved.undelivered.get(topic.name, ())]),
            }
            topics[kind] = topic.model_copy(update=changes)

        closed_through = base.closed_through if new_close is None else new_close.closed_through
        watermarks = [time for time in (base.watermark, unsaved.watermark, closed_through) if time is not None]
        manifest = base.successor(
            self._stamp.writer,
            now,
            retire=base.state_file_names() - {file.name for file in (*self._segments, *self._residue)},
            topics=topics,
            watermark=max(watermarks, default=None),
            idle_from=now + unsaved.idle_in,
            last_copy_time=max(unsaved.last_copy_time or 0, base.last_copy_time or 0) or None,
            closed_at=now if new_close else base.closed_at or now,
            closed_through=closed_through,
            closes=base.closes if new_close is None else (*base.closes, new_close),
            segments=tuple(self._segments),
            residue=tuple(self._residue),
            files=(*base.files_as_published(), *self._files),
            contracts=self._uses,
            first_windows=self._first_windows,
            horizons=self._horizons,
            gaps=with_compacted_records(base, unsaved, now),
            totals={fate: number for fate, number in sorted(self._totals.items()) if number},
        )

        for rule, by_topic in unsaved.suppressed.items():
            offsets = {topic: as_ranges(np.sort(of_topic)) for topic, of_topic in by_topic.items()}
            manifest = record_removal(manifest, rule, {"open": sum(map(len, by_topic.values()))}, offsets)
        return manifest

    def _load_small(self, new: Sequence[SegmentRef], memory: int) -> tuple[list[SegmentRef], list[pa.RecordBatch]]:
        """Read the small new segments if they are due to be merged. Return the other segments, and the events.

        The close then treats these events like unsaved events. That saves 6 ms per file.
        """
        small = small_to_merge(new)
        batches = []
        size = 0
        for read in chain.from_iterable(source.batches for source in self._open_sources(small)):
            batches.append(read(SEGMENT.names))
            size += batches[-1].get_total_buffer_size()
            if size > _memory_for_events(memory) // 2:  # combining them makes a copy
                return [*new], []
        return [segment for segment in new if segment not in small], batches

    def _keep_open_events(
        self, inputs: CloseInput, closed: CloseResult, files: Sequence[SegmentRef], memory: int
    ) -> None:
        """Keep the segments that later closes need, and move the other segments' open events to new segments."""
        is_open = ~closed.is_decided
        past = closed.past_events
        spans = row_id_spans(inputs.sources)
        in_memory = spans[len(files) :]
        segments = [
            ReadSegment(file, span, int(np.count_nonzero(is_open[span])))
            for file, span in zip(files, spans, strict=False)
            if has_needed_rows(file, past)
        ]

        self._segments = []
        with self._tolerated("merge", self._base.partition):
            if unsorted := sort_plan(segments, int(np.count_nonzero(closed.is_decided)), self._unsaved.unread):
                self._segments = self._sort(inputs, _within(is_open, [each.span for each in unsorted]), past, memory)
                segments = [segment for segment in segments if segment not in unsorted]

        retained = []
        rewritten = []
        for file, span, open_rows in segments:
            # If at least half of the events are open, skipping the decided events costs less than rewriting the
            # segment. But some late exposures must be dropped, or they would open a window in a later close.
            if self._base.is_new(file) and (2 * open_rows < file.rows or closed.must_drop[span].any()):
                rewritten.append(span)
            else:
                retained.append(file.model_copy(update={"awaits_close": False}))

        self._segments += self._prune_and_merge(retained, SEGMENT, "event_time", past, self._write_segment)
        for is_in_group in divide_by_flags(inputs.sources, _within(is_open, [*rewritten, *in_memory])):
            for rows in in_groups(rows_where(inputs.sources, is_in_group, SEGMENT.names)):
                self._segments += self._write_file(self._write_segment, rows)

    def _sort(self, inputs: CloseInput, is_wanted: Booleans, past: Mapping[str, int], memory: int) -> list[SegmentRef]:
        """Write the wanted events as sorted segments, without those that have expired according to `past`."""
        residue = [*inputs.residue, *self._open_sources(self._residue)]
        due_times = DueTimes(UnitSet(keys_where(inputs.sources, is_wanted)), inputs, residue, past.__getitem__)
        max_bytes = _memory_for_events(memory)

        segments = []
        for is_in_group in divide_by_flags(inputs.sources, is_wanted):
            batches = rows_where(inputs.sources, is_in_group, SEGMENT.names)
            needed = (drop_expired(rows, "event_time", past) for _, rows in batches)
            if not is_worth_sorting(int(np.count_nonzero(is_in_group))):
                segments += self._write_file(self._write_segment, needed)
                continue

            for rows in map(pa.Table.combine_chunks, coalesce_tables(needed, _SORTED_ROWS, max_bytes)):
                part = next(self._parts[self._write_segment])
                segments.append(write_sorted_segment(self._storage, rows, due_times.order(rows), self._stamp, part))
                del rows  # frees their memory before the next rows are read
        return segments

    def _note_use(self, version: str, validated: Mapping[str, tuple[int, int]]) -> None:
        """Record the offset ranges that a contract version has validated, and update its flag's longest window."""
        contract = self._contracts.load(version)
        horizon = self._horizons.get(contract.flag_key, Horizon(longest_window=0))
        longest = max(horizon.longest_window, contract.window_us)
        self._horizons[contract.flag_key] = horizon.model_copy(update={"longest_window": longest})

        offsets = dict(self._uses[version].offsets) if version in self._uses else {}
        for topic, (first, last) in validated.items():
            earliest = offsets[topic][0] if topic in offsets else first
            offsets[topic] = (earliest, last)
        self._uses[version] = ContractUse(flag_key=contract.flag_key, offsets=offsets)

    def _write(self, tables: TableWriter, table: str, rows: pa.Table) -> None:
        """Write rows of a table, and count them."""
        tables.add(table, rows)
        self._totals.update(count_by_fate(table, rows))
        if table == "facts":
            windows = with_unit_hashes(rows.select(RESIDUE.names[:-1])).cast(RESIDUE)
            for windows_of_file in _rows_of_each_file([in_memory_segment(windows)], RESIDUE):
                self._residue += self._write_file(write_residue, windows_of_file)
            self.facts.append(rows.select(["flag_key", "flags", "exposures", "outcomes", "guardrails"]))
            self._first_windows = merge_first_windows([self._first_windows, first_windows_of(rows)])

    def _write_file[F: (SegmentRef, ResidueRef)](self, write: _WriteFile[F], rows: Iterable[pa.Table]) -> list[F]:
        """Write rows as a segment or as residue; return the file, or nothing if there are no rows."""
        file = write(self._storage, rows, self._stamp, next(self._parts[write]))
        return [] if file is None else [file]

    def _prune_and_merge[F: (SegmentRef, ResidueRef)](
        self, files: Iterable[F], schema: pa.Schema, time: str, past: Mapping[str, int], write: _WriteFile[F]
    ) -> list[F]:
        """Drop expired segment or residue files, and merge small files.

        `past` has a cutoff time for each flag. A row has expired if its column `time` is at or before that cutoff.
        """
        retained, groups = merge_plan(files, past)
        for group in groups:
            files_of_group = group
            with self._tolerated("merge", self._base.partition):
                merged = []
                for batches in _rows_of_each_file(self._open_sources(group), schema):
                    merged += self._write_file(write, (drop_expired(rows, time, past) for rows in batches))
                files_of_group = merged
            retained += files_of_group
        return retained

    def _open_sources(self, files: Sequence[BlockedFile]) -> list[SegmentReader]:
        sources = map(open_segment, files, parallel_map(self._storage.partial_source, files), strict=True)
        return [
            replace(source, batches=[partial(self._read_batch, read) for read in source.batches]) for source in sources
        ]

    def _read_batch(self, read: BatchReader, columns: Sequence[str]) -> pa.RecordBatch:
        if self._must_postpone():
            raise ClosePostponed("an urgent checkpoint comes first")
        return read(columns)


def _rows_of_each_file(sources: Sequence[SegmentReader], schema: pa.Schema) -> Iterator[Iterator[pa.Table]]:
    """Yield the batches of each group of flags, lazily. Together they are all rows of the sources."""
    for is_in_group in divide_by_flags(sources, np.ones(count_rows(sources), np.bool_)):
        yield (rows for _, rows in rows_where(sources, is_in_group, schema.names))


def _memory_for_events(memory: int) -> int:
    """Return how many bytes of whole events a close with this memory limit may hold. Sorting copies them once."""
    return min(_SORTED_BYTES, memory // 4)


def _within(mask: Booleans, spans: Iterable[slice]) -> Booleans:
    """Return a copy of the mask that is false outside of the spans."""
    result = np.zeros_like(mask)
    for span in spans:
        result[span] = mask[span]
    return result


def _as_tables(events: Sequence[pa.RecordBatch]) -> list[pa.Table]:
    """Return a list with one table of all events, or an empty list. Only small batches are copied."""
    batches = (pa.Table.from_batches([batch]) for batch in events)
    chunks = [group.combine_chunks() for group in coalesce_tables(batches, _CHUNK_ROWS, _CHUNK_BYTES)]
    return [pa.concat_tables(chunks).unify_dictionaries()] if chunks else []
