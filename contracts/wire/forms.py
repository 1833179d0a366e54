"""Reads events in the forms in which services and their serializers write them.

`contracts.events` says what services should send. They also write numbers as text (Python's `Decimal`, int64 in
protobuf), leave out `false` (Go, protobuf), write `null` for what is absent (Java), and add fields of their own.
A value with only one plausible meaning is converted.

An unreadable value in an essential field, such as the unit, the variation or the time, makes the event invalid. In
metrics, attributes, segments and the reason, such a value is ignored instead, and reported as an *odd field*.
"""

import math
import re
import sys
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from functools import partial
from typing import Any, Final, NamedTuple

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_core import from_json

from contracts.durations import Instant
from contracts.events import CALL_KEYS, MODELS, Event, ListedCalls, Outcome
from contracts.times import UNSET_TIMES, epoch_time, format_time
from contracts.wire.kinds import Kind
from contracts.wire.limits import MAX_LISTED_CALLS, MAX_NAME_LENGTH, MAX_NUMBER
from contracts.wire.markers import CALLS_FIELD
from contracts.wire.numeric_ids import guess_event_id
from contracts.wire.spellings import canonical_field

Json = Any  # a parsed JSON value
Standardizer = Callable[[Json], Json]
"""Converts a JSON value to the form that the pydantic model accepts.

It returns None for an absent value, and returns an ambiguous value unchanged.
"""

_MAX_REASON_LENGTH: Final = 1024  # characters
_MAX_INT_AS_TEXT: Final = 10**MAX_NAME_LENGTH
_MAX_FLOAT: Final = sys.float_info.max
_NUMBER_TYPES: Final = (bool, int, float)
_MAX_EXACT_INT: Final = 2**53  # doubles skip whole numbers beyond it
_NUMBER: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_YES_OR_NO: Final = {"": None, "1": True, "0": False, **_BOOLEANS}
_LISTED_CALLS: Final = TypeAdapter[ListedCalls | None](ListedCalls | None, config=ConfigDict(defer_build=True))


class OddField(NamedTuple):
    """A field of an accepted event that was ignored or defaulted, and the reason."""

    name: str  # as in the record; `attributes.plan` for an entry of a map
    why: str


class OddText(OddField):
    """An ignored field with its value as text. The event keeps the text if a `where` condition uses the field."""

    text: str


FieldReader = Callable[[Json, list[OddField]], Json]
"""Like a `Standardizer`, but it may ignore an unreadable value. It then appends an `OddField` to the given list."""

NO_FALLBACK: Final = OddField("fallbackUsed", "left out, read as false")

REQUEST_ID: Final = "userRequestId"
"""In outcomes and guardrails, this standard field is also a custom field, because flag files may read it as one.

So an outcome with `"userRequestId": 7` names the request "7" and has the value 7, and `where` may use the field.
"""

FIELDS_KEPT_AS_VALUES: Final = frozenset({"eventId", "traceId", REQUEST_ID, "timestamp"})
"""An outcome with `"trace_id": 7` has the trace ID "7". It also has the value `trace_id`, which a metric may read."""


def read_event(kind: Kind, text: bytes, *, is_lenient: bool = False) -> tuple[Event, tuple[OddField, ...]]:
    """Parse an event from JSON.

    Also return the fields that were ignored or defaulted. Raises ValidationError for an invalid event. `is_lenient`
    ignores an unreadable `cancelled`, as versions up to 0.16.0 did.
    """
    try:
        raw = from_json(text)
    except ValueError:
        raw = None
    if not isinstance(raw, dict):
        return MODELS[kind].model_validate_json(text), ()  # which raises the error that says why
    fields, odd = standardize(kind, raw)
    if is_lenient and kind == "exposure" and not isinstance(fields.get("cancelled"), bool | None):
        del fields["cancelled"]
        odd = (*odd, OddField("cancelled", "not a boolean"))
    event = MODELS[kind].model_validate(fields)
    if isinstance(event, Outcome):
        for name in filter(is_request_id, raw):
            if (number := read_extra_field(kind, name, raw[name], [])) is not None:
                event.metrics[name] = number
    return event, odd


