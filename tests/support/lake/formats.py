"""The format of the lake, to compare it with that of the last release."""

import pyarrow as pa
from pydantic import BaseModel

from sinks.committing import manifest
from sinks.committing.archives import ARCHIVE_SCHEMAS
from sinks.formats.segments import RESIDUE, SEGMENT
from sinks.formats.tables import TABLES

Format = dict[str, str]


def formats() -> dict[str, Format]:
    """Return the columns of each kind of file, and the fields of each part of a manifest, with their types."""
    schemas = {
        **TABLES,
        "segments": SEGMENT,
        "residue": RESIDUE,
        **{f"archived {k}": v for k, v in ARCHIVE_SCHEMAS.items()},
    }
    parts = [each for each in vars(manifest).values() if isinstance(each, type) and issubclass(each, BaseModel)]
    return {
        **{name: _columns(schema) for name, schema in schemas.items()},
        **{part.__name__: {name: str(of.annotation) for name, of in part.model_fields.items()} for part in parts},
    }


def _columns(schema: pa.Schema) -> Format:
    return {field.name: f"{field.type}{'' if field.nullable else ' not null'}" for field in schema}
