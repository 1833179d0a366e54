"""Reads the rows of a snapshot's segments, in the schema that queries use."""

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from contracts.wire.columns import EVENT
from sinks.committing.manifest import Manifest, SegmentRef
from sinks.formats.segments import SegmentReader, open_segment
from sinks.snapshot import LakeSnapshot, missing_error
from sinks.storage import Storage, parallel_map
from unit_metrics.lake.batches import combine_batches
from unit_metrics.lake.pieces import identify_files

_COMPRESSED: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)

_MAX_HELD_FILES: Final = 64
_MAX_HELD_BYTES: Final = 64 * 2**20
"""Limits on the segments that are downloaded together. The cache cannot evict them until they are read."""

_MAX_SMALL_BYTES: Final = 256 * 2**10
_RAW_COLUMNS: Final = {"value", "key", "headers"}


def _as_list(field: pa.Field) -> pa.Field:
    """Change the type of a map field to a list of key-value pairs.

    Lists are faster, because DuckDB checks each map for repeated keys, which takes 0.6 µs per key.
    """
    kind = field.type
    return field.with_type(pa.list_(pa.struct([kind.key_field, kind.item_field]))) if pa.types.is_map(kind) else field


_MAPS: Final = {field.name for field in EVENT if pa.types.is_map(field.type)}

_ORIGINS: Final = {"generation": "origin_generation", "record_partition": "origin_partition"}
"""The columns that say where a record was read.

Each name maps to the stored column that has this value for records of earlier generations.
"""

COLUMNS: Final = pa.schema(
    [
        pa.field("partition", pa.int32()),
        *(_as_list(field) for field in EVENT if field.name not in _ORIGINS.values()),
        *(pa.field(name, pa.int32()) for name in _ORIGINS),
    ]
)


