"""Small manifests, stamps and table rows with default values."""

from collections.abc import Mapping
from typing import Any, Final

import pyarrow as pa

from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from sinks.committing.manifest import FileRef, Manifest, SegmentRef, TopicState
from sinks.formats.parquet import FileOrigin, read_parquet
from sinks.formats.segments import SEGMENT, with_unit_hashes, write_segment
from sinks.formats.table_writer import TableWriter
from sinks.formats.tables import TABLES
from sinks.storage import Storage
from tests.support.lake.memory_storage import MemoryStorage

HOUR: Final = 3_600_000_000
DAY: Final = 24 * HOUR
NOON: Final = 1_780_833_600_000_000  # 2026-06-07T12:00:00Z


def topic(name: str = "exposures", **fields: Any) -> TopicState:
    values = {"topic_id": f"id of {name}", "partitions": 12, "first_offset": 0, "next_offset": 100, "closed_offset": 0}
    return TopicState(name=name, **{**values, **fields})


def manifest(seq: int = 1, **fields: Any) -> Manifest:
    values: dict[str, Any] = {
        "lake_id": "lake",
        "partition": 3,
        "pipeline_version": "0.1.0",
        "group": "evidence",
        "writer": "a",
        "committed_at": NOON,
        "topics": {"exposure": topic()},
    }
    return Manifest(seq=seq, **{**values, **fields})


def stamp(seq: int = 1, **fields: Any) -> FileOrigin:
    values: dict[str, Any] = {
        "lake_id": "lake",
        "partition": 3,
        "writer": "a",
        "pipeline_version": "0.1.0",
        "offsets": {"exposures": (0, 100)},
    }
    return FileOrigin(seq=seq, **{**values, **fields})


def table(name: str, *rows: Mapping[str, Any]) -> pa.Table:
    """Return rows of a table of the lake; missing columns get a default value of their type."""
    return rows_of(TABLES[name], *rows)


def events(*rows: Mapping[str, Any]) -> pa.Table:
    """Return rows of a segment."""
    return with_unit_hashes(rows_of(plain_schema(EVENT), *rows)).cast(SEGMENT)


def segment_of(storage: Storage, events: pa.Table, stamp: FileOrigin) -> SegmentRef:
    """Write the events as a segment."""
    segment = write_segment(storage, [events], stamp)
    assert segment is not None
    return segment


def rows_of(schema: pa.Schema, *rows: Mapping[str, Any]) -> pa.Table:
    some = {field.name: None if field.nullable else _some(field.type) for field in schema}
    if unknown := {name for row in rows for name in row} - some.keys():
        raise ValueError(f"no such columns: {unknown}")
    columns = [pa.array([{**some, **row}[field.name] for row in rows], field.type) for field in schema]
    return pa.table(columns, schema=schema)


def _some(kind: pa.DataType) -> object:
    values: dict[pa.DataType, object] = {
        pa.string(): "a",
        pa.binary(): b"{}",
        pa.bool_(): False,
        pa.int32(): 3,
        pa.int64(): 0,
        pa.uint64(): 0,
        TIMESTAMP: NOON,
    }
    return values.get(kind, [])


def as_staged(storage: MemoryStorage, file: FileRef) -> pa.Table:
    return read_parquet(storage, file.model_copy(update={"name": file.staged}))


def stage_rows(storage: Storage, name: str, rows: pa.Table, origin: FileOrigin) -> list[FileRef]:
    """Stage the rows of a table as a checkpoint does, and return the file of each day, oldest first."""
    writer = TableWriter(storage, origin, max_buffered_bytes=2**30)
    writer.add(name, rows)
    return writer.finish()


def rewrite_steps(name: str) -> tuple[str, ...]:
    """Return the steps that a `PartitionRewriter` of this name must report to `on_step`."""
    return tuple(f"{name} {step}" for step in ("stage", "commit", "publish", "prune"))
