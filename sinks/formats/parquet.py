"""Writes Parquet files, and checks them when they are read.

The options save a third of the CPU time and a tenth of the size of pyarrow's defaults: 0.54 µs and 21 bytes a fact
instead of 0.93 µs and 25. Statistics only for columns that queries filter by save the most, then plain encoding of
columns that hardly repeat, then deltas for times and offsets.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.columns import plain_type
from sinks.committing.manifest import SCHEMA_VERSION, Range, staging
from sinks.formats.arrays import Coded, is_first
from sinks.storage import Sink, Storage, StoredFile

ROW_GROUP_ROWS: Final = 122_880
"""DuckDB's default: one of its threads reads a row group at a time, and a filter can skip it."""

_FEWEST_GROUP_ROWS: Final = 4_000
"""For a row group of one kind of event. With fewer, its metadata takes longer to read than it saves."""

_RETURNS: Final = 4
"""Rows per unit from which a dictionary makes files smaller, and reading them a fifth faster."""

BUFFER_BYTES: Final = 2**20
"""Pages are collected before they are written: each write takes the GIL from other threads."""

UNREPEATED: Final = frozenset(
    {"value", "trace_id", "event_id", "checksum", "values.key_value.value", "metrics.key_value.value"}
)
"""Leaf columns that a dictionary does not shrink."""

FILTERED: Final = frozenset(
    {
        *("flag_key", "experiment_key", "variation", "contract_version", "kind", "event", "reason"),
        *("window_start", "window_end", "event_time", "record_time"),
        *("topic", "partition", "offset"),
    }
)
"""Columns that queries filter by: their row groups have the least and the greatest value."""


@dataclass(frozen=True, slots=True)
class Stamp:
    """The checkpoint that writes a file; it is in the file's name and metadata."""

    lake_id: str
    partition: int
    seq: int
    writer: str
    """Unique for each attempt to write a checkpoint, since a file name is written once."""
    pipeline_version: str
    offsets: Mapping[str, Range]
    """By topic: the offsets that this checkpoint read, half-open."""

    @property
    def file(self) -> str:
        """The name, without directory and extension, that all its table files have."""
        return f"p{self.partition:05d}-{self.seq:012d}-{self.writer}"

    @property
    def staging(self) -> str:
        """The prefix of its staged files."""
        return staging(self.partition, self.seq, self.writer)

    @property
    def segment(self) -> str:
        """How the names of its segments and residue begin."""
        return f"segments/p{self.partition:05d}/{self.seq:012d}-{self.writer}"

    def metadata(self) -> dict[str, str]:
        """Return the key-value metadata that all its files carry."""
        return {
            "evidence.lake_id": self.lake_id,
            "evidence.partition": str(self.partition),
            "evidence.seq": str(self.seq),
            "evidence.writer": self.writer,
            "evidence.offsets": json.dumps({topic: list(each) for topic, each in sorted(self.offsets.items())}),
            "evidence.pipeline_version": self.pipeline_version,
            "evidence.schema_version": str(SCHEMA_VERSION),
        }


def write_pieces(sink: Sink, pieces: Iterable[pa.Table], schema: pa.Schema, stamp: Stamp) -> int:
    """Write a Parquet file of exactly this schema, which may be larger than memory; return the number of its rows."""
    waiting = iter(pieces)
    first = next(waiting, schema.empty_table())
    count = 0
    with (
        pa.BufferedOutputStream(pa.PythonFile(sink, "w"), BUFFER_BYTES) as buffer,
        pq.ParquetWriter(buffer, schema, **_options(first)) as writer,
    ):
        writer.add_key_value_metadata(stamp.metadata())
        for rows in chain([first], waiting):
            for start, end in pairwise(_group_limits(rows)):
                writer.write_table(rows[start:end], row_group_size=ROW_GROUP_ROWS)
            count += len(rows)
    return count


def gathered(pieces: Iterable[pa.Table], rows: int, size: int) -> Iterator[pa.Table]:
    """Put small pieces together, up to so many rows and bytes; none of what is yielded is empty."""
    waiting: list[pa.Table] = []
    free_rows, free_size = rows, size
    for piece in pieces:
        more = piece.nbytes
        if waiting and (piece.num_rows > free_rows or more > free_size):
            yield pa.concat_tables(waiting).unify_dictionaries()
            waiting, free_rows, free_size = [], rows, size
        if piece.num_rows:
            waiting.append(piece)
            free_rows, free_size = free_rows - piece.num_rows, free_size - more
    if waiting:
        yield pa.concat_tables(waiting).unify_dictionaries()


