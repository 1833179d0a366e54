"""Holds the events of an import in a scratch database, which spills to disk."""
# ruff: noqa: S608 - SQL is composed of our own names

import zlib
from collections.abc import Iterable, Iterator
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple

import duckdb
import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import MINUTE, Duration, Instant
from contracts.metrics.unit_options import IMPORTED_HISTORY_ID, IMPORTED_HISTORY_MARK
from contracts.times import MAX_TIME, MIN_TIME, format_time
from contracts.wire.columns import KINDS, Kind
from contracts.wire.markers import VERSION_MARKER
from operations.importing.visits import VisitQuery
from sinks.query_streams import stream_batches
from sinks.sql_text import literal
from unit_metrics.files.delimited import BadRow

_SCHEMA: Final = pa.schema(
    [
        ("file", pa.string()),
        ("line", pa.int64()),
        ("kind", pa.string()),
        ("flag_key", pa.string()),
        ("event", pa.string()),
        ("unit_id", pa.string()),
        ("time", pa.int64()),
        ("identity", pa.string()),
        ("value", pa.binary()),
    ]
)

_BATCH_ROWS: Final = 20_000
EVENT_KEY: Final = "md5_number(concat_ws('/', kind, flag_key, unit_id, identity))"


class SpooledEvent(NamedTuple):
    """An event, and the row that it comes from."""

    file: str
    line: int
    kind: Kind
    flag_key: str | None
    event: str | None
    """The event's name; None for the placeholder record of a skipped row."""
    unit_id: str
    time: Instant | None
    identity: str | None
    """The event ID, or else "checksum@time" with an unsigned CRC-32."""
    value: bytes


class SkippedRow(NamedTuple):
    """A row that gives no event, and what is known of it."""

    row: BadRow
    kind: Kind = "exposure"
    variation: str | None = None
    unit_id: str | None = None
    time: Instant | None = None
    event_id: str | None = None
    event_version: float | None = None
    event: str | None = None

    def placeholder(self, flag_key: str) -> SpooledEvent:
        """Return an invalid record for this row. Workers refuse it, since it has no event name or no valid time.

        The readout then counts the row as missing data, unless no metric reads an outcome of its name.
        """
        file, line, _ = self.row
        # A row without a unit gets an ID from its file and line, which is the same in every import.
        unit_id = self.unit_id or f"skipped-row-{zlib.crc32(Path(file).name.encode(errors='replace')):08x}-{line}"
        time = self.time if self.time and MIN_TIME <= self.time <= MAX_TIME else None
        timestamp = format_time(time, "microseconds") if time else None
        fields: dict[str, object]
        fields = {"flagKey": flag_key, "variation": self.variation, "unitId": unit_id, "timestamp": timestamp}
        if self.event:
            fields |= {"event": self.event, "timestamp": "unknown"}
        if self.event_id:
            fields |= {"eventId": self.event_id, VERSION_MARKER: self.event_version}
        return SpooledEvent(file, line, self.kind, flag_key, None, unit_id, time, None, msgspec.json.encode(fields))


class ImportOverlap(NamedTuple):
    """How the events of an import overlap with the events in a lake."""

    known: int = 0
    """The number of events that are in both the import and the lake."""
    omitted: int = 0
    """Events that the lake has within the import's time span, but that the import lacks."""
    restated: bool = False
    """Whether the import has other values for rows that the lake has."""


