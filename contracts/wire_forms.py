"""Reads events in the forms in which services and their serializers write them.

`contracts.events` says what services should send. They also write numbers as text (Python's `Decimal`, int64 in
protobuf), leave out `false` (Go, protobuf), write `null` for what is absent (Java), and add fields of their own.
Whatever has one plausible meaning is read as that.

Other values are refused in fields that say who was assigned what and what happened. Metrics, attributes, segments and
the reason are ignored instead, and named as odd.
"""

import math
import re
import sys
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from functools import partial
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from contracts.columns import Kind
from contracts.events import MODELS, Event
from contracts.limits import NAME_LENGTH
from contracts.times import UNSET, epoch_time, format_time

Json = Any  # as JSON is read
Standardizer = Callable[[Json], Json]
"""Returns the value as the model reads it, None if it is absent, or the same value if its meaning is not clear."""

_LONGEST_REASON: Final = 1024  # characters
_LARGEST: Final = 10**NAME_LENGTH
_GREATEST: Final = sys.float_info.max
_NUMBER_TYPES: Final = (bool, int, float)
_EXACT: Final = 2**53  # doubles skip whole numbers beyond it
_NUMBER: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_YES_OR_NO: Final = {"": None, "1": True, "0": False, **_BOOLEANS}


class OddField(NamedTuple):
    """A field of an accepted event that says nothing, and why."""

    name: str  # as the record has it; `attributes.plan` for a part of one
    why: str


class OddText(OddField):
    """An odd field with a value that an event can keep as text, if a flag file names the field."""

    text: str


FieldReader = Callable[[Json, list[OddField]], Json]
"""Does what a `Standardizer` does, and adds what it ignores to the odd fields."""

NO_FALLBACK: Final = OddField("fallbackUsed", "left out, read as false")


def read_event(kind: Kind, text: bytes) -> tuple[Event, tuple[OddField, ...]]:
    """Return the event in a JSON text, and its odd fields; raises ValidationError if it is none of the kind."""
    try:
        given = from_json(text)
    except ValueError:
        given = None
    if not isinstance(given, dict):
        return MODELS[kind].model_validate_json(text), ()  # which raises the error that says why
    fields, odd = standardized(kind, given)
    return MODELS[kind].model_validate(fields), odd


def standardized(kind: Kind, given: Mapping[str, Json]) -> tuple[dict[str, Json], tuple[OddField, ...]]:
    """Return the fields of a JSON object as the model of this kind reads them, and the odd ones.

    A valid event stays as it is. What cannot be read and must not be ignored stays too, for the model to refuse.
    """
    readers = FIELD_READERS[kind]
    odd: list[OddField] = []
    fields = {name: readers[name](value, odd) for name, value in given.items() if name in readers}
    others = {name: value for name, value in given.items() if name not in readers}
    if is_other_kind(kind, given):
        return fields | others, tuple(odd)

    metrics = {}
    for name, value in others.items():
        meant = field_meant(kind, name, value)
        if meant is not None and fields.get(meant) is None:
            fields[meant] = readers[meant](value, odd)
        elif (number := read_other(kind, name, value, odd)) is not None:
            metrics[name] = number
    if kind == "exposure" and fields.get("fallbackUsed") is None:
        fields["fallbackUsed"] = False
        odd.append(NO_FALLBACK)
    return fields | metrics, tuple(odd)


def field_meant(kind: Kind, name: str, value: Json) -> str | None:
    """Return the contract's field of which a name is another spelling. A number in an outcome is always a metric."""
    if kind == "outcome" and isinstance(value, _NUMBER_TYPES):
        return None
    return _NAMES[kind].get(_letters(name))


def read_other(kind: Kind, name: str, value: Json, odd: list[OddField]) -> bool | float | None:
    """Return the value of a field that is not the contract's, if it is a metric; otherwise add it to the odd fields."""
    if kind != "outcome":
        odd.append(_odd(name, f"no field of {kind}s", as_text(value)))
        return None
    if value is None or value == "":
        return None
    number = as_number(value)
    if isinstance(number, _NUMBER_TYPES) and abs(number) <= _GREATEST and 0 < len(name) <= NAME_LENGTH:
        return number
    odd.append(_odd(name, "no number or boolean, so no metric", value))
    return None


def _odd(name: str, why: str, value: Json) -> OddField:
    if not isinstance(value, str) or not value:
        return OddField(name, why)
    field = OddText(name, why)
    field.text = value
    return field


def unix_time(value: Json) -> int | None:
    """Return the time since 1970 that a number stands for, or digits in a text, in µs; None for other values."""
    if isinstance(value, str):
        return epoch_time(float(value)) if _NUMBER.fullmatch(value) else None
    return epoch_time(value) if type(value) in {int, float} else None


def resembled(kind: Kind, names: AbstractSet[str]) -> set[str]:
    """Return the fields of the other kinds of event that an outcome with these names resembles."""
    others = [other for other, required in _OTHERS.items() if kind == "outcome" and required <= names]
    return {name for other in others for name in FIELD_READERS[other]}


def is_other_kind(kind: Kind, given: Mapping[str, Json]) -> bool:
    """Return whether an outcome is really another kind of event, in the wrong topic: it has no metric of its own."""
    numbers = {name for name, value in given.items() if isinstance(value, _NUMBER_TYPES)}
    return kind == "outcome" and any(
        required <= given.keys() and numbers <= FIELD_READERS[other].keys() for other, required in _OTHERS.items()
    )


