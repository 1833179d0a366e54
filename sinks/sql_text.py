"""Names, texts, and the columns of Arrow schemas as DuckDB's SQL has them, whatever is in them."""

from collections.abc import Iterable, Mapping
from typing import Final

import pyarrow as pa

from contracts.columns import TIMESTAMP


def quoted(name: str) -> str:
    """Return the name as SQL has it."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Return the text as a string of SQL."""
    return "'" + text.replace("'", "''") + "'"


def texts(values: Iterable[str]) -> str:
    """Return the texts as a list of SQL."""
    return f"[{', '.join(map(literal, values))}]::VARCHAR[]"


def no_rows(fields: Iterable[pa.Field]) -> str:
    """Return a query with these columns and no rows."""
    return f"SELECT {', '.join(f'NULL::{_type(f.type)} AS {quoted(f.name)}' for f in fields)} WHERE false"


def parquet_rows(files: str, fields: Iterable[pa.Field]) -> str:
    """Return a FROM clause with these columns, and `filename`, of Parquet files of which some may lack columns.

    `files` is a pattern or a list of names, in SQL. It reads no file before the query needs it, unlike `union_by_name`.
    """
    columns = (
        f"{literal(f.name)}: {{name: {literal(f.name)}, type: '{_type(f.type)}', default_value: NULL}}" for f in fields
    )
    return f"read_parquet({files}, schema = MAP {{{', '.join(columns)}}})"


def selected(fields: Iterable[pa.Field], missing: Mapping[str, str]) -> str:
    """Return the columns as a SELECT has them; `missing` has the values of those that old files lack, in SQL."""
    names = ((quoted(field.name), missing.get(field.name)) for field in fields)
    return ", ".join(name if value is None else f"coalesce({name}, {value}) AS {name}" for name, value in names)


def _type(kind: pa.DataType) -> str:
    """Return the DuckDB type of an Arrow type of ours."""
    if pa.types.is_map(kind):
        return f"MAP({_type(kind.key_type)}, {_type(kind.item_type)})"
    if pa.types.is_list(kind):
        return f"{_type(kind.value_type)}[]"
    if pa.types.is_struct(kind):
        return f"STRUCT({', '.join(f'{quoted(each.name)} {_type(each.type)}' for each in kind.fields)})"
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
