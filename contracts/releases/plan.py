"""The block `release` of a flag file: the plan by which a candidate goes from its first users to all users.

release: {internal: {role: employee}, canary: 5%, test: 14d, automatic: [canary, ab]}
"""

import re
from collections.abc import Mapping
from typing import Annotated, Final, Literal, Self, get_args

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema, model_validator
from pydantic.alias_generators import to_camel

from contracts.durations import DAY, Duration, DurationText
from contracts.events import EventTime, Name
from contracts.flag_files.exclusions import AttributeValue
from contracts.wire.forms import as_text

Stage = Literal["internal", "canary", "ab", "expand"]
"""The steps that give the candidate to more users, in their order."""

STAGES: Final[tuple[Stage, ...]] = get_args(Stage)

Milestone = Literal[Stage, "finish"]

StepKind = Literal[Stage, "exclude", "stop", "finish"]

REDUCTIONS: Final[tuple[StepKind, ...]] = ("exclude", "stop")
"""The steps that take the candidate away from users."""

ReleaseGoal = Literal["better", "as_good"]

SHARE_DIGITS: Final = 3
"""Shares are multiples of 0.1%, which is the finest split that all supported flag services can set."""

_PERCENT: Final = r"^[0-9]{1,2}(\.[0-9])? ?%$"
_MAX_DURATION: Final = 366 * DAY


def read_share(text: str) -> float:
    """Return 0.05 for `5%`. Unlike a canary, this share may be 100%. Raises ValueError."""
    return 1.0 if text == "100%" else _read_percentage(text)


def _read_percentage(value: object) -> float:
    share = float(value.rstrip("% ")) / 100 if isinstance(value, str) and re.fullmatch(_PERCENT, value) else 0
    if not share:
        raise ValueError("must be a percentage from 0.1% to 99.9%, such as 5%")
    return round(share, SHARE_DIGITS)


def _validate_duration(microseconds: Duration) -> Duration:
    if not 0 < microseconds <= _MAX_DURATION:
        raise ValueError("must be longer than 0s and at most 366d")
    return microseconds


def _read_audience(entry: object) -> dict[str, tuple[object, ...]]:
    """Return the entry with a tuple of values. Numbers and booleans become text, as in the attributes of events."""
    if isinstance(entry, Mapping) and len(entry) == 1:
        [(attribute, wanted)] = entry.items()
        values = tuple(map(as_text, wanted if isinstance(wanted, list) else [wanted]))
        if values and all(isinstance(value, str) for value in values):
            return {attribute: values}
    raise ValueError("must be one attribute with a value or a list of values, such as {role: employee}")


Percentage = Annotated[
    float,
    BeforeValidator(_read_percentage),
    WithJsonSchema({"type": "string", "pattern": _PERCENT, "examples": ["5%"]}),
]
StageLength = Annotated[DurationText, AfterValidator(_validate_duration)]
Audience = Annotated[
    dict[Name, tuple[str, ...]],
    BeforeValidator(_read_audience),
    WithJsonSchema({"type": "object", "minProperties": 1, "maxProperties": 1}),
]


class OfflineTime(BaseModel):
    """A time that is left out of the A/B test."""

    model_config = ConfigDict(strict=True, frozen=True, extra="forbid", alias_generator=to_camel)

    from_: EventTime = Field(alias="from", description="When the time begins, with a time zone.")
    until: EventTime = Field(description="When it ends.")

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        if self.until <= self.from_:
            raise ValueError("must end after it begins; write an until that is later than from")
        return self


class ReleasePlan(BaseModel):
    """The steps of a release, and which of them need no approval."""

    model_config = ConfigDict(strict=True, frozen=True, extra="forbid", alias_generator=to_camel)

    internal: Audience | None = Field(
        None,
        description="The users who get the candidate first, by an attribute such as `{role: employee}`. Without it, "
        "the release begins with the canary.",
    )
    canary: Percentage = Field(description="Share of the users who get the candidate in the canary, such as `5%`.")
    canary_time: StageLength | None = Field(
        None, description="How long the canary runs at least. The default is a day."
    )
    test: StageLength | None = Field(
        None,
        description="Length of the A/B test, such as `14d`. A test of a week or more ends at the next midnight (UTC). "
        "Without it, all users follow the canary.",
    )
    goal: ReleaseGoal | None = Field(None, description="The same as `experiment.goal`, which it overrides.")
    at_deadline: Literal["keep_control", "expand"] = Field(
        "keep_control",
        description="With `expand`, an undecided candidate passes, unproven, if all estimates are within the margins.",
    )
    finish_after: StageLength | None = Field(
        None, description="How long the candidate has all users before `finish` is due. The default is a week."
    )
    automatic: tuple[StepKind, ...] = Field(
        (),
        description="The steps that need no approval once the readout proposes them: `internal`, `canary`, `ab`, "
        "`expand`, `exclude`, `stop` and `finish`.",
    )
    offline: tuple[OfflineTime, ...] = Field(
        (), description="Times that are left out of the A/B test for all variations, such as an outage."
    )

    @property
    def stages(self) -> tuple[Stage, ...]:
        is_planned = {"internal": self.internal, "ab": self.test}
        return tuple(stage for stage in STAGES if is_planned.get(stage, True))

    @property
    def internal_users(self) -> list[AttributeValue]:
        return [AttributeValue(name, value) for name, values in (self.internal or {}).items() for value in values]
