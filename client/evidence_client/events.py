"""Builds the three kinds of event and checks them against the evidence contract.

The rules are the same as the worker's, so workers accept these events. Types are strict (no numeric strings, no NaN),
lengths count characters, and times need a zone. `InvalidEvent` names the field and the error, never the value.
"""

import json
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, SupportsFloat

from evidence_client.assignments import Assignment, Route
from evidence_client.ids import id_text

Kind = Literal["exposure", "outcome", "guardrail"]
Body = dict[str, Any]
Metrics = Mapping[str, SupportsFloat | None]

MAX_VALUE_BYTES: Final = 900_000  # with the overhead of a batch, it fits into Kafka's default limit of 1 MiB
MAX_NAME_LENGTH: Final = 256  # characters
MAX_UNIT_ID_LENGTH: Final = 1024  # characters
MAX_REASON_LENGTH: Final = 1024  # characters
MAX_LISTED_CALLS: Final = 1000
MAX_NUMBER: Final = 1e50
SEVERITIES: Final = ("info", "warning", "severe")
NOT_USED: Final = "none"  # a prompt or retrieval profile that a route does not have

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
EARLIEST: Final = datetime(2000, 1, 1, tzinfo=UTC)  # earlier times come from clocks that were never set
MAX_AHEAD: Final = timedelta(minutes=5)  # ahead of this machine's clock; workers allow 10 minutes
SECOND: Final = timedelta(seconds=1)

# The fields of every event; a metric cannot have these names.
FIELDS: Final = frozenset(
    "event eventId flagKey experimentKey unitId variation timestamp attributes segments".split()  # noqa: SIM905
)


class InvalidEvent(ValueError):
    """An event would break the evidence contract; the message names the field."""


class TooLarge(InvalidEvent):
    """An event would be larger than `MAX_VALUE_BYTES`."""


@dataclass(frozen=True)
class OptionalField:
    """A block that validates one optional field. If the field is invalid, the event is published without it."""

    report: Callable[[str], None]

    def __enter__(self) -> None:
        """Do nothing."""

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        """Report and suppress an `InvalidEvent`."""
        if isinstance(error, InvalidEvent):
            self.report(str(error))
        return isinstance(error, InvalidEvent)


@dataclass(frozen=True)
class Message:
    """One record for Kafka: the key is the unit ID in UTF-8, the value a valid event in JSON."""

    kind: Kind
    key: bytes
    value: bytes

    @property
    def size(self) -> int:
        """The bytes of key and value."""
        return len(self.key) + len(self.value)


def exposure(  # noqa: PLR0913  # the fields of an exposure
    assignment: Assignment,
    event: object,
    route: Route,
    optional: OptionalField,
    *,
    fallback_used: bool,
    failed: bool,
    cancelled: bool,
) -> Body:
    """Return the body of an exposure; `route` is what really ran. Raises InvalidEvent.

    If the call failed or was cancelled, the route may be unknown.
    """
    if isinstance(assignment, str):
        raise InvalidEvent("the assignment of a run should be an Assignment, not a unit ID")
    body = _common_fields(assignment, event, optional)
    body["assignmentUnit"] = _validate_text(assignment.assignment_unit, "assignmentUnit")
    is_model_unknown = route.model_route is None and (failed or cancelled)
    body["modelRoute"] = NOT_USED if is_model_unknown else _validate_text(route.model_route, "modelRoute")
    for field, part in (("promptVersion", route.prompt_version), ("retrievalProfile", route.retrieval_profile)):
        body[field] = NOT_USED
        if part is not None:
            with optional:
                body[field] = _validate_text(id_text(part), field)
    body["fallbackUsed"] = fallback_used
    if failed:
        body["failed"] = True
    if cancelled:
        body["cancelled"] = True
    if assignment.reason is not None:
        with optional:
            body["reason"] = _validate_text(assignment.reason, "reason", MAX_REASON_LENGTH, min_length=0)
    return body


def optional_id(value: object, field: str, optional: OptionalField, max_length: int = MAX_NAME_LENGTH) -> str | None:
    """Return the text of an ID; None if it is None, empty or invalid."""
    is_absent = value is None or (isinstance(value, str) and not value)
    if not is_absent:
        with optional:
            return _validate_text(id_text(value), field, max_length)
    return None


