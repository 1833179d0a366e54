"""Reads the logical types and the change records of Kafka Connect and Debezium."""

import base64
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, timedelta
from typing import Any, Final

from operations.source_files.conversions import unscaled_decimal
from operations.source_files.record_paths import Fields

_EPOCH: Final = date(1970, 1, 1)

# The fields that identify a change record of Debezium (nested or flattened), Maxwell or Canal.
_FIELDS_OF_CHANGES: Final = ({"op", "after"}, {"op", "before"}, {"__op"}, {"__deleted"}, {"database", "table", "data"})


def with_logical_types(record: Fields) -> Fields:
    """Return a JSON record with the decimals and dates that its own `schema` describes, if it has one."""
    if "payload" not in record or type(record.get("schema")) is not dict:
        return record
    return {**record, "payload": _convert(record["payload"], record["schema"])}


def is_row_change(record: Fields) -> bool:
    """Return whether a record looks like change data capture."""
    payload = record.get("payload")
    names = {*record, *(payload if isinstance(payload, Mapping) else ())}
    return any(fields <= names for fields in _FIELDS_OF_CHANGES)


def _convert(value: Any, schema: Any) -> object:  # noqa: ANN401 - whatever a record holds
    """Convert a value by its schema.

    A value that does not fit the schema is returned unchanged, since the source file may not use it at all.
    """
    with suppress(ArithmeticError, LookupError, TypeError, ValueError):
        match value, schema:
            case str(), {"name": "org.apache.kafka.connect.data.Decimal"}:
                return unscaled_decimal(base64.b64decode(value, validate=True), int(schema["parameters"]["scale"]))
            case int(), {"name": "org.apache.kafka.connect.data.Date" | "io.debezium.time.Date"}:
                return _EPOCH + timedelta(days=value)
            case dict(), {"type": "struct"}:
                fields = {field["field"]: field for field in schema["fields"]}
                return {name: _convert(part, fields.get(name)) for name, part in value.items()}
            case list(), {"type": "array"}:
                return [_convert(element, schema["items"]) for element in value]
            case _:
                pass
    return value
