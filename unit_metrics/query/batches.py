"""Combines and filters Arrow batches of records."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sinks.formats.arrays import Booleans

BATCH_ROWS: Final = 125_000
"""Small batches are combined up to this size, because each batch takes a few milliseconds, however small it is."""

_BATCH_BYTES: Final = 32 * 2**20


@dataclass
class _Pending:
    """Batches of one schema that will be concatenated."""

    batches: list[pa.RecordBatch] = field(default_factory=list)
    rows: int = 0
    size: int = 0

    def add(self, batch: pa.RecordBatch) -> None:
        self.batches.append(batch)
        self.rows += len(batch)
        self.size += batch.get_total_buffer_size()

    def has_room_for(self, batch: pa.RecordBatch) -> bool:
        return self.rows + len(batch) <= BATCH_ROWS and self.size + batch.get_total_buffer_size() <= _BATCH_BYTES

    def concatenate(self) -> pa.RecordBatch:
        return self.batches[0] if len(self.batches) == 1 else pa.concat_batches(self.batches)


def combine_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Concatenate batches that have the same schema, in their order. Never yields an empty batch."""
    pending = defaultdict[tuple[pa.Field, ...], _Pending](_Pending)
    for batch in filter(len, batches):
        schema = tuple(batch.schema)
        if schema in pending and not pending[schema].has_room_for(batch):
            yield pending.pop(schema).concatenate()
        pending[schema].add(batch)
    yield from map(_Pending.concatenate, pending.values())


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
