"""The three kinds of event that services publish: the only definition of what they should send.

An outcome or guardrail may name only its unit, and no flag. It then counts for each flag that has a metric on it.

The decoder's fast reader and the JSON Schemas are made from these models. `contracts.wire.forms` brings other forms of
an event into this one. Names are snake_case here and camelCase in JSON. Types are strict: no number in a string, no
time without a zone, no NaN. If a JSON object has a key twice, the last one counts. Lengths are numbers of Unicode code
points.
"""

import math
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    PlainValidator,
    StringConstraints,
    ValidationInfo,
    WithJsonSchema,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel
from pydantic_core import PydanticCustomError

from contracts.durations import Instant
from contracts.times import MIN_TIME, format_time, parse_time
from contracts.wire.kinds import Kind
from contracts.wire.limits import MAX_LISTED_CALLS, MAX_NAME_LENGTH, MAX_NUMBER, MAX_UNIT_ID_LENGTH
from contracts.wire.markers import CALLS_FIELD, GATEWAY_MARKER

HEARTBEAT_EVENT: Final = "ai_heartbeat"
UNNAMED: Final = "none"
"""What the clients publish for a part of a route that they do not know, such as the model of a failed call."""

HEARTBEAT_UNIT_PREFIX: Final = "flag:"
"""A heartbeat is an outcome which says that a service is answering without an assignment from the flag.

Its unit ID is this prefix followed by the flag key.
"""

TOOL_EVENT: Final = "ai_tool_call"
"""The name of the clients' outcome for a tool that a service has run."""

UNASSIGNED_EVENT: Final = "ai_unassigned_request"
"""The name of an `UnassignedRequest`. As a call outcome without a flag, it would count for every flag of its unit."""

ANONYMOUS_UNIT_PREFIX: Final = "request:"
"""A request without a user has this prefix and its own ID as its unit ID. One fixed ID would fill a partition."""

Name = Annotated[str, StringConstraints(min_length=1, max_length=MAX_NAME_LENGTH)]
UnitId = Annotated[str, StringConstraints(min_length=1, max_length=MAX_UNIT_ID_LENGTH)]


_TIME_PATTERN: Final = (
    r"^(?:1999-12-31|[2-9][0-9]{3}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12][0-9]|3[01]))[Tt ]"
    r"(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]+)?(?:[Zz]|[+-](?:[01][0-9]|2[0-3]):[0-5][0-9])$"
)
"""An RFC 3339 time, as far as a pattern can describe it: it allows February 30, and the last hours of 1999."""


def _validate_event_time(value: object) -> Instant:
    if not isinstance(value, str):
        raise PydanticCustomError("time_type", "Input should be a string that holds an RFC 3339 time with a zone")
    try:
        time = parse_time(value)
    except ValueError:
        raise PydanticCustomError(
            "time_parsing", "Input should be an RFC 3339 time with a zone, such as 2026-06-07T10:15:30Z"
        ) from None
    if time < MIN_TIME:
        raise PydanticCustomError("time_too_early", "Input should be a time in or after the year 2000")
    return time


def _validate_number(value: object) -> bool | float:
    if isinstance(value, bool):
        return value
    if isinstance(value, int | float):
        try:
            number = float(value)
        except OverflowError:
            number = math.inf
        if math.isfinite(number):
            return number
    raise PydanticCustomError("number_type", "Input should be a boolean or a number that fits a double")


EventTime = Annotated[
    int,
    BeforeValidator(_validate_event_time),
    PlainSerializer(lambda time: format_time(time, "microseconds"), return_type=str, when_used="json"),
    WithJsonSchema({"type": "string", "format": "date-time", "pattern": _TIME_PATTERN}),
]
"""RFC 3339 text on the wire, microseconds since the epoch (UTC, truncated) in Python; not before the year 2000."""

Number = Annotated[
    bool | float,
    PlainValidator(_validate_number),
    WithJsonSchema({"type": ["boolean", "number"], "minimum": -MAX_NUMBER, "maximum": MAX_NUMBER}),
]
"""A boolean, or a number that fits a double; whole numbers are read as doubles."""


