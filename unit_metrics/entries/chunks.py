"""Divides the events of a slice into chunks of whole units, so that memory does not grow with their number.

Units are independent, so each chunk is reduced on its own. Small chunks also stay in the processor's cache.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property
from itertools import pairwise
from mmap import ACCESS_READ, mmap
from tempfile import TemporaryFile
from typing import IO, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration
from sinks.formats.arrays import Booleans
from sinks.formats.parquet import BUFFER_BYTES
from unit_metrics.entries.unit_slice import UnitSlice
from unit_metrics.kernel.arrays import is_set
from unit_metrics.kernel.duplicates import find_duplicates

CALLS_PER_CHUNK: Final = 150_000
"""Larger chunks do not fit into the CPU cache, and smaller chunks are no faster."""

CALL_ORDER: Final = ("time", "bytes", "variation")
"""The columns that decide which copy of an exposure counts. The lake formats 1 and 2 had no `bytes`."""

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


def as_dropped(rows: pa.RecordBatch) -> pa.RecordBatch:
    return rows.set_column(rows.column_names.index("is_dropped"), "is_dropped", pa.array(np.ones(len(rows), bool)))


def mark_duplicates(rows: pa.Table, order: Sequence[str], within: Duration) -> Booleans:
    """Return which rows are duplicates. Among rows with the same `copy`, the first row by the `order` columns is kept.

    Rows with `is_dropped` are duplicates already, and have no effect on the other rows.
    """
    is_duplicate = is_set(rows["is_dropped"]).copy()
    is_undecided = ~is_duplicate
    undecided = rows.select([*{"copy", "time", *order}])
    if is_duplicate.any():
        undecided = undecided.filter(pa.array(is_undecided))

    is_duplicate[is_undecided] = find_duplicates(
        undecided["copy"].to_numpy(),
        undecided["time"].to_numpy(),
        lambda suspects: [undecided[name].take(suspects).to_numpy() for name in order],
        within,
    )
    return is_duplicate


def _divide(batch: pa.RecordBatch, units: UnitSlice) -> list[pa.RecordBatch]:
    """Split a batch into a batch for each chunk of a slice."""
    numbers = units.chunk_of(batch["unit"].to_numpy()).astype(np.min_scalar_type(units.chunk_count))
    order = np.argsort(numbers, kind="stable")
    ordered = pc.take(batch, order, boundscheck=False)
    starts = np.searchsorted(numbers, np.array(units.chunks, numbers.dtype), sorter=order)
    return [ordered[start:end] for start, end in pairwise([*starts, len(batch)])]
