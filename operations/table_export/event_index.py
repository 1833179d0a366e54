"""Hashes of the records in the lake's files. Files never change, so each is read once, and its hashes stay on disk.

A record has a *subject*: a hash that it shares with all records that can change its row of `events_once`, such as its
copies and corrections. Records without an ID or a version change only records of their own time, so they *link* nothing
by themselves. The subjects must be at least as wide as the groups of `views.sql` and `corrections.sql`; the property
test of the export compares the two.
"""

import shutil
import weakref
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple
from uuid import uuid4

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import HOUR
from contracts.errors import DamagedFile
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from operations.table_export.table import EVENTS
from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.arrays import Booleans, Integers, as_entry_lists
from sinks.formats.tables import read_table_file
from sinks.snapshot import LakeSnapshot, missing_error
from sinks.sql_text import literal, quote_identifier
from sinks.storage import open_storage
from sinks.storage.temporary import process_directory, translate_temporary_file_errors
from unit_metrics.files.session import open_database
from unit_metrics.lake.batches import combine_batches
from unit_metrics.lake.connection import query_snapshot_tables
from unit_metrics.lake.decided_offsets import DECIDED_TABLES, DecidedOffsets
from unit_metrics.lake.failures import translated_file_errors
from unit_metrics.lake.open_events import OpenEvents
from unit_metrics.lake.segment_rows import SegmentRows
from unit_metrics.tasks.progress import Progress, report_each

ENTRY: Final = np.dtype([("subject", "<u8"), ("hour", "<u4"), ("content", "<u4"), ("row", "<u4")])
"""A record's subject, its hour since 1970, a hash of its columns, and its row in the lake's file."""

CANNOT_LINK: Final = 1
"""The last bit of a subject. It is set if the record has neither an ID nor a version."""
HAS_VERSION: Final = 1
"""The last bit of the hash of a record's columns."""

RANGE_COUNT: Final = 256
"""Subjects are divided into this many equal ranges, which can be read separately."""

Entries = npt.NDArray[np.void]

_EVENT_TABLES: Final = (*DECIDED_TABLES, "unit_events")
_MAPS: Final = ("values", "attributes")
_COLUMNS: Final = EVENTS.schema.names

_CONTENT: Final = ", ".join(
    f"coalesce({quote_identifier(name)}, [])" if name in _MAPS else quote_identifier(name) for name in _COLUMNS
)
"""A close turns a missing map into an empty map, and that must not change the hash."""

_ENTRIES: Final = f"""
    SELECT
        epoch_us(event_time) // {HOUR} AS hour,
        list_transform("values", lambda entry: entry.key) AS fields,
        list_contains(fields, {literal(VERSION_MARKER)}) IS TRUE AS has_version,
        if(contains(event_id, '~'), regexp_replace(event_id, {literal(CONTENT_SUFFIX)}, ''), event_id) AS sent_id,
        (hash({_CONTENT}) >> 33 << 1 | has_version::UBIGINT) AS content,
        hash(flag_key, unit_id, kind, if(event_id IS NULL, event, sent_id), event_id IS NULL) >> 1 << 1
            | (event_id IS NULL AND NOT has_version)::UBIGINT AS subject,
        -- A version of a relayed row may name another unit than the row did before.
        flag_key IS NULL AND event_id IS NOT NULL AS may_be_row,
        if(may_be_row, hash(kind, event, sent_id) >> 1 << 1 | (NOT has_version)::UBIGINT, 0) AS row_subject
    FROM records
"""  # noqa: S608 - our own names


class HourSums(NamedTuple):
    """For each hour in which some records are: their number, and the sum of their hashes."""

    hours: Integers
    counts: Integers
    sums: npt.NDArray[np.uint64]

    @classmethod
    def of(cls, entries: Entries) -> "HourSums":
        first = int(entries["hour"].min(initial=2**32 - 1))
        positions = entries["hour"].astype(np.int64) - first
        counts = np.bincount(positions)
        sums = np.zeros(len(counts), np.uint64)
        np.add.at(sums, positions, entries["content"].astype(np.uint64))
        used = np.flatnonzero(counts)
        return cls(used + first, counts[used], sums[used])


@dataclass(frozen=True)
class IndexedFile:
    """A table file or a segment, with its entries in a temporary file, sorted by subject."""

    name: str
    path: Path
    range_starts: Integers
    """The first entry of each range of subjects, and the end of the last range."""
    hour_sums: HourSums
    is_open: Booleans | None = None
    """For a segment with decided events, which the tables have too: the rows that count."""

    def read(self, first_range: int = 0, end_range: int = RANGE_COUNT) -> Entries:
        """Return the entries of some ranges of subjects."""
        first, end = self.range_starts[first_range], self.range_starts[end_range]
        with translate_temporary_file_errors():
            entries = np.fromfile(self.path, ENTRY, count=end - first, offset=first * ENTRY.itemsize)
        return entries if self.is_open is None else entries[self.is_open[entries["row"]]]

    def only(self, is_open: Booleans) -> "IndexedFile":
        """Return a segment without its decided events."""
        if is_open.all():
            return self
        narrowed = replace(self, is_open=is_open)
        return replace(narrowed, hour_sums=HourSums.of(narrowed.read()))


@dataclass
class IndexedLake:
    """The files of a snapshot that have events. Each record counts in one of them."""

    files: list[IndexedFile] = field(default_factory=list)
    damaged: list[tuple[FileRef | SegmentRef, DamagedFile]] = field(default_factory=list)