_WITH_FLAG: Final[list[Any]] = [
    {"required": [field, "variation"], "properties": {field: {"type": "string"}, "variation": {"type": "string"}}}
    for field in ("flagKey", "experimentKey")
]
UNIT_ALONE: Final[dict[str, Any]] = {
    "properties": {field: {"type": "null"} for field in ("flagKey", "experimentKey", "variation")}
}
"""The JSON Schema of an outcome or guardrail that names no flag."""
_WITH_OR_WITHOUT_FLAG: Final[dict[str, Any]] = {"anyOf": [*_WITH_FLAG, UNIT_ALONE]}
_METRICS_NAMED: Final[dict[str, Any]] = {"propertyNames": {"minLength": 1, "maxLength": 256}}
_ERROR_TYPE: Final = "Why it failed: the error's class or status, such as RateLimitError or 429. Never its message."

CallEnding = Literal["answered", "failed", "cancelled", "abandoned", "refused", "filtered", "truncated", "empty"]


class ListedCall(BaseModel):
    """One call of a model. A number that is absent is unknown."""

    model_config = ConfigDict(
        strict=True, frozen=True, extra="forbid", alias_generator=to_camel, allow_inf_nan=False, defer_build=True
    )

    model: Name | None = Field(None, description="The model that was called, as its response names it.")
    helper: bool | None = Field(None, description="Whether the call is no step to the answer, such as an embedding.")
    ending: CallEnding | None = Field(None, description="How the call ended. Defaults to answered.")
    error_type: Name | None = Field(None, description=_ERROR_TYPE)
    start_ms: float | None = Field(
        None, description="When the call began, since its attempt began. Defaults to the end of the previous call."
    )
    latency_ms: float | None = Field(None, description="How long the call took.")
    input_tokens: float | None = Field(None, description="All input tokens, including cached tokens.")
    cached_input_tokens: float | None = Field(None, description="The input tokens that were read from a cache.")
    output_tokens: float | None = Field(None, description="All output tokens, including reasoning.")
    cache_write_tokens: float | None = Field(None, description="The input tokens that were written to a cache.")
    reasoning_tokens: float | None = Field(None, description="The output tokens that the model spent on reasoning.")
    estimated_cost: float | None = Field(None, description="What the call cost.")
    repeats: Name | None = Field(
        None,
        description="If an inner run has recorded this call too: that run's eventId, a slash, and the call's position "
        "among that run's calls, from 1.",
    )


ListedCalls = Annotated[list[ListedCall], Field(max_length=MAX_LISTED_CALLS)]
CALL_KEYS: Final = frozenset(field.alias for field in ListedCall.model_fields.values())


