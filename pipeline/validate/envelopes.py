"""Opens the envelopes that events come in; `docs/envelopes.md` describes them for service developers.

- **Schema registries** put a schema ID before the value. What follows may be a CloudEvent.
- **CloudEvents 1.0**: in binary mode, attributes are headers `ce_*` and the event is the value. In structured mode, the
  value is a JSON object with the attributes, and the event as `data` or `data_base64`; a header `content-type` says so,
  or the object has the four attributes that every CloudEvent has.
- **FeatBit's insights**: what its SDKs post to `/api/public/insight/track`, relayed to Kafka as one insight a record.
  An insight is an end user with evaluations of flags and with tracked metrics. An evaluation is an exposure, a metric
  an outcome. A record has one fate, so it may hold only one of them. Fields of the contract that FeatBit does not have
  come from the user's custom properties of the same name. An evaluation has the value that the flag served, as text;
  the flag file says which variation that is.

A byte order mark before the value is skipped.
"""

import hashlib
from base64 import b64decode
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

import msgspec
from pydantic_core import from_json, to_json

from contracts.dead_letters import Reason, ValidationProblem, problem
from contracts.flags import ROUTE_DIMENSIONS, Contract, ContractBook, variations_serving
from contracts.records import Headers, strip_registry_framing
from contracts.wire.forms import Json
from contracts.wire.kinds import Kind
from contracts.wire.surrogates import replace_half_pairs

NO_FLAGS: Final = ContractBook()


class EnvelopeContent(msgspec.Struct, frozen=True, gc=False):
    """The event in an envelope, as JSON, with the envelope's ID and RFC 3339 time as defaults for the event."""

    text: bytes
    event_id: str | None = None
    time: str | None = None


class InvalidRecord(Exception):
    """A record has no valid event. `args` holds the reason, the stage and the problems for `refuse`."""

    def __init__(self, reason: Reason, *problems: ValidationProblem) -> None:
        is_unreadable = reason in {"tombstone", "too_large", "not_json", "bad_framing"}
        super().__init__(reason, "decode" if is_unreadable else "validate", problems)


def invalid_field(reason: Reason, path: Sequence[str | int], text: str, kind: str = "") -> InvalidRecord:
    """Return the error for one invalid field. `kind` is the problem's type, and defaults to the reason."""
    return InvalidRecord(reason, problem(kind or reason, path, text))


def open_envelope(kind: Kind, value: bytes, headers: Headers, book: ContractBook = NO_FLAGS) -> EnvelopeContent | None:
    """Return the event in a record's envelope; None if the record has no envelope.

    `kind` is that of the record's topic. The contracts name the variations of FeatBit's events. The event may still
    break its contract. Raises InvalidRecord for an envelope without an event of the topic, and nothing else.
    """
    text = repair_text(value)
    payload = strip_registry_framing(text)
    if payload is None:
        bare = None if text == value else EnvelopeContent(text)
        return _open_cloudevent(text, headers) or _open_insight(kind, text, book) or bare
    if not payload.lstrip().startswith(b"{"):
        raise invalid_field(
            "bad_framing",
            ("value",),
            "Input should be a JSON object after the schema ID; publish with a JSON serializer, not Avro or Protobuf",
            "schema_registry",
        )
    return _open_cloudevent(payload, headers) or EnvelopeContent(payload)


def repair_text(value: bytes) -> bytes:
    """Return a record's value without what JSON parsers refuse needlessly: a byte order mark, and half an emoji."""
    return replace_half_pairs(value.removeprefix(BOM_UTF8))


# CloudEvents

SPEC_VERSION: Final = "specversion"
"""The attribute by which a structured CloudEvent is recognised without a header."""

_VERSION_HEADER: Final = "ce_specversion"
_CONTENT_TYPE: Final = "content-type"
_CLOUDEVENTS_MEDIA_TYPE: Final = "application/cloudevents"
_ATTRIBUTES: Final = (SPEC_VERSION, "id", "source", "type")
_HEADERS: Final = tuple(f"ce_{name}" for name in (*_ATTRIBUTES, "time"))
_get_required_attributes: Final = attrgetter(*_ATTRIBUTES)
_MAX_ID_LENGTH: Final = 256  # characters of an event ID