class EventIndex:
    """Keeps the hashes of a lake's files between rounds: 20 bytes per record, in the temporary directory."""

    def __init__(self, lake: str) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._files: dict[str, IndexedFile] = {}
        self._directory = process_directory() / f"hashes-{uuid4().hex}"
        self._count = 0
        weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)

    def read(self, snapshot: LakeSnapshot, progress: Progress) -> IndexedLake:
        """Hash the snapshot's new files, and delete the hashes of all other files. Raises FilesReplaced."""
        tables = [file for file in snapshot.files if file.table in _EVENT_TABLES]
        self._keep_only({file.name for file in tables} | {segment.name for _, segment in snapshot.segments})
        indexed = IndexedLake()
        missing = {*snapshot.missing}

        for file in report_each(tables, len(tables), progress, "Reading the IDs of closed windows"):
            try:
                if file.name in missing:
                    raise missing_error(self._storage, [file.name])
                indexed.files.append(self._index(file.name, self._read_table_file(file)))
            except DamagedFile as error:
                indexed.damaged.append((file, error))

        if not snapshot.segments:
            return indexed
        decided = self._read_decided(snapshot, indexed.files)
        for segment in report_each(
            snapshot.segments, len(snapshot.segments), progress, "Reading the IDs of open events"
        ):
            try:
                indexed.files.append(self._index_segment(replace(snapshot, segments=[segment]), decided))
            except DamagedFile as error:
                indexed.damaged.append((segment[1], error))
        return indexed

    def clear(self) -> None:
        """Delete all hashes, so that the next round reads and verifies each file again."""
        self._keep_only(set())

    def _keep_only(self, names: set[str]) -> None:
        with translate_temporary_file_errors():
            self._directory.mkdir(0o700, parents=True, exist_ok=True)  # some systems clean TMPDIR
            stored = {*self._directory.iterdir()}
        self._files = {name: file for name, file in self._files.items() if name in names and file.path in stored}
        for path in stored - {file.path for file in self._files.values()}:
            path.unlink()

    def _read_decided(self, snapshot: LakeSnapshot, tables: Iterable[IndexedFile]) -> DecidedOffsets:
        """Return the decided offsets, from the table files that are recent enough to share events with a segment."""
        first_hour = min(segment.min_event_time for _, segment in snapshot.segments) // HOUR
        recent = {file.name for file in tables if file.hour_sums.hours.max(initial=0) >= first_hour}
        narrowed = replace(snapshot, files=[file for file in snapshot.files if file.name in recent])
        return query_snapshot_tables(
            self._lake, narrowed, DECIDED_TABLES, lambda connection: DecidedOffsets.query(connection, narrowed)
        )

    def _index_segment(self, snapshot: LakeSnapshot, decided: DecidedOffsets) -> IndexedFile:
        """Return the open events of a snapshot's only segment."""
        [(_, segment)] = snapshot.segments
        with translated_file_errors(self._lake, segment.name):
            indexed = self._index(segment.name, self._read_segment(snapshot))
            marks = OpenEvents(self._storage, snapshot, lambda: decided, {}).read(["is_open"])
            return indexed.only(np.concatenate([rows["is_open"].to_numpy(zero_copy_only=False) for rows in marks]))

    def _read_segment(self, snapshot: LakeSnapshot) -> Iterator[pa.RecordBatch]:
        stored = ["record_partition" if name == "partition" else name for name in _COLUMNS]
        for rows in SegmentRows(self._storage, snapshot).read(stored):
            yield rows.rename_columns(_COLUMNS)

    def _read_table_file(self, file: FileRef) -> Iterator[pa.RecordBatch]:
        with translated_file_errors(self._lake, file.name):
            for rows in read_table_file(self._storage, file, _COLUMNS):
                yield from map(_with_all_columns, rows.to_batches())

    def _index(self, name: str, batches: Iterator[pa.RecordBatch]) -> IndexedFile:
        """Return a file's index. `batches` is read only if the file is new."""
        if name not in self._files:
            entries = self._hash(batches)
            entries = entries[np.argsort(entries["subject"])]
            self._count += 1
            path = self._directory / str(self._count)
            with translate_temporary_file_errors():
                entries.tofile(path)

            range_of_entry = entries["subject"] // np.uint64(2**64 // RANGE_COUNT)
            range_starts = range_of_entry.searchsorted(np.arange(RANGE_COUNT + 1, dtype=np.uint64))
            self._files[name] = IndexedFile(name, path, range_starts, HourSums.of(entries))
        return self._files[name]

    def _hash(self, batches: Iterable[pa.RecordBatch]) -> Entries:
        pieces = [np.empty(0, ENTRY)]
        first_row = 0
        for batch in combine_batches(batches):
            records = pa.table(batch)  # noqa: F841 - the query names it
            with closing(self._database.cursor()) as cursor:
                hashes = cursor.sql(_ENTRIES).select("hour, content, subject, row_subject").fetchnumpy()
            entries = np.empty(len(batch), ENTRY)
            for column in ("subject", "hour", "content"):
                entries[column] = hashes[column]
            entries["row"] = np.arange(first_row, first_row + len(batch))
            first_row += len(batch)

            has_row_subject = hashes["row_subject"] > 0
            second_entries = entries[has_row_subject]
            second_entries["subject"] = hashes["row_subject"][has_row_subject]
            pieces += [entries, second_entries]
        return np.concatenate(pieces)

    @cached_property
    def _database(self) -> duckdb.DuckDBPyConnection:
        connection = open_database()
        connection.execute("SET threads = 1")
        return connection


def _with_all_columns(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return rows of a table with the columns of a segment: maps are lists of entries, and absent columns are null."""
    columns = {}
    for column in EVENTS.schema:
        values = rows[column.name] if column.name in rows.column_names else pa.nulls(len(rows), column.type)
        columns[column.name] = as_entry_lists(values) if column.name in _MAPS else values
    return pa.record_batch(columns)