class _Event(BaseModel):
    """The fields of all three kinds."""

    model_config = ConfigDict(
        strict=True,
        frozen=True,
        extra="forbid",
        alias_generator=to_camel,
        json_schema_extra=_WITH_OR_WITHOUT_FLAG,
        defer_build=True,  # most commands validate no event
    )

    event: Name = Field(description="The name of the event, chosen by the service.")
    flag_key: Name | None = Field(None, description="The flag that assigned the variation.")
    experiment_key: Name | None = Field(None, description="The experiment's key, instead of or in addition to flagKey.")
    unit_id: UnitId = Field(description="The unit that was assigned, and the key of the message.")
    variation: Name | None = Field(
        None, description="The variation the unit was assigned; required with a flag.", validate_default=True
    )
    timestamp: EventTime | None = Field(None, description="When the event happened. Defaults to the Kafka timestamp.")
    event_id: Annotated[str, StringConstraints(max_length=256)] | None = Field(
        None, description="An ID that is used to remove duplicates. An empty ID counts as absent."
    )
    attributes: dict[Name, str] | None = Field(None, description="Locale, plan, region and the like.")
    segments: tuple[Name, ...] | None = Field(None, description="The segments the unit belongs to.")
    trace_id: Name | None = Field(None, description="The trace of the request, such as OpenTelemetry's 32 digits.")

    @field_validator("event_id", "reason", check_fields=False)
    @classmethod
    def _empty_is_absent(cls, value: str | None) -> str | None:
        return value or None

    @field_validator("variation")
    @classmethod
    def _belongs_to_a_flag(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is None and (info.data.get("flag_key") or info.data.get("experiment_key")):
            raise PydanticCustomError("missing", "Field required")
        return value

    @model_validator(mode="after")
    def _names_flag_or_experiment(self) -> Self:
        if self.variation is not None and self.flag_key is None and self.experiment_key is None:
            raise PydanticCustomError("flag_missing", "Input should have flagKey or experimentKey")
        return self


class Exposure(_Event):
    """One request of a unit, or one attempt of a request; the route is what really ran."""

    model_config = ConfigDict(json_schema_extra={"anyOf": _WITH_FLAG})

    variation: Name = Field(description="The variation the unit was assigned.")
    assignment_unit: Name = Field(description="The kind of unit: conversation, user, account, ...")
    model_route: Name | None = Field(None, description="The model or route that ran; absent if it is not known.")
    prompt_version: Name | None = Field(None, description="The prompt that ran; absent if it is not known.")
    retrieval_profile: Name | None = Field(None, description="The retrieval that ran; absent if it is not known.")
    fallback_used: bool = Field(description="Whether a fallback ran instead of the assigned route.")
    failed: bool | None = Field(None, description="Whether the request failed and the user got no answer.")
    cancelled: bool | None = Field(
        None, description="Whether the request was cancelled before its answer was complete."
    )
    error_type: Name | None = Field(None, description=_ERROR_TYPE)
    reason: Annotated[str, StringConstraints(max_length=1024)] | None = Field(
        None, description="Why the flag chose this variation."
    )
    settings: dict[Name, str] | None = Field(None, description="Other route settings, such as the reasoning effort.")
    user_request_id: Name | None = Field(
        None, description="What the user asked for; its agent steps and retries share it."
    )


class Outcome(_Event):
    """A result for a unit. Each additional field is a metric value: a boolean or a number."""

    model_config = ConfigDict(extra="allow", json_schema_extra=_WITH_OR_WITHOUT_FLAG | _METRICS_NAMED)

    __pydantic_extra__: dict[Name, Number]

    user_request_id: Name | Number | None = Field(
        None, description="The request that the result is about. A number is also stored as a metric value."
    )
    listed_calls: ListedCalls | None = Field(
        None, alias=CALLS_FIELD, description="In a call outcome: the model calls that its totals add up, in order."
    )

    @property
    def metrics(self) -> dict[str, bool | float]:
        """The metrics by their wire name."""
        return self.__pydantic_extra__


class RequestAttributes(BaseModel):
    """The route that ran, and any other attributes."""

    model_config = ConfigDict(strict=True, frozen=True, extra="allow", alias_generator=to_camel, defer_build=True)

    __pydantic_extra__: dict[Name, str]

    model_route: Name | None = Field(None, description="The model that answered, or failed.")
    prompt_version: Name | None = Field(None, description="The prompt that ran.")
    retrieval_profile: Name | None = Field(None, description="The retrieval that ran.")
    settings: str | None = Field(None, description="Other route settings, as JSON text.")
    error_type: Name | None = Field(None, description=_ERROR_TYPE)


class UnassignedRequest(Outcome):
    """A request that no flag has assigned, dated at its start. It stands for an exposure and its call outcome."""

    model_config = ConfigDict(json_schema_extra=_METRICS_NAMED, allow_inf_nan=False)

    event: Literal["ai_unassigned_request"]
    flag_key: None = None
    experiment_key: None = None
    variation: None = None
    unit_id: UnitId = Field(description="The user; without one, `request:` and the request's ID. The message's key.")
    user_request_id: Name | None = Field(None, description="The request; its agent steps and retries share it.")
    attributes: RequestAttributes | None = None  # type: ignore[assignment]

    failed: bool | None = Field(None, description="Whether the request failed.")
    cancelled: bool | None = Field(None, description="Whether it was cancelled before its answer was complete.")
    fallback_used: bool | None = Field(None, description="Whether a fallback ran.")
    latency_ms: float | None = Field(None, description="How long the request took.")
    input_tokens: float | None = Field(None, description="All input tokens, including cached tokens.")
    output_tokens: float | None = Field(None, description="All output tokens, including reasoning.")
    estimated_cost: float | None = Field(None, description="What all its calls cost.")
    is_from_gateway: bool | None = Field(
        None, alias=GATEWAY_MARKER, description="Whether a gateway has logged it, so that it may repeat a client's run."
    )


class Guardrail(_Event):
    """The result of a safety or quality check."""

    guardrail: Name = Field(description="The name of the guardrail.")
    value: Number
    severity: Literal["info", "warning", "severe"]
    confirmed: bool | None = Field(None, description="Whether a person or a second system confirmed it.")
    user_request_id: Name | None = Field(None, description="The request that was checked.")


Event = Exposure | Outcome | Guardrail

MODELS: Final[Mapping[Kind, type[Event]]] = {
    "exposure": Exposure,
    "outcome": Outcome,
    "guardrail": Guardrail,
}


def json_schema(kind: Kind) -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of one kind of event."""
    schema = MODELS[kind].model_json_schema(by_alias=True)
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}
