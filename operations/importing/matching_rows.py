"""Finds the rows of an import that may correct earlier rows, and makes corrections of them if the user says so.

A row's ID is derived from its values. So a corrected row is a new event, and would count besides the earlier event. But
a unit may also have two real rows in one second or on one day. The data cannot tell these apart, so the user must.
"""
# ruff: noqa: S608 - SQL is composed of our own names

from collections.abc import Iterable
from typing import Final

import pyarrow as pa

from contracts.durations import MINUTE, Instant
from contracts.errors import SettingsError
from contracts.wire.markers import VERSION_MARKER
from operations.importing.spool import EVENT_KEY, EventSpool
from unit_metrics.files.delimited import BadRow

_NAME: Final = "concat_ws('/', kind, flag_key, event)"
_ROW_ID: Final = r"'^[0-9a-f]{16}[-/]\d+'"  # the hash of a row or file with a number; its events' IDs begin with it
# An identity that a correction changes. The other form is the checksum of an event without an ID.
_IS_DERIVED: Final = rf"(regexp_matches(identity, {_ROW_ID}) OR regexp_matches(identity, '^\d+@\d+$'))"
_COLUMNS: Final = f"""kind, {_NAME} AS name, unit_id, time, {EVENT_KEY} AS key, {_IS_DERIVED} AS is_derived,
    nullif(regexp_extract(identity, {_ROW_ID}), '') AS row_id"""
_CALL: Final = "row(variation, model_route, coalesce(failed, false))"


class UnexplainedRows(SettingsError):
    """An import has rows that may count earlier rows again, and its user has not said what they are."""


def first_match_between_files(spool: EventSpool) -> BadRow | None:
    """Return a row whose unit and time another file of the same import has too, with other values."""
    query = f"""
        SELECT max(file), arg_max(line, file), min(file) FROM spool WHERE {_IS_DERIVED}
        GROUP BY kind, event, unit_id, time
        HAVING min(file) <> max(file) AND count(DISTINCT identity) = count(*) ORDER BY ALL LIMIT 1"""
    for file, line, other_file in spool.connection.sql(query).fetchall():
        return BadRow(file, line, f"{other_file} has a row with the same unit and time, and other values.")
    return None


