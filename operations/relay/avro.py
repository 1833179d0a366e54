"""Reads Avro records as leniently as Java does.

An invalid value in a field that the source file does not use must not make the whole record unreadable.
"""

import io
import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import fastavro
from fastavro.read import LOGICAL_READERS

from operations.source_files.record_paths import TYPE_FIELD

_TYPE_PREFIX: Final = "evidence-"  # keeps our logical types apart, since fastavro registers them for the whole process


def avro_reader(text: str, imports: Mapping[str, str]) -> Callable[[bytes], object]:
    """Return a function that decodes a payload, given its schema and the schemas that it imports."""
    named: dict[str, Any] = {}
    for imported in imports.values():
        fastavro.parse_schema(json.loads(imported, object_hook=_adapt), named)

    # fastavro resolves references only inside a record. A record with a single field has the same bytes as that field.
    field = {"name": "value", "type": json.loads(text, object_hook=_adapt)}
    schema = fastavro.parse_schema({"type": "record", "name": "EvidenceRoot", "fields": [field]}, named)

    def read(payload: bytes) -> object:
        root: Any = fastavro.schemaless_reader(io.BytesIO(payload), schema, handle_unicode_errors="replace")
        return root["value"]

    return read


def _adapt(node: dict[str, Any]) -> dict[str, Any]:
    """Change one node of a schema in place, for lenient reading, and return it.

    Defaults are dropped, logical types get our lenient readers, and each record gets a field with its type's name.
    """
    # Decoding with the writer's schema needs no default values, and a registered schema may have invalid defaults.
    node.pop("default", None)
    if "logicalType" in node:
        node["logicalType"] = f"{_TYPE_PREFIX}{node['logicalType']}"
    if node.get("type") == "record" and "fields" in node:
        constant = {"type": "null", "logicalType": f"{_TYPE_PREFIX}name", "text": node["name"].rpartition(".")[2]}
        node["fields"].append({"name": TYPE_FIELD, "type": constant})  # null takes no bytes
    return node


def _read_or_keep(read: Callable[..., object], value: object, *schemas: object) -> object:
    """Convert a value of a logical type, such as a date. If that fails, return the raw value."""
    try:
        return read(value, *schemas)
    except ArithmeticError, ValueError:
        return value


LOGICAL_READERS.update(
    {name.replace("-", f"-{_TYPE_PREFIX}", 1): partial(_read_or_keep, read) for name, read in LOGICAL_READERS.items()}
)
LOGICAL_READERS[f"null-{_TYPE_PREFIX}name"] = lambda _value, schema, _reader: schema and schema["text"]
