"""Reduces the inputs of a file to a short text that is the same in every process."""

import dataclasses
import hashlib
from collections.abc import Mapping

import msgspec
from pydantic import BaseModel


def digest_of(inputs: object) -> str:
    return hashlib.sha256(_describe(inputs).encode()).hexdigest()[:20]


def _describe(value: object) -> str:
    """Return a value as text. Unlike `repr`, it does not depend on the order in any set or mapping."""
    match value:
        case str():  # most values are the names of files
            return repr(value)
        case Mapping():
            parts = sorted(map(_describe, value.items()))
        case set() | frozenset():
            parts = sorted(map(_describe, value))
        case list() | tuple():
            parts = [*map(_describe, value)]
        case msgspec.Struct():
            return _describe(msgspec.structs.astuple(value))
        case BaseModel():
            return _describe([*value])
        case _ if dataclasses.is_dataclass(value):
            return _describe([getattr(value, field.name) for field in dataclasses.fields(value)])
        case _:
            return repr(value)
    return f"({', '.join(parts)})"
