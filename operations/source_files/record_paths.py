"""Finds values in other systems' records by path.

A path is split at dots, but a key that contains dots is found too. A number selects one element of a list, and `*`
selects every element. Text that holds JSON is parsed. `null` and empty text count as no value.
"""

import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from typing import Any, Final

import msgspec

from contracts.wire.surrogates import replace_half_pairs

Fields = Mapping[str, Any]
"""A decoded record, or a row of a file."""

Finder = Callable[[Fields], Any]

TYPE_FIELD: Final = "$type"
"""The field of an Avro record or a Protobuf message that has the name of its type."""

UNSET_SUFFIX: Final = "$unset"
"""A suffix for the path of a Protobuf field. The resulting path is true if the field only has its default value."""

_MAX_DEPTH: Final = 12  # levels that `list_paths` shows
_TYPES: Final = (
    (bool, "boolean"),
    (int | float | Decimal, "number"),
    (date, "time"),
    (bytes, "bytes"),
    (Mapping, "object"),
    (list, "list"),
)


def make_finder(paths: Sequence[str]) -> Finder:
    """Return a function that returns the first value at these paths in a record, or None."""
    if len(paths) == 1:
        return _path_finder(paths[0])

    finders = [(_path_finder(path), _path_finder(path + UNSET_SUFFIX)) for path in paths]

    def find_first(record: Fields) -> Any:  # noqa: ANN401 - whatever a record holds
        default = None
        for find, is_unset in finders:
            value = find(record)
            if value is None:
                continue
            if type(record) is dict or not is_unset(record):
                return value
            if default is None:
                default = value
        return default

    return find_first


def lists_in(path: str) -> list[str]:
    """Return the prefixes of a path that end with `*`: `items.*` for `items.*.price`."""
    return [path[: star.end()] for star in re.finditer(r"\.\*(?=\.|$)", path)]


def make_expander(lists: Sequence[str]) -> Callable[[Fields], list[Fields]]:
    """Return a function that expands a record into one record per element of the given nested lists.

    In each resulting record, a path such as `items.*` leads to a single element.
    """
    finders = {path: _path_finder(path.removesuffix(".*")) for path in lists}

    def expand(record: Fields) -> list[Fields]:
        records: list[Any] = [record]
        for path, find in finders.items():
            records = [ChainMap({path: element}, outer) for outer in records for element in elements_of(find(outer))]
        return records

    return expand


def elements_of(value: object) -> list[Any]:
    """Return a list's elements. A single value stands for a list of one."""
    value = _parse_if_json(value)
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def list_paths(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
    """Yield each path that has a value, with the name of its type. Only the first element of a list is inspected."""
    value = _parse_if_json(value)
    if isinstance(value, Mapping) and value and len(path) < _MAX_DEPTH:
        for key, part in value.items():
            yield from list_paths(part, (*path, str(key)))
    elif isinstance(value, list) and value and isinstance(value[0], Mapping) and len(path) < _MAX_DEPTH:
        yield from list_paths(value[0], (*path, "*"))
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
        except LookupError, TypeError:
            value = _search(record, path)
        return None if value == "" else value

    return find_key if len(steps) == 1 else find_nested


def _search(value: object, path: str) -> object:
    """Return the value at a path, trying each dot as a separator and as a part of a key."""
    value = _parse_if_json(value)
    if isinstance(value, list):
        index, dot, rest = path.partition(".")
        if not index.isdecimal() or int(index) >= len(value):
            return None
        return _search(value[int(index)], rest) if dot else value[int(index)]
    if not isinstance(value, dict | Mapping):  # dict first: that test is ten times as fast
        return None

    result = value.get(path)
    end = path.find(".")
    while result is None and end >= 0:
        if (part := value.get(path[:end])) is not None:
            result = _search(part, path[end + 1 :])
        end = path.find(".", end + 1)
    return result


def _parse_if_json(value: object) -> object:
    if isinstance(value, str | bytes) and value.lstrip()[:1] in {"{", "[", b"{", b"["}:
        with suppress(ValueError, RecursionError):
            return msgspec.json.decode(replace_half_pairs(value if isinstance(value, bytes) else value.encode()))
    return value
