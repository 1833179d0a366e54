"""Reads CSV, JSON and Parquet files as tables whose columns can be interpreted as IDs, times and numbers."""
# ruff: noqa: S608 - SQL is composed of names and texts that `quote_identifier` or `literal` escaped

import glob
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa

from contracts.errors import UnreadableTable, as_disk_full_error
from contracts.text.one_line import safe_text, shorten
from contracts.wire.limits import MAX_MESSAGE_LENGTH, MAX_TABLE_COLUMNS
from sinks.query_streams import stream_batches
from sinks.sql_text import literal, quote_identifier
from sinks.storage import parallel_map
from unit_metrics.files.cells import CURRENCY, NUMBER, CellType, as_value, trim_sql, values_and_words, without_currency
from unit_metrics.files.delimited import BadRow, BadRowHandler, CsvFile, normalise_title, refuse
from unit_metrics.files.json_rows import flatten, is_json, read_objects
from unit_metrics.files.listing import DataFile
from unit_metrics.files.session import open_database
from unit_metrics.files.text import cite, read_lines

_BATCH_ROWS: Final = 20_000
_BATCH_CELLS: Final = 200_000
_SUFFIXES: Final = ("", "_word")  # of the two columns that `values_and_words` gives
_CURRENCY_SAMPLE_SIZE: Final = 1_000
_PARTITION_FOLDER: Final = re.compile(r"/(\w+)=[^/]*(?=/)")


class SheetColumn(NamedTuple):
    """A column of a sheet."""

    title: str
    cell: str
    """The column's name in the sheet's SQL."""
    sql_type: str

    @property
    def text(self) -> str:
        """The cell as text in SQL. Unlike `cell`, it keeps words that may also mean no value, such as `NA`."""
        return f"coalesce({self.cell}, {self.cell}_word)" if self.sql_type == "VARCHAR" else f"{self.cell}::VARCHAR"


class ParsedColumn(NamedTuple):
    """A column, and the notation that fits it best."""

    column: SheetColumn
    meaning: CellType
    value: str
    """The SQL that parses a cell. It gives NULL if the cell is empty or does not fit the notation."""
    misfits: int

    def explain_misfit(self, cell: object) -> str:
        """Say why a cell does not fit."""
        problem = f"{cite(cell)} in the column {cite(self.column.title)} is not {self.meaning.noun}"
        return f"{problem}; correct it, or save it as {self.meaning.example}"