class _Envelope(msgspec.Struct, gc=False):
    """The CloudEvent attributes that are read: from the record's value in structured mode, or else from its headers."""

    specversion: Any = None
    id: Any = None
    source: Any = None
    type: Any = None
    time: Any = None
    data: msgspec.Raw = msgspec.Raw()
    data_base64: Any = None


_decode_envelope: Final = msgspec.json.Decoder(_Envelope).decode
_encode_json: Final = msgspec.json.Encoder().encode


def has_cloudevent_headers(headers: Headers) -> bool:
    """Return whether headers say that the record is a CloudEvent, whatever its value looks like."""
    content_type: bytes | None = None
    for name, value in headers:  # a plain loop for speed, since every record with any header is checked
        if name == _VERSION_HEADER:
            return True
        if name == _CONTENT_TYPE:
            content_type = value
    return content_type is not None and _media_type(content_type).startswith(_CLOUDEVENTS_MEDIA_TYPE)


def _open_cloudevent(text: bytes, headers: Headers) -> EnvelopeContent | None:
    """Return the event in a CloudEvent, or None if the record is not a CloudEvent. Raises InvalidRecord."""
    by_name = dict(headers)
    content_type = by_name.get(_CONTENT_TYPE)
    media = _media_type(content_type) if content_type else ""
    if media.startswith(_CLOUDEVENTS_MEDIA_TYPE):
        if media != f"{_CLOUDEVENTS_MEDIA_TYPE}+json":
            remedy = f"Input should be one event as {_CLOUDEVENTS_MEDIA_TYPE}+json; publish a record for each event"
            raise _bad_cloudevent(_CONTENT_TYPE, remedy)
        envelope = _parse_envelope(text)
        if envelope is None:
            raise _bad_cloudevent("value", "Input should be a JSON object, the envelope of one event")
    elif _VERSION_HEADER in by_name:
        return _unwrap(_envelope_from_headers(by_name), text)
    else:
        envelope = _parse_envelope(text) if b'"specversion"' in text else None
        if envelope is None:
            return None
        if not type(envelope.specversion) is type(envelope.id) is type(envelope.source) is type(envelope.type) is str:
            return None
    return _unwrap(envelope)


def _parse_envelope(text: bytes) -> _Envelope | None:
    """Return the JSON object; None if the text is something else."""
    try:
        text.decode()  # msgspec does not check the texts that it skips
        return _decode_envelope(text)
    except ValueError, RecursionError:
        return None


def _extract_data(envelope: _Envelope) -> bytes:
    data = bytes(envelope.data)
    encoded = envelope.data_base64
    if (data in (b"", b"null")) == (encoded is None):
        raise _bad_cloudevent("data", "Input should have the event as data, or else as data_base64")
    if encoded is None:
        return data
    try:
        return replace_half_pairs(b64decode(encoded, validate=True))
    except TypeError, ValueError:
        raise _bad_cloudevent("data_base64", "Input should be the event in base64") from None


def _unwrap(envelope: _Envelope, text: bytes | None = None) -> EnvelopeContent:
    """Return the event of an envelope, which is `text` in binary mode. Raises InvalidRecord."""
    source = envelope.source
    cloudevent_id = envelope.id
    time = envelope.time
    is_complete = (
        type(source) is type(cloudevent_id) is type(envelope.type) is str and source and cloudevent_id and envelope.type
    )
    if not is_complete or envelope.specversion != "1.0" or not (time is None or type(time) is str):
        raise _attribute_error(envelope)
    return EnvelopeContent(_extract_data(envelope) if text is None else text, _event_id(source, cloudevent_id), time)


def _event_id(source: str, cloudevent_id: str) -> str:
    """Return an event ID made of the CloudEvent's source and ID, or their SHA-256 if they are too long."""
    event_id = _encode_json((source, cloudevent_id)).decode()
    return event_id if len(event_id) <= _MAX_ID_LENGTH else f"sha256:{hashlib.sha256(event_id.encode()).hexdigest()}"