class EventSpool:
    """The table `spool`, in which each row is a `SpooledEvent`."""

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self.connection = connection
        connection.from_arrow(_SCHEMA.empty_table()).create("spool")

    def add(self, events: Iterable[SpooledEvent]) -> None:
        """Add events; the iterator must not be reading from the same connection."""
        for batch in batched(events, _BATCH_ROWS, strict=False):
            self.connection.from_arrow(pa.table([*zip(*batch, strict=True)], schema=_SCHEMA)).insert_into("spool")

    def add_query(self, query: str) -> None:
        """Add the result of a query that has the fields of `SpooledEvent` as columns, in the same order."""
        self.connection.execute(f"INSERT INTO spool {query}")

    def visits(self, flag_key: str, event: str, field: str) -> VisitQuery:
        """Return the query of an outcome's yes-or-no field, with the variation of each unit's first exposure."""
        of_flag = f"coalesce(flag_key = {literal(flag_key)}, true)"
        pointer = "/" + field.replace("~", "~0").replace("/", "~1")
        query = f"""
            SELECT unit_id AS unit, variation, try_cast(decode(value) ->> {literal(pointer)} AS BOOLEAN)::INT AS answer
            FROM spool JOIN (
                SELECT unit_id, arg_min(decode(value) ->> 'variation', time) AS variation
                FROM spool WHERE kind = 'exposure' AND {of_flag} GROUP BY unit_id
            ) USING (unit_id)
            WHERE kind = 'outcome' AND event = {literal(event)} AND {of_flag} AND variation IS NOT NULL"""
        return VisitQuery(self.connection, query)

    def date_histories(self, before: Instant) -> None:
        """Give the outcomes of --before, of all files, one time that precedes all their rows and `before`."""
        is_history = (
            f"flag_key IS NULL AND starts_with(identity, '{IMPORTED_HISTORY_ID}') "
            f"AND contains(event, '{IMPORTED_HISTORY_MARK}')"
        )
        [(first,)] = self.connection.sql(f"SELECT min(time) FROM spool WHERE {is_history}").fetchall()
        if first is not None:
            time = min(first, before - MINUTE)
            patch = f"""'{{"timestamp": "{format_time(time)}"}}'"""
            self.connection.execute(
                f"UPDATE spool SET time = {time}, value = encode(json_merge_patch(decode(value), {patch})::TEXT) "
                f"WHERE {is_history}"
            )

    def count(self, condition: str = "event IS NOT NULL") -> int:
        """Count the rows that meet an SQL condition; by default all events, without placeholders for skipped rows."""
        [(count,)] = self.connection.sql(f"SELECT count(*) FROM spool WHERE {condition}").fetchall()
        return int(count)

    def span(self) -> tuple[Instant, Instant]:
        """Return the first and the last event time."""
        [(first, last)] = self.connection.sql(
            "SELECT min(time), max(time) FROM spool WHERE event IS NOT NULL"
        ).fetchall()
        return first or 0, last or 0

    def longest_span(self) -> Duration:
        """Return the longest time between two events of a unit."""
        query = "SELECT max(span) FROM (SELECT max(time) - min(time) AS span FROM spool GROUP BY unit_id)"
        [(span,)] = self.connection.sql(query).fetchall()
        return int(span or 0)

    def repeated_events(self) -> set[str]:
        """Return the names of the outcomes that some unit has several times."""
        query = """SELECT DISTINCT event FROM spool WHERE kind = 'outcome'
            GROUP BY event, flag_key, unit_id HAVING min(identity) <> max(identity)"""
        return {event for (event,) in self.connection.sql(query).fetchall()}

    def files_that_restate(self) -> tuple[str, str] | None:
        """Return two files that look like conflicting exports of the same data, or None.

        Most rows of such files match by unit and time, but some of the matching rows have different values.
        """
        # A moment is an event name, unit and time that several files have. If it has more distinct identities than rows
        # per file, the files disagree about it.
        query = """
            WITH moments AS (
                SELECT min(file) AS first, max(file) AS last, count(DISTINCT identity) AS identities,
                    count(*) / count(DISTINCT file) AS rows
                FROM spool WHERE event IS NOT NULL GROUP BY kind, event, unit_id, time HAVING first <> last
            ),
            pairs AS (
                SELECT first, last, sum(rows) AS shared FROM moments GROUP BY first, last
                HAVING bool_or(identities > rows)
            ),
            sizes AS (SELECT file, count(*) AS events FROM spool GROUP BY file)
            SELECT first, last FROM pairs JOIN sizes ON file IN (first, last) WHERE 2 * shared > events
            ORDER BY ALL LIMIT 1"""
        return next(iter(self.connection.sql(query).fetchall()), None)

    def drop_known(self, lake_events: pa.RecordBatchReader) -> ImportOverlap:
        """Delete the events that a lake already has from the spool, and return how the two overlap.

        `lake_events` has the columns kind, flag_key, event, unit_id, time and identity. Only the lake's events within
        the spool's time span are compared.
        """
        sql = self.connection.sql
        first, last = self.span()
        # `known` gets the lake's events. `omitted` gets those that the spool lacks, although it has events of that
        # name.
        self.connection.register("lake_events", lake_events)
        sql(f"""
            CREATE TABLE known AS SELECT {EVENT_KEY} AS key, kind, flag_key, event, unit_id, time
            FROM lake_events WHERE time BETWEEN {first} AND {last}""")
        sql(f"""
            CREATE TABLE omitted AS FROM known WHERE key NOT IN (SELECT {EVENT_KEY} FROM spool)
            AND (kind, coalesce(flag_key, ''), event) IN (SELECT kind, coalesce(flag_key, ''), event FROM spool)""")
        count_before = self.count()
        sql(f"DELETE FROM spool WHERE {EVENT_KEY} IN (SELECT key FROM known)")
        new_count = self.count()

        # A corrected export either repeats some events exactly, or matches most of them by unit and time.
        [(omitted,)] = sql("SELECT count(*) FROM omitted").fetchall()
        at_same_time = self.count("(event, time) IN (SELECT event, time FROM omitted)")
        of_same_unit = self.count("(event, time, unit_id) IN (SELECT event, time, unit_id FROM omitted)")
        known_count = count_before - new_count
        is_partly_repeated = at_same_time > 0 and known_count > 0
        is_mostly_matched = 2 * of_same_unit > new_count
        is_restated = is_partly_repeated or is_mostly_matched
        return ImportOverlap(known_count, omitted, is_restated)

    def batches(self, *, undated_first: bool) -> Iterator[tuple[Kind, pa.RecordBatch]]:
        """Yield all events by time, since a running worker closes windows as event time advances."""
        order = "time NULLS FIRST" if undated_first else "time NULLS LAST"
        events = self.connection.sql(f"SELECT file, line, kind, unit_id, value FROM spool ORDER BY {order}")
        for batch in stream_batches(events, _BATCH_ROWS):
            for kind in KINDS:
                yield kind, batch.filter(pc.equal(batch["kind"], kind))
