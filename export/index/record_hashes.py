"""Reduces the events in a file of the lake to hashes.

A *subject* is a hash that related records share, such as an outcome and its correction. A record has up to four:

| kind of subject | shared by |
|---|---|
| `COPY` | an event, its copies and its corrections; also the versions of a relayed row |
| `CALL` | an exposure, and the outcomes that name it |
| `REQUEST` | the exposures with one request ID, or else with one trace |
| `NAMED` | the call outcomes that name a request ID, and its exposures under all flags |

A call outcome without a flag also has the subject `NAMED` that its request would have without a user, in the place of
`REQUEST`. So a bill that names the user finds a request that does not.

A record without an ID or a version affects only records with the same time, so its subject is marked `CANNOT_LINK`.
Records that `views.sql` or `corrections.sql` groups together must share a subject; a property test checks that.
"""

from collections.abc import Iterable
from contextlib import closing
from enum import IntEnum, IntFlag
from functools import cached_property
from typing import Final, NamedTuple, Self

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import DAY, HOUR
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from export.rows.request_rules import CallRecords
from export.rows.unassigned import hash_anonymous_units
from export.specs import EVENTS
from sinks.formats.arrays import Booleans, Integers, as_entry_lists, to_microseconds
from sinks.sql_text import literal, quote_identifier
from unit_metrics.files.session import open_database
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.calls import IS_REQUEST_ID, CallMark, read_reported_marks

HOURS_PER_DAY: Final = DAY // HOUR

CANNOT_LINK: Final = 1
"""The last bit of a subject, set if the record links no hours by itself. The two bits before it are the kind."""

MARK_BITS: Final = 3
"""The last bits of the hash of a record's content are its `RecordMark`s."""

IS_SURE_ATTEMPT: Final = 1
"""The last bit of `Records.unit`: the record has a request ID, and names a route, so it is no flag evaluation."""

Hashes = npt.NDArray[np.uint64]


class SubjectKind(IntEnum):
    """What the records with one subject have in common."""

    NAMED = 0
    COPY = 1
    CALL = 2
    REQUEST = 3
    CONTINUED = 4
    """Used only for links: the attempts of a request that is known to have begun earlier on the same day."""

    def subjects(self, owners: Integers, ids: Integers) -> Hashes:
        """Return a subject of this kind for each pair of hashed owner and hashed ID; 0 where there is no ID."""
        return np.where(ids != 0, hash_rows(owners, ids) << 3 | self.value << 1, 0).view(np.uint64)


class RecordMark(IntFlag):
    """The last bits of the hash of a record's content."""

    HAS_VERSION = 1
    IS_CALL = 2
    IS_UNPAIRED = 4
    """A call outcome that may have to be paired with its exposure by time."""


class Records(NamedTuple):
    """The hashes of records, as columns with an element for each record."""

    hour: npt.NDArray[np.uint32]
    """Since 1970."""
    content: npt.NDArray[np.uint32]
    subjects: Hashes
    """Four for each record; 0 stands for none."""
    unit: npt.NDArray[np.uint32]
    """A hash of the flag and unit of a call or a version, and `IS_SURE_ATTEMPT`; 0 for other records."""

    @classmethod
    def without_subjects(cls, hour: npt.NDArray[np.uint32], content: npt.NDArray[np.uint32]) -> Self:
        return cls(hour, content, np.zeros((len(hour), 4), np.uint64), np.zeros(len(hour), np.uint32))

    @classmethod
    def concatenate(cls, pieces: Iterable[Records]) -> Self:
        empty = cls.without_subjects(np.empty(0, np.uint32), np.empty(0, np.uint32))
        return cls(*map(np.concatenate, zip(empty, *pieces, strict=True)))

    @property
    def days(self) -> list[int]:
        return [*np.unique(self.hour // HOURS_PER_DAY).tolist()]

    def at(self, is_kept: Booleans) -> Self:
        if is_kept.all():
            return self
        return type(self)(self.hour[is_kept], self.content[is_kept], self.subjects[is_kept], self.unit[is_kept])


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
        units = calls.unit_in_flag
        call = SubjectKind.CALL.subjects(units, calls.call_id)
        call_or_row = np.where(calls.names_call, call, hashes["row"])

        is_sure = (calls.request_key & IS_REQUEST_ID > 0) & CallMark.NAMES_ROUTE.is_in(read_reported_marks(rows))
        has_unit = calls.names_call | calls.is_unassigned | hashes["has_version"]
        unit = (units << 2 | 2 | is_sure * IS_SURE_ATTEMPT) * has_unit
        named = naming_subjects(calls)
        named[calls.is_exposure & (named > 0)] |= CANNOT_LINK  # only an outcome links the hours of its request
        request = request_subjects(calls)
        if (is_flagless := (named > 0) & ~calls.has_flag).any():
            anonymous = hash_anonymous_units(rows["user_request_id"])
            request = np.where(is_flagless, SubjectKind.NAMED.subjects(anonymous, calls.named_request), request)
        return Records(
            hour=(to_microseconds(rows["event_time"]) // HOUR).astype(np.uint32),
            content=hashes["content"].astype(np.uint32) | marks.astype(np.uint32),
            subjects=np.column_stack([hashes["copy"], call_or_row, request, named]),
            unit=unit.astype(np.uint32),
        )


def request_subjects(calls: CallRecords) -> Hashes:
    return SubjectKind.REQUEST.subjects(calls.owner, calls.request_key)


def naming_subjects(calls: CallRecords) -> Hashes:
    return SubjectKind.NAMED.subjects(calls.unit, calls.named_request)


def find_overused(overused: Hashes, calls: CallRecords) -> tuple[Booleans, Booleans]:
    """Return two masks: the attempts whose own request is overused, and the events whose subject `NAMED` is."""
    names_overused = np.isin(naming_subjects(calls), overused)
    return np.isin(request_subjects(calls), overused) | (names_overused & calls.is_unassigned), names_overused


def with_event_columns(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return rows of a table with the columns of a segment: maps are lists of entries, and absent columns are null."""
    stored = {*rows.column_names}
    columns = {
        name: rows[name] if name in stored else pa.nulls(len(rows), kind) for name, kind in EVENTS.columns.items()
    }
    return pa.record_batch(columns | {name: as_entry_lists(columns[name]) for name in _MAPS})