def is_request_id(name: str) -> bool:
    """Return whether a name is any spelling of `REQUEST_ID`."""
    return canonical_field("outcome", name) == REQUEST_ID


def standardize(kind: Kind, raw: Mapping[str, Json]) -> tuple[dict[str, Json], tuple[OddField, ...]]:
    """Convert the fields of a JSON object to the form that the event's pydantic model accepts.

    Also return the fields that were ignored or defaulted.

    A valid event is unchanged. An unreadable value that must not be ignored is also unchanged, so the model refuses it.
    """
    readers = FIELD_READERS[kind]
    odd: list[OddField] = []
    fields = {name: readers[name](value, odd) for name, value in raw.items() if name in readers}
    extra_fields = {name: value for name, value in raw.items() if name not in readers}
    if is_other_kind(kind, raw):
        return fields | extra_fields, tuple(odd)

    metrics = {}
    for name, value in extra_fields.items():
        canonical = canonical_field(kind, name)
        is_value = kind == "outcome" and is_number(value)
        if canonical is not None and fields.get(canonical) is None and not is_value:
            fields[canonical] = _read_other_spelling(kind, canonical, value, raw, odd)
        elif (number := read_extra_field(kind, name, value, odd)) is not None:
            metrics[name] = number
    if kind == "outcome":
        _fill_from_numbers(fields, metrics, raw)
    if kind == "exposure" and fields.get("fallbackUsed") is None:
        fields["fallbackUsed"] = False
        odd.append(NO_FALLBACK)
    return fields | metrics, tuple(odd)


def is_number(value: Json) -> bool:
    """Return whether a value is a number or a boolean, which an outcome stores among its values."""
    return isinstance(value, _NUMBER_TYPES)


def is_beyond_limit(value: Json) -> bool:
    """Return whether a value is a number beyond `MAX_NUMBER`, or the text of such a number."""
    number = as_number(value)
    return isinstance(number, float) and MAX_NUMBER < abs(number) <= _MAX_FLOAT


def _read_other_spelling(kind: Kind, field: str, value: Json, sent: Mapping[str, Json], odd: list[OddField]) -> Json:
    """Read the value of a standard field that was sent under another name."""
    standard = FIELD_READERS[kind][field](value, odd)
    is_numeric_id = field == "eventId" and is_number(value) and isinstance(standard, str)
    return guess_event_id(standard, sent) if is_numeric_id else standard


def _fill_from_numbers(fields: dict[str, Json], metrics: dict[str, Json], sent: Mapping[str, Json]) -> None:
    """Fill in the standard fields that an outcome has only as numbers in another spelling, such as `"unit_id": 42`.

    Such a number may be a custom metric instead, as in `"Variation": 0.3`. So it replaces its value only if the outcome
    is invalid without that field. One of the `FIELDS_KEPT_AS_VALUES` is both.
    """
    numbers = {canonical_field("outcome", name): name for name in metrics if is_number(sent[name])}
    absent = {name for name in FIELD_READERS["outcome"] if fields.get(name) is None}
    needed = {"event", "unitId"}
    if not absent >= {"flagKey", "experimentKey"}:
        needed.add("variation")
    elif "variation" not in absent:
        needed |= {"flagKey", "experimentKey"}

    for field in absent & numbers.keys():
        name = numbers[field]
        if field in needed:
            fields[field] = as_text(sent[name])
            del metrics[name]
        elif field in FIELDS_KEPT_AS_VALUES and isinstance(
            text := _read_other_spelling("outcome", field, sent[name], sent, []), str
        ):
            fields[field] = text