class MatchingRows:
    """Compares the spool with earlier events, in three tables.

    - `published`: the earlier events with the spool's names, in its span of time.
    - `added`: the spool's new events, unless they have an ID or a version, and so say themselves what they replace.
    - `pairs`: each added event with each published event of its name, unit and time that its file does not repeat.
    """

    def __init__(self, spool: EventSpool, published: Iterable[pa.RecordBatchReader]) -> None:
        """Fill the tables. `published` has the columns of `STORED_EVENTS`, and is read only if an ID is derived."""
        self._spool = spool
        self._sql = sql = spool.connection.sql
        first, last = spool.span()
        sql(f"""CREATE TABLE published AS
            SELECT {_COLUMNS}, NULL::STRUCT(v TEXT, m TEXT, f BOOLEAN) AS call FROM spool LIMIT 0""")
        sql(f"CREATE TABLE names AS SELECT DISTINCT {_NAME} FROM spool")
        # An event without a flag and an ID is stored without its checksum, so it cannot be compared.
        is_comparable = f"identity IS NOT NULL AND time BETWEEN {first} AND {last} AND {_NAME} IN (FROM names)"
        for events in published if spool.count(_IS_DERIVED) else ():
            spool.connection.register("events", events)
            sql(f"INSERT INTO published SELECT {_COLUMNS}, {_CALL} FROM events WHERE {is_comparable}")

        sql(f"""
            CREATE TABLE added AS FROM (SELECT file, line, {_COLUMNS} FROM spool
                WHERE EXISTS (FROM published) AND NOT contains(decode(value), '"{VERSION_MARKER}"'))
            WHERE is_derived AND key NOT IN (SELECT key FROM published)""")
        sql(f"""
            CREATE TABLE pairs AS
            SELECT DISTINCT added.*, published.row_id AS earlier_row_id, published.call AS earlier_call
            FROM added JOIN published USING (name, unit_id, time)
            WHERE (file, published.key) NOT IN (SELECT file, {EVENT_KEY} FROM spool WHERE EXISTS (FROM added))""")

    def find(self) -> list[BadRow]:
        """Return the rows that may be corrections, each with its unit."""
        query = f"""
            SELECT file, line, unit_id, 'unit and time' FROM pairs
            UNION SELECT file, line, unit_id, 'unit or time'
            FROM ({self._moved_rows()}) ANTI JOIN pairs USING (file, line)
            ORDER BY ALL"""
        return [
            BadRow(file, line, f"an earlier row has the {shared} of this row of {unit}, and other values")
            for file, line, unit, shared in self._sql(query).fetchall()
        ]

    def first_uncorrectable(self) -> BadRow | None:
        """Return a row that `correct` cannot handle. Only outcomes have versions, and only with an ID."""
        call = "row(sent ->> 'variation', sent ->> 'modelRoute', coalesce((sent ->> 'failed')::BOOLEAN, false))"
        query = f"""
            WITH calls AS (SELECT file, line, decode(value) AS sent FROM spool WHERE kind = 'exposure')
            SELECT file, line, 'its unit or time has changed'
            FROM ({self._moved_rows()}) ANTI JOIN pairs USING (file, line)
            UNION SELECT file, line, 'only outcomes from a table can be corrected'
            FROM pairs WHERE row_id IS NULL OR earlier_row_id IS NULL OR kind = 'guardrail'
            UNION SELECT file, line, 'several rows have its unit and time' FROM pairs
            QUALIFY count(DISTINCT earlier_row_id) OVER (PARTITION BY file, line) > 1
                OR count(DISTINCT row_id) OVER (PARTITION BY earlier_row_id) > 1
            UNION SELECT file, line, 'its variation, model or failure has changed'
            FROM pairs JOIN calls USING (file, line) WHERE kind = 'exposure' AND {call} IS DISTINCT FROM earlier_call
            UNION SELECT file, line, 'it lacks an outcome of the earlier row'
            FROM (SELECT DISTINCT file, line, earlier_row_id AS row_id FROM pairs) JOIN published USING (row_id)
                ANTI JOIN added USING (file, line, name)
            ORDER BY ALL LIMIT 1"""
        return next((BadRow(*row) for row in self._sql(query).fetchall()), None)

    def correct(self, version: Instant) -> None:
        """Make the outcomes of each matching row new versions of the earlier row's, and drop its exposure."""
        self._sql("CREATE TABLE corrected AS SELECT DISTINCT file, line, row_id, earlier_row_id FROM pairs")
        is_corrected = "spool.file = corrected.file AND spool.line = corrected.line AND starts_with(identity, row_id)"
        self._sql(f"DELETE FROM spool USING corrected WHERE {is_corrected} AND kind = 'exposure'")
        self._sql(f"""
            UPDATE spool SET identity = replace(identity, row_id, earlier_row_id), value = encode(json_merge_patch(
                replace(decode(value), row_id, earlier_row_id), '{{"{VERSION_MARKER}": {version}}}')::TEXT)
            FROM corrected WHERE {is_corrected}""")

    def _moved_rows(self) -> str:
        """Return a query of the added events that seem to replace a published event with another unit or time.

        That needs a spool which exports published rows again, and has a match for each event that it lacks: the unit,
        or a unique time. But a unit's row before or after all repeated events only makes the export longer.
        """
        repeated = f"SELECT min(time), max(time) FROM spool WHERE {EVENT_KEY} IN (SELECT key FROM published)"
        [(since, until)] = self._sql(repeated).fetchall()
        if since is None:
            return "FROM added LIMIT 0"

        def is_in(table: str, fields: str) -> str:
            return f"(name, {fields}) IN (SELECT name, {fields} FROM {table})"

        self._sql(f"""CREATE TABLE IF NOT EXISTS lacking AS
            SELECT DISTINCT * FROM published WHERE is_derived AND key NOT IN (SELECT {EVENT_KEY} FROM spool)""")
        is_between = f"time BETWEEN {since} AND {until}"
        between = f"(FROM added WHERE {is_between})"
        alone = "(FROM lacking QUALIFY count(*) OVER (PARTITION BY name, time) = 1)"
        is_moved = f"{is_between} AND {is_in('lacking', 'unit_id')} OR {is_in(alone, 'time')}"
        is_replaced = f"{is_in(between, 'unit_id')} OR {is_in(alone, 'time')} AND {is_in('added', 'time')}"
        has_only_dates = not self._spool.count(f"(time + 1) % {15 * MINUTE} > 1")  # in any time zone
        is_again = has_only_dates or self._is_exported_again(f"{is_in('lacking', 'unit_id, time')} OR {is_moved}")
        return f"""
            FROM added WHERE {is_again} AND ({is_moved})
                AND (SELECT bool_and({is_in("added", "unit_id, time")} OR {is_replaced}) FROM lacking)"""

    def _is_exported_again(self, is_changed: str) -> bool:
        """Return whether the spool and the published events share over a fifth of the rows of a span of time.

        A row is shared if it is repeated exactly, or meets the SQL condition `is_changed`. The span is that of these
        rows. Either side may have further rows in it, such as late rows or those of another region. A single pair of
        unit and time is no evidence, but many units at one time are, as in the log of a batch job.
        """
        query = f"""
            WITH shared AS (
                SELECT unit_id, time FROM spool WHERE {EVENT_KEY} IN (SELECT key FROM published)
                UNION ALL SELECT unit_id, time FROM added WHERE {is_changed}
            )
            SELECT pairs > 1 AND 5 * rows > least(
                (SELECT count(*) FROM spool WHERE time BETWEEN since AND until),
                (SELECT count(DISTINCT key) FROM published WHERE time BETWEEN since AND until))
            FROM (
                SELECT min(time) AS since, max(time) AS until, count(*) AS rows,
                    count(DISTINCT (unit_id, time)) AS pairs
                FROM shared
            )"""
        [(is_again,)] = self._sql(query).fetchall()
        return bool(is_again)
