"""Reduces the events in a file of the lake to hashes, and keeps those of recent days in the temporary directory.

A record has up to three *subjects*. A subject is a hash that it shares with the records that can change its rows:

| kind of subject | shared by |
|---|---|
| `COPY` | an event, its copies and its corrections; also the versions of a relayed row |
| `CALL` | an exposure, and the outcomes that name it |
| `REQUEST` | the exposures with one request ID, or else with one trace |

Records without an ID or a version change only records of their own time, so they *link* nothing by themselves. The
subjects must be at least as wide as the groups of `views.sql` and `corrections.sql`; a property test compares the two.
"""

import shutil
import weakref
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from enum import IntEnum, IntFlag
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple, Self
from uuid import uuid4

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import DAY, HOUR
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from operations.table_export.rows.request_rules import CallRecords, hash_units
from operations.table_export.specs import EVENTS
from sinks.formats.arrays import Booleans, Integers, as_entry_lists, to_microseconds
from sinks.sql_text import literal, quote_identifier
from sinks.storage.temporary import process_directory, translate_temporary_file_errors
from unit_metrics.files.session import open_database
from unit_metrics.kernel.arrays import NEVER, hash_rows

HOURS_PER_DAY: Final = DAY // HOUR

CANNOT_LINK: Final = 1
"""The last bit of a subject. The two bits before it are its `SubjectKind`."""

Hashes = npt.NDArray[np.uint64]


class SubjectKind(IntEnum):
    """What the records with one subject have in common."""

    COPY = 1
    CALL = 2
    REQUEST = 3

    def subjects(self, owners: Integers, ids: Integers) -> Hashes:
        """Return the subjects of some hashed IDs, given the hashes of their owners or units; 0 where there is no ID."""
        return np.where(ids != 0, hash_rows(owners, ids) << 3 | self.value << 1, 0).view(np.uint64)


class RecordMark(IntFlag):
    """The last bits of the hash of a record's content."""

    HAS_VERSION = 1
    IS_CALL = 2
    IS_UNPAIRED = 4
    """A call outcome that may belong to its exposure only by its time."""


