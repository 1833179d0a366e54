"""Divides the events of a flag into slices of whole units, so that memory does not grow with their number.

Units are independent, so each slice is reduced on its own. Small slices also stay in the processor's cache.
"""

from collections.abc import Iterable
from itertools import pairwise
from threading import Lock
from typing import IO, Final

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import is_shared

CALLS_PER_SLICE: Final = 200_000
"""Larger slices leave the processor's cache. With smaller ones, planning the query takes over a tenth of the time."""


class Slices:
    """Rows with the columns `unit` and `copy`, both hashes, and `time`; kept in a scratch file."""

    def __init__(self, file: IO[bytes], count: int, schema: pa.Schema) -> None:
        self._file = file
        self._lock = Lock()
        self._schema = schema
        self._pieces: list[list[tuple[int, int]]] = [[] for _ in range(count)]  # offset and size, by slice

    def add(self, batch: pa.RecordBatch) -> None:
        count = len(self._pieces)
        numbers = (batch["unit"].to_numpy() % np.uint64(count)).astype(np.uint16)
        by_slice = batch.take(np.argsort(numbers, kind="stable"))
        limits = np.append(0, np.cumsum(np.bincount(numbers, minlength=count))).tolist()
        for pieces, (start, end) in zip(self._pieces, pairwise(limits), strict=True):
            piece = by_slice[start:end].serialize()
            pieces.append((self._file.tell(), piece.size))
            self._file.write(piece)

    def read(self, number: int) -> pa.Table:
        """Return the rows of a slice, once all rows are added. Threads may call it at the same time."""
        with self._lock:
            pieces = [self._read(offset, size) for offset, size in self._pieces[number]]
        return pa.Table.from_batches(pieces, self._schema).combine_chunks()

    def _read(self, offset: int, size: int) -> pa.RecordBatch:
        self._file.seek(offset)
        return pa.ipc.read_record_batch(pa.py_buffer(self._file.read(size)), self._schema)


def without_copies(rows: pa.Table, order: Iterable[str], within: int) -> pa.Table:
    """Return each event once: of rows with the same `copy`, the first in the order of these columns.

    A row that is `within` µs or more apart from the one before is another event, as it is for the join.
    """
    copies = rows["copy"].to_numpy()
    ordered = np.sort(copies)
    repeated = ordered[is_shared(ordered)]
    if not len(repeated):
        return rows

    is_suspect = repeated.take(np.searchsorted(repeated, copies), mode="clip") == copies
    suspects = np.flatnonzero(is_suspect)
    keys = [rows[name].to_numpy()[suspects] for name in ("copy", *order)]
    suspects = suspects[np.lexsort(keys[::-1])]

    is_copy = (np.diff(copies[suspects]) == 0) & (np.abs(np.diff(rows["time"].to_numpy()[suspects])) < within)
    is_kept = np.ones(len(rows), bool)
    is_kept[suspects[1:][is_copy]] = False
    return rows.filter(pa.array(is_kept))
