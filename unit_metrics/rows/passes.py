"""Reads the chunks of a slice within the disk that its task may use.

A task that gets too little disk reads its slice in several passes, with some chunks in each. The chunks are the same
for any limit, and so is the result.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import dataclass

import pyarrow as pa

from unit_metrics.rows.chunks import UnitChunks
from unit_metrics.rows.unit_slice import UnitSlice
from unit_metrics.tasks.limits import DISK, DiskReservation


class _ChunksTooLarge(Exception):
    """The chunks of a pass far exceed their estimate, as with long attributes or a large warehouse table."""


@dataclass(frozen=True)
class ChunkPasses:
    """Computes a table from the calls and the readings of each chunk."""

    call_schema: pa.Schema
    reading_schema: pa.Schema
    read_rows: Callable[[UnitSlice], Iterator[pa.RecordBatch]]
    """Yields the calls and the readings of some units, in any order."""
    compute: Callable[[pa.Table, pa.Table], pa.Table]

    def run(self, units: UnitSlice, chunk_bytes: int) -> Generator[pa.Table]:
        """Yield the table of each chunk, given an estimate of a chunk's size. A pass with one chunk needs no disk."""
        remaining = units.chunks
        while remaining:
            with DISK.reserve(len(remaining) * chunk_bytes) as reservation:
                count = max(reservation.size // chunk_bytes, 1)
                try:
                    yield from self._run_pass(units._replace(chunks=remaining[:count]), reservation)
                except _ChunksTooLarge:
                    chunk_bytes = max(2 * chunk_bytes, reservation.written // count)
                else:
                    remaining = remaining[count:]

    def _run_pass(self, units: UnitSlice, reservation: DiskReservation) -> Iterator[pa.Table]:
        """Yield the tables of some chunks, or raise _ChunksTooLarge before the first."""
        with (
            closing(UnitChunks(self.call_schema, units)) as calls,
            closing(UnitChunks(self.reading_schema, units)) as readings,
        ):
            for rows in self.read_rows(units):
                chunks = calls if rows.schema == self.call_schema else readings
                chunks.add(rows)
                reservation.written = calls.size + readings.size
                if DISK.must_give_up(reservation):
                    raise _ChunksTooLarge
            yield from map(self.compute, calls, readings, strict=True)