def read_extra_field(kind: Kind, name: str, value: Json, odd: list[OddField]) -> bool | float | None:
    """Return the value of a custom field if it is a metric; otherwise record in `odd` that the field is ignored."""
    if kind != "outcome":
        odd.append(_make_odd_field(name, f"not a field of {kind}s", as_text(value)))
        return None
    if value is None or value == "":
        return None
    number = as_number(value)
    if isinstance(number, _NUMBER_TYPES) and abs(number) <= _MAX_FLOAT and 0 < len(name) <= MAX_NAME_LENGTH:
        return number
    odd.append(_make_odd_field(name, "not a number or boolean, so not a metric", value))
    return None


def _make_odd_field(name: str, why: str, value: Json) -> OddField:
    if not isinstance(value, str) or not value:
        return OddField(name, why)
    field = OddText(name, why)
    field.text = value
    return field


def unix_time(value: Json) -> Instant | None:
    """Return a Unix time, given as a number or as numeric text; None for other values."""
    if isinstance(value, str):
        return epoch_time(float(value)) if _NUMBER.fullmatch(value) else None
    return epoch_time(value) if type(value) in {int, float} else None


def fields_of_similar_kinds(kind: Kind, names: AbstractSet[str]) -> set[str]:
    """If an outcome's field names look like an exposure or a guardrail, return the standard fields of that kind."""
    others = [other for other, required in _DISTINCTIVE_FIELDS.items() if kind == "outcome" and required <= names]
    return {name for other in others for name in FIELD_READERS[other]}


def is_other_kind(kind: Kind, raw: Mapping[str, Json]) -> bool:
    """Return whether a record in the outcomes topic is really an exposure or a guardrail.

    That is the case if it has the distinctive fields of that kind, and no custom metric.
    """
    if kind != "outcome":
        return False

    numbers = {name for name, value in raw.items() if is_number(value)}
    return any(
        required <= raw.keys() and numbers <= standard_only_fields(other)
        for other, required in _DISTINCTIVE_FIELDS.items()
    )


def standard_only_fields(kind: Kind) -> set[str]:
    """Return the standard fields of a kind of event that are never custom fields; see `REQUEST_ID`."""
    return FIELD_READERS[kind].keys() - (() if kind == "exposure" else {REQUEST_ID})


# ── Forms of single values ────────────────────────────────────────────────────────────────────────────────────────────


def as_text(value: Json) -> Json:
    """Read a number or boolean as the text that people write for it."""
    match value:
        case str():
            return value
        case bool():
            return str(value).lower()
        case int() if abs(value) < _MAX_INT_AS_TEXT:
            return str(value)
        case float() if value.is_integer() and abs(value) < _MAX_EXACT_INT:
            return str(int(value))
        case float() if math.isfinite(value) and not value.is_integer():
            return repr(value)
    return value


def _optional_text(value: Json) -> Json:
    return as_text(value) if value != "" else None


def _as_event_id(value: Json) -> Json:
    """Read 0 as absent: Go writes it for a number that was never set."""
    return None if value == 0 else _optional_text(value)


def _as_boolean(value: Json) -> Json:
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


def _as_severity(value: Json) -> Json:
    """Read `SEVERE`, and `SEVERITY_SEVERE` as protobuf names it."""
    return value.strip().lower().removeprefix("severity_") if isinstance(value, str) else value


def _as_time(value: Json) -> Json:
    if isinstance(value, str) and value in UNSET_TIMES:
        return None
    time = unix_time(value)
    return value if time is None else format_time(time, "microseconds")


# ── Descriptive fields, whose unreadable values are ignored ───────────────────────────────────────────────────────────


def _read_text_map(field: str, value: Json, odd: list[OddField]) -> dict[str, str] | None:
    if not isinstance(value, dict):
        if value not in (None, "", []):  # PHP writes an empty object as a list
            odd.append(OddField(field, "not an object"))
        return None
    texts = {}
    for name, entry in value.items():
        text = entry if isinstance(entry, str) else as_text(entry)
        if isinstance(text, str) and 0 < len(name) <= MAX_NAME_LENGTH:
            texts[name] = text
        elif text is not None:
            odd.append(OddField(f"{field}.{name}", "not text"))
    return texts