def _attribute_error(envelope: _Envelope) -> InvalidRecord:
    for name, value in zip(_ATTRIBUTES, _get_required_attributes(envelope), strict=True):
        if not value or not isinstance(value, str):
            return _bad_cloudevent(name, "Input should be a text that is not empty")
    if envelope.specversion != "1.0":
        return _bad_cloudevent("specversion", "Input should be 1.0; update the producer's SDK")
    return _bad_cloudevent("time", "Input should be an RFC 3339 time")


def _bad_cloudevent(attribute: str, remedy: str) -> InvalidRecord:
    return invalid_field("bad_framing", (attribute,), remedy, "cloudevents")


def _envelope_from_headers(headers: Mapping[str, bytes | None]) -> _Envelope:
    """Read the attributes of a CloudEvent in binary mode. A header that is not UTF-8 counts as empty."""
    attributes: list[Any] = []
    for value in map(headers.get, _HEADERS):
        try:
            attributes.append(None if value is None else value.decode())
        except UnicodeDecodeError:
            attributes.append("")
    return _Envelope(*attributes)


@lru_cache(maxsize=16)
def _media_type(content_type: bytes) -> str:
    """Return the content type without its parameters, in lower case."""
    return content_type.partition(b";")[0].strip().lower().decode(errors="replace")


# FeatBit

_INSIGHT_FIELDS: Final = frozenset({"user", "variations", "metrics"})
_LIST_BY_KIND: Final[Mapping[Kind, str]] = {"exposure": "variations", "outcome": "metrics"}
_ROUTE: Final = (*ROUTE_DIMENSIONS.values(),)
_ASSIGNMENT: Final = ("flagKey", "experimentKey", "variation")
_EXPOSURE_PROPERTIES: Final = ("assignmentUnit", *_ROUTE, "fallbackUsed", "failed", "cancelled", "reason")
_BY_USER: Final = {"assignmentUnit": "user"}  # the default, which a custom property of the FeatBit user overrides
_MAX_NAME_LENGTH: Final = 200  # characters of an unknown variation that an error message repeats

FIELD_PROPERTIES: Final = (*_EXPOSURE_PROPERTIES, *_ASSIGNMENT)
"""The custom properties of a FeatBit user that map to standard event fields. Other properties become attributes."""

INSIGHT_MARK: Final = b'"keyId"'
"""Bytes that every FeatBit insight contains; a quick test before parsing."""


def _open_insight(kind: Kind, value: bytes, book: ContractBook) -> EnvelopeContent | None:
    """Return the event in a FeatBit insight, or None if the value is not an insight.

    Raises InvalidRecord. An array with a single insight is accepted too. `book` is used to map a served value to its
    variation.
    """
    if INSIGHT_MARK not in value:
        return None
    try:
        body = from_json(value)
    except ValueError:
        return None
    insights = body if isinstance(body, list) else [body]
    if not insights or not _is_insight(insights[0]):
        return None
    entries = [
        (name, insight["user"], entry)
        for insight in filter(_is_insight, insights)
        for name in ("variations", "metrics")
        for entry in _as_list(insight.get(name))
    ]
    if len(entries) != 1 or len(insights) != 1:
        text = f"Input should hold one evaluation or one metric, it holds {len(entries)}; publish a record for each"
        raise invalid_field("bad_framing", (), text, "featbit")
    ((name, user, entry),) = entries
    if not isinstance(entry, dict):
        raise invalid_field("bad_framing", (name, 0), "Input should be an object", "featbit")
    if _LIST_BY_KIND.get(kind) != name:
        text = "Input should be an evaluation in exposures, or a metric in outcomes; publish guardrails without FeatBit"
        raise invalid_field("schema_violation", (name,), text, "featbit")
    properties = _properties(user)
    event = (_to_exposure if kind == "exposure" else _to_outcome)(entry, properties)
    contract = book.find(flag_key=str(event.get("flagKey", "")), experiment_key=str(event.get("experimentKey", "")))
    attributes = {name: value for name, value in properties.items() if name not in FIELD_PROPERTIES}
    event |= {
        "variation": _resolve_variation(event.get("variation"), contract),
        "unitId": user["keyId"],
        "timestamp": entry.get("timestamp"),
        "attributes": attributes or None,
    }
    return EnvelopeContent(to_json(event, inf_nan_mode="constants"))