def _letters(name: str) -> str:
    """Return what `unitId`, `unit_id` and `UnitID` have in common."""
    return name.replace("_", "").replace("-", "").lower()


# ── Forms of single values ────────────────────────────────────────────────────────────────────────────────────────────


def as_text(value: Json) -> Json:
    """Read a number or boolean as the text that people write for it."""
    match value:
        case str():
            return value
        case bool():
            return str(value).lower()
        case int() if abs(value) < _LARGEST:
            return str(value)
        case float() if value.is_integer() and abs(value) < _EXACT:
            return str(int(value))
        case float() if math.isfinite(value) and not value.is_integer():
            return repr(value)
    return value


def _optional_text(value: Json) -> Json:
    return as_text(value) if value != "" else None


def _boolean(value: Json) -> Json:
    """Read `"true"`, `"no"`, 1 and so on."""
    if isinstance(value, str):
        text = value.strip().lower()
        return _YES_OR_NO.get(text, value)
    return bool(value) if isinstance(value, int | float) and value in {0, 1} else value


def as_number(value: Json) -> Json:
    """Read a text that holds a number or a boolean; return a number as a double."""
    if isinstance(value, str):
        text = value.strip()
        if _NUMBER.fullmatch(text) is None:
            return _BOOLEANS.get(text.lower(), value)
        number = float(text)
        return number if math.isfinite(number) else value
    if isinstance(value, int) and not isinstance(value, bool):
        try:
            return float(value)
        except OverflowError:
            return value
    return value


def _severity(value: Json) -> Json:
    """Read `SEVERE`, and `SEVERITY_SEVERE` as protobuf names it."""
    return value.strip().lower().removeprefix("severity_") if isinstance(value, str) else value


def _time(value: Json) -> Json:
    if isinstance(value, str) and value in UNSET:
        return None
    time = unix_time(value)
    return value if time is None else format_time(time, "microseconds")


# ── Descriptions, of which parts may be ignored ───────────────────────────────────────────────────────────────────────


def _texts_by_name(field: str, value: Json, odd: list[OddField]) -> dict[str, str] | None:
    if not isinstance(value, dict):
        if value not in (None, "", []):  # PHP writes an empty object as a list
            odd.append(OddField(field, "no object"))
        return None
    kept = {}
    for name, each in value.items():
        text = each if isinstance(each, str) else as_text(each)
        if isinstance(text, str) and 0 < len(name) <= NAME_LENGTH:
            kept[name] = text
        elif text is not None:
            odd.append(OddField(f"{field}.{name}", "no text"))
    return kept


def _segments(value: Json, odd: list[OddField]) -> tuple[str, ...] | None:
    texts = [as_text(each) for each in (value if isinstance(value, list) else [value]) if each not in (None, "", {})]
    kept = tuple(text for text in texts if isinstance(text, str) and len(text) <= NAME_LENGTH)
    if len(kept) < len(texts):
        odd.append(OddField("segments", "not only texts of up to 256 characters"))
    return kept if kept or isinstance(value, list) else None


def _cancelled(value: Json, odd: list[OddField]) -> bool | None:
    """Read a boolean. Other values are ignored, as they were before the contract had this field."""
    answer = _boolean(value)
    if answer is None or isinstance(answer, bool):
        return answer
    odd.append(OddField("cancelled", "no boolean"))
    return None


def _up_to(most: int, name: str) -> FieldReader:
    """Return what reads a text of so many characters."""

    def read(value: Json, odd: list[OddField]) -> str | None:
        text = _optional_text(value)
        if text is None or (isinstance(text, str) and len(text) <= most):
            return text
        odd.append(OddField(name, f"no text of up to {most:,} characters"))
        return None

    return read


def _whole(form: Standardizer) -> FieldReader:
    """Return the reader of a field of which nothing may be ignored."""
    return lambda value, _odd: form(value)


_OWN_READERS: Final[Mapping[str, FieldReader]] = {
    "fallbackUsed": _whole(_boolean),
    "failed": _whole(_boolean),
    "confirmed": _whole(_boolean),
    "value": _whole(as_number),
    "severity": _whole(_severity),
    "timestamp": _whole(_time),
    "attributes": partial(_texts_by_name, "attributes"),
    "settings": partial(_texts_by_name, "settings"),
    "segments": _segments,
    "cancelled": _cancelled,
    "reason": _up_to(_LONGEST_REASON, "reason"),
    "traceId": _up_to(NAME_LENGTH, "traceId"),
}
FIELD_READERS: Final[Mapping[Kind, Mapping[str, FieldReader]]] = {
    kind: {
        str(info.alias): _OWN_READERS.get(str(info.alias), _whole(as_text if info.is_required() else _optional_text))
        for info in model.model_fields.values()
    }
    for kind, model in MODELS.items()
}
"""The contract's fields, by their names in JSON."""
_OTHERS: Final[Mapping[Kind, frozenset[str]]] = {
    "exposure": frozenset({"assignmentUnit", "modelRoute", "promptVersion", "retrievalProfile"}),
    "guardrail": frozenset({"guardrail", "value", "severity"}),
}
"""Fields that only events of these kinds must have."""
_NAMES: Final[Mapping[Kind, Mapping[str, str]]] = {
    kind: {_letters(name): name for name in readers} for kind, readers in FIELD_READERS.items()
}