@dataclass(frozen=True, slots=True)
class QueryableSegment:
    """A segment of a partition, with its rows."""

    file: SegmentRef
    source: SegmentReader
    generation: int
    partition: int

    @property
    def name(self) -> str:
        return self.file.name

    @property
    def identity(self) -> object:
        return identify_files([self.file])

    @property
    def origin(self) -> tuple[int, int] | None:
        """The generation and partition in which all rows were read; None if rows differ in them."""
        return None if self.file.has_carried else (self.generation, self.partition)

    def read(self, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield batches with the named `COLUMNS`."""
        constants = {"partition": self.partition, "record_partition": self.partition, "generation": self.generation}
        origins = {name: origin for name, origin in _ORIGINS.items() if self.file.has_carried and name in names}
        in_file = [*(name for name in names if name not in constants), *origins.values()] or ["offset"]
        schema = pa.schema(map(COLUMNS.field, names or ["partition"]))

        def column(rows: pa.RecordBatch, field: pa.Field) -> pa.Array:
            if field.name in _MAPS:
                return rows[field.name].view(field.type)
            if field.name not in constants:
                return rows[field.name]
            value = pa.scalar(constants[field.name], field.type)
            return rows[origins[field.name]].fill_null(value) if field.name in origins else pa.repeat(value, len(rows))

        fields = [*schema]
        for read_batch in self.source.batches:
            rows = read_batch(in_file)
            yield pa.RecordBatch.from_arrays([column(rows, field) for field in fields], schema=schema)


class SmallSegments:
    """The rows of many small segments, which are read once and then kept in memory.

    Live traffic leaves up to ten small files per partition. Opening a file costs more than reading its rows, and a
    readout scans the open events about ten times.
    """

    name: Final = "small segments"
    origin: Final = None

    def __init__(self, open_segments: Callable[[], Iterator[QueryableSegment]], identity: object) -> None:
        self.identity = identity
        self._open_segments = open_segments
        self._lock = threading.Lock()
        self._batches: list[pa.RecordBatch] = []

    def read(self, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield batches with the named `COLUMNS`."""
        if _RAW_COLUMNS.intersection(names):  # too large to keep, and rarely read
            batches = self._combine(names)
        else:
            with self._lock:
                self._batches = self._batches or [*self._combine(sorted({*COLUMNS.names} - _RAW_COLUMNS))]
            batches = iter(self._batches)
        for batch in batches:
            yield batch.select(names or ["partition"])

    def _combine(self, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        return combine_batches(batch for segment in self._open_segments() for batch in segment.read(names))


class SegmentRows:
    """The rows of a snapshot's segments. Some rows may belong to other flags."""

    def __init__(self, storage: Storage, snapshot: LakeSnapshot) -> None:
        self._open = partial(_open_segments, storage, snapshot.generation, _extract_flag(storage, snapshot))
        small = [(manifest, file) for manifest, file in snapshot.segments if file.size <= _MAX_SMALL_BYTES]
        self._small = (
            [SmallSegments(partial(self._open, small), identify_files(file for _, file in small))] if small else []
        )
        self._large = [(manifest, file) for manifest, file in snapshot.segments if file.size > _MAX_SMALL_BYTES]

    def __len__(self) -> int:
        """Return how many items `segments` yields."""
        return len(self._small) + len(self._large)

    def read(self, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield batches with the named `COLUMNS`."""
        for segment in self.segments():
            yield from segment.read(names)

    def segments(self) -> Iterator[QueryableSegment | SmallSegments]:
        yield from self._small
        yield from self._open(self._large)


def _open_segments(
    storage: Storage,
    generation: int,
    extracts: dict[str, pa.Buffer | None],
    listed: Sequence[tuple[Manifest, SegmentRef]],
) -> Iterator[QueryableSegment]:
    """Yield the segments; each file is open while its segment is used."""

    def locate(segment: SegmentRef) -> str | pa.BufferReader:
        extract = extracts.get(segment.name)
        return storage.source(segment) if extract is None else pa.BufferReader(extract)

    sources = _fetch_ahead(locate, [file for _, file in listed])
    for (manifest, file), source in zip(listed, sources, strict=True):
        yield QueryableSegment(file, open_segment(file, source), generation, manifest.partition)


def _fetch_ahead[T](fetch: Callable[[SegmentRef], T], segments: Sequence[SegmentRef]) -> Iterator[T]:
    """Yield what `fetch` returns for each segment. It is called for a few segments at a time, in parallel."""
    group: list[SegmentRef] = []
    for segment in segments:
        group.append(segment)
        if len(group) == _MAX_HELD_FILES or sum(file.size for file in group) >= _MAX_HELD_BYTES:
            yield from parallel_map(fetch, group)
            group = []
    yield from parallel_map(fetch, group)


def _extract_flag(storage: Storage, snapshot: LakeSnapshot) -> dict[str, pa.Buffer | None]:
    """Extract the flag's rows from each large segment that also has other flags. The keys are the segments' names."""
    if snapshot.flag is None:
        return {}
    shared = [segment for _, segment in snapshot.segments if len(segment.flags) > 1 and segment.size > _MAX_SMALL_BYTES]
    paths = _fetch_ahead(storage.source, shared)
    try:
        return {file.name: _extract(file, path, snapshot.flag) for file, path in zip(shared, paths, strict=True)}
    except FileNotFoundError:
        raise missing_error(storage, [segment.name for segment in shared]) from None


def _extract(segment: SegmentRef, path: str, flag: str) -> pa.Buffer | None:
    """Return a flag's rows of a segment as a file in memory, or None if they are over a quarter of it.

    Every query would otherwise decompress the events of all flags again.
    """
    batches = open_segment(segment, path).batches
    masks = [pc.is_in(read(["flag_key"])["flag_key"], pa.array([flag])) for read in batches]
    if 4 * sum(mask.true_count for mask in masks) > segment.rows:
        return None

    pieces = [read(EVENT.names).filter(mask) for read, mask in zip(batches, masks, strict=True) if mask.true_count]
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_file(buffer, EVENT, options=_COMPRESSED) as file:
        file.write_table(pa.Table.from_batches(pieces, EVENT).unify_dictionaries().combine_chunks())
    return buffer.getvalue()