def write_parquet(storage: Storage, name: str, rows: pa.Table, schema: pa.Schema, stamp: Stamp) -> StoredFile:
    """Write the rows, in their order, as one durable Parquet file of exactly this schema.

    Texts may be dictionary-encoded, which halves the time. `ValueError` if the rows do not have this schema;
    `StorageUnavailable` if the storage cannot take the file. Either way nothing remains of it.
    """
    rows = _fitted(rows, schema)
    with storage.write(name) as sink:
        write_pieces(sink, [rows], rows.schema, stamp)
    return sink.file(name, len(rows))


def _fitted(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return the rows with this schema, texts dictionary-encoded or not; `ValueError` if they do not have it."""
    if rows.column_names != schema.names:
        raise ValueError(f"rows have the columns {rows.column_names}, not {schema.names}")
    for field, column in zip(schema, rows.columns, strict=True):
        if field.type not in (column.type, plain_type(column.type)):
            raise ValueError(f"column {field.name} is {column.type}, not {field.type}")
        if not field.nullable and column.null_count:
            raise ValueError(f"column {field.name} has {column.null_count} nulls")
    fields = [field.with_type(column.type) for field, column in zip(schema, rows.columns, strict=True)]
    return rows.cast(pa.schema(fields))


def read_parquet(storage: Storage, file: StoredFile) -> pa.Table:
    """Return the rows of the file; `FileNotFoundError` or `DamagedFile` if it is not as written."""
    return pq.ParquetFile(storage.source(file)).read()


def writer_partition(name: str) -> int:
    """Return the partition that wrote a table file; in a later generation, another one may own the file."""
    return int(name.rpartition("/p")[2].partition("-")[0])


def stamp_in_place_of(files: Mapping[str, str], stamp: Stamp) -> Stamp:
    """Return the stamp of a table file that takes the place of others: their newest checkpoint, and all their offsets.

    `files` has the source of each, by its name.
    """
    offsets = dict[str, Range]()
    for source in files.values():
        metadata = pq.read_schema(source).metadata or {}
        for topic, (first, following) in json.loads(metadata.get(b"evidence.offsets", b"{}")).items():
            known = offsets.get(topic, (first, following))
            offsets[topic] = (min(known[0], first), max(known[1], following))
    return replace(
        stamp,
        partition=writer_partition(next(iter(files))),
        seq=max(int(name.rsplit("-", 2)[1]) for name in files),
        offsets=offsets,
    )


def _group_limits(rows: pa.Table) -> list[int]:
    """Return where row groups begin, and the end of the last one.

    A group ends with a long run of one kind of event, so that a query of another kind skips it.
    """
    if "kind" not in rows.column_names:
        return [0, len(rows)]
    starts = np.flatnonzero(is_first(Coded.of(rows["kind"]).codes))
    ends = starts[1:][np.diff(starts) >= _FEWEST_GROUP_ROWS]
    return [0, *ends[ends <= len(rows) - _FEWEST_GROUP_ROWS].tolist(), len(rows)]


def _unrepeated(rows: pa.Table) -> frozenset[str]:
    """Return the leaf columns that a dictionary does not shrink. It does shrink the IDs of units that return."""
    ids = rows["unit_id"] if "unit_id" in rows.column_names else None
    do_return = ids is not None and len(ids) >= _RETURNS * len(pc.unique(ids))
    return UNREPEATED if do_return else UNREPEATED | {"unit_id"}


def _options(first_rows: pa.Table) -> dict[str, Any]:
    leaves = [(field, leaf) for field in first_rows.schema for leaf in _leaves(field)]
    unrepeated = _unrepeated(first_rows)
    deltas = {leaf for field, leaf in leaves if pa.types.is_timestamp(field.type) or field.name == "offset"}
    return {
        "compression": "zstd",
        "compression_level": 1,
        "write_batch_size": 8_192,  # rows: a tenth less time than with the default, 1,024
        "use_dictionary": [leaf for _, leaf in leaves if leaf not in unrepeated and leaf not in deltas],
        "column_encoding": dict.fromkeys(deltas, "DELTA_BINARY_PACKED"),
        "write_statistics": [leaf for field, leaf in leaves if field.name in FILTERED],
        "store_schema": False,  # Parquet's own types say all; Arrow's copy is 3 KB a file
    }


def _leaves(field: pa.Field) -> list[str]:
    """Return the paths of the field's leaf columns, as Parquet names them; tables nest no deeper."""
    if pa.types.is_map(field.type):
        return [f"{field.name}.key_value.key", f"{field.name}.key_value.value"]
    return [f"{field.name}.list.element" if pa.types.is_list(field.type) else field.name]
