"""Divides the events of a slice into chunks of whole units, so that memory does not grow with their number.

Units are independent, so each chunk is reduced on its own. Small chunks also stay in the processor's cache.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from mmap import ACCESS_READ, mmap
from tempfile import TemporaryFile
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from unit_metrics.unit_values.duplicates import find_duplicates

CALLS_PER_CHUNK: Final = 200_000
"""Larger chunks do not fit into the CPU cache, and smaller chunks are no faster."""

ChunkReader = Callable[[int], pa.Table]
"""Returns the rows of a chunk, given its number."""


@contextmanager
def chunk_by_unit(rows: pa.RecordBatchReader, count: int) -> Iterator[ChunkReader]:
    """Divide rows by their column `unit`, which is a hash. Uses a scratch file if there are several chunks."""
    if count == 1:
        only_chunk = rows.read_all().combine_chunks()
        yield lambda _: only_chunk
        return

    with TemporaryFile() as scratch:

        def read(number: int) -> pa.Table:
            mapped = mmap(scratch.fileno(), 0, access=ACCESS_READ)  # unmapped once no rows refer to it
            pieces = pa.ipc.open_file(pa.py_buffer(mapped))
            batch_numbers = range(number, pieces.num_record_batches, count)
            return pa.Table.from_batches(map(pieces.get_batch, batch_numbers), rows.schema).combine_chunks()

        with pa.ipc.new_file(scratch, rows.schema) as file:
            for batch in rows:
                for piece in _divide(batch, count):
                    file.write_batch(piece)
        scratch.flush()
        yield read


def drop_duplicates(rows: pa.Table, order: Iterable[str], within: int) -> pa.Table:
    """Return each event once. Among rows with the same `copy`, the first row by the `order` columns is kept."""
    is_duplicate = find_duplicates(
        rows["copy"].to_numpy(),
        rows["time"].to_numpy(),
        lambda suspects: [rows[name].take(suspects).to_numpy() for name in order],
        within,
    )
    return rows.filter(pa.array(~is_duplicate)) if is_duplicate.any() else rows


def _divide(batch: pa.RecordBatch, count: int) -> list[pa.RecordBatch]:
    """Split a batch into `count` batches by the hash of each row's unit."""
    numbers = ((batch["unit"].to_numpy() >> 32) * count >> 32).astype(np.min_scalar_type(count))
    order = np.argsort(numbers, kind="stable")
    ordered = pc.take(batch, order, boundscheck=False)
    starts = np.searchsorted(numbers, np.arange(count, dtype=numbers.dtype), sorter=order)
    return [ordered[start:end] for start, end in pairwise([*starts, len(batch)])]
