"""Combines and filters Arrow batches of records."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sinks.formats.arrays import Booleans

BATCH_ROWS: Final = 250_000
"""Small batches are combined up to this size, because each batch takes a few milliseconds, however small it is."""

_BATCH_BYTES: Final = 32 * 2**20


@dataclass
class _Pending:
    """Batches of one schema that will be concatenated."""

    schema: pa.Schema
    batches: list[pa.RecordBatch] = field(default_factory=list)
    rows: int = 0
    size: int = 0

    def add(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Add a batch, and yield the batches that are complete."""
        size = batch.get_total_buffer_size()
        is_large = len(batch) >= BATCH_ROWS // 4  # copying it would take longer than processing it alone
        if is_large or self.rows + len(batch) > BATCH_ROWS or self.size + size > _BATCH_BYTES:
            yield from self.flush()

        self.batches.append(batch)
        self.rows += len(batch)
        self.size += size
        if is_large:
            yield from self.flush()

    def flush(self) -> list[pa.RecordBatch]:
        """Remove all batches, and return them as at most one batch."""
        batches = self.batches
        self.batches = []
        self.rows = self.size = 0
        return [pa.concat_batches(batches)] if len(batches) > 1 else batches


def combine_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Concatenate batches that have the same schema, in their order. Never yields an empty batch."""
    groups: list[_Pending] = []  # not a dictionary, because hashing a schema takes 0.1 ms
    for batch in filter(len, batches):
        group = next((group for group in groups if group.schema == batch.schema), None)
        if group is None:
            group = _Pending(batch.schema)
            groups.append(group)
        yield from group.add(batch)
    for group in groups:
        yield from group.flush()


def filter_batch(rows: pa.RecordBatch, is_kept: Booleans) -> pa.RecordBatch:
    """Like `RecordBatch.filter`, but it skips columns without any value, of which most events have several."""
    if is_kept.all():
        return rows
    kept = pa.array(np.flatnonzero(is_kept))
    columns = [
        column[: len(kept)] if column.null_count == len(rows) else pc.take(column, kept, boundscheck=False)
        for column in rows.columns
    ]
    return pa.RecordBatch.from_arrays(columns, schema=rows.schema)