def _read_segments(value: Json, odd: list[OddField]) -> tuple[str, ...] | None:
    elements = value if isinstance(value, list) else [value]
    texts = [as_text(element) for element in elements if element not in (None, "", {})]
    names = tuple(text for text in texts if isinstance(text, str) and len(text) <= MAX_NAME_LENGTH)
    if len(names) < len(texts):
        odd.append(OddField("segments", "not a list of texts of up to 256 characters"))
    return names if names or isinstance(value, list) else None


def _read_listed_calls(value: Json, odd: list[OddField]) -> Json:
    """Drop unknown keys, which may hold a prompt. Ignore the whole list if any other part is unreadable.

    The outcome's totals then stand, so no cost is lost.
    """
    if isinstance(value, list) and all(isinstance(call, dict) for call in value):
        unknown = {key for call in value for key in call} - CALL_KEYS
        odd += [OddField(f"{CALLS_FIELD}.{key}", "not a field of listed calls") for key in sorted(unknown)]
        value = [{key: part for key, part in call.items() if key in CALL_KEYS} for call in value]
    try:
        _LISTED_CALLS.validate_python(value, strict=True)
    except ValidationError:
        odd.append(OddField(CALLS_FIELD, f"not a list of up to {MAX_LISTED_CALLS:,} calls that match the JSON Schema"))
        return None
    return value


def _text_reader(max_length: int, name: str) -> FieldReader:
    """Return a reader that ignores anything but a text of up to `max_length` characters."""

    def read(value: Json, odd: list[OddField]) -> str | None:
        text = _optional_text(value)
        if text is None or (isinstance(text, str) and len(text) <= max_length):
            return text
        odd.append(OddField(name, f"not text of up to {max_length:,} characters"))
        return None

    return read


def _strict_reader(convert: Standardizer) -> FieldReader:
    """Return a reader that never ignores a value."""
    return lambda value, _odd: convert(value)


LENIENT_READERS: Final[Mapping[str, FieldReader]] = {
    "attributes": partial(_read_text_map, "attributes"),
    "settings": partial(_read_text_map, "settings"),
    "segments": _read_segments,
    "reason": _text_reader(_MAX_REASON_LENGTH, "reason"),
    "errorType": _text_reader(MAX_NAME_LENGTH, "errorType"),
    CALLS_FIELD: _read_listed_calls,
    "traceId": _text_reader(MAX_NAME_LENGTH, "traceId"),
    REQUEST_ID: _text_reader(MAX_NAME_LENGTH, REQUEST_ID),
}
"""The standard fields whose unreadable values are ignored."""
_SPECIAL_READERS: Final[Mapping[str, FieldReader]] = {
    "eventId": _strict_reader(_as_event_id),
    "fallbackUsed": _strict_reader(_as_boolean),
    "failed": _strict_reader(_as_boolean),
    "cancelled": _strict_reader(_as_boolean),
    "confirmed": _strict_reader(_as_boolean),
    "value": _strict_reader(as_number),
    "severity": _strict_reader(_as_severity),
    "timestamp": _strict_reader(_as_time),
    **LENIENT_READERS,
}
FIELD_READERS: Final[Mapping[Kind, Mapping[str, FieldReader]]] = {
    kind: {
        str(info.alias): _SPECIAL_READERS.get(
            str(info.alias), _strict_reader(as_text if info.is_required() else _optional_text)
        )
        for info in model.model_fields.values()
    }
    for kind, model in MODELS.items()
}
"""The contract's fields, by their names in JSON."""
_DISTINCTIVE_FIELDS: Final[Mapping[Kind, frozenset[str]]] = {
    "exposure": frozenset({"assignmentUnit", "modelRoute", "promptVersion", "retrievalProfile"}),
    "guardrail": frozenset({"guardrail", "value", "severity"}),
}
"""The fields by which an exposure or a guardrail is recognised in the outcomes topic."""
