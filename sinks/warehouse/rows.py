"""Reads the rows of a metric's table: whose event it is, when it happened, and its value."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import pyarrow as pa

from contracts.columns import TIMESTAMP
from contracts.errors import UnreadableTable
from contracts.flags import Table
from sinks.files.cells import END_OF_DAY, ID, NUMBER, TIME, is_date, is_midnight
from sinks.files.listing import find_files
from sinks.files.sheets import Sheet, open_sheets
from sinks.storage import is_bucket, location_of

ROWS: Final = pa.schema([("unit_id", pa.string()), ("event_time", TIMESTAMP), ("value", pa.float64())])


def rows_of(table: Table, value: str | None, lake: str | Path) -> Iterator[pa.RecordBatch]:
    """Yield the rows that have a unit and a time; `value` is the column with the value, if the metric reads one.

    All files are checked before the first row, so an UnreadableTable does not leave half a table.
    """
    path = table.path
    if not is_bucket(path) and not path.startswith("/"):
        path = f"{location_of(lake)}/{path}"

    titles = [title for title in (table.unit, table.time, value) if title is not None]
    with open_sheets(find_files(path), titles) as sheets:
        parts = [_interpret(sheet, table, value) for sheet in sheets]
        if not any(part.select("1", "LIMIT 1") for part in parts):
            raise UnreadableTable(f"no row of {table.path} has a unit and a time")

        # A date counts as the end of its day, so that a refund follows an exposure of the same day.
        has_clock = any(part.select("1", "WHERE NOT is_midnight LIMIT 1") for part in parts)
        time = f"CASE WHEN is_date OR NOT {has_clock} THEN time + {END_OF_DAY} ELSE time END"
        for part in parts:
            yield from part.batches(
                f"unit_id, {time} AS event_time, CASE WHEN isfinite(number) THEN number END AS value"
            )


def _interpret(sheet: Sheet, table: Table, value: str | None) -> Sheet:
    """Return the sheet with the columns unit_id, time, number, is_date and is_midnight."""
    is_event = f"{sheet.column(table.unit).cell} IS NOT NULL AND {sheet.column(table.time).cell} IS NOT NULL"
    events = replace(sheet, rows=f"(FROM {sheet.rows} WHERE {is_event})")

    time = events.read(table.time, TIME)
    columns = [
        f"{events.read(table.unit, ID).value} AS unit_id",
        f"{time.value} AS time",
        f"{events.read(value, NUMBER).value if value else 'NULL::DOUBLE'} AS number",
        f"{is_date(time.column.cell, time.column.sql_type)} AS is_date",
        f"{is_midnight(time.column.cell, 'time')} AS is_midnight",
    ]
    return replace(sheet, rows=f"(SELECT {', '.join(columns)} FROM {events.rows})")  # noqa: S608 - our own expressions
