"""Reduces a record to its *shape*: all that decides whether it is valid, without its IDs, time and measurements.

A bad deploy repeats one fault a million times. Its records have a few shapes, so each fault is explained only once.
These two records have the same shape, but a record with another variation or an empty ID has another shape:

    {"variation": "contrl", "unitId": "ada", "latencyMs": 812, "timestamp": "2026-06-07T10:15:30Z"}
    {"variation": "contrl", "unitId": "bob", "latencyMs": 930, "timestamp": "2026-06-07T10:15:31Z"}
"""

from collections.abc import Hashable, Mapping
from functools import lru_cache
from math import isfinite
from typing import Final, NamedTuple

from pydantic_core import from_json

from contracts.durations import Instant
from contracts.flags import ContractBook
from contracts.records import Record
from contracts.times import MAX_TIME, MIN_TIME, parse_time
from contracts.wire.columns import Kind
from contracts.wire.forms import FIELD_READERS, Json, as_text, is_beyond_limit, is_number, is_other_kind, standardize
from contracts.wire.limits import MAX_NAME_LENGTH, MAX_UNIT_ID_LENGTH
from contracts.wire.markers import CALLS_FIELD
from contracts.wire.spellings import canonical_field
from pipeline.validate.envelopes import EnvelopeContent, InvalidRecord, open_envelope
from pipeline.validate.validator import choose_event_id, implied_time

MAX_SHAPES: Final = 1_000
"""How many shapes a cache may keep."""

_MAX_BYTES: Final = 16_384  # of a record with a shape, which limits the memory of caches
_MAX_ID_LENGTH: Final = min(MAX_NAME_LENGTH, MAX_UNIT_ID_LENGTH)

_VARYING: Final = frozenset({"unitId", "eventId", "timestamp", "value"})
"""Fields that differ in every record, and whose values may be wrong."""

_DESCRIPTIVE: Final = frozenset(
    {"attributes", "settings", "segments", "reason", "traceId", "userRequestId", "errorType", CALLS_FIELD}
)
"""Fields that never make a record invalid. Neither do custom fields, but for a number beyond the limit."""


class ShapedRecord(NamedTuple):
    """A record's shape, and what distinguishes the record from others of that shape."""

    shape: Hashable
    fields: Mapping[str, Json]
    """As they were sent."""
    unit: str | None
    """The unit ID, or else the record's key."""
    stated_time: Instant | None
    """The time in the field `timestamp`, if it is valid."""
    time: Instant | None
    """The event time; None if it cannot be read."""
    event_id: str | None


class _FieldNames(NamedTuple):
    """The names under which a producer sends the fields of the contract."""

    fixed: tuple[str, ...]
    """The fields whose values are part of the shape."""
    varying: Mapping[str, str]
    """By standard name."""


def read_shape(kind: Kind, record: Record, book: ContractBook) -> ShapedRecord | None:
    """Return a record with its shape; None for an unusual record, such as one that is not a JSON object."""
    value = record.value
    if value is None or len(value) > _MAX_BYTES:
        return None
    try:
        envelope = open_envelope(kind, value, record.headers, book)
        fields = from_json(envelope.text if envelope else value)
    except InvalidRecord, ValueError:
        return None
    if not isinstance(fields, dict):
        return None

    layout = (tuple(fields), tuple(map(type, fields.values())))
    names = _classify_fields(kind, *layout)
    if names is None:
        return None

    varying = {standard: fields[name] for standard, name in names.varying.items()}
    unit = as_text(varying.get("unitId"))
    event_id = as_text(varying.get("eventId"))
    number = varying.get("value")
    stated_time, time = _read_times(kind, varying.get("timestamp"), envelope, record)
    if time is not None and not MIN_TIME <= time <= MAX_TIME:
        return None

    # All usual values count as the same value. An unusual value may be the fault, so it is part of the shape.
    shape = (
        kind,
        layout,
        tuple(map(fields.get, names.fixed)),
        _is_usual_id(unit) or repr(unit),
        _is_usual_id(event_id) or repr(event_id),
        _is_usual_number(number) or repr(number),
        (stated_time is None, time is None),
        () if kind == "exposure" else tuple(name for name, sent in fields.items() if is_beyond_limit(sent)),
    )

    if not isinstance(unit, str):
        unit = (record.key or b"").decode(errors="replace")
    if is_number(varying.get("eventId")):  # its meaning depends on its value and on the field's spelling
        event_id = standardize(kind, fields)[0].get("eventId")
    event_id = choose_event_id(event_id, envelope)
    return ShapedRecord(shape, fields, unit[:MAX_UNIT_ID_LENGTH] or None, stated_time, time, event_id)


@lru_cache(maxsize=MAX_SHAPES)
def _classify_fields(kind: Kind, names: tuple[str, ...], types: tuple[type, ...]) -> _FieldNames | None:
    """Return the roles of fields with these names and JSON types; None if their values could change the roles."""
    example = {name: json_type() for name, json_type in zip(names, types, strict=True)}
    if is_other_kind(kind, example):
        return None

    sent_as = {}
    for name, value in example.items():
        standard = canonical_field(kind, name)
        if standard is None or standard in _DESCRIPTIVE:
            continue
        may_be_metric = kind == "outcome" and standard not in {name, "unitId"} and is_number(value)
        if may_be_metric or standard in sent_as or isinstance(value, dict | list):
            return None
        sent_as[standard] = name

    fixed = tuple(name for standard, name in sent_as.items() if standard not in _VARYING)
    varying = {standard: name for standard, name in sent_as.items() if standard in _VARYING}
    return _FieldNames(fixed, varying)


def _read_times(
    kind: Kind, timestamp: Json, envelope: EnvelopeContent | None, record: Record
) -> tuple[int | None, int | None]:
    """Return `ShapedRecord.stated_time` and `ShapedRecord.time`."""
    text = FIELD_READERS[kind]["timestamp"](timestamp, [])
    if text is None:
        return None, implied_time(envelope, record)
    try:
        time = parse_time(str(text))
    except ValueError:
        return None, None
    return time, time


def _is_usual_id(value: Json) -> bool:
    return type(value) is str and 0 < len(value) <= _MAX_ID_LENGTH


def _is_usual_number(value: Json) -> bool:
    return type(value) is float and isfinite(value)
