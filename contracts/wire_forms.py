"""Reads events in the forms in which services and their serializers write them.

`contracts.events` says what services should send. They also write numbers as text (Python's `Decimal`, int64 in
protobuf), leave out `false` (Go, protobuf), write `null` for what is absent (Java), and add fields of their own.
Whatever has one plausible meaning is read as that.

Other values are refused in fields that say who was assigned what and what happened. Metrics, attributes, segments and
the reason are ignored instead, and named as odd.
"""

import math
import re
from collections.abc import Callable, Mapping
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
_EXACT: Final = 2**53  # doubles skip whole numbers beyond it
_NUMBER: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class OddField(NamedTuple):
    """A field of an accepted event that says nothing, and why."""

    name: str  # as the record has it; `attributes.plan` for a part of one
    why: str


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
    forms, fields, odd = _FORMS[kind], dict[str, Json](), list[OddField]()
    others = {}
    for name, value in given.items():
        if name in forms:
            fields[name] = forms[name](value)
        else:
            others[name] = value
    if others and not (kind == "outcome" and any(_is_other(given, other) for other in _OTHERS)):
        others = _others(kind, fields, others, odd)
    for name, part in _DESCRIPTIONS.items():
        if fields.get(name) is not None:
            fields[name] = part(fields[name], odd)
    if kind == "exposure" and fields.get("fallbackUsed") is None:
        fields["fallbackUsed"] = False
        odd.append(OddField("fallbackUsed", "left out, read as false"))
    return fields | others, tuple(odd)


def _others(kind: Kind, fields: dict[str, Json], others: Mapping[str, Json], odd: list[OddField]) -> dict[str, Json]:
    """Return the metrics among fields that are not the contract's; enter those of another spelling into `fields`."""
    metrics = {}
    for name, value in others.items():
        is_number = isinstance(value, bool | int | float)
        likely = None if kind == "outcome" and is_number else _NAMES[kind].get(_letters(name))
        if likely is not None and fields.get(likely) is None:
            fields[likely] = _FORMS[kind][likely](value)
        elif kind != "outcome":
            odd.append(OddField(name, f"no field of {kind}s"))
        elif value is not None and value != "":
            number = _number(value)
            if isinstance(number, bool | float) and math.isfinite(number) and 0 < len(name) <= NAME_LENGTH:
                metrics[name] = number
            else:
                odd.append(OddField(name, "no number or boolean, so no metric"))
    return metrics


def _is_other(given: Mapping[str, Json], kind: Kind) -> bool:
    """Return whether an outcome is really an event of this kind, in the wrong topic: it has no metric of its own."""
    return _OTHERS[kind] <= given.keys() and all(
        name in _FORMS[kind] for name, value in given.items() if isinstance(value, bool | int | float)
    )


def _letters(name: str) -> str:
    """Return what `unitId`, `unit_id` and `UnitID` have in common."""
    return name.replace("_", "").replace("-", "").lower()


# ── Forms of single values ────────────────────────────────────────────────────────────────────────────────────────────


def _text(value: Json) -> Json:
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
    return _text(value) if value != "" else None


def _boolean(value: Json) -> Json:
    """Read `"true"`, `"no"`, 1 and so on."""
    if isinstance(value, str):
        text = value.strip().lower()
        return {"": None, "1": True, "0": False, **_BOOLEANS}.get(text, value)
    return bool(value) if isinstance(value, int | float) and value in {0, 1} else value


def _number(value: Json) -> Json:
    """Read a text that holds a number or a boolean; return a number as a double."""
    if isinstance(value, str):
        text = value.strip()
        return float(text) if _NUMBER.fullmatch(text) else _BOOLEANS.get(text.lower(), value)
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
    """Read the time since 1970 as a number, or as digits in a text."""
    number = value
    if isinstance(value, str):
        if value in UNSET:
            return None
        if not _NUMBER.fullmatch(value):
            return value
        number = float(value)
    if isinstance(number, bool) or not isinstance(number, int | float):
        return value
    time = epoch_time(number)
    return value if time is None else format_time(time, "microseconds")


# ── Descriptions, of which parts may be ignored ───────────────────────────────────────────────────────────────────────


def _attributes(value: Json, odd: list[OddField]) -> dict[str, str] | None:
    if not isinstance(value, dict):
        if value not in ("", []):  # PHP writes an empty object as a list
            odd.append(OddField("attributes", "no object"))
        return None
    texts = {name: _text(each) for name, each in value.items() if each is not None}
    kept = {name: text for name, text in texts.items() if isinstance(text, str) and 0 < len(name) <= NAME_LENGTH}
    odd += [OddField(f"attributes.{name}", "no text") for name in texts if name not in kept]
    return kept


def _segments(value: Json, odd: list[OddField]) -> tuple[str, ...] | None:
    texts = [_text(each) for each in (value if isinstance(value, list) else [value]) if each not in (None, "", {})]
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


def _up_to(most: int, name: str) -> Callable[[Json, list[OddField]], str | None]:
    """Return what reads a text of so many characters."""

    def read(value: Json, odd: list[OddField]) -> str | None:
        text = _optional_text(value)
        if text is None or (isinstance(text, str) and len(text) <= most):
            return text
        odd.append(OddField(name, f"no text of up to {most:,} characters"))
        return None

    return read


_DESCRIPTIONS: Final[Mapping[str, Callable[[Json, list[OddField]], Json]]] = {
    "attributes": _attributes,
    "segments": _segments,
    "cancelled": _cancelled,
    "reason": _up_to(_LONGEST_REASON, "reason"),
    "traceId": _up_to(NAME_LENGTH, "traceId"),
}
_OWN_FORMS: Final[Mapping[str, Standardizer]] = {
    "fallbackUsed": _boolean,
    "failed": _boolean,
    "confirmed": _boolean,
    "value": _number,
    "severity": _severity,
    "timestamp": _time,
    **dict.fromkeys(_DESCRIPTIONS, lambda value: value),
}
_FORMS: Final[Mapping[Kind, Mapping[str, Standardizer]]] = {
    kind: {
        str(info.alias): _OWN_FORMS.get(str(info.alias), _text if info.is_required() else _optional_text)
        for info in model.model_fields.values()
    }
    for kind, model in MODELS.items()
}
_OTHERS: Final[Mapping[Kind, frozenset[str]]] = {
    "exposure": frozenset({"assignmentUnit", "modelRoute", "promptVersion", "retrievalProfile"}),
    "guardrail": frozenset({"guardrail", "value", "severity"}),
}
"""Fields that only events of these kinds must have."""
_NAMES: Final[Mapping[Kind, Mapping[str, str]]] = {
    kind: {_letters(name): name for name in forms} for kind, forms in _FORMS.items()
}