class Records(NamedTuple):
    """Columns with an element for each record."""

    hour: npt.NDArray[np.uint32]
    """Since 1970."""
    content: npt.NDArray[np.uint32]
    subjects: Hashes
    """Three for each record; 0 stands for none."""

    @property
    def days(self) -> list[int]:
        return [*np.unique(self.hour // HOURS_PER_DAY).tolist()]

    def at(self, is_kept: Booleans) -> Self:
        return self if is_kept.all() else type(self)(self.hour[is_kept], self.content[is_kept], self.subjects[is_kept])


_MAPS: Final = ("values", "attributes")

_CONTENT: Final = ", ".join(
    f"coalesce({quote_identifier(name)}, [])" if name in _MAPS else quote_identifier(name) for name in EVENTS.columns
)
"""A close turns a missing map into an empty map, and that must not change the hash."""

_HASHES: Final = f"""
    SELECT
        list_transform("values", lambda entry: entry.key) AS fields,
        list_contains(fields, {literal(VERSION_MARKER)}) IS TRUE AS has_version,
        if(contains(event_id, '~'), regexp_replace(event_id, {literal(CONTENT_SUFFIX)}, ''), event_id) AS sent_id,
        hash({_CONTENT}) >> 35 << 3 AS content,
        hash(flag_key, unit_id, kind, if(event_id IS NULL, event, sent_id), event_id IS NULL) >> 3 << 3
            | ({SubjectKind.COPY << 1} + (event_id IS NULL AND NOT has_version)::INTEGER)::UBIGINT AS copy,
        -- A version of a relayed row may name another unit than the row did before.
        if(
            flag_key IS NULL AND event_id IS NOT NULL,
            hash(kind, event, sent_id) >> 3 << 3 | ({SubjectKind.COPY << 1} + (NOT has_version)::INTEGER)::UBIGINT,
            0::UBIGINT
        ) AS row
    FROM rows
"""  # noqa: S608 - our own names


class Hasher:
    """Hashes rows, in one thread."""

    @cached_property
    def database(self) -> duckdb.DuckDBPyConnection:
        connection = open_database()
        connection.execute("SET threads = 1")
        return connection

    def fingerprint(self) -> int:
        """Return a number that changes if DuckDB's hash function does."""
        [(number,)] = self.database.sql("SELECT hash('a', 1, true, NULL, [{k: 'b', v: 0.5::DOUBLE}]) >> 1").fetchall()
        return int(number)

    def hash_rows(self, rows: pa.Table) -> Hashes:  # noqa: ARG002 - the query names it
        """Return 32 bits for each row."""
        with closing(self.database.cursor()) as cursor:
            return np.asarray(cursor.sql("SELECT hash(*COLUMNS(*)) >> 32 AS content FROM rows").fetchnumpy()["content"])

    def hash_events(self, rows: pa.Table, calls: CallRecords) -> Records:
        """Hash rows from `with_event_columns`."""
        with closing(self.database.cursor()) as cursor:
            hashes = cursor.sql(_HASHES).select("content, has_version, copy, row").fetchnumpy()

        marks = hashes["has_version"] * RecordMark.HAS_VERSION.value | calls.is_call * RecordMark.IS_CALL.value
        marks |= calls.is_unpaired * RecordMark.IS_UNPAIRED.value
        call = SubjectKind.CALL.subjects(hash_units(rows), calls.call_id)
        call_or_row = np.where(calls.names_call, call, hashes["row"])
        return Records(
            hour=(to_microseconds(rows["event_time"]) // HOUR).astype(np.uint32),
            content=hashes["content"].astype(np.uint32) | marks.astype(np.uint32),
            subjects=np.column_stack([hashes["copy"], call_or_row, request_subjects(calls)]),
        )


class HashStore:
    """Keeps hashes between rounds: 8 bytes for each record of a file, and 24 more for the records of some days.

    Files of the lake never change, so their names identify the hashes. Of a segment, it has only the open events.
    """

    def __init__(self) -> None:
        self._directory = process_directory() / f"hashes-{uuid4().hex}"
        self._paths = dict[str, dict[int | None, Path]]()
        """For each file, the path of each day's subjects. The key None has the hours and contents."""
        self._open_bits: dict[str, bytes] = {}
        """For each segment, a bit for each row that is stored."""
        weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)

    def add(self, name: str, records: Records, since_day: int, is_open: Booleans | None) -> None:
        """Store a file's hashes, with the subjects from a day on. `is_open` says which rows of a segment they are."""
        self.trim({name: None})
        days = records.hour // HOURS_PER_DAY
        arrays: dict[int | None, npt.NDArray[np.unsignedinteger]] = {None: np.stack([records.hour, records.content])}
        arrays |= {day: records.subjects[days == day] for day in records.days if day >= since_day}

        paths = {day: self._directory / f"{uuid4().hex}.npy" for day in arrays}
        with translate_temporary_file_errors():
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            for day, array in arrays.items():
                np.save(paths[day], array)
        self._paths[name] = paths
        if is_open is not None:
            self._open_bits[name] = np.packbits(is_open).tobytes()

    def read(self, name: str, days: Collection[int]) -> Records | None:
        """Return all records of a file, but with subjects only on these days; None if some are not stored."""
        with suppress(KeyError, OSError, ValueError, EOFError):  # some systems clean TMPDIR
            paths = self._paths[name]
            hour, content = np.load(paths[None])
            subjects = np.zeros((len(hour), 3), np.uint64)
            for day in days:
                subjects[hour // HOURS_PER_DAY == day] = np.load(paths[day])
            return Records(hour, content, subjects)
        return None

    def narrow(self, name: str, is_open: Booleans) -> Records | None:
        """Drop the events of a segment that a close has decided, and return the rest; None if some are not stored."""
        days = [day for day in self._paths.get(name, ()) if day is not None]
        records = self.read(name, days)
        if records is None:
            return None
        was_open = np.unpackbits(np.frombuffer(self._open_bits[name], np.uint8), count=len(is_open)).view(bool)
        if (is_open > was_open).any():  # as beside a damaged table file
            return None

        records = records.at(is_open[was_open])
        self.add(name, records, min(days, default=NEVER), is_open)
        return records

    def trim(self, since_days: dict[str, int | None]) -> None:
        """Delete each of these files' subjects before a day. None deletes all its hashes."""
        for name, since_day in since_days.items():
            paths = self._paths.get(name, {})
            for day in [*paths]:
                if since_day is None or (day is not None and day < since_day):
                    paths.pop(day).unlink(missing_ok=True)
            if not paths:
                self._paths.pop(name, None)
                self._open_bits.pop(name, None)

    def __iter__(self) -> Iterator[str]:
        """Yield the names of the files that have hashes."""
        return iter([*self._paths])


def request_subjects(calls: CallRecords) -> Hashes:
    return SubjectKind.REQUEST.subjects(calls.owner, calls.request_key)


def with_event_columns(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return rows of a table with the columns of a segment: maps are lists of entries, and absent columns are null."""
    stored = {*rows.column_names}
    columns = {
        name: rows[name] if name in stored else pa.nulls(len(rows), kind) for name, kind in EVENTS.columns.items()
    }
    return pa.record_batch(columns | {name: as_entry_lists(columns[name]) for name in _MAPS})
