"""Converts the values in other systems' records to the values of events. Pure."""

import base64
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, tzinfo
from decimal import Decimal
from functools import partial
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from contracts.times import UNSET_TIMES, epoch_time, parse_time, to_datetime
from contracts.wire.forms import FIELD_READERS
from contracts.wire.markers import CALLS_FIELD
from operations.source_files.fields import Conversion, FieldOrigin, paths_of
from operations.source_files.record_paths import TYPE_FIELD, Fields, Finder, elements_of, make_finder

Absence = Literal["no_value", "not_in_map", "wrong_type"]

ABSENCES: Final[Mapping[Absence, str]] = {
    "no_value": "has no value",
    "not_in_map": "has a value that map lacks",
    "wrong_type": "has a value of the wrong type",
}

IDENTIFIER_FIELDS: Final = frozenset({"event", "eventId", "unitId", "flagKey", "experimentKey", "variation"})
_SCALAR_TYPES: Final = frozenset({str, int, float, bool})


def as_text(value: object) -> str | None:
    """Return a single value as people write it: `true`, `7`, `0.5`. Return None for anything else."""
    match value:
        case str():
            return value
        case bool():
            return "true" if value else "false"
        case float() if value.is_integer():
            return str(int(value))
        case int() | float() | Decimal() | UUID():
            return str(value)
        case date():
            return value.isoformat()
        case _:
            return None


class IncompleteRecord(Exception):
    """A record lacks a field that its event requires."""


class AbsentValue(NamedTuple):
    """A placeholder for a value that is omitted from the event, with the reason."""

    why: Absence


_NOT_IN_MAP: Final = AbsentValue("not_in_map")
_WRONG_TYPE: Final = AbsentValue("wrong_type")

Converter = Callable[[Any], Any]
"""Returns the value for the event, or an `AbsentValue`."""


def make_field_finder(origin: FieldOrigin) -> Finder:
    """Return the function that finds a field's value in a record. It applies the conversions that read other paths."""
    find = make_finder(paths_of(origin))
    if isinstance(origin, Conversion) and origin.unless is not None:
        find = partial(_find_unless_equal, find, make_finder([origin.unless]))
    if isinstance(origin, Conversion) and origin.minus is not None:
        find = partial(_find_difference, find, make_finder([origin.minus]))
    if isinstance(origin, Conversion) and origin.append is not None:
        find = partial(_find_joined, find, make_finder([origin.append]))
    return find


def _find_unless_equal(find: Finder, find_other: Finder, record: Fields) -> object:
    value = find(record)
    return None if value == find_other(record) else value


def _find_joined(find: Finder, find_other: Finder, record: Fields) -> str | None:
    first, second = as_text(find(record)), as_text(find_other(record))
    return f"{first}@{second}" if first and second else None


def _find_difference(find: Finder, find_other: Finder, record: Fields) -> object:
    numbers = find(record), find_other(record)
    if None in numbers:
        return None
    try:
        minuend, subtrahend = (Decimal(str(number)) for number in numbers)  # doubles would add noise to Unix times
        difference = minuend - subtrahend
    except ArithmeticError:
        return _WRONG_TYPE
    return difference if difference.is_finite() else _WRONG_TYPE


def make_converter(name: str, origin: FieldOrigin) -> Converter:
    """Return the function that converts a record's value for the event field `name`."""
    by_field = {
        "segments": _to_segments,
        "attributes": _to_attributes,
        "settings": _to_attributes,
        CALLS_FIELD: _to_listed_calls,
    }
    convert = _to_identifier if name in IDENTIFIER_FIELDS else by_field.get(name, _to_scalar)
    if name == "timestamp":
        zone = origin.zone if isinstance(origin, Conversion) else None
        return partial(_to_time, ZoneInfo(zone) if zone else None)
    if not isinstance(origin, Conversion):
        return convert

    if origin.map is not None:
        table = {key: AbsentValue("no_value") if value is None else convert(value) for key, value in origin.map.items()}
        otherwise = _NOT_IN_MAP if origin.otherwise is None else convert(origin.otherwise)
        return lambda value: table.get(as_text(value) or "", otherwise)
    if origin.times is not None:
        convert = partial(_multiply, origin.times, convert)
    if origin.scale is not None:
        return lambda value: convert(_read_decimal(value, origin.scale))
    return convert


