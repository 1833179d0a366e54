"""The segments of a snapshot as one Arrow data set, which DuckDB reads when a query needs open events.

It relies on DuckDB's calling `scanner(columns=, filter=).to_reader()` on a data set, also on one of a subclass.
"""

from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from contracts.columns import EVENT
from sinks.committing.manifest import SegmentRef
from sinks.formats.segments import Batch, stored
from sinks.query.snapshot import Snapshot, missing_error
from sinks.storage import Storage, parallel

_COMPRESSED: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)

_AT_A_TIME: Final = 16  # files that are fetched from a bucket


def _as_list(field: pa.Field) -> pa.Field:
    """Return a map as a list of entries: DuckDB looks for repeated keys in each map, which takes 0.6 µs an entry."""
    kind = field.type
    return field.with_type(pa.list_(pa.struct([kind.key_field, kind.item_field]))) if pa.types.is_map(kind) else field


_SCHEMA: Final = pa.schema([pa.field("partition", pa.int32()), *map(_as_list, EVENT)])


class OpenSegments(ds.InMemoryDataset):  # type: ignore[misc]
    """The rows of a snapshot's segments, with their partition. Some may be of other flags.

    A batch is read when the query asks for it. Arrow's own data sets read ahead, however slowly a query takes rows.
    """

    def __init__(self, storage: Storage, snapshot: Snapshot) -> None:
        super().__init__(_SCHEMA.empty_table())
        self._storage = storage
        self._segments = snapshot.segments
        self._extracts = _extract_flag(storage, snapshot)

    def scanner(self, columns: Sequence[str] | None, filter: pc.Expression | None) -> SimpleNamespace:  # noqa: A002
        """Return what has a reader of these columns and rows."""
        schema = pa.schema(map(_SCHEMA.field, columns or _SCHEMA.names))
        if filter is None:
            batches = self._read(schema)
        else:
            batches = (batch.filter(filter).select(schema.names) for batch in self._read(_SCHEMA))
        return SimpleNamespace(to_reader=lambda: pa.RecordBatchReader.from_batches(schema, batches))

    def _read(self, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        names = [name for name in schema.names if name != "partition"] or ["offset"]
        for partition, read in self._batches():
            rows = read(names)
            rows = rows.append_column("partition", pa.repeat(pa.scalar(partition, pa.int32()), len(rows)))
            yield pa.RecordBatch.from_arrays([rows[field.name].view(field.type) for field in schema], schema=schema)

    def _batches(self) -> Iterator[tuple[int, Batch]]:
        for first in range(0, len(self._segments), _AT_A_TIME):
            some = self._segments[first : first + _AT_A_TIME]
            places = parallel(self._place, (segment for _, segment in some))
            for (manifest, segment), place in zip(some, places, strict=True):
                yield from ((manifest.partition, read) for read in stored(segment, place).batches)

    def _place(self, segment: SegmentRef) -> str | pa.BufferReader:
        extract = self._extracts.get(segment.name)
        return self._storage.source(segment) if extract is None else pa.BufferReader(extract)


def _extract_flag(storage: Storage, snapshot: Snapshot) -> dict[str, pa.Buffer | None]:
    """Return by name what `_extract` gives for the segments that the snapshot's flag shares with other flags."""
    if snapshot.flag is None:
        return {}
    shared = [segment for _, segment in snapshot.segments if len(segment.flags) > 1]
    try:
        paths = parallel(storage.source, shared)
    except FileNotFoundError:
        raise missing_error(storage, [segment.name for segment in shared]) from None
    return {segment.name: _extract(segment, path, snapshot.flag) for segment, path in zip(shared, paths, strict=True)}


def _extract(segment: SegmentRef, path: str, flag: str) -> pa.Buffer | None:
    """Return a flag's rows of a segment as a file in memory, or None if they are over a quarter of it.

    Every query would otherwise decompress the events of all flags again.
    """
    batches = stored(segment, path).batches
    masks = [pc.is_in(read(["flag_key"])["flag_key"], pa.array([flag])) for read in batches]
    if 4 * sum(mask.true_count for mask in masks) > segment.rows:
        return None

    pieces = [read(EVENT.names).filter(mask) for read, mask in zip(batches, masks, strict=True) if mask.true_count]
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_file(buffer, EVENT, options=_COMPRESSED) as file:
        file.write_table(pa.Table.from_batches(pieces, EVENT).unify_dictionaries().combine_chunks())
    return buffer.getvalue()
