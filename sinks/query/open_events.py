"""The segments of a snapshot as one Arrow data set, which DuckDB reads when a query needs open events.

It relies on DuckDB's calling `scanner(columns=, filter=).to_reader()` on a data set, also on one of a subclass.
"""

from collections.abc import Sequence
from itertools import accumulate, groupby
from types import SimpleNamespace
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
from pyarrow.fs import FileSystem, FSSpecHandler, LocalFileSystem, PyFileSystem, SubTreeFileSystem

from contracts.columns import EVENT, utf8
from sinks.committing.manifest import SegmentRef
from sinks.formats import version_1
from sinks.formats.segments import stored
from sinks.query.snapshot import Snapshot, missing_error
from sinks.storage import Storage, is_bucket, parallel

_COMPRESSED: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)


_ROWS_AHEAD: Final = 500_000


class _Segments(ds.FileSystemDataset):  # type: ignore[misc]
    """Reads one part after another. Arrow would decode all files at once, however slowly a query takes their rows."""

    parts: Sequence[ds.Dataset]

    def scanner(self, **options: Any) -> Any:  # noqa: ANN401 - those of Arrow
        if len(self.parts) <= 1:
            return super().scanner(**options)
        batches = (batch for part in self.parts for batch in part.to_batches(**options))
        reader = pa.RecordBatchReader.from_batches(self.parts[0].scanner(**options).projected_schema, batches)
        return SimpleNamespace(to_reader=lambda: reader)  # a real scanner would read ahead again


def segments_dataset(place: str, storage: Storage, snapshot: Snapshot) -> ds.Dataset:
    """Return the rows of the snapshot's segments, with their partition. Some may be of other flags."""
    file_system = _file_system(place, storage, snapshot)
    arrow = ds.IpcFileFormat()
    paths = _fetch_shared(storage, snapshot)

    fragments = []
    for manifest, segment in snapshot.segments:
        constants = ds.field("partition") == manifest.partition
        if snapshot.flag and segment.name in paths and (own := _extract(segment, paths[segment.name], snapshot.flag)):
            fragments.append(arrow.make_fragment(own, partition_expression=constants))
        else:
            file_format = ds.ParquetFileFormat() if version_1.wrote(segment.name) else arrow
            fragments.append(file_format.make_fragment(segment.name, file_system, constants))

    # As texts, since DuckDB would read the dictionary of the first file for all others.
    schema = pa.schema([pa.field("partition", pa.int32()), *map(_as_list, utf8(EVENT))])
    dataset = _Segments(fragments, schema, arrow, file_system)
    rows_so_far = accumulate(segment.rows for _, segment in snapshot.segments)
    parts = groupby(zip(fragments, rows_so_far, strict=True), key=lambda pair: pair[1] // _ROWS_AHEAD)
    dataset.parts = [ds.FileSystemDataset([each for each, _ in part], schema, arrow, file_system) for _, part in parts]
    return dataset


def _fetch_shared(storage: Storage, snapshot: Snapshot) -> dict[str, str]:
    """Return the local paths of the segments that the snapshot's flag shares with other flags, by name."""
    if snapshot.flag is None:
        return {}
    shared = {segment.name: segment for _, segment in snapshot.segments if len(segment.flags) > 1}
    try:
        return dict(zip(shared, parallel(storage.source, shared.values()), strict=True))
    except FileNotFoundError:
        raise missing_error(storage, [*shared]) from None


def _extract(segment: SegmentRef, path: str, flag: str) -> pa.Buffer | None:
    """Return a flag's rows of a segment as a file in memory, or None if they are over a quarter of it.

    Every query would otherwise decompress the events of all flags again.
    """
    batches = stored(segment, path).batches
    masks = [pc.is_in(read(["flag_key"])["flag_key"], pa.array([flag])) for read in batches]
    if 4 * sum(mask.true_count for mask in masks) > segment.rows:
        return None

    schema = utf8(EVENT)
    pieces = [read(EVENT.names).filter(mask) for read, mask in zip(batches, masks, strict=True) if mask.true_count]
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_file(buffer, schema, options=_COMPRESSED) as file:
        file.write_table(pa.Table.from_batches([piece.cast(schema) for piece in pieces], schema).combine_chunks())
    return buffer.getvalue()


def _file_system(place: str, storage: Storage, snapshot: Snapshot) -> FileSystem:
    if not is_bucket(place):
        return SubTreeFileSystem(place, LocalFileSystem())
    from sinks.storage.bucket_files import FetchedFiles  # noqa: PLC0415 - an extra

    return PyFileSystem(FSSpecHandler(FetchedFiles(storage, (segment for _, segment in snapshot.segments))))


def _as_list(field: pa.Field) -> pa.Field:
    """Return a map as a list of entries: DuckDB looks for repeated keys in each map, which takes 0.6 µs an entry."""
    kind = field.type
    return field.with_type(pa.list_(pa.struct([kind.key_field, kind.item_field]))) if pa.types.is_map(kind) else field
