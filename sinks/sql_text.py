"""Writes identifiers, strings and Arrow schemas as DuckDB SQL, with all special characters escaped."""

from collections.abc import Iterable, Mapping
from typing import Final

import pyarrow as pa

from contracts.wire.columns import TIMESTAMP


def quote_identifier(name: str) -> str:
    """Return the name as a quoted SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Return the text as a SQL string literal."""
    return "'" + text.replace("'", "''") + "'"


def string_list(values: Iterable[str]) -> str:
    """Return the strings as a SQL list literal."""
    return f"[{', '.join(map(literal, values))}]::VARCHAR[]"


def empty_select(fields: Iterable[pa.Field]) -> str:
    """Return a query with these columns and no rows."""
    return (
        f"SELECT {', '.join(f'NULL::{_duckdb_type(f.type)} AS {quote_identifier(f.name)}' for f in fields)} WHERE false"
    )


def parquet_rows(files: str, fields: Iterable[pa.Field]) -> str:
    """Return a FROM clause that reads these columns and `filename` from Parquet files. Missing columns are null.

    `files` is a pattern or a list of names, in SQL. It reads no file before the query needs it, unlike `union_by_name`.
    """
    columns = (
        f"{literal(f.name)}: {{name: {literal(f.name)}, type: '{_duckdb_type(f.type)}', default_value: NULL}}"
        for f in fields
    )
    return f"read_parquet({files}, schema = MAP {{{', '.join(columns)}}})"


def select_list(fields: Iterable[pa.Field], missing: Mapping[str, str]) -> str:
    """Return a SELECT list of the fields. `missing` has a SQL default for each column that old files lack."""
    names = ((quote_identifier(field.name), missing.get(field.name)) for field in fields)
    return ", ".join(name if value is None else f"coalesce({name}, {value}) AS {name}" for name, value in names)


def _duckdb_type(kind: pa.DataType) -> str:
    if pa.types.is_map(kind):
        return f"MAP({_duckdb_type(kind.key_type)}, {_duckdb_type(kind.item_type)})"
    if pa.types.is_list(kind):
        return f"{_duckdb_type(kind.value_type)}[]"
    if pa.types.is_struct(kind):
        members = (f"{quote_identifier(field.name)} {_duckdb_type(field.type)}" for field in kind.fields)
        return f"STRUCT({', '.join(members)})"
    return _TYPES[kind]


_TYPES: Final[Mapping[pa.DataType, str]] = {
    pa.string(): "VARCHAR",
    pa.binary(): "BLOB",
    pa.bool_(): "BOOLEAN",
    pa.int32(): "INTEGER",
    pa.int64(): "BIGINT",
    pa.float64(): "DOUBLE",
    pa.date32(): "DATE",
    TIMESTAMP: "TIMESTAMPTZ",
}
