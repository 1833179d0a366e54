"""The files that a later close reads: segments of open events, and the residue of closed windows.

They are written under their final names, since readers find them only through a manifest. Each row has a hash of its
unit ID, by which a close finds the events of a unit among millions in a third of the time of comparing strings.

The format is Arrow IPC, since a close reads few columns of many files. Compared with Parquet, reading takes a third of
the time and writing half, but the files are 50% larger.

A *sorted* segment stores its events by when they are due, in small batches, so that a close reads few of them. It
begins with an *index*: an Arrow file of one batch, with a copy of the `INDEX_COLUMNS`. Arrow finds batches from the end
of a file, so it reads the whole segment as an ordinary file.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import accumulate, pairwise
from math import ceil
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Instant
from contracts.wire.columns import EVENT, TIMESTAMP
from contracts.wire.partitioners import unit_hashes
from sinks.committing.manifest import ResidueRef, SegmentRef
from sinks.formats import version_1
from sinks.formats.arrays import Integers
from sinks.formats.dictionaries import without_unused_entries
from sinks.formats.file_index import flags_with_versions
from sinks.formats.flag_tags import join_tags
from sinks.formats.parquet import BUFFER_BYTES, FileOrigin, coalesce_tables
from sinks.storage import BlockedFile, Storage, StoredFile
from sinks.storage.blocks import BlockReader

UNIT_HASH: Final = pa.field("unit_hash", pa.uint64(), nullable=False)

SEGMENT: Final = EVENT.append(UNIT_HASH)
"""The columns of a segment."""

RESIDUE: Final = pa.schema(
    [
        *(EVENT.field(name) for name in ("flag_key", "unit_id", "variation")),
        pa.field("window_start", TIMESTAMP, nullable=False),
        pa.field("window_end", TIMESTAMP, nullable=False),
        UNIT_HASH,
    ]
)
"""The columns of residue."""

INDEX_COLUMNS: Final = ["kind", "event_time", "flag_key", "unit_id", "variation", "contract_version", "unit_hash"]
"""The columns by which a close selects events."""

type BatchReader = Callable[[Sequence[str]], pa.RecordBatch]
"""Reads the named columns of one batch of a few thousand rows."""


@dataclass(frozen=True)
class SegmentReader:
    """The rows of a segment or of residue, in a file or in memory."""

    batches: Sequence[BatchReader]
    rows: int
    since: Instant = 0
    """No event is before this time."""
    flags: Mapping[str, int] = field(default_factory=dict)
    """The latest time of each flag key, as in the manifest; empty if unknown."""
    index: SegmentReader | None = None
    """The index of a sorted segment."""
    batch_rows: int = 0
    """The rows in each batch but the last; 0 if they differ."""

    def fastest_for(self, columns: Sequence[str]) -> SegmentReader:
        """Return the index if there is one with these columns, and otherwise this reader."""
        return self.index if self.index and set(columns) <= set(INDEX_COLUMNS) else self

    @cached_property
    def bounds(self) -> Sequence[int]:
        """The row at which each batch begins, and the end of the last one."""
        if self.batch_rows:
            return [*range(0, self.rows, self.batch_rows), self.rows]
        # Files do not list the lengths of their batches. Of all columns, this one is the quickest to read.
        return [*accumulate((len(batch(["flag_key"])) for batch in self.batches), initial=0)]

    def tables(self, columns: Sequence[str]) -> Iterator[pa.Table]:
        """Yield some columns of all rows, a batch at a time."""
        for batch in self.batches:
            yield pa.Table.from_batches([batch(columns)])


_BATCH_ROWS: Final = 32_768
"""Rows per batch. Larger batches hardly speed up a full scan, and waste time when a close needs few rows."""

_BATCH_BYTES: Final = 32 * 2**20
"""The size limit of a batch, so that large rows do not increase the memory needed for reading."""

_RANGE_ROWS: Final = 8_192
"""The target batch size when a segment's rows are split by unit hash. Smaller batches have too much overhead."""

_SORTED_BATCH_ROWS: Final = 4_096
"""Rows per batch of a sorted segment. A close reads a batch of most files; smaller batches slow all readers."""

_OPTIONS: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False, emit_dictionary_deltas=True)
"""Writing with lz4 takes 0.4 µs and 80 bytes per event; without compression, 0.2 µs and 440 bytes."""

