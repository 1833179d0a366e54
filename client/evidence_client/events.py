"""Builds the three kinds of event and checks them against the evidence contract.

The rules are the same as the worker's, so workers accept these events. Types are strict (no numeric strings, no NaN),
lengths count characters, and times need a zone. `InvalidEvent` names the field and the error, never the value.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any, Final, Literal, SupportsFloat

from evidence_client.assignments import Assignment, Route

Kind = Literal["exposure", "outcome", "guardrail"]
Body = dict[str, Any]
Metrics = Mapping[str, SupportsFloat | None]

MAX_VALUE_BYTES: Final = 900_000  # with the overhead of a batch, it fits into Kafka's default limit of 1 MiB
MAX_NAME_LENGTH: Final = 256  # characters
MAX_UNIT_ID_LENGTH: Final = 1024  # characters
MAX_REASON_LENGTH: Final = 1024  # characters
SEVERITIES: Final = ("info", "warning", "severe")
NOT_USED: Final = "none"  # a prompt or retrieval profile that a route does not have

EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
EARLIEST: Final = datetime(2000, 1, 1, tzinfo=timezone.utc)  # earlier times come from clocks that were never set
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
    assignment: Assignment, event: object, route: Route, *, fallback_used: bool, failed: bool, cancelled: bool = False
) -> Body:
    """Return the body of an exposure; `route` is what really ran. Raises InvalidEvent.

    If the call failed or was cancelled, the route may be unknown.
    """
    if isinstance(assignment, str):
        raise InvalidEvent("the assignment of a run should be an Assignment, not a unit ID")
    body = _common_fields(assignment, event)
    body["assignmentUnit"] = _validate_text(assignment.assignment_unit, "assignmentUnit")
    body["modelRoute"] = _validate_text(
        _or_not_used(route.model_route) if failed or cancelled else route.model_route, "modelRoute"
    )
    body["promptVersion"] = _validate_text(_or_not_used(route.prompt_version), "promptVersion")
    body["retrievalProfile"] = _validate_text(_or_not_used(route.retrieval_profile), "retrievalProfile")
    body["fallbackUsed"] = fallback_used
    if failed:
        body["failed"] = True
    if cancelled:
        body["cancelled"] = True
    if assignment.reason is not None:
        body["reason"] = _validate_text(assignment.reason, "reason", MAX_REASON_LENGTH, min_length=0)
    return body


def request_ids(trace_id: object, user_request_id: object) -> Body:
    """Return the fields that name the trace and the request of an event, unless None. Raises InvalidEvent."""
    ids = {"traceId": trace_id, "userRequestId": user_request_id}
    return {field: _validate_text(value, field) for field, value in ids.items() if value is not None}


def settings(values: object) -> tuple[dict[str, str], list[str]]:
    """Return the valid settings as texts, and a problem for each invalid setting. Values of None are omitted."""
    if not isinstance(values, Mapping):
        return {}, [f"settings should map names to strings, numbers and booleans, not be a {_type_name(values)}"]
    texts = {}
    problems = []
    for name, value in values.items():
        if value is None:
            continue
        try:
            texts[_validate_text(name, "the name of a setting")] = _format_setting(value, f"the setting {name!r}")
        except InvalidEvent as problem:
            problems.append(str(problem))
    return texts, problems


def outcome(assignment: Assignment | str, event: object, values: Body) -> Body:
    """Return the body of an outcome with validated metric values. Raises InvalidEvent."""
    return _common_fields(assignment, event) | values


def version_field(version: object, event_id: object, at: object) -> Body:
    """Return the field by which an outcome replaces its earlier versions, unless None. Raises InvalidEvent."""
    if version is None:
        return {}
    if event_id is None or at is None:
        raise InvalidEvent("version requires the event_id and the time (at) of the outcome that it corrects")
    number = _validate_number(version, "version")
    if isinstance(number, bool) or number < 0:
        raise InvalidEvent("version should be a number from 0 up")
    return {"evidence.version": number}


def validate_metrics(metrics: object) -> tuple[Body, list[str]]:
    """Return the valid metrics, and a problem for each invalid metric. Values of None are omitted."""
    if not isinstance(metrics, Mapping):
        raise InvalidEvent(f"metrics should map names to booleans and numbers, not be a {_type_name(metrics)}")
    values = {}
    problems = []
    for key, value in metrics.items():
        name = _validate_text(key, "the name of a metric")
        if name in FIELDS:
            raise InvalidEvent(f"a metric cannot have the name {name}, which every event has")
        if value is None:
            continue
        try:
            values[name] = _validate_number(value, f"the metric {name!r}")
        except InvalidEvent as problem:
            problems.append(str(problem))
    return values, problems


def guardrail(  # noqa: PLR0913  # the fields of a guardrail
    assignment: Assignment | str, event: object, name: object, value: object, *, severity: object, confirmed: object
) -> Body:
    """Return the body of a guardrail event: the result of a check. Raises InvalidEvent."""
    body = _common_fields(assignment, event)
    body["guardrail"] = _validate_text(name, "guardrail")
    body["value"] = _validate_number(value, "value")
    body["severity"] = _validate_text(severity, "severity")
    if body["severity"] not in SEVERITIES:
        raise InvalidEvent(f"severity should be one of {', '.join(SEVERITIES)}")
    if confirmed is not None:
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


def _common_fields(assignment: Assignment | str, event: object) -> Body:
    """Return the fields that all three kinds of event have. For a bare unit ID, only `event` and `unitId`."""
    body: Body = {"event": _validate_text(event, "event")}
    if isinstance(assignment, str):
        return {**body, "unitId": _validate_text(assignment, "unitId", MAX_UNIT_ID_LENGTH)}
    if not isinstance(assignment, Assignment):
        raise InvalidEvent(f"the assignment should be an Assignment or a unit ID, not {_type_name(assignment)}")
    if assignment.flag_key is not None:
        body["flagKey"] = _validate_text(assignment.flag_key, "flagKey")
    if assignment.experiment_key is not None:
        body["experimentKey"] = _validate_text(assignment.experiment_key, "experimentKey")
    if len(body) == 1:
        raise InvalidEvent("an assignment should have a flag_key or an experiment_key")
    body["unitId"] = _validate_text(assignment.unit_id, "unitId", MAX_UNIT_ID_LENGTH)
    body["variation"] = _validate_text(assignment.variation, "variation")
    if attributes := assignment.attributes:
        if not isinstance(attributes, Mapping):
            raise InvalidEvent(f"attributes should map names to strings, not be a {_type_name(attributes)}")
        body["attributes"] = {
            _validate_text(name, "the name of an attribute"): _validate_text(
                value, f"the attribute {name!r}", MAX_VALUE_BYTES, min_length=0
            )
            for name, value in attributes.items()
        }
    if segments := assignment.segments:
        if isinstance(segments, str) or not isinstance(segments, Sequence):
            raise InvalidEvent(f"segments should be a list of names, not a {_type_name(segments)}")
        body["segments"] = [_validate_text(name, "the name of a segment") for name in segments]
    return body


def _or_not_used(value: str | None) -> str:
    return NOT_USED if value is None else value


def _validate_text(value: object, field: str, max_length: int = MAX_NAME_LENGTH, *, min_length: int = 1) -> str:
    if not isinstance(value, str):
        raise InvalidEvent(f"{field} should be a string, not {_type_name(value)}")
    if not min_length <= len(value) <= max_length:
        raise InvalidEvent(f"{field} should have {min_length} to {max_length} characters, not {len(value)}")
    return str.__str__(value)


def _format_setting(value: object, field: str) -> str:
    """Return the text that the value has in a flag file: `true`, `0.2`, and `1` for 1.0."""
    if hasattr(value, "__float__") and not isinstance(value, str):
        return json.dumps(_validate_number(value, field)).removesuffix(".0")
    return _validate_text(value, field, min_length=0)


def _validate_number(value: object, field: str) -> bool | int | float:
    if isinstance(value, bool):
        return value
    if hasattr(value, "__float__"):  # also Decimal, Fraction and NumPy's numbers
        try:
            finite = math.isfinite(value)
        except (OverflowError, TypeError, ValueError):
            finite = False
        if not finite:
            raise InvalidEvent(f"{field} should be a number that fits a double")
        return value if isinstance(value, int) else float(value)
    raise InvalidEvent(f"{field} should be a bool, an int or a float, not {_type_name(value)}")


def _type_name(value: object) -> str:
    """Return the full name of the type: some libraries have their own bool or str."""
    kind = type(value)
    return kind.__name__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