@dataclass(frozen=True, slots=True)
class DataSheet:
    """A CSV or JSON file, or Parquet files with one schema. Besides its columns, `rows` has `file` and `line`."""

    connection: duckdb.DuckDBPyConnection
    name: str
    rows: str
    columns: Sequence[SheetColumn]
    may_group_with_dots: bool = False

    def column(self, title: str) -> SheetColumn:
        return self.columns[find_column(self.name, title, [column.title for column in self.columns])]

    def select(self, columns: str, clauses: str = "") -> list[tuple[Any, ...]]:
        """Return the rows of a small query."""
        with _translate_errors(self.name):
            return [*self.connection.execute(f"SELECT {columns} FROM {self.rows} {clauses}").fetchall()]

    def batches(self, columns: str, clauses: str = "") -> Iterator[pa.RecordBatch]:
        """Yield the rows of a query of any size."""
        with _translate_errors(self.name):
            yield from stream_batches(self.connection.sql(f"SELECT {columns} FROM {self.rows} {clauses}"), _BATCH_ROWS)

    def records(self, columns: str) -> Iterator[dict[str, Any]]:
        """Yield each row of a query as a dictionary."""
        for batch in self.batches(columns):
            names = batch.schema.names
            for values in zip(*(column.to_pylist() for column in batch.columns), strict=True):
                yield dict(zip(names, values, strict=True))

    def interpret(self, column: SheetColumn, meaning: CellType) -> ParsedColumn:
        """Choose the notation that fits most cells.

        Raises UnreadableTable if two notations fit equally well but disagree.
        """
        notations = self.notations(column, meaning)
        if not notations:
            type_name = shorten(column.sql_type, MAX_MESSAGE_LENGTH)
            raise UnreadableTable(f"{self.name} has {type_name} in the column {cite(column.title)}, not {meaning.noun}")

        standard, *others = notations
        misfits = {standard: self._count_misfits(column, notations[standard])}
        is_doubtful = meaning is NUMBER and self.may_group_with_dots
        if misfits[standard] or is_doubtful:
            misfits |= {name: self._count_misfits(column, notations[name]) for name in others}

        best, *rivals = (name for name, count in misfits.items() if count == min(misfits.values()))
        if best != standard or is_doubtful:
            for rival in rivals:
                self._check_agreement(column, meaning, {best: notations[best], rival: notations[rival]})
        return ParsedColumn(column, meaning, notations[best], misfits[best])

    def notations(self, column: SheetColumn, meaning: CellType) -> Mapping[str, str]:
        """Return the ways to read a column. Numbers may have the currency sign that most of the first cells have."""
        cell = column.cell
        if meaning is NUMBER and column.sql_type == "VARCHAR":
            first = (
                f"(SELECT {cell} FROM {self.rows} WHERE regexp_matches({cell}, '[1-9]') LIMIT {_CURRENCY_SAMPLE_SIZE})"
            )
            [(sign,)] = replace(self, rows=first).select(f"mode(regexp_extract({cell}, '{CURRENCY}'))")
            cell = without_currency(cell, sign) if sign else cell
        return meaning.notations(cell, column.sql_type)

    def read(self, title: str, meaning: CellType) -> ParsedColumn:
        """Interpret a column, and refuse the file if any cell cannot be parsed."""
        reading = self.interpret(self.column(title), meaning)
        if reading.misfits:
            cell = reading.column.cell
            [(file, line, text)] = self._first_match(cell, f"{cell} IS NOT NULL AND {reading.value} IS NULL")
            refuse(BadRow(file, line, reading.explain_misfit(text)))
        return reading

    def _count_misfits(self, column: SheetColumn, value: str) -> int:
        [(count,)] = self.select(f"count({column.cell}) - count({value})")
        return int(count)

    def _check_agreement(self, column: SheetColumn, meaning: CellType, notations: Mapping[str, str]) -> None:
        for file, line, text in self._first_match(column.cell, " <> ".join(notations.values())):
            problem = f"{cite(text)} in the column {cite(column.title)} may be read as {' or '.join(notations)}"
            refuse(BadRow(file, line, f"{problem}; save it as {meaning.example}"))

    def _first_match(self, cell: str, condition: str) -> list[tuple[Any, ...]]:
        return self.select(f"file, line, {cell}::VARCHAR", f"WHERE {condition} ORDER BY file, line LIMIT 1")


@contextmanager
def scratch_database() -> Iterator[duckdb.DuckDBPyConnection]:
    """Open a database for sheets, which spills to a temporary folder."""
    with _translate_errors("the data"), closing(open_database()) as connection:
        yield connection


@contextmanager
def open_sheets(files: Sequence[DataFile], titles: Collection[str]) -> Iterator[list[DataSheet]]:
    """Read some columns of files into a database of their own."""
    with scratch_database() as connection:
        yield read_sheets(connection, files, titles)


def read_sheets(
    connection: duckdb.DuckDBPyConnection,
    files: Sequence[DataFile],
    titles: Collection[str],
    *,
    keep_others: bool = False,
    reject: BadRowHandler = refuse,
) -> list[DataSheet]:
    """Read files that must have columns with these titles. Pass `keep_others` to keep their other columns too."""
    is_parquet = dict(zip(files, parallel_map(DataFile.is_parquet, files), strict=True))
    parquet = [file for file in files if is_parquet[file]]
    texts = [file for file in files if not is_parquet[file]]
    if bucket := next((file.bucket for file in parquet if file.bucket), None):
        connection.register_filesystem(bucket)

    sheets = [*_open_parquet(connection, parquet)]
    for number, file in enumerate(texts):
        if is_json(file):
            rows = ((row.line, flatten(row.fields)) for row in read_objects(file, reject))
            sheets += load_rows(connection, f"sheet_{number}", file, rows)
            continue
        with closing(read_lines(file)) as lines, _translate_errors(file.name):
            text = CsvFile(file.name, lines, titles)
            if not text.header:
                continue
            indexes = {find_column(file.name, title, text.header) for title in titles}
            if keep_others:
                indexes.update(range(len(text.header)))
            sheets.append(_load_csv(connection, f"sheet_{number}", text, sorted(indexes), reject))
    return sheets


