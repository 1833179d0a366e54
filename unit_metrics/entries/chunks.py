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

from sinks.formats.arrays import Booleans
from sinks.formats.parquet import BUFFER_BYTES
from unit_metrics.kernel.arrays import is_set
from unit_metrics.kernel.duplicates import find_duplicates

CALLS_PER_CHUNK: Final = 150_000
"""Larger chunks do not fit into the CPU cache, and smaller chunks are no faster."""


class UnitChunks:
    """Divides rows into `count` chunks by their column `unit`, which is a hash. Close it after use.

    Add all rows, and then iterate over the chunks. Several chunks are kept in a scratch file.
    """

    def __init__(self, schema: pa.Schema, count: int) -> None:
        self._schema = schema
        self._count = count
        self._only_chunk: list[pa.RecordBatch] = []
        self._scratch = ExitStack()

    def add(self, batch: pa.RecordBatch) -> None:
        if self._count == 1:
            self._only_chunk.append(batch)
            return
        for piece in _divide(batch, self._count):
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


def mark_duplicates(rows: pa.Table, order: Sequence[str], within: int) -> Booleans:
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


def _divide(batch: pa.RecordBatch, count: int) -> list[pa.RecordBatch]:
    """Split a batch into `count` batches by the hash of each row's unit."""
    numbers = ((batch["unit"].to_numpy() >> 32) * count >> 32).astype(np.min_scalar_type(count))
    order = np.argsort(numbers, kind="stable")
    ordered = pc.take(batch, order, boundscheck=False)
    starts = np.searchsorted(numbers, np.arange(count, dtype=numbers.dtype), sorter=order)
    return [ordered[start:end] for start, end in pairwise([*starts, len(batch)])]
