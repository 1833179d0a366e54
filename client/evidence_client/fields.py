"""Reads fields of SDK objects and of their JSON alike, without importing an SDK."""

from enum import Enum
from typing import Any

Json = dict[str, Any]


def get(source: object, name: str) -> Any:  # noqa: ANN401 - whatever an SDK has
    """Return a field of an object or of JSON; None if it is absent."""
    if isinstance(source, dict):
        return source.get(name)
    return getattr(source, name, None)


def has(source: object, *names: str) -> bool:
    """Return whether an object or JSON has any of these fields, even with the value None."""
    if isinstance(source, dict):
        return not source.keys().isdisjoint(names)
    return any(hasattr(source, name) for name in names)


def first(items: object) -> object:
    """Return the first item of a list; None for an empty list, and for anything else."""
    return items[0] if isinstance(items, list) and items else None


def count(source: object, *names: str) -> int | None:
    """Return the first of these fields that holds a count."""
    for name in names:
        value = get(source, name)
        if isinstance(value, int) and value >= 0:
            return value
    return None


def text(value: object) -> str | None:
    """Return a string or the value of an enum; None for anything else, and for the empty string."""
    if isinstance(value, Enum):
        value = value.value
    return value if isinstance(value, str) and value else None


def as_json(source: object) -> Json:
    """Return a copy of the fields that are set. Meant for usage reports, which are small and hold no content."""
    if not isinstance(source, dict):
        source = {**getattr(source, "__dict__", {}), **(getattr(source, "model_extra", None) or {})}
    return {name: _plain(value) for name, value in source.items() if value is not None and not name.startswith("_")}


def _plain(value: object) -> object:
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, (list, tuple)):
        return [_plain(element) for element in value]
    if isinstance(value, dict) or hasattr(value, "__dict__"):
        return as_json(value)
    return value
