"""Rollback signals: events that report that a rule of a flag file has fired, with the variation and the evidence.

The pipeline publishes them to `SIGNALS_TOPIC`, with the flag key as key, and never changes a flag itself. A signal
lasts as long as the harm: when that is over, it is published again, with the same ID and the time of its end.
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, NamedTuple, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, WithJsonSchema
from pydantic.alias_generators import to_camel

from contracts.durations import Instant
from contracts.times import format_time, parse_time

SIGNALS_TOPIC: Final = "rollback_signals"

RuleKind = Literal[
    "severe_issue", "telemetry_missing", "metric", "fallbacks", "failures", "segment_harm", "comparison", "gross_harm"
]

HarmKind = Literal["unusable", "slow", "expensive"]

Severity = Literal["warning", "severe"]

TARGET_IS_HEALTHIER: Final = "target_is_healthier"
"""A key of a threshold signal's numbers, with the value 1 or 0. Absent if the rollback target had no traffic."""

CHECK_PREFIX: Final = "guardrail="
"""How the `segment` of a warning about a check's low values begins."""

LOST_NAME_PREFIX: Final = "field:"
SCALE_PREFIX: Final = "scale:"
"""How the `rule` of a warning about changed data begins, as in `field:task_done.solved`. No flag file declares it."""

BEFORE_REPAIR: Final = "; if that is a fault, "
"""Separates the change from its repair, in the summary of such a warning."""

UNREADABLE: Final = "unreadable"
"""A key of such a warning's numbers. It is 1 if the field has another type, such as text."""

ID_LENGTH: Final = 16  # hexadecimal digits

Time = Annotated[
    int,
    BeforeValidator(lambda value: parse_time(value) if isinstance(value, str) else value),
    PlainSerializer(format_time, return_type=str, when_used="json"),
    WithJsonSchema({"type": "string", "format": "date-time"}),
]
"""RFC 3339 text on the wire, microseconds since the epoch in Python."""


class SignalScope(NamedTuple):
    """The subject of a signal. At most one signal per scope is open at a time."""

    flag_key: str
    rule: str
    variation: str | None
    segment: str | None
    unusual: HarmKind | None = None

    @property
    def key(self) -> list[str | None]:
        """The parts from which IDs and file names are made. Those of earlier versions must stay the same."""
        return [*self] if self.unusual else [*self[:-1]]


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", alias_generator=to_camel, populate_by_name=True)


class OffsetRange(_Part):
    """A range of offsets in one partition."""

    topic: str
    partition: int
    first: int = Field(description="The lowest offset.")
    last: int = Field(description="The highest offset, included.")


class Evidence(_Part):
    """The numbers on which the rule fired."""

    since: Time = Field(description="When the window begins.")
    until: Time = Field(description="When the window ends, excluded.")
    numbers: Mapping[str, float] = Field(description="What was counted or measured, by name.")
    bound: float | None = Field(None, description="The threshold that the flag file sets.")
    offsets: tuple[OffsetRange, ...] = Field((), description="Where the events of the window are in their topics.")


class Action(_Part):
    """What people should do, according to the flag file."""

    immediate: str | None = Field(None, description="How to roll back all traffic.")
    scoped: str | None = Field(None, description="How to roll back one segment. Names the signal's segment, if any.")
    aftercare: str | None = Field(None, description="What to do afterwards.")