_SORTED_OPTIONS: Final = pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False, emit_dictionary_deltas=True)
"""zstd takes twice the time of lz4, and 40% less space. Sorted segments stay until their events are decided."""


def in_memory_segment(rows: pa.Table) -> SegmentReader:
    """Return a reader for in-memory rows of `SEGMENT` or `RESIDUE`."""
    return SegmentReader([batch.select for batch in rows.to_batches()], len(rows))


def open_segment(file: StoredFile, source: str | pa.BufferReader | BlockReader) -> SegmentReader:
    """Open a segment or residue file, given its local path, its content or an open file.

    The file stays open for as long as the reader is used. Columns that it lacks are null.
    """
    schema, since = (SEGMENT, file.min_event_time) if isinstance(file, SegmentRef) else (RESIDUE, 0)
    opened = pa.OSFile(source) if isinstance(source, str) else source
    rows = version_1.ParquetRows(opened, schema) if version_1.wrote(file.name) else _ArrowRows(opened)

    def read(number: int, columns: Sequence[str]) -> pa.RecordBatch:
        present = [name for name in columns if name in rows.names]
        batch = rows.read(number, present or ["flag_key"])  # any column gives the number of rows
        if len(present) == len(columns):
            return batch
        arrays = [batch[name] if name in present else pa.nulls(len(batch), schema.field(name).type) for name in columns]
        return pa.RecordBatch.from_arrays(arrays, schema=pa.schema([schema.field(name) for name in columns]))

    batches = [partial(read, number) for number in range(rows.batches)]
    flags = file.flags if isinstance(file, SegmentRef | ResidueRef) else {}
    if not (isinstance(file, SegmentRef) and file.index_size):
        return SegmentReader(batches, file.rows, since, flags)

    open_index = cache(partial(_ArrowRows, opened, file.index_size))  # only a close reads it

    def read_index(columns: Sequence[str]) -> pa.RecordBatch:
        return open_index().read(0, columns).cast(pa.schema([SEGMENT.field(name) for name in columns]))

    index = SegmentReader([read_index], file.rows, batch_rows=file.rows)
    return SegmentReader(batches, file.rows, since, flags, index, file.batch_rows)


class _ArrowRows:
    def __init__(self, file: pa.NativeFile | BlockReader, end: int | None = None) -> None:
        self._file = file
        self._end = end
        with self._raising_causes():
            reader = pa.ipc.open_file(file, footer_offset=end)
        self.names = reader.schema.names
        self.batches = reader.num_record_batches
        self._readers: dict[tuple[str, ...], pa.RecordBatchFileReader] = {}

    def read(self, number: int, columns: Sequence[str]) -> pa.RecordBatch:
        wanted = tuple(columns)
        with self._raising_causes():
            if wanted not in self._readers:
                options = pa.ipc.IpcReadOptions(included_fields=[*map(self.names.index, wanted)], use_threads=False)
                self._readers[wanted] = pa.ipc.open_file(self._file, footer_offset=self._end, options=options)
            return self._readers[wanted].get_batch(number).select(columns)

    @contextmanager
    def _raising_causes(self) -> Iterator[None]:
        """Raise the storage's own error for a failed read, so that callers can tell an outage from a lost file."""
        try:
            yield
        except OSError:
            if isinstance(self._file, BlockReader) and self._file.error:
                raise self._file.error from None
            raise


def with_unit_hashes(rows: pa.Table) -> pa.Table:
    """Append the column `unit_hash`, which segment and residue files store."""
    hashes = [unit_hashes(chunk) for chunk in rows["unit_id"].chunks]
    return rows.append_column(UNIT_HASH, pa.chunked_array(hashes, UNIT_HASH.type))


def hash_range_count(minimum: float) -> int:
    """Round a number of hash ranges up to a power of two, so that ranges of different sizes align."""
    return 1 << min(ceil(minimum) - 1, 2**16 - 1).bit_length()


def hash_ranges(rows: pa.Table, count: int) -> npt.NDArray[np.uint16]:
    """Divide all hashes into `count` equal ranges, and return the range of each row's unit."""
    highest_bits = rows["unit_hash"].to_numpy() >> 32
    return (highest_bits * np.uint64(count) >> 32).astype(np.uint16)  # type: ignore[no-any-return]


