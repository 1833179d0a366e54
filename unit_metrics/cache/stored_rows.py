"""Calls and readings as the store keeps them: in *runs* that are sorted by unit, with a hash of each row."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from sinks.formats.arrays import Booleans, Integers, expand_ranges
from sinks.formats.digests import digest_of
from unit_metrics.cache.store import ReadoutStore, StoreUnusable, scratch_directory
from unit_metrics.cache.store_directory import ROWS_SUFFIX, size_of
from unit_metrics.kernel.arrays import hash_rows, is_set
from unit_metrics.lake.hashing import Hashes, hash_ids
from unit_metrics.lake.pieces import RecordPiece
from unit_metrics.lake.record_selection import ROW_NUMBER
from unit_metrics.rows.row_reader import RowReader
from unit_metrics.tasks.limits import DISK

ROWS_PER_RUN: Final = 400_000
"""A run is sorted in memory, where it takes about 100 MB."""

_NULL_BITS: Final = 0x7FF5_5555_5555_5555  # a NaN that no computation gives


class RowRun(NamedTuple):
    """Calls or readings, in order of `unit`."""

    rows: pa.RecordBatch
    hashes: Integers
    """A hash of all columns of each row."""
    row_numbers: npt.NDArray[np.int32] | None
    """The `ROW_NUMBER` of each row that comes from a segment."""
    has_ids: bool = True
    """Whether all its events have an ID."""

    @classmethod
    def of(cls, batches: Sequence[pa.RecordBatch]) -> Self:
        rows = pa.concat_batches(batches)
        rows = pc.take(rows, np.argsort(rows["unit"].to_numpy()), boundscheck=False)
        row_numbers = None
        if ROW_NUMBER in rows.column_names:
            row_numbers = rows[ROW_NUMBER].to_numpy()
            rows = rows.drop_columns([ROW_NUMBER])

        # Blocks stay in the processor's cache.
        blocks = pa.table(rows).to_batches(max_chunksize=32_768)
        hashes = np.concatenate([hash_rows(*map(_as_bits, block.columns)) for block in blocks])
        return cls(rows, hashes, row_numbers, has_ids=bool(rows["call_id"].to_numpy().all()))


def into_runs(batches: Iterable[pa.RecordBatch]) -> Iterator[RowRun]:
    """Combine batches of calls and of readings, which may be mixed, into runs."""
    pending: dict[pa.Schema, list[pa.RecordBatch]] = {}
    for batch in filter(len, batches):
        of_kind = pending.setdefault(batch.schema, [])
        of_kind.append(batch)
        if sum(map(len, of_kind)) >= ROWS_PER_RUN:
            yield RowRun.of(pending.pop(batch.schema))
    while pending:
        yield RowRun.of(pending.popitem()[1])


@dataclass(frozen=True)
class _OpenedRun:
    rows: pa.RecordBatch
    columns: dict[str, npt.NDArray[Any]]
    is_counted: Booleans | None
    """None if all rows count."""


class StoredRows:
    """All calls or all readings of a part of the snapshot. `names` are the columns that `read_columns` returns."""

    def __init__(self, schema: pa.Schema, names: Sequence[str]) -> None:
        self.schema = schema
        self._names = names
        self._runs: list[_OpenedRun] = []
        self.add(RowRun(pa.RecordBatch.from_pylist([], schema), np.empty(0, np.int64), None), None)

    def add(self, run: RowRun, is_open: Booleans | None) -> None:
        """Add a run. Of a segment's rows, only those of open events count: a table has the others."""
        columns = {name: run.rows[name].to_numpy() for name in self._names} | {"hash": run.hashes}
        is_counted = None
        if is_open is not None and run.row_numbers is not None and not is_open.all():
            is_counted = is_open[run.row_numbers]
        self._runs.append(_OpenedRun(run.rows, columns, is_counted))

    def read_columns(self, lowest: np.uint64, highest: np.uint64) -> dict[str, npt.NDArray[Any]]:
        """Return some columns and the `hash` of the rows of a range of units. Both limits are included."""
        pieces = []
        for run in self._runs:
            units = run.columns["unit"]
            rows: Any = slice(units.searchsorted(lowest), units.searchsorted(highest, "right"))
            if run.is_counted is not None:
                rows = rows.start + np.flatnonzero(run.is_counted[rows])
            pieces.append({name: column[rows] for name, column in run.columns.items()})
        return {name: np.concatenate([piece[name] for piece in pieces]) for name in pieces[0]}

    def of_units(self, units: Hashes) -> pa.Table:
        """Return the rows of some units, which are in ascending order."""
        batches = []
        for run in self._runs:
            start = run.columns["unit"].searchsorted(units)
            rows = expand_ranges(start, run.columns["unit"].searchsorted(units, "right") - start)
            if run.is_counted is not None:
                rows = rows[run.is_counted[rows]]
            if len(rows):
                is_consecutive = rows[-1] - rows[0] + 1 == len(rows)
                batches.append(run.rows.slice(rows[0], len(rows)) if is_consecutive else run.rows.take(rows))
        return pa.Table.from_batches(batches, self.schema).combine_chunks()


