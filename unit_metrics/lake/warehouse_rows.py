"""Reads the rows of a metric's table, each with a unit, a time and a value."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import pyarrow as pa

from contracts.errors import UnreadableTable
from contracts.flags import Table
from contracts.metrics.conditions import Condition
from contracts.wire.columns import TIMESTAMP
from sinks.storage import is_bucket, location_of
from unit_metrics.files.cells import END_OF_DAY, ID, NUMBER, TIME, is_date, is_midnight
from unit_metrics.files.listing import DataFile, find_files
from unit_metrics.files.sheets import DataSheet, open_sheets
from unit_metrics.lake.conditions import cell_matches_sql

ROW_SCHEMA: Final = pa.schema([("unit_id", pa.string()), ("event_time", TIMESTAMP), ("value", pa.float64())])


def read_table_rows(
    table: Table, value: str | None, lake: str | Path, where: Sequence[Condition] = ()
) -> Iterator[pa.RecordBatch]:
    """Yield the rows that have a unit and a time, or a trace in place of the unit, and that meet the conditions.

    `value` is the column with the value. If it is None, rows are counted, and each row has the value 1. A row that
    fails the conditions is then kept with the value 0, because it still shows how recent the table is.

    All files are checked before the first row, so an UnreadableTable does not leave half a table.
    """
    titles = [title for title in (table.unit, table.time, value) if title is not None]
    with open_sheets(find_table_files(table, lake), [*titles, *(condition.field for condition in where)]) as sheets:
        parts = [_interpret(sheet, table, value, where) for sheet in sheets]
        if not any(part.select("1", "LIMIT 1") for part in parts):
            needed = "a trace" if table.time is None else "a unit and a time"
            fields = " and ".join(condition.field for condition in where)
            wanted = f", and the wanted {fields}" if where and value else ""
            raise UnreadableTable(f"no row of {table.path} has {needed}{wanted}")

        # A date counts as the end of its day, so that a refund follows an exposure of the same day.
        has_clock = any(part.select("1", "WHERE NOT is_midnight LIMIT 1") for part in parts)
        time = f"CASE WHEN is_date OR NOT {has_clock} THEN time + {END_OF_DAY} ELSE time END"
        for part in parts:
            yield from part.batches(
                f"unit_id, {time} AS event_time, CASE WHEN isfinite(number) THEN number END AS value"
            )


def find_table_files(table: Table, lake: str | Path) -> list[DataFile]:
    """Return the files of a table. A relative path begins at the lake. Raises UnreadableTable."""
    is_absolute = is_bucket(table.path) or table.path.startswith("/")
    return find_files(table.path if is_absolute else f"{location_of(lake)}/{table.path}")


def _interpret(sheet: DataSheet, table: Table, value: str | None, where: Sequence[Condition]) -> DataSheet:
    """Return the sheet with the columns unit_id, time, number, is_date and is_midnight."""
    tests = [cell_matches_sql(sheet.column(condition.field).cell, condition) for condition in where]
    is_wanted = f"({' AND '.join(tests) or 'true'}) IS TRUE"
    needed = [f"{sheet.column(title).cell} IS NOT NULL" for title in (table.unit, table.time) if title is not None]
    if value is not None:  # filter before parsing, because unwanted rows may have values of another type
        needed.append(is_wanted)
    events = replace(sheet, rows=f"(FROM {sheet.rows} WHERE {' AND '.join(needed)})")

    number = f"({is_wanted})::DOUBLE" if value is None else events.read(value, NUMBER).value
    columns = [f"{events.read(table.unit, ID).value} AS unit_id", f"{number} AS number"]
    if table.time is None:
        columns += ["NULL::TIMESTAMPTZ AS time", "false AS is_date", "false AS is_midnight"]
    else:
        time = events.read(table.time, TIME)
        columns += [
            f"{time.value} AS time",
            f"{is_date(time.column.cell, time.column.sql_type)} AS is_date",
            f"{is_midnight(time.column.cell, 'time')} AS is_midnight",
        ]
    return replace(sheet, rows=f"(SELECT {', '.join(columns)} FROM {events.rows})")  # noqa: S608 - our own expressions