def _missing_fields(fields: Sequence[tuple[str, str]]) -> InvalidRecord:
    """Return the error for missing fields. Each pair has a field's name, and where the producer should put it."""
    problems = [problem("missing", (field,), f"Field required; put it into {location}") for field, location in fields]
    return InvalidRecord("schema_violation", *problems)


def _is_insight(body: Json) -> bool:
    return (
        isinstance(body, dict)
        and body.keys() <= _INSIGHT_FIELDS
        and isinstance(body.get("user"), dict)
        and isinstance(body["user"].get("keyId"), str)
        and any(isinstance(body.get(name), list) for name in ("variations", "metrics"))
    )


def _as_list(value: Json) -> list[Json]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _properties(user: Mapping[str, Json]) -> dict[str, Json]:
    """Return the custom properties by name; the last one of a name counts."""
    properties = {}
    for location, entry in enumerate(_as_list(user.get("customizedProperties"))):
        name = entry.get("name") if isinstance(entry, dict) else None
        if not isinstance(name, str):
            path = ("user", "customizedProperties", location)
            raise invalid_field("bad_framing", path, "Input should be an object with name and value", "featbit")
        if entry.get("value") is not None:
            properties[name] = entry["value"]
    return properties


def _to_exposure(evaluation: Mapping[str, Json], properties: Mapping[str, Json]) -> dict[str, Json]:
    served = evaluation.get("variation")
    variation = properties.get("variation", served.get("value") if isinstance(served, dict) else None)
    missing = [("flagKey", "featureFlagKey")] * (evaluation.get("featureFlagKey") is None)
    missing += [("variation", "variation.value")] * (variation is None)
    missing += [(name, f"the user's custom property {name}") for name in _ROUTE if name not in properties]
    if missing:
        raise _missing_fields(missing)
    if evaluation.get("sendToExperiment") is False:
        text = "Input should be true: an evaluation outside of experiments is not an exposure"
        raise invalid_field("schema_violation", ("variations", 0, "sendToExperiment"), text, "featbit")
    call_fields = {name: properties[name] for name in _EXPOSURE_PROPERTIES if name in properties}
    return (
        {"event": "FlagValue", "flagKey": evaluation["featureFlagKey"], "variation": variation} | _BY_USER | call_fields
    )


def _to_outcome(metric: Mapping[str, Json], properties: Mapping[str, Json]) -> dict[str, Json]:
    assignment = {name: properties[name] for name in _ASSIGNMENT if name in properties}
    missing = [("event", "eventName")] * (metric.get("eventName") is None)
    if assignment:  # otherwise the outcome names only its unit
        missing += [("flagKey", "the user's custom property flagKey")] * assignment.keys().isdisjoint(_ASSIGNMENT[:2])
        missing += [("variation", "the user's custom property variation")] * ("variation" not in assignment)
    if missing:
        raise _missing_fields(missing)
    measured = {"numericValue": metric["numericValue"]} if metric.get("numericValue") is not None else {}
    return {"event": metric["eventName"], **assignment, **measured}


_serving: Final = lru_cache(maxsize=256)(variations_serving)  # cached, because it parses the value once per variation


def _resolve_variation(value: Json, contract: Contract | None) -> Json:
    """Return the name of the variation that serves the value. A variation's name or an unknown value is passed through.

    Raises InvalidRecord if several variations serve it.
    """
    if not isinstance(value, str) or contract is None or value in contract.variations:
        return value[:_MAX_NAME_LENGTH] if isinstance(value, str) else value
    names = _serving(contract, value)
    if len(names) > 1:
        text = f"Input is served by {' and '.join(names)}; name one in the user's custom property variation"
        raise invalid_field("schema_violation", ("variations", 0, "variation", "value"), text, "featbit")
    return names[0] if names else value[:_MAX_NAME_LENGTH]
