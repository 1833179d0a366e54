"""Reads the rows of a table: whose event it is, when it happened, and its value."""
# ruff: noqa: S608 - SQL is composed of names and texts that `quoted` or `literal` escaped

import glob
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import duckdb
import pyarrow as pa

from contracts.columns import TIMESTAMP
from contracts.errors import SettingsError, StorageUnavailable, UnreadableTable
from contracts.flags import Table
from sinks.query.sql_text import literal, quoted
from sinks.storage import is_bucket, location_of, parallel
from sinks.warehouse.cells import UNIT, cell, number_forms, time_forms

if TYPE_CHECKING:
    from sinks.storage.bucket_files import BucketFiles

ROWS: Final = pa.schema([("unit_id", pa.string()), ("event_time", TIMESTAMP), ("value", pa.float64())])

_BATCH: Final = 100_000
_HEAD: Final = 1 << 14
_BUCKET: Final = re.compile(r"(?:s3a?|gs|az|abfss?)://[^/]+(?=/.)")
_PARQUET: Final = b"PAR1"
_WORKBOOK: Final = b"PK\x03\x04"
_SEPARATORS: Final = ",;\t|"
_UTF_16: Final = (b"\xff\xfe", b"\xfe\xff")

_FORMS: Final = {"time": time_forms, "value": number_forms}
_NEEDED: Final = {"time": "a time", "value": "a number"}
_PLAIN: Final = {"time": "2026-06-07T10:15:30Z", "value": "1234.5"}


def rows_of(table: Table, value: str | None, lake: str | Path) -> Iterator[pa.RecordBatch]:
    """Yield the rows that have a unit and a time; `value` is the column with the value, if the metric reads one.

    Raises UnreadableTable: one sentence that names the file, what is wrong with it, and what to do.
    """
    files, bucket = _find(table.path, lake)
    wanted = {"unit": table.unit, "time": table.time, **({} if value is None else {"value": value})}
    heads = dict(zip(files, parallel(partial(_head, bucket), files), strict=True))
    with closing(duckdb.connect(config={"autoinstall_known_extensions": False})) as connection:
        connection.execute("SET TimeZone = 'UTC'")
        if bucket:
            connection.register_filesystem(bucket)
        is_empty = True
        for names in _parts(heads):
            try:
                rows = _rows(connection, names, heads[names[0]], wanted)
                for batch in connection.sql(rows).to_arrow_reader(_BATCH):
                    is_empty = False
                    yield batch
            except duckdb.Error as error:
                raise UnreadableTable(f"{names[0]} cannot be read: {_cause(error)}") from None
        if is_empty:
            raise UnreadableTable(f"no row of {table.path} has a unit and a time")


def _cause(error: duckdb.Error) -> str:
    """Return the first line of an error; of one in a bucket, which is a traceback, the last."""
    if "sniffing" in str(error):
        return "it is no CSV, or its lines differ in their number of cells or in how they end"
    lines = str(error).partition("\nLINE ")[0].strip().splitlines()
    return lines[-1].partition(": ")[2] if lines[0].startswith("Traceback") else lines[0]


def _parts(heads: Mapping[str, bytes]) -> Iterator[Sequence[str]]:
    """Yield all Parquet files together, and each CSV file by itself: those may differ in their form."""
    parquet = [name for name, head in heads.items() if head.startswith(_PARQUET)]
    yield from [parquet] if parquet else []
    yield from ([name] for name in heads if name not in {*parquet})


def _rows(connection: duckdb.DuckDBPyConnection, names: Sequence[str], head: bytes, wanted: Mapping[str, str]) -> str:
    """Return a query of these files for the columns of `ROWS`."""
    if head.startswith(_WORKBOOK):
        raise UnreadableTable(f"{names[0]} is a workbook; save it as CSV")
    if head.startswith(_PARQUET):
        listed = ", ".join(map(_file, names))
        return _read(connection, names[0], f"read_parquet([{listed}], union_by_name = true)", wanted)
    encoding = "utf-16" if head.startswith(_UTF_16) else "utf-8"
    layout = _layout(head.decode(encoding, "replace"), {*wanted.values()})
    options = f"{layout}, all_varchar = true, header = true, null_padding = true, parallel = false"
    source = f"read_csv([{_file(names[0])}], {options}"
    try:
        return _read(connection, names[0], f"{source}, encoding = '{encoding}')", wanted)
    except duckdb.InvalidInputException as error:
        if "not utf-8" not in str(error):
            raise
        return _read(connection, names[0], f"{source}, encoding = 'latin-1')", wanted)


def _file(name: str) -> str:
    """Return the name of a file in SQL, so that it is no pattern."""
    return literal(name if is_bucket(name) else glob.escape(name))


def _layout(text: str, names: set[str]) -> str:
    """Return the options for the line with the names of the columns, which may be below a title, and its separator."""
    found, skipped, separator = max(
        (len(names & {cell.strip(' "\ufeff') for cell in line.split(separator)}), -number, separator)
        for number, line in enumerate(text.splitlines() or [""])
        for separator in _SEPARATORS
    )
    return f"skip = {-skipped}, delim = {literal(separator)}" if found else "skip = 0"


