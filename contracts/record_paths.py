"""Finds values in other systems' records by path.

A path is split at dots, but a key that contains dots is found too. A number selects an element of a list, and text that
holds a JSON object is read as one. `null` and empty text are no value.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from typing import Any, Final

import msgspec

Fields = Mapping[str, Any]
"""A record as its format was decoded, or a row of a file."""

Finder = Callable[[Fields], Any]

_DEEPEST: Final = 12  # levels that `list_paths` shows
_TYPES: Final = (
    (bool, "boolean"),
    (int | float | Decimal, "number"),
    (date, "time"),
    (bytes, "bytes"),
    (Mapping, "object"),
    (list, "list"),
)


def finder(paths: Sequence[str]) -> Finder:
    """Return a function that returns the first value at these paths in a record, or None."""
    finders = [*map(_path_finder, paths)]
    if len(finders) == 1:
        return finders[0]

    def find_first(record: Fields) -> Any:  # noqa: ANN401 - whatever a record holds
        for find in finders:
            if (value := find(record)) is not None:
                return value
        return None

    return find_first


def list_paths(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
    """Yield each path that has a value, with the name of its type. The first element of a list stands for all."""
    value = _opened(value)
    if isinstance(value, Mapping) and value and len(path) < _DEEPEST:
        for key, part in value.items():
            yield from list_paths(part, (*path, str(key)))
    elif isinstance(value, list) and value and isinstance(value[0], Mapping) and len(path) < _DEEPEST:
        yield from list_paths(value[0], (*path, "0"))
    elif value is not None and value != "" and path:
        yield ".".join(path), next((name for types, name in _TYPES if isinstance(value, types)), "text")


def _path_finder(path: str) -> Finder:
    steps = path.split(".")

    def find_key(record: Fields) -> Any:  # noqa: ANN401
        value = record.get(path)
        return None if value == "" else value

    def find_nested(record: Fields) -> Any:  # noqa: ANN401
        value: Any = record
        try:
            for step in steps:
                value = value[step]
        except (LookupError, TypeError):
            value = _search(record, path)
        return None if value == "" else value

    return find_key if len(steps) == 1 else find_nested


def _search(value: object, path: str) -> object:
    """Return the value at a path, trying each dot as a separator and as a part of a key."""
    value = _opened(value)
    if isinstance(value, list):
        index, dot, rest = path.partition(".")
        if not index.isdecimal() or int(index) >= len(value):
            return None
        return _search(value[int(index)], rest) if dot else value[int(index)]
    if not isinstance(value, dict | Mapping):  # dict first: that test is ten times as fast
        return None

    found = value.get(path)
    end = path.find(".")
    while found is None and end >= 0:
        if (part := value.get(path[:end])) is not None:
            found = _search(part, path[end + 1 :])
        end = path.find(".", end + 1)
    return found


def _opened(value: object) -> object:
    if isinstance(value, str) and value.startswith("{"):
        with suppress(ValueError, RecursionError):
            return msgspec.json.decode(value)
    return value