def unscaled_decimal(digits: bytes, scale: int) -> Decimal:
    """Read a decimal as Java writes it: a big-endian integer, and the number of decimal places."""
    return Decimal(int.from_bytes(digits, signed=True)).scaleb(-scale)


def _read_decimal(value: object, scale: Any) -> object:  # noqa: ANN401 - whatever a record holds
    """Read a decimal in bytes or Base64. A value that is already a number is returned unchanged."""
    try:
        digits = base64.b64decode(value, validate=True) if isinstance(value, str) else value
        return unscaled_decimal(digits, scale) if isinstance(digits, bytes) else value
    except ArithmeticError, TypeError, ValueError:
        return _WRONG_TYPE


def _to_identifier(value: object) -> object:
    return value if type(value) is str else as_text(value) or _WRONG_TYPE


def _to_scalar(value: object) -> Any:  # noqa: ANN401 - whatever a record holds
    if type(value) in _SCALAR_TYPES:
        return value
    if isinstance(value, Mapping) and value.keys() - {TYPE_FIELD} == {"scale", "value"}:
        value = _read_decimal(value["value"], value["scale"])  # Debezium's VariableScaleDecimal
    return float(value) if isinstance(value, Decimal) else _to_identifier(value)


def _to_segments(value: object) -> object:
    names = [*map(as_text, value if isinstance(value, list) else [value])]
    return _WRONG_TYPE if None in names else names


def _to_attributes(value: object) -> object:
    if not isinstance(value, Mapping):
        return _WRONG_TYPE
    return {str(name): text for name, part in value.items() if name != TYPE_FIELD and (text := as_text(part))}


def _to_listed_calls(value: object) -> object:
    """Copy only what workers can read of a list, so that no other field, such as a prompt, is published."""
    elements = elements_of(value)
    if not all(isinstance(element, Mapping) for element in elements):
        return _WRONG_TYPE
    calls = [
        {name: _to_scalar(part) for name, part in element.items() if name != TYPE_FIELD and part not in (None, "")}
        for element in elements
    ]
    readable = FIELD_READERS["outcome"][CALLS_FIELD](calls, [])
    return _WRONG_TYPE if readable is None else readable


def _multiply(factor: float, convert: Converter, value: object) -> object:
    try:
        product = float(_to_scalar(value)) * factor
    except TypeError, ValueError, OverflowError:
        return _WRONG_TYPE
    # Rounding to 15 digits removes floating-point noise from the product.
    return convert(float(f"{product:.15g}")) if math.isfinite(product) else _WRONG_TYPE


def _to_time(zone: tzinfo | None, value: object) -> datetime | AbsentValue:
    """Parse an event's timestamp.

    An unreadable timestamp makes the event invalid. Kafka's record time is not used instead, because it could be far
    from the time of the event.
    """
    if isinstance(value, str):
        if value in UNSET_TIMES:
            return AbsentValue("no_value")
        value = _parse_time_text(value)
    elif isinstance(value, date) and not isinstance(value, datetime):
        value = datetime.combine(value, time())

    if isinstance(value, datetime):
        if value.tzinfo is not None:
            return value if value.tzinfo is UTC else value.astimezone(UTC)
        if zone is not None:
            return value.replace(tzinfo=zone).astimezone(UTC)
        raise IncompleteRecord("timestamp has no time zone; name it, as in timestamp: {from: PATH, zone: UTC}")
    if isinstance(value, int | float | Decimal):
        if value == 0:
            return AbsentValue("no_value")
        if (microseconds := epoch_time(float(value))) is not None:
            return to_datetime(microseconds).replace(tzinfo=zone or UTC).astimezone(UTC)
    raise IncompleteRecord("timestamp is neither an ISO 8601 time nor a Unix time between 2000 and 2100")


def _parse_time_text(text: str) -> datetime | float | None:
    if text[4:5] != "-":
        with suppress(ValueError):
            return float(text)
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        with suppress(ValueError):
            return to_datetime(parse_time(text))
    return None