def _read(connection: duckdb.DuckDBPyConnection, file: str, source: str, wanted: Mapping[str, str]) -> str:
    """Return the query for one source. All cells of a column have one form, the plain one if that fits."""
    relation = connection.sql(f"FROM {source}")
    kinds = dict(zip(relation.columns, map(str, relation.types), strict=True))
    columns = {name: _column(file, title, kinds) for name, title in wanted.items()}
    cells = ", ".join(f"{cell(quoted(column), kinds[column], name)} AS {name}" for name, column in columns.items())
    rows = f"(SELECT {cells} FROM {source})"
    forms = {name: of(kinds[columns[name]]) for name, of in _FORMS.items() if name in columns}
    if wrong := [name for name, found in forms.items() if not found]:
        kind = kinds[columns[wrong[0]]]
        raise UnreadableTable(f"{file} has {kind} in the column {wanted[wrong[0]]!r}, not {_NEEDED[wrong[0]]}")
    odd = [f"any_value({name}) FILTER ({found['plain']} IS NULL)" for name, found in forms.items()]
    read = {"value": "NULL::DOUBLE"} | {name: found["plain"] for name, found in forms.items()}
    if any(len(found) > 1 for found in forms.values()):
        examples = connection.sql(f"SELECT {', '.join(odd)} FROM {rows}").fetchall()[0]
        for name, example in zip(forms, examples, strict=True):
            if example is not None and len(forms[name]) > 1:
                place = f"in the column {wanted[name]!r} of {file}"
                read[name] = _other_form(connection, rows, name, forms[name], place)
    return (
        f"SELECT {UNIT} AS unit_id, {read['time']} AS event_time, CASE WHEN isfinite(number) THEN number END AS value "
        f"FROM (SELECT *, {read['value']} AS number FROM {rows}) WHERE unit IS NOT NULL AND time IS NOT NULL"
    )


def _other_form(
    connection: duckdb.DuckDBPyConnection, rows: str, name: str, forms: Mapping[str, str], place: str
) -> str:
    """Return the only form that fits all cells of a column, if the plain one does not."""
    neither = " AND ".join(f"{form} IS NULL" for form in forms.values())
    fits = [f"coalesce(bool_and({form} IS NOT NULL) FILTER ({name} IS NOT NULL), true)" for form in forms.values()]
    example = f"coalesce(any_value({name}) FILTER ({neither}), any_value({name}) FILTER ({forms['plain']} IS NULL))"
    text, *fitting = connection.sql(f"SELECT {example}, {', '.join(fits)} FROM {rows}").fetchall()[0]
    found = [form for form, is_fit in zip(forms, fitting, strict=True) if is_fit]
    if not found:
        raise UnreadableTable(f"{text!r} {place} is not {_NEEDED[name]}; correct it, or save it as {_PLAIN[name]}")
    if len(found) > 1:
        raise UnreadableTable(f"{text!r} {place} may be read as {' or '.join(found)}; save it as {_PLAIN[name]}")
    return forms[found[0]]


def _column(file: str, title: str, columns: Mapping[str, str]) -> str:
    """Return the column that a flag file names; spaces around it and capital letters do not matter."""
    alike = [name for name in columns if name.strip().casefold() == title.strip().casefold()]
    if title in columns or len(alike) == 1:
        return title if title in columns else alike[0]
    raise UnreadableTable(f"{file} has no column {title!r}; it has: {', '.join(columns)}")


def _find(path: str, lake: str | Path) -> "tuple[list[str], BucketFiles | None]":
    """Return the files that a path or pattern stands for, without empty ones, and their bucket.

    A relative path is below the lake. Raises UnreadableTable if there are no files.
    """
    if not is_bucket(path) and not path.startswith("/"):
        path = f"{location_of(lake)}/{path}"
    bucket = _bucket(path) if is_bucket(path) else None
    if bucket:
        try:
            files = [name for name in bucket.glob(path) if bucket.info(name)["size"]]
        except FileNotFoundError:
            files = []
        except StorageUnavailable as error:
            raise UnreadableTable(str(error)) from None
    elif Path(path).is_dir():
        raise UnreadableTable(f"{path} is a directory; name its files, such as {path.rstrip('/')}/*.parquet")
    else:
        names = [path] if Path(path).exists() else sorted(glob.glob(path, recursive=True))  # noqa: PTH207 - of a text
        files = [name for name in names if Path(name).is_file() and Path(name).stat().st_size]
    if not files:
        raise UnreadableTable(f"there is no file {path}, or it is empty")
    return files, bucket


def _bucket(path: str) -> "BucketFiles":
    """Return the bucket that a path begins with."""
    root = _BUCKET.match(path)
    if root is None:
        raise UnreadableTable(f"{path} is no place for a table; name a file, or s3://…, gs://… or az://…")
    try:
        from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise UnreadableTable(
            f"support for buckets is not installed, to read {path}; run: pip install 'evidence-pipeline[cloud]'"
        ) from None
    try:
        return BucketFiles(root[0])
    except SettingsError as error:
        raise UnreadableTable(str(error).removeprefix("EVIDENCE_LAKE=")) from None


def _head(bucket: "BucketFiles | None", name: str) -> bytes:
    """Return the first bytes of a file."""
    try:
        with bucket.open(name) if bucket else Path(name).open("rb") as file:
            return bytes(file.read(_HEAD))
    except OSError as error:
        raise UnreadableTable(f"{name} cannot be read: {error.strerror}") from None
    except StorageUnavailable as error:
        raise UnreadableTable(str(error)) from None