def request_ids(trace_id: str | None, user_request_id: str | None) -> Body:
    """Return the fields that name the trace and the request of an event, unless None."""
    ids = {"traceId": trace_id, "userRequestId": user_request_id}
    return {field: value for field, value in ids.items() if value is not None}


def settings(values: object, optional: OptionalField) -> dict[str, str]:
    """Return the valid settings as texts. Values of None are omitted."""
    texts = {}
    for name, value in _entries(values, "settings should map names to strings, numbers and booleans", optional):
        with optional:
            texts[_validate_text(name, "the name of a setting")] = _format_value(value, f"the setting {name!r}")
    return texts


def outcome(assignment: Assignment | str, event: object, values: Body, optional: OptionalField) -> Body:
    """Return the body of an outcome with validated metric values. Raises InvalidEvent."""
    return _common_fields(assignment, event, optional) | values


def version_field(version: object, event_id: str | None, timestamp: str | None) -> Body:
    """Return the field by which an outcome replaces its earlier versions, unless None. Raises InvalidEvent."""
    if version is None:
        return {}
    if event_id is None or timestamp is None:
        raise InvalidEvent("version requires the event_id and the time (at) of the outcome that it corrects")
    number = _validate_number(version, "version")
    if isinstance(number, bool) or number < 0:
        raise InvalidEvent("version should be a number from 0 up")
    return {"evidence.version": number}


def validate_metrics(metrics: object, optional: OptionalField) -> Body:
    """Return the valid metrics. Values of None are omitted."""
    values = {}
    for key, value in _entries(metrics, "metrics should map names to booleans and numbers", optional):
        with optional:
            name = _validate_text(key, "the name of a metric")
            if name in FIELDS:
                raise InvalidEvent(f"a metric cannot have the name {name}, which every event has")
            values[name] = _validate_number(value, f"the metric {name!r}")
    return values


def guardrail(  # noqa: PLR0913  # the fields of a guardrail
    assignment: Assignment | str,
    event: object,
    name: object,
    value: object,
    *,
    severity: object,
    confirmed: object,
    optional: OptionalField,
) -> Body:
    """Return the body of a guardrail event: the result of a check. Raises InvalidEvent."""
    body = _common_fields(assignment, event, optional)
    body["guardrail"] = _validate_text(name, "guardrail")
    body["value"] = _validate_number(value, "value")
    body["severity"] = _validate_text(severity, "severity")
    if body["severity"] not in SEVERITIES:
        raise InvalidEvent(f"severity should be one of {', '.join(SEVERITIES)}")
    if confirmed is not None:
        with optional:
            if not isinstance(confirmed, bool):
                raise InvalidEvent(f"confirmed should be a bool, not {_type_name(confirmed)}")
            body["confirmed"] = confirmed
    return body