def write_segment(
    storage: Storage, pieces: Iterable[pa.Table], origin: FileOrigin, part: int = 0, *, ranges: int = 1
) -> SegmentRef | None:
    """Write the events of all pieces, rows of `SEGMENT`, as a durable segment.

    Returns None, and writes no file, if there are no rows. `part` distinguishes the segments of one checkpoint. Only
    one piece or one batch is in memory at a time.

    Events keep their order. With several `ranges`, each batch has one range of unit hashes, and the order holds only
    within a unit. That costs 0.3 µs per event, but each part of a close then skips the events of all other parts, which
    saves 0.15 µs per event. More ranges than parts only make batches small, which slows all readers.
    """
    divided = (_divide_by_hash(group, ranges) for group in coalesce_tables(pieces, sys.maxsize, _BATCH_BYTES))
    return _write_events(storage, f"{origin.segment_prefix}-{part}.arrow", divided if ranges > 1 else _combine(pieces))


def write_sorted_segment(
    storage: Storage, rows: pa.Table, order: Integers, origin: FileOrigin, part: int
) -> SegmentRef:
    """Write rows of `SEGMENT`, at least one, as a sorted segment. `order` has their indices in the order to store."""
    index = pa.BufferOutputStream()
    keys = without_unused_entries(rows.select(INDEX_COLUMNS).take(order))
    # As a dictionary, the IDs take a third of the space.
    keys = keys.set_column(INDEX_COLUMNS.index("unit_id"), "unit_id", keys["unit_id"].dictionary_encode())
    with pa.ipc.new_file(index, keys.schema, options=_SORTED_OPTIONS) as file:
        file.write_table(keys)
    index_size = index.tell()

    batch_rows = min(_SORTED_BATCH_ROWS, _BATCH_ROWS, ceil(len(rows) * _BATCH_BYTES / rows.nbytes))
    batches = (rows.take(order[first : first + batch_rows]) for first in range(0, len(rows), batch_rows))
    segment = cast(
        "SegmentRef", _write_events(storage, f"{origin.segment_prefix}-{part}.arrow", batches, index.getvalue())
    )
    return segment.model_copy(update={"index_size": index_size, "batch_rows": batch_rows})


def _write_events(
    storage: Storage, name: str, groups: Iterator[pa.Table], index: pa.Buffer | None = None
) -> SegmentRef | None:
    aggregates = [(column, end) for column in ("event_time", "offset") for end in ("min", "max")]
    versioned_flags: set[str | None] = set()

    def note_versions(group: pa.Table) -> pa.Table:
        versioned_flags.update(flags_with_versions(group))
        return group

    keys = ["flag_key", "topic", "origin_generation"]
    written = _write(storage, name, map(note_versions, groups), SEGMENT, keys, aggregates, index)
    if written is None:
        return None

    file, spans = written
    this_generation = spans.filter(spans["origin_generation"].is_null())
    offsets = this_generation.group_by("topic").aggregate([("offset_min", "min"), ("offset_max", "max")])
    return SegmentRef(
        **dict(file),
        min_event_time=pc.min(spans["event_time_min"]).value,
        max_event_time=pc.max(spans["event_time_max"]).value,
        flags=_latest_by_flag(spans, "event_time_max"),
        offsets={topic: (first, last) for topic, first, last in zip(*offsets.to_pydict().values(), strict=True)},
        has_carried=len(this_generation) < len(spans),
        version_tags=join_tags(versioned_flags) or None,
    )


def write_residue(storage: Storage, pieces: Iterable[pa.Table], origin: FileOrigin, part: int = 0) -> ResidueRef | None:
    """Like `write_segment`, but for closed windows: rows of `RESIDUE`."""
    name = f"{origin.segment_prefix}-{part}.residue.arrow"
    written = _write(storage, name, _combine(pieces), RESIDUE, ["flag_key"], [("window_end", "max")])
    if written is None:
        return None

    file, spans = written
    return ResidueRef(**dict(file), flags=_latest_by_flag(spans, "window_end_max"))


def rewrite_state_files[F: (SegmentRef, ResidueRef)](
    storage: Storage,
    files: Iterable[F],
    origin: FileOrigin,
    needs_rewrite: Callable[[F], bool],
    transform: Callable[[pa.Table], pa.Table] = lambda rows: rows,
) -> tuple[F, ...]:
    """Rewrite the selected segment or residue files through `transform`. Return all files that still have rows."""
    next_files: list[Any] = []
    for part, file in enumerate(files):
        if needs_rewrite(file):
            schema, write = (SEGMENT, write_segment) if isinstance(file, SegmentRef) else (RESIDUE, write_residue)
            rows = open_segment(file, storage.partial_source(file)).tables(schema.names)
            written = write(storage, map(transform, rows), origin, part)
            if written is not None and isinstance(file, SegmentRef):
                written = written.model_copy(update={"awaits_close": file.awaits_close})
            next_files.append(written)
        else:
            next_files.append(file)
    return tuple(filter(None, next_files))