class Signal(_Part):
    """A rule of a flag file that has fired, for as long as the harm lasts."""

    id: str = Field(description="The signal's ID. It stays the same when the signal is resent or ends.")
    incident_id: str | None = Field(
        None,
        alias="incident_id",  # the same name as in readouts and backtests
        description="Shared by a variation's signals that are less than an hour apart. Absent up to version 0.8.0.",
    )
    lake_id: str | None = Field(
        None, description="The lake whose worker has published it, as in lake.json. Absent up to version 0.15.0."
    )
    exposures_topic: str | None = Field(None, description="That lake's input topic. Absent up to version 0.15.0.")
    flag_key: str
    experiment_key: str | None = None
    owner: str | None = Field(None, description="The flag's owner when the rule fired. Absent up to version 0.11.0.")
    rule: str = Field(description="The name of the rule in the flag file.")
    kind: RuleKind
    variation: str | None = Field(None, description="The harmful variation; absent if the whole flag is affected.")
    segment: str | None = Field(None, description="The segment that is harmed, such as `plan=enterprise`.")
    unusual: HarmKind | None = Field(None, description="The kind of harm, if a route is compared with its own past.")
    time: Time = Field(description="When the rule fired, in event time.")
    ended: Time | None = Field(None, description="When the harm was over; absent as long as it continues.")
    severity: Severity = Field(description="`severe` asks for a rollback, and `warning` only for a look.")
    summary: str = Field(description="What happened, in one sentence.")
    evidence: Evidence
    action: Action = Action()

    @property
    def scope(self) -> SignalScope:
        return SignalScope(self.flag_key, self.rule, self.variation, self.segment, self.unusual)

    @property
    def asks_for_stop(self) -> bool:
        """Whether its variation should lose all its users."""
        return self.severity == "severe" and self.segment is None and self.rollback_helps

    @property
    def rollback_helps(self) -> bool:
        """False if the variation that a rollback serves was seen to be no healthier."""
        return self.evidence.numbers.get(TARGET_IS_HEALTHIER) != 0

    @property
    def is_about_excluded_users(self) -> bool:
        """Whether this is a warning about failures in a segment that the flag file excludes."""
        return self.kind == "failures" and self.segment is not None

    @property
    def is_about_data(self) -> bool:
        """Whether this is a warning that valid events have changed their meaning."""
        return self.rule.startswith((LOST_NAME_PREFIX, SCALE_PREFIX)) and UNREADABLE in self.evidence.numbers

    @property
    def is_about_lost_name(self) -> bool:
        """Whether a metric or an exclusion has lost a field, an attribute or an event. That pages."""
        return self.rule.startswith(LOST_NAME_PREFIX)

    @property
    def is_about_unreadable_values(self) -> bool:
        return self.is_about_lost_name and self.evidence.numbers.get(UNREADABLE) == 1

    @property
    def is_about_change(self) -> bool:
        """Whether this warning about data is only a guess, which readouts make too. A person can acknowledge it."""
        return self.is_about_data and not self.is_about_unreadable_values

    @property
    def doubted_check(self) -> str | None:
        """The guardrail, if this warning only asks whether its low values are findings."""
        return self.segment.removeprefix(CHECK_PREFIX) if self.kind == "severe_issue" and self.segment else None

    @property
    def is_about_segment(self) -> bool:
        """Whether `segment` names some users, and not a check."""
        return self.segment is not None and not self.doubted_check

    @property
    def is_severe_issue(self) -> bool:
        """Whether this reports a finding, which a person must acknowledge."""
        return self.kind == "severe_issue" and not self.doubted_check

    def is_open(self, now: Instant) -> bool:
        """Return whether the harm continues at a time."""
        return self.ended is None or self.ended > now

    def with_evidence(self, **fields: object) -> Self:
        return self.model_copy(update={"evidence": self.evidence.model_copy(update=fields)})

    def to_bytes(self) -> bytes:
        """Return the signal as JSON, as it is on the wire and in the lake."""
        return self.model_dump_json(by_alias=True, exclude_none=True).encode()

    @classmethod
    def json_schema(cls) -> dict[str, Any]:
        """Return the JSON Schema (draft 2020-12) of a signal on the wire."""
        schema = cls.model_json_schema(by_alias=True, mode="serialization")
        return {
            "$schema": "https://json-schema.org/draft/2020-12/schema",
            "$id": "urn:evidence:schema:signal",
            **schema,
        }


def signal_id(scope: SignalScope, time: Instant) -> str:
    """Return the ID of the signal that is raised at `time`."""
    return hashlib.sha256(json.dumps([*scope.key, format_time(time)]).encode()).hexdigest()[:ID_LENGTH]