def encode(kind: Kind, body: Body, event_id: object, timestamp: str) -> Message:
    """Return the message of a body with its ID and time. Raises InvalidEvent, or TooLarge."""
    event = {**body, "eventId": _validate_text(event_id, "eventId"), "timestamp": timestamp}
    text = json.dumps(event, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    try:
        key = body["unitId"].encode()
    except UnicodeEncodeError:
        raise InvalidEvent("a string contains half of a surrogate pair, which UTF-8 cannot encode") from None
    try:
        value = text.encode()
    except UnicodeEncodeError:  # half an emoji, in a text that was cut, becomes U+FFFD as it does in workers
        value = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode()
    if len(value) > MAX_VALUE_BYTES:
        raise TooLarge(f"the event has {len(value)} bytes, more than the limit of {MAX_VALUE_BYTES}")
    return Message(kind, key, value)


def time_of(at: object, now: float) -> str:
    """Return `at` as RFC 3339 in UTC, or `now` (seconds since the epoch) if `at` is None. Raises InvalidEvent."""
    clock = EPOCH + timedelta(seconds=now)
    if at is None:
        at = clock
    if not isinstance(at, datetime) or at.tzinfo is None or at.utcoffset() is None:
        raise InvalidEvent("at should be a datetime with a zone, such as datetime.now(timezone.utc)")
    since = at - EPOCH
    if since < EARLIEST - EPOCH:
        raise InvalidEvent("the time should be in or after the year 2000; is the clock set?")
    if since > clock - EPOCH + MAX_AHEAD:
        raise InvalidEvent(f"at is {(since - (clock - EPOCH)) // SECOND} s ahead of the clock")
    return (EPOCH + since).isoformat(timespec="microseconds").replace("+00:00", "Z")


def _common_fields(assignment: Assignment | str, event: object, optional: OptionalField) -> Body:
    """Return the fields that all three kinds of event have. For a bare unit ID, only `event` and `unitId`."""
    body: Body = {"event": _validate_text(event, "event")}
    if isinstance(assignment, str):
        return {**body, "unitId": _validate_text(assignment, "unitId", MAX_UNIT_ID_LENGTH)}
    if not isinstance(assignment, Assignment):
        raise InvalidEvent(f"the assignment should be an Assignment or a unit ID, not {_type_name(assignment)}")
    if assignment.flag_key is not None:
        body["flagKey"] = _validate_text(assignment.flag_key, "flagKey")
    if assignment.experiment_key is not None:
        with optional:
            body["experimentKey"] = _validate_text(assignment.experiment_key, "experimentKey")
    if len(body) == 1:
        raise InvalidEvent("an assignment should have a flag_key or an experiment_key")
    body["unitId"] = _validate_text(assignment.unit_id, "unitId", MAX_UNIT_ID_LENGTH)
    body["variation"] = _validate_text(assignment.variation, "variation")
    if attributes := validate_attributes(assignment.attributes, optional):
        body["attributes"] = attributes
    if segments := assignment.segments:  # not optional: without its segments, an excluded unit would count
        if isinstance(segments, str) or not isinstance(segments, Sequence):
            raise InvalidEvent(f"segments should be a list of names, not a {_type_name(segments)}")
        body["segments"] = [_validate_text(name, "the name of a segment") for name in segments]
    return body


def validate_attributes(attributes: object, optional: OptionalField) -> dict[str, str]:
    """Return the valid attributes as texts. Values of None are omitted."""
    texts = {}
    for key, value in _entries(attributes, "attributes should map names to strings", optional):
        with optional:
            name = _validate_text(key, "the name of an attribute")
            texts[name] = _format_value(id_text(value), f"the attribute {name!r}", MAX_VALUE_BYTES)
    return texts


def _entries(mapping: object, requirement: str, optional: OptionalField) -> list[tuple[object, object]]:
    """Return the entries of an optional mapping, except those whose value is None."""
    if isinstance(mapping, Mapping):
        return [(name, value) for name, value in mapping.items() if value is not None]
    if mapping is not None:
        optional.report(f"{requirement}, not be a {_type_name(mapping)}")
    return []


def _validate_text(value: object, field: str, max_length: int = MAX_NAME_LENGTH, *, min_length: int = 1) -> str:
    if not isinstance(value, str):
        raise InvalidEvent(f"{field} should be a string, not {_type_name(value)}")
    if not min_length <= len(value) <= max_length:
        raise InvalidEvent(f"{field} should have {min_length} to {max_length} characters, not {len(value)}")
    return str.__str__(value)


def _format_value(value: object, field: str, max_length: int = MAX_NAME_LENGTH) -> str:
    """Return the text that the value has in a flag file: `true`, `0.2`, and `1` for 1.0."""
    if hasattr(value, "__float__") and not isinstance(value, str):
        return json.dumps(_validate_number(value, field, sys.float_info.max)).removesuffix(".0")
    return _validate_text(value, field, max_length, min_length=0)


def _validate_number(value: object, field: str, limit: float = MAX_NUMBER) -> bool | int | float:
    if isinstance(value, bool):
        return value
    if hasattr(value, "__float__"):  # also Decimal, Fraction and NumPy's numbers
        try:
            number = value if isinstance(value, int) else float(value)
        except OverflowError, TypeError, ValueError:
            number = math.nan
        if abs(number) <= limit:
            return number
        raise InvalidEvent(f"{field} should be a number between -{limit:g} and {limit:g}")
    raise InvalidEvent(f"{field} should be a bool, an int or a float, not {_type_name(value)}")


def _type_name(value: object) -> str:
    """Return the full name of the type: some libraries have their own bool or str."""
    kind = type(value)
    return kind.__name__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
