"""Formats a query result as a table, CSV or JSON. Rows are streamed, so a result may be larger than memory."""

import json
import re
from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import chain, islice
from typing import Final, Literal

import duckdb
import pyarrow as pa
from pyarrow import csv

from contracts.text.one_line import safe_text, shorten
from sinks.query_streams import stream_batches
from sinks.sql_text import literal

OutputFormat = Literal["text", "csv", "json"]

SHOWN_ROWS: Final = 1_000  # the rows shown on a terminal; they also determine the column widths
NARROW_ROWS: Final = 20
"""Up to this many rows are printed vertically, one column per line, if the terminal is too narrow for a table."""

_GAP: Final = "  "
_NESTED: Final = re.compile(r"MAP|STRUCT|.*\]$")
_NUMBER: Final = re.compile(r"U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|DOUBLE|FLOAT|DECIMAL.*")

_FORMULA: Final = "^[=+@\t\r\n\uff1d\uff0b\uff0d\uff20-]"
"""Matches text that a spreadsheet treats as a formula. Japanese spreadsheets also accept full-width =, +, - and @."""


def format_result(relation: duckdb.DuckDBPyRelation, form: OutputFormat, width: int | None) -> Iterator[str]:
    """Run the statement and yield its rows in pieces, each to be printed with a line end.

    On a terminal of this width a table ends after SHOWN_ROWS, and nothing in a value moves the cursor or sets colours.
    A table without rows yields nothing.
    """
    match form:
        case "text":
            return _format_table(relation, width)
        case "csv":
            pieces = _format_csv(relation)
        case "json":
            pieces = _format_json(relation)
    return pieces if width is None else ("\n".join(map(safe_text, piece.split("\n"))) for piece in pieces)


def _format_table(relation: duckdb.DuckDBPyRelation, width: int | None) -> Iterator[str]:
    names = [*map(safe_text, relation.columns)]
    reader = _open_reader(relation, [f"coalesce(#{n}::VARCHAR, 'NULL')" for n in range(1, len(names) + 1)])
    rows = (row for batch in reader for row in zip(*(column.to_pylist() for column in batch.columns), strict=True))
    first_rows = [*islice(rows, SHOWN_ROWS)]
    if not first_rows:
        return
    widths = [max(len(safe_text(cell)) for cell in column) for column in zip(names, *first_rows, strict=True)]
    too_wide = width is not None and sum(widths) + len(_GAP) * (len(widths) - 1) > width
    if len(first_rows) <= NARROW_ROWS and (too_wide or any("\n" in cell for row in first_rows for cell in row)):
        yield from _format_vertically(names, first_rows)
        return
    is_numeric = [_NUMBER.fullmatch(str(kind)) is not None for kind in relation.types]
    for row in chain([names, ["─" * length for length in widths]], first_rows, rows if width is None else ()):
        cells = zip(map(safe_text, row), widths, is_numeric, strict=True)
        line = _GAP.join(
            cell.rjust(length) if number else cell.ljust(length) for cell, length, number in cells
        ).rstrip()
        yield line if width is None else shorten(line, width)
    if width is not None and next(rows, None) is not None:
        yield f"the first {SHOWN_ROWS:,} rows; for all of them add --csv or --json, or write to a file"


def _format_vertically(names: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield one line per column, with a blank line between rows. Values keep their line breaks."""
    widest = max(map(len, names))
    indent = "\n" + " " * (widest + len(_GAP))
    for number, row in enumerate(rows):
        if number > 0:
            yield ""
        for name, cell in zip(names, row, strict=True):
            lines = map(safe_text, cell.rstrip().split("\n"))
            yield f"{name:>{widest}}{_GAP}{indent.join(lines)}"


def _format_csv(relation: duckdb.DuckDBPyRelation) -> Iterator[str]:
    """Yield the header and the rows. NULL is an empty field, an empty text is `""`, lists and maps are JSON.

    Text that a spreadsheet would run as a formula gets the prefix `'`, because events are untrusted input.
    """
    names = [re.sub(_FORMULA, r"'\g<0>", name) for name in relation.columns]
    reader = _open_reader(relation, [_csv_value(n, str(kind)) for n, kind in enumerate(relation.types, 1)])
    for number, batch in enumerate(chain([reader.schema.empty_table()], reader)):
        table = pa.table(batch).rename_columns(names)
        buffer = BytesIO()
        csv.write_csv(table, buffer, csv.WriteOptions(include_header=number == 0))
        yield buffer.getvalue().decode().removesuffix("\n")


def _csv_value(number: int, kind: str) -> str:
    if kind == "BOOLEAN" or _NUMBER.fullmatch(kind):
        return f"#{number}"
    if _NESTED.match(kind):
        return f"to_json(#{number})::VARCHAR"
    return f"regexp_replace(#{number}::VARCHAR, {literal(_FORMULA)}, '''\\0')"


def _format_json(relation: duckdb.DuckDBPyRelation) -> Iterator[str]:
    """Yield one JSON object per row. Infinity and NaN become null, because JSON has neither."""
    fields = ", ".join(f"{literal(name)}, #{n}" for n, name in enumerate(_unique_names(relation.columns), 1))
    for batch in _open_reader(relation, [f"json_object({fields})::VARCHAR"]):
        for row in batch.column(0).to_pylist():
            if "NaN" in row or "Infinity" in row:
                yield json.dumps(json.loads(row, parse_constant=lambda _: None), separators=(",", ":"))
            else:
                yield row


def _unique_names(columns: Sequence[str]) -> Iterator[str]:
    """Yield names for the columns: a second `a` is called `a_1`, as DuckDB calls it in a table."""
    taken = set(columns)
    for number, column in enumerate(columns):
        name = column
        if column in columns[:number]:
            name = next(candidate for n in range(1, len(columns) + 1) if (candidate := f"{column}_{n}") not in taken)
        taken.add(name)
        yield name


def _open_reader(relation: duckdb.DuckDBPyRelation, expressions: Sequence[str]) -> pa.RecordBatchReader:
    """Run the statement and select these expressions from its result. `#1` means the result's first column."""
    columns = ", ".join(f"{expression} AS c{number}" for number, expression in enumerate(expressions))
    return stream_batches(relation.project(columns), SHOWN_ROWS)
