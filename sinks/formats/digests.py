"""Reduces the inputs of a result to a short text that is the same in every process.

Exported tables store digests. If the digest of the same inputs changes, an upgrade rewrites their files.
"""

import dataclasses
import hashlib
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from types import NoneType

import msgspec
import numpy as np
import pyarrow as pa
from pydantic import BaseModel


def digest_of(inputs: object) -> str:
    """Return a hash of a value, with all its fields and elements.

    It ignores the order in sets and mappings, and the types of containers. If a result depends on the order of a
    mapping, also pass a list of its keys.
    """
    return hashlib.sha256(_describe(inputs).encode(errors="backslashreplace")).hexdigest()[:20]


def _describe(value: object) -> str:
    """Return a value as text. Unlike `repr`, it leaves out no field or element, and sorts sets and mappings."""
    match value:
        case str() | int() | float() | NoneType():  # most values, so they come first
            return repr(value)
        case list() | tuple():
            parts = [*map(_describe, value)]
        case Mapping():
            parts = sorted(map(_describe, value.items()))
        case AbstractSet():
            parts = sorted(map(_describe, value))
        case np.ndarray() | pa.Array() | pa.ChunkedArray():
            return _describe(value.tolist() if isinstance(value, np.ndarray) else value.to_pylist())
        case msgspec.Struct():
            parts = [*map(_describe, msgspec.structs.astuple(value))]
        case BaseModel():
            parts = [*map(_describe, value)]
        case _ if dataclasses.is_dataclass(value):
            parts = [_describe(getattr(value, field.name)) for field in dataclasses.fields(value)]
        case _:
            return repr(value)
    return f"({', '.join(parts)})"
