"""Writes the rows of a checkpoint as few table files.

A close decides events piece by piece, and a piece may have only a few rows for each of many days. A file takes 4 ms to
write, and another 4 ms in every readout, so rows are buffered by table and day. A large flag gets its own files.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from contracts.durations import DAY
from sinks.committing.manifest import FileRef
from sinks.formats import flag_groups
from sinks.formats.arrays import to_microseconds
from sinks.formats.parquet import FileOrigin
from sinks.formats.tables import TABLE_ORDERS, stage_table
from sinks.storage import Storage

type _Directory = tuple[str, int]
"""A table, and a day since 1970."""


class TableWriter:
    """Buffers rows of any table. When the buffer is full, it writes the day with the most bytes."""

    def __init__(self, storage: Storage, origin: FileOrigin, max_buffered_bytes: int) -> None:
        self._storage = storage
        self._origin = origin
        self._max_buffered_bytes = max_buffered_bytes
        self._pieces = defaultdict[_Directory, list[pa.Table]](list)
        self._sizes = Counter[_Directory]()
        self._parts = Counter[_Directory]()
        self._files: list[FileRef] = []

    def add(self, table: str, rows: pa.Table) -> None:
        days = to_microseconds(rows[TABLE_ORDERS[table].day_column]) // DAY
        distinct_days = pa.array(days).unique().to_pylist()
        has_several_days = len(distinct_days) > 1
        if has_several_days:
            rows = rows.combine_chunks()  # otherwise each `take` would combine them again
        for day in distinct_days:
            # `take` copies the rows, whereas a slice would keep the whole table in memory.
            piece = rows.take(np.flatnonzero(days == day)) if has_several_days else rows
            self._pieces[table, day].append(piece)
            self._sizes[table, day] += piece.nbytes

        while self._sizes.total() > self._max_buffered_bytes:
            [(largest, _)] = self._sizes.most_common(1)
            self._write(largest)

    def finish(self) -> list[FileRef]:
        """Write the buffered rows, and return all staged files."""
        for directory in sorted(self._pieces):
            self._write(directory)
        return self._files

    def _write(self, directory: _Directory) -> None:
        del self._sizes[directory]
        rows = pa.concat_tables(self._pieces.pop(directory)).unify_dictionaries()
        table, _ = directory
        for rows_of_file in _divide_by_flags(table, rows):
            self._files.append(stage_table(self._storage, table, rows_of_file, self._origin, self._parts[directory]))
            self._parts[directory] += 1


def _divide_by_flags(table: str, rows: pa.Table) -> Iterator[pa.Table]:
    if not TABLE_ORDERS[table].is_by_flag:
        yield rows
        return

    groups = flag_groups.group_flags(flag_groups.count_flags(rows), flag_groups.LARGE_IN_TABLES)
    for flags in groups:
        yield rows if len(groups) == 1 else rows.filter(flag_groups.is_of_flags(rows, flags))