def _combine(pieces: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Concatenate small tables into tables of about the size of one Arrow batch."""
    return map(pa.Table.combine_chunks, coalesce_tables(pieces, _BATCH_ROWS, _BATCH_BYTES))


def _divide_by_hash(group: pa.Table, max_ranges: int) -> pa.Table:
    """Return the rows with a chunk for each range of hashes."""
    ranges = hash_ranges(group, hash_range_count(min(max_ranges, len(group) / _RANGE_ROWS)))
    rows = group.take(np.argsort(ranges, kind="stable"))
    bounds = accumulate(np.bincount(ranges), initial=0)
    return pa.concat_tables(rows[first:end] for first, end in pairwise(bounds))


def _write(  # noqa: PLR0913, PLR0917 - what differs between segments and residue
    storage: Storage,
    name: str,
    groups: Iterator[pa.Table],
    schema: pa.Schema,
    keys: list[str],
    aggregates: list[tuple[str, str]],
    index: pa.Buffer | None = None,
) -> tuple[BlockedFile, pa.Table] | None:
    """Write the rows. Return the file and the `aggregates` grouped by `keys`, or None if there are no rows."""
    group = next(groups, None)
    if group is None:
        return None

    rows = 0
    statistics = []
    dictionaries = _first_dictionaries(schema)
    with storage.write(name) as sink, pa.BufferedOutputStream(pa.PythonFile(sink, "w"), BUFFER_BYTES) as buffer:
        buffer.write(index or b"")
        with pa.ipc.new_file(buffer, schema, options=_SORTED_OPTIONS if index else _OPTIONS) as file:
            while group is not None:
                dictionaries = _append(file, group, dictionaries)
                statistics.append(group.group_by(keys, use_threads=False).aggregate(aggregates))
                rows += len(group)
                del group  # frees its memory before the next one is read
                group = next(groups, None)
    written = BlockedFile(**dict(sink.file(name, rows)), block_crcs=tuple(sink.block_crcs))
    return written, pa.concat_tables(statistics).unify_dictionaries()


def _append(file: pa.RecordBatchFileWriter, rows: pa.Table, dictionaries: pa.Table) -> pa.Table:
    """Append rows to an Arrow file, and return the updated `dictionaries`.

    `dictionaries` is a table without rows, which carries the dictionaries that the file has so far.
    """
    # A file's dictionary can only grow, so the rows' dictionary must begin with the file's entries.
    unified = pa.concat_tables([dictionaries, without_unused_entries(rows)]).unify_dictionaries()
    batches = [batch for batch in unified.to_batches(_BATCH_ROWS) if len(batch)]
    for batch in batches:
        file.write_batch(batch)
    # An empty slice would keep all rows in memory.
    return pa.Table.from_batches([batches[-1].take(pa.array([], pa.int64()))])


def _first_dictionaries(schema: pa.Schema) -> pa.Table:
    """Return a table without rows, in which each dictionary has one dummy value.

    Arrow cannot extend an empty dictionary in a file. Without the dummy value, a column that is all null in the first
    batch would start with an empty dictionary.

    Each file needs its own table: `unify_dictionaries` adds the keys of maps to it in place.
    """
    return pa.Table.from_arrays([_empty_array(field.type) for field in schema], schema=schema)


def _empty_array(kind: pa.DataType) -> pa.Array:
    if pa.types.is_dictionary(kind):
        return pa.DictionaryArray.from_arrays(pa.array([], kind.index_type), pa.array([""], kind.value_type))
    if pa.types.is_map(kind):
        return pa.MapArray.from_arrays([0], _empty_array(kind.key_type), _empty_array(kind.item_type), kind)
    return pa.array([], kind)


def _latest_by_flag(rows: pa.Table, time: str) -> dict[str, Instant]:
    """Return the latest time of each flag key."""
    latest = rows.group_by("flag_key", use_threads=False).aggregate([(time, "max")])
    flags = latest["flag_key"].to_pylist()
    times = latest[f"{time}_max"].cast(pa.int64()).to_pylist()
    return dict(sorted(zip(flags, times, strict=True)))