@dataclass(frozen=True)
class StoredPart:
    """The rows of a part of the snapshot."""

    calls: StoredRows
    readings: StoredRows
    identity: object
    """Says which units the part has, and how their rows were converted."""
    keys: list[str]
    """The files that have the rows."""

    @classmethod
    @contextmanager
    def open(cls, store: ReadoutStore, reader: RowReader, estimated_bytes: int) -> Iterator[Self]:
        """Load the rows of each piece, after converting those that the store lacks. Raises StoreUnusable.

        Rows that the store cannot keep last as long as the block, in scratch space.
        """
        records = reader.records
        converters = digest_of([reader.calls, reader.readings])
        part = cls(
            calls=StoredRows(reader.calls.schema, ("unit", "time", "scopes", "request_key", "marks")),
            readings=StoredRows(reader.readings.schema, ("unit", "time")),
            identity=(converters, [manifest.partition for manifest in records.snapshot.manifests]),
            keys=[],
        )

        all_rows = missing_rows = sum(file.rows for file in records.snapshot.files if file.table == "unit_events")
        for piece in records.pieces():
            all_rows += piece.rows
            missing_rows += 0 if store.has(_key_of_rows(converters, piece)) else piece.rows
        missing_bytes = estimated_bytes * missing_rows // max(all_rows, 1)

        with DISK.reserve(missing_bytes) as reservation, scratch_directory() as scratch:
            if reservation.size < missing_bytes:
                raise StoreUnusable

            def convert(rows: Iterable[pa.RecordBatch]) -> Iterator[RowRun]:
                for run in into_runs(rows):
                    yield run
                    reservation.written = size_of(scratch)
                    if DISK.must_give_up(reservation):
                        raise StoreUnusable

            have_ids = True
            for piece in records.pieces():
                key = _key_of_rows(converters, piece)
                part.keys.append(key)
                if (runs := store.load(key)) is None:
                    runs = store.add_rows(key, convert(reader.read_piece(piece)), scratch, piece.identity)
                part.add(runs, piece.is_open)
                have_ids &= all(run.has_ids for run in runs)
            if have_ids:
                reader.note_ids()

            # Any row of the other sources may have changed, so they are never kept.
            part.add(store.write_rows("other sources", convert(reader.read_other_sources()), scratch), None)
            yield part

    def add(self, runs: Iterable[RowRun], is_open: Booleans | None) -> None:
        for run in runs:
            (self.calls if run.rows.schema == self.calls.schema else self.readings).add(run, is_open)


def _key_of_rows(converters: str, piece: RecordPiece) -> str:
    return digest_of([converters, piece.identity]) + ROWS_SUFFIX


def _as_bits(column: pa.Array) -> Integers:
    """Return 64 bits for each value. Null differs from 0 and from NaN."""
    if pa.types.is_boolean(column.type):
        bits = is_set(column).astype(np.int64)
    elif pa.types.is_primitive(column.type):
        width = column.type.byte_width
        values = np.frombuffer(column.buffers()[1], f"i{width}", len(column), column.offset * width)
        bits = values.astype(np.int64, copy=False)
    else:
        bits = hash_ids(column.dictionary_encode()).view(np.int64)
    return np.where(is_set(column.is_valid()), bits, _NULL_BITS) if column.null_count else bits
