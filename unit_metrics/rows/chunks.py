"""Divides the events of a slice into chunks of whole units, so that memory does not grow with their number.

Units are independent, so each chunk is reduced on its own. Small chunks also stay in the processor's cache.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import cached_property
from itertools import pairwise
from mmap import ACCESS_READ, mmap
from tempfile import TemporaryFile
from typing import IO, Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration
from sinks.formats.arrays import Booleans, Integers, filter_array
from sinks.formats.parquet import BUFFER_BYTES
from unit_metrics.kernel.arrays import is_set
from unit_metrics.kernel.duplicates import Copies
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.rows.unit_slice import UnitSlice

CALLS_PER_CHUNK: Final = 150_000
"""Larger chunks do not fit into the CPU cache, and smaller chunks are no faster."""

_TEXT_BITS: Final = 8 * 32


class UnitChunks:
    """Divides rows into the chunks of a slice by their column `unit`, which is a hash. Close it after use.

    Add all rows, and then iterate over the chunks. Several chunks are kept in a scratch file.
    """

    def __init__(self, schema: pa.Schema, units: UnitSlice) -> None:
        self._schema = schema
        self._units = units
        self._count = len(units.chunks)
        self._only_chunk: list[pa.RecordBatch] = []
        self._scratch = ExitStack()

    @property
    def size(self) -> int:
        """The bytes in the scratch file."""
        return self._buffer.tell() if self._count > 1 else 0

    def add(self, batch: pa.RecordBatch) -> None:
        if self._count == 1:
            self._only_chunk.append(batch)
            return
        for piece in _divide(batch, self._units):
            self._writer.write_batch(piece)

    def __iter__(self) -> Iterator[pa.Table]:
        if self._count == 1:
            yield pa.Table.from_batches(self._only_chunk, self._schema).combine_chunks()
            return

        self._writer.close()
        self._buffer.flush()
        self._file.flush()
        yield from map(self._read, range(self._count))

    def close(self) -> None:
        self._scratch.close()

    def _read(self, number: int) -> pa.Table:
        mapped = mmap(self._file.fileno(), 0, access=ACCESS_READ)  # unmapped once no rows refer to it
        pieces = pa.ipc.open_file(pa.py_buffer(mapped))
        batch_numbers = range(number, pieces.num_record_batches, self._count)
        return pa.Table.from_batches(map(pieces.get_batch, batch_numbers), self._schema).combine_chunks()

    @cached_property
    def _file(self) -> IO[bytes]:
        return self._scratch.enter_context(TemporaryFile())

    @cached_property
    def _buffer(self) -> pa.BufferedOutputStream:
        """Arrow writes each column of each piece separately, and each write to the file takes the GIL."""
        return self._scratch.enter_context(pa.BufferedOutputStream(pa.PythonFile(self._file, "w"), BUFFER_BYTES))

    @cached_property
    def _writer(self) -> pa.RecordBatchFileWriter:
        return pa.ipc.new_file(self._buffer, self._schema)


def estimate_bytes(schema: pa.Schema, row_count: int) -> int:
    """Return about how many bytes some rows take in a scratch file."""
    row_bits = sum(kind.bit_width if pa.types.is_primitive(kind) else _TEXT_BITS for kind in schema.types)
    return row_count * row_bits // 8


def has_unit(rows: pa.Table, units: Integers) -> Booleans:
    """Return which calls, readings or entries are of these units, given their hashes."""
    return is_set(pc.is_in(rows["unit"], pa.array(units.view(np.uint64))))


def with_columns(rows: pa.Table, **columns: npt.NDArray[Any]) -> pa.Table:
    """Return rows with other values in some of their columns."""
    return pa.table({name: columns.get(name, rows[name]) for name in rows.column_names})


def as_dropped(rows: pa.RecordBatch) -> pa.RecordBatch:
    return rows.set_column(rows.column_names.index("is_dropped"), "is_dropped", pa.array(np.ones(len(rows), bool)))


def as_copies(rows: pa.Table) -> Copies:
    """Return the columns of calls or readings that say which copy counts."""
    event = rows["copy"].to_numpy()
    time = rows["time"].to_numpy()
    if "named" not in rows.column_names:
        return Copies.without_versions(event, time, rows["bytes"].to_numpy())

    version, checksum, position = (rows[name].to_numpy() for name in ("version", "checksum", "position"))
    return Copies(event, version, time, checksum, position, has_flag=rows["named"].to_numpy() != ANY_VARIATION)


def mark_duplicates(rows: pa.Table, within: Duration) -> Booleans:
    """Return which calls or readings are duplicates. Rows with `is_dropped` are, and have no effect on other rows."""
    is_duplicate = is_set(rows["is_dropped"]).copy()
    is_undecided = ~is_duplicate
    undecided = Copies._make(filter_array(column, is_undecided) for column in as_copies(rows))
    is_duplicate[is_undecided] = undecided.find_duplicates(within)
    return is_duplicate


def _divide(batch: pa.RecordBatch, units: UnitSlice) -> list[pa.RecordBatch]:
    """Split a batch into a batch for each chunk of a slice."""
    numbers = units.chunk_of(batch["unit"].to_numpy()).astype(np.min_scalar_type(units.chunk_count))
    order = np.argsort(numbers, kind="stable")
    ordered = pc.take(batch, order, boundscheck=False)
    starts = np.searchsorted(numbers, np.array(units.chunks, numbers.dtype), sorter=order)
    return [ordered[start:end] for start, end in pairwise([*starts, len(batch)])]