def load_rows(
    connection: duckdb.DuckDBPyConnection,
    table: str,
    file: DataFile,
    rows: Iterator[tuple[int, Mapping[str, str | None]]],
) -> Iterator[DataSheet]:
    """Load numbered rows into a table, and yield it as a sheet. Yields nothing if the rows have no cells."""
    _create_table(connection, table, file.name, [])
    columns: dict[str, SheetColumn] = {}
    while batch := [*islice(rows, _BATCH_ROWS // 10)]:
        new_titles = {title: None for _, cells in batch for title in cells if title not in columns}
        if len(columns) + len(new_titles) > MAX_TABLE_COLUMNS:
            problem = f"{file.name} has over {MAX_TABLE_COLUMNS:,} different fields"
            raise UnreadableTable(f"{problem}; export fewer fields, with one object for each row")
        for title in new_titles:
            columns[title] = SheetColumn(title, f"c{len(columns)}", "VARCHAR")
        if new_titles:  # adding columns one by one takes quadratic time
            names = [column.cell + suffix for column in columns.values() for suffix in _SUFFIXES]
            _create_table(connection, "widened", file.name, names)
            connection.execute(f"INSERT INTO widened BY NAME SELECT * EXCLUDE (file) FROM {table}")
            connection.execute(f"DROP TABLE {table}; ALTER TABLE widened RENAME TO {table}")

        arrays = {"line": pa.array([line for line, _ in batch], pa.int64())}
        for title, column in columns.items():
            arrays |= _to_arrays(column.cell, [cells.get(title) for _, cells in batch], has_nulls=True)
        connection.from_arrow(pa.table(arrays)).insert_into(table)
    if columns:
        yield DataSheet(connection, file.name, table, [*columns.values()])


def find_column(file: str, title: str, header: Sequence[str]) -> int:
    """Return the index of a column. Case and surrounding spaces are ignored if there is no exact match."""
    exact = [index for index, name in enumerate(header) if name == title]
    indexes = exact or [index for index, name in enumerate(header) if normalise_title(name) == normalise_title(title)]
    if len(indexes) > 1:
        raise UnreadableTable(f"{file} has {len(indexes)} columns named {cite(title)}; rename all but one")
    if not indexes:
        names = shorten(safe_text(", ".join(header)), MAX_MESSAGE_LENGTH)
        raise UnreadableTable(f"{file} has no column {cite(title)}; it has: {names}")
    return indexes[0]


def _load_csv(
    connection: duckdb.DuckDBPyConnection, table: str, csv_file: CsvFile, indexes: Sequence[int], reject: BadRowHandler
) -> DataSheet:
    columns = [SheetColumn(csv_file.header[index].strip(), f"c{index}", "VARCHAR") for index in indexes]
    names = [column.cell + suffix for column in columns for suffix in _SUFFIXES]
    _create_table(connection, table, csv_file.file, names)

    rows = csv_file.rows(reject)
    while batch := _next_batch(rows, len(csv_file.header), indexes):
        connection.from_arrow(batch).insert_into(table)

    return DataSheet(connection, csv_file.file, table, columns, csv_file.may_group_with_dots)


def _create_table(connection: duckdb.DuckDBPyConnection, table: str, file: str, cells: Sequence[str]) -> None:
    """Create a sheet's table. `file` is a generated column, since a subquery slows down queries of wide tables."""
    columns = [f"file VARCHAR AS ({literal(file)})", "line BIGINT", *(f"{cell} VARCHAR" for cell in cells)]
    connection.execute(f"CREATE OR REPLACE TABLE {table} ({', '.join(columns)})")


def _to_arrays(cell: str, texts: Sequence[str | None], *, has_nulls: bool) -> dict[str, pa.Array]:
    arrays = values_and_words(pa.array(texts, pa.string()), has_nulls=has_nulls)
    return {cell + suffix: array for suffix, array in zip(_SUFFIXES, arrays, strict=True)}


def _next_batch(rows: Iterator[tuple[int, list[str]]], width: int, indexes: Sequence[int]) -> pa.Table:
    lines = []
    cells = []  # flat: a list per row would keep the garbage collector busy
    for line, row in islice(rows, _BATCH_CELLS // width):
        lines.append(line)
        cells += row[:width]
    arrays = {"line": pa.array(lines, pa.int64())}
    for index in indexes:
        arrays |= _to_arrays(f"c{index}", cells[index::width], has_nulls=False)
    return pa.table(arrays)


def _open_parquet(connection: duckdb.DuckDBPyConnection, files: Sequence[DataFile]) -> Iterator[DataSheet]:
    """Yield a sheet for each schema, so that no type is coerced and a missing column is not read as empty."""
    if not files:
        return
    with _translate_errors("a Parquet file"):
        groups = connection.sql(f"""
            SELECT list(file_name ORDER BY file_name) AS names FROM (
                SELECT file_name, list_sort(list((name, type, converted_type, logical_type, scale))) AS fields
                FROM parquet_schema({_file_list_sql([file.name for file in files])}) GROUP BY file_name
            ) GROUP BY fields ORDER BY names""").fetchall()

    for (names,) in groups:
        with _translate_errors(names[0]):
            source = f"read_parquet({_file_list_sql(names)}, filename = 'evidence file', hive_partitioning = false)"
            relation = connection.sql(f'SELECT * EXCLUDE ("evidence file") FROM {source}')

        stored = zip(relation.columns, relation.types, strict=True)
        by_title = {
            title: _parquet_cell(f"stored.{quote_identifier(title)}", str(sql_type)) for title, sql_type in stored
        }
        # A folder such as day=2026-06-07 adds a column, unless the file already has that column.
        for key in _PARTITION_FOLDER.findall(f"/{names[0]}"):
            if normalise_title(key) not in map(normalise_title, by_title):
                folder = f"""url_decode(regexp_extract('/' || "evidence file", '.*/{key}=([^/]*)/', 1))"""
                by_title[key] = trim_sql(f"nullif({folder}, '__HIVE_DEFAULT_PARTITION__')"), "VARCHAR"

        columns = []
        cells = ['"evidence file" AS file', "file_row_number + 1 AS line"]
        for index, (title, (cell, sql_type)) in enumerate(by_title.items()):
            column = SheetColumn(title, f"c{index}", sql_type)
            columns.append(column)
            if sql_type == "VARCHAR":
                cells += [f"{cell} AS {column.cell}_word", f"{as_value(cell)} AS {column.cell}"]
            else:
                cells.append(f"{cell} AS {column.cell}")

        sheet = DataSheet(connection, names[0], f"(SELECT {', '.join(cells)} FROM {source} AS stored)", columns)
        if sheet.select("line", "LIMIT 1"):  # an empty file may have an arbitrary schema
            yield sheet


def _parquet_cell(column: str, sql_type: str) -> tuple[str, str]:
    """Return a cell with NULL for no value, and its type."""
    match sql_type:
        case "BLOB":
            return trim_sql(f"decode({column})"), "VARCHAR"
        case "VARCHAR" | '"NULL"':
            return trim_sql(f"{column}::VARCHAR"), "VARCHAR"
        case "FLOAT" | "DOUBLE":
            return f"CASE WHEN NOT isnan({column}) THEN {column} END", sql_type
        case _:
            return column, sql_type


def _file_list_sql(names: Sequence[str]) -> str:
    """Return file names as a list in SQL, escaped so that DuckDB does not read them as glob patterns."""
    escaped = (name if "://" in name else glob.escape(name) for name in names)
    return f"[{', '.join(map(literal, escaped))}]"


@contextmanager
def _translate_errors(file: str) -> Iterator[None]:
    try:
        yield
    except (duckdb.Error, OSError) as error:
        if full := as_disk_full_error(error):
            raise full from None
        lines = str(error).partition("\nLINE ")[0].strip().splitlines()
        cause = lines[0]
        if cause.startswith("Traceback"):  # raised by a bucket
            cause = lines[-1].partition(": ")[2]
        raise UnreadableTable(f"{file} cannot be read: {shorten(safe_text(cause), MAX_MESSAGE_LENGTH)}") from None
