"""Applies the entries of a source file to records, or to rows of a file, and gives events. Pure.

Events get single values only. So a path that leads to a whole object, such as a prompt, publishes nothing. Reasons and
counts name fields and paths, never a value.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, tzinfo
from decimal import Decimal
from functools import partial
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from contracts.columns import Kind
from contracts.record_paths import Fields, Finder, finder
from contracts.source_files import ATTRIBUTE, REQUIRED, Condition, Conversion, EventEntry, Negation, Origin
from contracts.times import UNSET, epoch_time, parse_time, to_datetime

Absence = Literal["no_value", "not_in_map", "wrong_type"]

ABSENCES: Final[Mapping[Absence, str]] = {
    "no_value": "has no value",
    "not_in_map": "has a value that map lacks",
    "wrong_type": "has a value of the wrong type",
}

_NAMES: Final = frozenset({"event", "eventId", "unitId", "flagKey", "experimentKey", "variation"})
_PLAIN: Final = frozenset({str, int, float, bool})


class MappedEvent(NamedTuple):
    """An event with its fields as JSON names them. `unitId` and `eventId` are text, and `timestamp` is a datetime."""

    kind: Kind
    fields: dict[str, Any]


class Mapped(NamedTuple):
    """What a record gives. It has neither events nor a problem if no entry matches it."""

    events: list[MappedEvent]
    problem: str | None
    """Why an entry that matches gives no event."""


class MappedField(NamedTuple):
    """A field of an entry."""

    entry: int
    name: str
    paths: str

    def describe(self, absence: Absence) -> str:
        return f"events.{self.entry}.fields.{self.name}: {self.paths} {ABSENCES[absence]}"


class SourceMapping:
    """The entries of one source file, compiled."""

    def __init__(self, entries: Iterable[EventEntry]) -> None:
        self.absent = Counter[tuple[MappedField, Absence]]()
        """How often each field was left out, and why. The caller may clear it."""
        self.entries = [CompiledEntry(number, entry, self.absent) for number, entry in enumerate(entries)]

    def apply(self, record: Fields, record_id: str, record_time: int) -> Mapped:
        """Map a record. Its ID, and its time in µs, are those of events that have none of their own.

        The join treats events of one kind with the same ID as duplicates, so a record's second one gets `#2` appended.
        """
        events = []
        problem = None
        kinds = []
        for entry in self.entries:
            if not entry.matches(record):
                continue
            kinds.append(entry.kind)
            try:
                fields = entry.build(record, record_id, record_time)
            except _Incomplete as incomplete:
                problem = problem or str(incomplete)
                continue
            if (count := kinds.count(entry.kind)) > 1:
                fields["eventId"] += f"#{count}"
            events.append(MappedEvent(entry.kind, fields))
        return Mapped(events, problem)


class CompiledEntry:
    """One entry of a source file."""

    def __init__(self, number: int, entry: EventEntry, absent: Counter[tuple[MappedField, Absence]]) -> None:
        self.kind = entry.kind
        self._number = number
        self._absent = absent
        self._required = REQUIRED[entry.kind]
        self._conditions = [(finder([path]), *_accepted(condition)) for path, condition in entry.where.items()]
        self._constants = {name: as_text(value) if name in _NAMES else value for name, value in entry.set.items()}
        self._fields = [_compile(number, name, origin) for name, origin in entry.fields.items()]
        self._attributes = [name for name in {**entry.set, **entry.fields} if name.startswith(ATTRIBUTE)]

    def matches(self, record: Fields) -> bool:
        for find, values, is_negated in self._conditions:
            value = find(record)
            if value is not None and type(value) is not str:
                value = as_text(value) or ""  # an object is a value, but equals none
            if (value in values) is is_negated:
                return False
        return True

    def build(self, record: Fields, record_id: str, record_time: int) -> dict[str, Any]:
        """Return the fields of the event."""
        event: dict[str, Any] = self._constants.copy()
        for name, find, convert, field in self._fields:
            value = find(record)
            if value is None:
                self._absent[field, "no_value"] += 1
            elif type(value := convert(value)) is _Absent:
                self._absent[field, value.why] += 1
            else:
                event[name] = value
        self._check_complete(event, record)

        if "eventId" not in event:
            event["eventId"] = record_id
        if "timestamp" not in event:
            event["timestamp"] = to_datetime(record_time)
        for name in self._attributes:
            if name in event:
                event.setdefault("attributes", {})[name.removeprefix(ATTRIBUTE)] = as_text(event.pop(name))
        return event

    def _check_complete(self, event: Fields, record: Fields) -> None:
        for name in self._required:
            if name not in event:
                raise self._lacks(name, record)
        if ("flagKey" in event or "experimentKey" in event) != ("variation" in event):
            raise self._lacks("flagKey" if "variation" in event else "variation", record)

    def _lacks(self, name: str, record: Fields) -> "_Incomplete":
        for _, find, convert, field in self._fields:
            if field.name == name:
                value = find(record)
                why: Absence = "no_value" if value is None else convert(value).why
                return _Incomplete(f"events.{self._number} has no {name}: {field.paths} {ABSENCES[why]}")
        return _Incomplete(f"events.{self._number} has no {name}")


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


def paths_of(origin: Origin) -> Sequence[str]:
    paths = origin.from_ if isinstance(origin, Conversion) else origin
    return [paths] if isinstance(paths, str) else paths


class _Incomplete(Exception):
    """A record lacks what its event needs."""


class _Absent(NamedTuple):
    why: Absence


_NOT_IN_MAP: Final = _Absent("not_in_map")
_WRONG_TYPE: Final = _Absent("wrong_type")

_Converter = Callable[[Any], Any]
"""Returns the value for the event, or `_Absent`."""


def _accepted(condition: Condition) -> tuple[frozenset[str | None], bool]:
    """Return the values of a condition as text, and whether it is negated."""
    values = condition.not_ if isinstance(condition, Negation) else condition
    listed = values if isinstance(values, tuple) else [values]
    return frozenset(as_text(value) or None for value in listed), isinstance(condition, Negation)


def _compile(number: int, name: str, origin: Origin) -> tuple[str, Finder, _Converter, MappedField]:
    paths = paths_of(origin)
    return name, finder(paths), _converter(name, origin), MappedField(number, name, " or ".join(paths))


def _converter(name: str, origin: Origin) -> _Converter:
    convert = _name if name in _NAMES else {"segments": _segments, "attributes": _attributes}.get(name, _single)
    if name == "timestamp":
        zone = origin.zone if isinstance(origin, Conversion) else None
        return partial(_time, ZoneInfo(zone) if zone else None)
    if not isinstance(origin, Conversion):
        return convert

    if origin.map is not None:
        table = {key: convert(value) for key, value in origin.map.items()}
        otherwise = _NOT_IN_MAP if origin.otherwise is None else convert(origin.otherwise)
        return lambda value: table.get(as_text(value) or "", otherwise)
    if origin.times is not None:
        return partial(_product, origin.times, convert)
    return convert


def _name(value: object) -> object:
    return value if type(value) is str else as_text(value) or _WRONG_TYPE


def _single(value: object) -> object:
    if type(value) in _PLAIN:
        return value
    return float(value) if isinstance(value, Decimal) else _name(value)


def _segments(value: object) -> object:
    names = [*map(as_text, value if isinstance(value, list) else [value])]
    return _WRONG_TYPE if None in names else names


def _attributes(value: object) -> object:
    if not isinstance(value, Mapping):
        return _WRONG_TYPE
    return {str(name): text for name, part in value.items() if (text := as_text(part))}


def _product(factor: float, convert: _Converter, value: Any) -> object:  # noqa: ANN401 - whatever a record holds
    try:
        product = float(value) * factor
    except (TypeError, ValueError, OverflowError):
        return _WRONG_TYPE
    return convert(float(f"{product:.15g}")) if math.isfinite(product) else _WRONG_TYPE  # 7 * 0.01 is 0.07


def _time(zone: tzinfo | None, value: object) -> datetime | _Absent:
    """Read a time. One that is unreadable fails its event: the record's time could be far from it."""
    if isinstance(value, str):
        if value in UNSET:
            return _Absent("no_value")
        value = _parse(value)
    elif isinstance(value, date) and not isinstance(value, datetime):
        value = datetime.combine(value, time())

    if isinstance(value, datetime):
        if value.tzinfo is not None:
            return value if value.tzinfo is UTC else value.astimezone(UTC)
        if zone is not None:
            return value.replace(tzinfo=zone).astimezone(UTC)
        raise _Incomplete("timestamp has no time zone; name it, as in timestamp: {from: PATH, zone: UTC}")
    if isinstance(value, int | float | Decimal):
        if value == 0:
            return _Absent("no_value")
        if (microseconds := epoch_time(float(value))) is not None:
            return to_datetime(microseconds)
    raise _Incomplete("timestamp is neither an ISO 8601 time nor a Unix time between 2000 and 2100")


def _parse(text: str) -> datetime | float | None:
    if text[4:5] != "-":
        with suppress(ValueError):
            return float(text)
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        with suppress(ValueError):
            return to_datetime(parse_time(text))
    return None
