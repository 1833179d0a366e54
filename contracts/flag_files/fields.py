"""The fields of a flag file: a `flag:` block, and an `experiment:` block on it.

The descriptions also appear in `docs/flag-fields.md` and in the JSON Schema that editors read. Rules that concern
several fields are in `contracts.flag_files.reader`.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import date
from typing import Annotated, Final, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Discriminator, Field, Tag, WithJsonSchema
from pydantic.alias_generators import to_camel

from contracts.durations import DAY, Duration, DurationText
from contracts.events import EventTime, Name
from contracts.flag_files.exclusions import ExcludedUnit, ExclusionEntry
from contracts.metrics.aggregates import AGGREGATES, Aggregate, CallAggregate, aggregate_traits
from contracts.metrics.conditions import WhereValue
from contracts.metrics.margins import MarginField
from contracts.metrics.unit_options import CapField, HistoryField
from contracts.releases.plan import ReleaseGoal, ReleasePlan

MAX_WINDOW: Final = 90 * DAY  # events stay on disk until their window closes

_DAY_FORM: Final = "^[0-9]{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12][0-9]|3[01])$"
_DAY: Final = re.compile("[0-9]{4}-[0-9]{2}-[0-9]{2}")


def _validate_window(microseconds: Duration) -> Duration:
    if not 0 < microseconds <= MAX_WINDOW:
        raise ValueError("must be longer than 0s and at most 90d")
    return microseconds


def _parse_date(value: object) -> date:
    if isinstance(value, str) and _DAY.fullmatch(value):
        with suppress(ValueError):
            return date.fromisoformat(value)
    raise ValueError("is not a date; write it as 2026-06-07")


def _restore_variation_name(name: object) -> object:
    """Convert an unquoted name back to text, if YAML has read it as another type, as in `control: false`."""
    if isinstance(name, bool):
        return "true" if name else "false"
    return str(name) if isinstance(name, int) else name


def _quote(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def validate_scalar(value: object) -> object:
    if not isinstance(value, str | int | float):
        raise ValueError("must be text, a number, true or false")  # noqa: TRY004 - pydantic reads ValueError
    return value


VariationName = Annotated[
    Name,
    BeforeValidator(_restore_variation_name),
    WithJsonSchema({"type": ["string", "boolean", "integer"], "minLength": 1, "maxLength": 256}),
]
ProjectName = Annotated[
    Name,
    BeforeValidator(lambda project: str(project) if type(project) is int else project),  # some services number them
    WithJsonSchema({"type": ["string", "integer"], "minLength": 1, "maxLength": 256}),
]
WindowLength = Annotated[DurationText, AfterValidator(_validate_window)]
Day = Annotated[
    date, BeforeValidator(_parse_date), WithJsonSchema({"type": "string", "format": "date", "pattern": _DAY_FORM})
]
Text = Annotated[str, Field(max_length=4096)]
TablePath = Annotated[str, Field(min_length=1, max_length=2048)]
Share = Annotated[float, Field(ge=0, le=1)]
Factor = Annotated[float, Field(gt=1)]
UnitCount = Annotated[int, Field(ge=1)]
PlainValue = Annotated[str | bool | float, BeforeValidator(validate_scalar)]

State = Literal["offline", "internal", "canary", "ab", "decision", "cleanup"]
MetricKind = Literal["proportion", "mean", "quantile"]
Goal = Literal["increase", "decrease"]
EventSubject = Literal["request", "unit"]
BillMeaning = Literal["copies", "further_calls", "mixed"]


class _Block(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, extra="forbid", allow_inf_nan=False, alias_generator=to_camel)


class VariationRoute(_Block):
    """What a variation runs. Exposures that ran something else are marked `route_drift`."""

    model_route: Name | None = Field(None, description="Model, or model policy. Without it, any model is accepted.")
    prompt_version: Name | None = Field(None, description="Version of the prompt. By default, any version is accepted.")
    retrieval_profile: Name | None = Field(None, description="Retrieval profile. By default, any profile is accepted.")
    models: tuple[Name, ...] = Field(
        (),
        description="Models that `modelRoute` stands for, such as `[gpt-4.1]`. Their answers are not route drift.",
    )
    settings: dict[Name, PlainValue] = Field(
        {}, description="Other settings of the route, such as `{reasoningEffort: high}`. Exposures report them too."
    )


class Assignment(_Block):
    """Who gets a variation."""

    unit: Name | None = Field(None, description="The unit of randomization, such as `conversation_id` or `user_id`.")
    eligible_segment: Name | None = Field(
        None, description="Segment that takes part. Facts of units outside it are marked `excluded_unit`."
    )
    exclusions: tuple[ExclusionEntry, ...] = Field(
        (),
        description="Who does not take part: names in `segments`, or values of an attribute, as in "
        "`[staff, {plan: enterprise}]`. Facts of these units are marked `excluded_unit`.",
    )
    excluded_units: tuple[ExcludedUnit, ...] = Field(
        (),
        description="The IDs of single units that do not take part, such as a bot. See `exclusions`.",
    )


class RollbackDefault(_Block):
    """The target of a rollback."""

    default_variation: VariationName = Field(description="Variation that replaces a harmful variation in a rollback.")


def _variation_tag(variation: object) -> str:
    return "[route]" if isinstance(variation, dict) else "[value]"


Variation = Annotated[
    Annotated[VariationRoute, Tag("[route]")] | Annotated[PlainValue, Tag("[value]")], Discriminator(_variation_tag)
]

DEFAULT_CALL_EVENT: Final = "ai_model_call"


class Flag(_Block):
    """How a unit gets its variation, and what each variation runs."""

    key: Name = Field(description="Key of the flag in the flag service. Events name it as `flagKey`.")
    type: Literal["json", "string", "boolean", "number"] = Field(
        description="What the flag returns: `json`, `string`, `boolean` or `number`."
    )
    owner: Text | None = Field(None, description="Team that owns the flag.")
    project: ProjectName | None = Field(
        None, description="The flag's project in the flag service. By default, the responder's `--project`."
    )
    description: Text | None = Field(None, description="What the flag is for.")
    variations: dict[Name, Variation] = Field(
        min_length=1,
        description="The variations, named as in events. Each variation has the route that it runs, or the value "
        "that the flag returns. A `string` names its model; `boolean` and `number` name no route, so the pipeline "
        "cannot tell whether the right model ran.",
    )
    assignment: Assignment | None = Field(None, description="Who gets a variation.")
    rollback: RollbackDefault | None = Field(None, description="The target of a rollback.")
    retired: tuple[VariationName, ...] = Field(
        (),
        description="Variations that have lost a release. Their late events are accepted, but no rollback serves them.",
    )
    call_event: Name | None = Field(
        None,
        description="The outcome with each call's `latencyMs`, `estimatedCost` and faults, if not `ai_model_call`.",
    )
    bills: BillMeaning | None = Field(
        None,
        description="Whether a gateway's call outcomes are `copies` of the calls that the service reports itself, or "
        "`further_calls`. With `mixed`, and by default, they are copies if their output tokens are equal.",
    )
    findings: dict[Name, Literal["value", "severity"]] = Field(
        default_factory=dict,
        description="What makes a guardrail's event a finding, such as `{faithfulness: severity}`. With `severity`, "
        "any value does. With `value`, the default, it must be `true` or at least 0.5.",
    )


class StateEntry(_Block):
    """A state of the experiment, and when it begins."""

    state: State = Field(
        description="`offline`, `internal` (employees), `canary` (a few percent), `ab` (the test), `decision` or "
        "`cleanup`. Only units of `ab` decide who wins."
    )
    from_: EventTime = Field(
        alias="from", description="When the state begins, with a time zone. List the states in order."
    )


_MARGIN: Final = (
    "The non-inferiority margin: how much worse the metric may be. Write `10%` of control, or an absolute amount, "
    "such as `0.01` for one point of a proportion. "
)


class TableColumns(_Block):
    """The columns that a metric reads from a table. Each row is an event; rows without a unit or time are ignored."""

    unit: Name | None = Field(None, description="Column with the ID of the unit. Required without `trace`.")
    time: Name | None = Field(
        None,
        description="Column with the event time. A time without a zone is UTC, and a date means the end of that day. "
        "Required without `trace`.",
    )
    trace: Name | None = Field(
        None,
        description="In place of `unit` and `time`: column with a trace ID. The exposure with this `traceId` gives the "
        "unit and the time.",
    )
    value: Name | None = Field(
        None, description="Column with the value. `aggregate: count` and `aggregate: happened` work without one."
    )


EventNames = Annotated[
    Annotated[Name, Tag("[name]")] | Annotated[tuple[Name, ...], Field(min_length=1), Tag("[names]")],
    Discriminator(lambda names: "[names]" if isinstance(names, list | tuple) else "[name]"),
]


class MetricDefinition(_Block):
    """How the events of one unit become one number."""

    event: EventNames | None = Field(
        None,
        description="The `event` of the outcomes that the metric reads, or a list of names, such as "
        "`[purchase, order]` after a rename. Required without `guardrail` and `table`.",
    )
    guardrail: Name | None = Field(
        None, description="In place of `event`: the guardrail whose events the metric reads, such as `unsafe_answer`."
    )
    table: TablePath | None = Field(
        None,
        description="In place of `event`: your own table, in Parquet, CSV, JSON Lines or Delta, such as "
        "`s3://warehouse/refunds/*.parquet`. A relative path starts at the lake's directory.",
    )
    columns: TableColumns | None = Field(None, description="The columns of the table. Required with `table`.")
    field: Name | None = Field(
        None, description="Field of the outcome. `aggregate: count` and `aggregate: happened` work without one."
    )
    where: dict[Name, WhereValue] = Field(
        default_factory=dict,
        description="A filter. An event or row counts only if each named field has one of the given values, such as "
        "`{status: [escalated, reopened]}`.",
    )
    kind: MetricKind = Field(
        description="`proportion` (share of yes; numbers below 0 are no, above 1 yes), `mean` or `quantile`."
    )
    quantile: Annotated[float, Field(gt=0, lt=1)] | None = Field(
        None, description="Which quantile, such as 0.95. Required for `kind: quantile`, and only allowed there."
    )
    aggregate: Literal[Aggregate, CallAggregate] = Field(
        description=f"Which value counts when a unit has several events: {_quote(AGGREGATES)}. `happened` is true "
        "for units with an event. `each` compares calls rather than units. For a `quantile`, `each_weighted` does so "
        "with the same total weight for every unit. A `proportion` allows only `each`, "
        f"{_quote(name for name in AGGREGATES if aggregate_traits(name).allows_proportion)}."
    )
    missing: float | None = Field(
        None,
        description="Value of units without any event. By default, a `sum` is 0 for such units, and other aggregates "
        "of a field have no value. `null` leaves these units out, as for a sampled event.",
    )
    default: bool | float | None = Field(
        None,
        description="Value of `field` in an outcome that lacks it, such as `0` if the service leaves out `false` and "
        "`0`, as Go and Protobuf do. Without a default, such outcomes do not count.",
    )
    values: Literal["counts"] | None = Field(
        None, description="`counts` says that the numbers in a `proportion` are no ratings, so 1 is as much a yes as 5."
    )
    about: EventSubject | None = Field(
        None,
        description="What the metric's events without a flag are about. With `request`, those that name a request "
        "outside the flag do not count. With `unit`, all count, even the feedback of runs without an assignment.",
    )
    after: WindowLength | None = Field(
        None,
        description="Delay after the first exposure before events count, such as `1d`. Must be shorter than `window`.",
    )
    window: WindowLength = Field(
        description="How long events count after the first exposure, such as `24h`. At most `90d`."
    )
    minimum_window: WindowLength | None = Field(
        None,
        description="A unit counts this long after its first exposure, such as `1d`, with its events so far. Its later "
        "visits are added up to `window`. For `aggregate: mean`, `each`, `sum` or `count`, except in a quantile.",
    )
    cuped: HistoryField | None = Field(
        None,
        description="How much of each unit's history before the release narrows the interval, or `false` for none. "
        "By default `14d` for events, and none for a `table`, whose earlier rows may contain the test. "
        "Quantiles use none.",
    )
    cap: CapField | None = Field(
        None,
        description="Highest value of a unit in readouts: a number such as `500`, or a percentile such as `p99.9`. "
        "For `kind: mean`, but not for a primary or guardrail metric that should decrease.",
    )
    unit: Name | None = Field(
        None,
        description="Attribute of exposures that names another unit, such as `customer_id`. Then the metric reads "
        "events of customers that name no flag, and each customer counts once, in the variation of its first exposure.",
    )
    goal: Goal = Field(description="Which direction is better: `increase` or `decrease`.")
    margin: MarginField | None = Field(
        None,
        description=f"{_MARGIN}Without it, a guardrail metric may be `10%` worse, as long as no harm is shown.",
    )
    measured_in: Annotated[str, Field(min_length=1, max_length=12)] | None = Field(
        None,
        description="Unit of measurement in readouts, such as `ms` or `EUR`. The default is the end of the field's "
        "name, as in `latencyMs` or `cost_usd`; `estimatedCost` is in US dollars.",
    )

    @property
    def events(self) -> list[str]:
        """The distinct names in `event`."""
        return [self.event] if isinstance(self.event, str) else [*dict.fromkeys(self.event or ())]


class RatioDefinition(_Block):
    """One metric divided by another, over all units of a variation: cost per solved ticket."""

    kind: Literal["ratio"] = Field(description="Always `ratio`.")
    numerator: Name = Field(description="Name of the metric in the numerator, such as `cost`.")
    denominator: Name = Field(description="Name of the metric in the denominator, such as `solved`.")
    goal: Goal = Field(description="Which direction is better: `increase` or `decrease`.")
    margin: MarginField | None = Field(None, description=f"{_MARGIN}The default is the same as for other metrics.")


def _metric_tag(fields: object) -> str:
    """Return whether a metric is a ratio or a plain metric."""
    kind = fields.get("kind") if isinstance(fields, dict) else None
    return "[ratio]" if kind == "ratio" else "[metric]"


AnyMetric = Annotated[
    Annotated[MetricDefinition, Tag("[metric]")] | Annotated[RatioDefinition, Tag("[ratio]")],
    Discriminator(_metric_tag),
]


class GuardrailRule(_Block):
    """Roll back when a guardrail reports a finding."""

    model_config = ConfigDict(json_schema_extra={"anyOf": [{"required": ["guardrails"]}, {"required": ["severity"]}]})

    guardrails: Annotated[tuple[Name, ...], Field(min_length=1)] | None = Field(
        None, description="Names of guardrail events, such as `unsafe_answer`. Required without `severity`."
    )
    severity: Literal["severe"] | None = Field(
        None, description="`severe` counts only events of that severity, by default of all guardrails."
    )
    confirmed: bool = Field(default=False, description="Whether only confirmed events count.")


class TelemetryRule(_Block):
    """Roll back when exposures or outcomes stop arriving."""

    for_: WindowLength = Field(alias="for", description="How long exposures or outcomes may be missing.")
    roll_back: bool = Field(default=False, description="Whether the signal is severe. By default, it only warns.")


RuleWindow = Annotated[WindowLength, Field(description="How far back to look.")]
RuleUnits = Annotated[
    UnitCount,
    Field(description="Units needed before the rule applies. If the window has fewer, the rule looks back further."),
]


class ComparisonRule(_Block):
    """Roll back when a metric is worse than in control."""

    metric: Name = Field(description="One of the experiment's metrics.")
    worse_by: MarginField = Field(
        description="How much worse the metric may be: `10%` of control, or a number in the metric's own unit, such as "
        "`0.03` for three points of a proportion."
    )


class MetricRule(_Block):
    """Roll back when a metric crosses a threshold."""

    metric: Name = Field(description="One of the experiment's metrics.")
    above: float | None = Field(None, description="Upper threshold. Give either `above` or `below`.")
    below: float | None = Field(None, description="Lower threshold.")
    window: RuleWindow
    minimum_units: RuleUnits = 1


class FallbackRule(_Block):
    """Roll back when too many units got a fallback."""

    above: Share = Field(description="Share of units with a fallback, from 0 to 1.")
    window: RuleWindow
    minimum_units: RuleUnits = 1


class FailureRule(_Block):
    """Roll back when too many requests failed."""

    failed: Literal[True] = Field(description="Always `true`: the rule is about exposures with `failed`.")
    cancelled: bool = Field(default=False, description="Whether cancelled requests count as failed.")
    above: Share = Field(description="Share of failed requests, from 0 to 1.")
    window: RuleWindow
    minimum_units: RuleUnits = 1


class GrossHarmRule(_Block):
    """Roll back when far more answers are unusable, slow or expensive than in control."""

    unusable: Literal[True] = Field(
        description="Always `true`: the rule counts requests that failed or were cancelled, and answers that were "
        "empty, refused, filtered or truncated."
    )
    latency_factor: Factor = Field(3, description="How many times as slow as control the candidate may be.")
    cost_factor: Factor = Field(3, description="How many times as much as in control an answer may cost.")
    worse_by: Annotated[float, Field(gt=0, lt=0.5)] = Field(
        0.05, description="How much higher than in control the share of such answers may be; `0.05` is five points."
    )
    event: Name = Field(DEFAULT_CALL_EVENT, description="The same as the flag's `callEvent`, which takes precedence.")


class SegmentRule(_Block):
    """Roll back when a segment does worse than the control does."""

    attribute: Name = Field(description="Attribute that defines the segment, such as `plan`.")
    segments: Annotated[tuple[Name, ...], Field(min_length=1)] = Field(
        description="Values of the attribute to watch, such as `enterprise`."
    )
    metric: Name = Field(description="One of the experiment's metrics.")
    worse_by: Annotated[float, Field(gt=0)] = Field(
        description="How much worse than control the metric may be, in its own unit."
    )
    minimum_units: UnitCount = Field(1, description="Units needed in the segment before the rule applies.")


_RULES: Final = {
    "guardrails": "[guardrail rule]",
    "severity": "[guardrail rule]",
    "for": "[telemetry rule]",
    "unusable": "[gross harm rule]",
    "latencyFactor": "[gross harm rule]",
    "costFactor": "[gross harm rule]",
    "attribute": "[segment rule]",
    "segments": "[segment rule]",
    "worseBy": "[comparison rule]",
    "metric": "[metric rule]",
    "failed": "[failure rule]",
    "cancelled": "[failure rule]",
}


def _rule_tag(fields: object) -> str:
    """Return the kind of a rule, by a field that only this kind has."""
    names = fields.keys() if isinstance(fields, dict) else ()
    return next((rule for name, rule in _RULES.items() if name in names), "[fallback rule]")


RollbackRule = Annotated[
    Annotated[GuardrailRule, Tag("[guardrail rule]")]
    | Annotated[TelemetryRule, Tag("[telemetry rule]")]
    | Annotated[GrossHarmRule, Tag("[gross harm rule]")]
    | Annotated[SegmentRule, Tag("[segment rule]")]
    | Annotated[ComparisonRule, Tag("[comparison rule]")]
    | Annotated[MetricRule, Tag("[metric rule]")]
    | Annotated[FailureRule, Tag("[failure rule]")]
    | Annotated[FallbackRule, Tag("[fallback rule]")],
    Discriminator(_rule_tag),
]
"""Code that treats the kinds differently uses `match` and names every kind, so that mypy finds it for a new kind."""


def watched_metric(rule: RollbackRule) -> str | None:
    """Return the name of the experiment's metric that a rule watches, if it watches a metric."""
    match rule:
        case ComparisonRule() | MetricRule() | SegmentRule():
            return rule.metric
        case FailureRule() | FallbackRule() | GrossHarmRule() | GuardrailRule() | TelemetryRule():
            return None


class RollbackAction(_Block):
    """What people do to roll back."""

    immediate: Text | None = Field(None, description="How to roll back all traffic without a deployment.")
    scoped: Text | None = Field(None, description="How to take one segment out.")
    aftercare: Text | None = Field(None, description="What to do afterwards.")


class GateScore(_Block):
    """A score of the offline evaluation, by the name of its column."""

    goal: Goal = Field(description="Which direction is better: `increase` or `decrease`.")
    margin: MarginField = Field(
        description="How much worse than control the score may be, written like a metric's margin."
    )


class Experiment(_Block):
    """The experiment's metrics, schedule, owner and rollback rules."""

    key: Name = Field(description="Key of the experiment. Events may name it as `experimentKey`.")
    owner: Text | None = Field(None, description="Team or person that decides. Without it, the flag's owner.")
    description: Text | None = Field(None, description="What the experiment is about.")
    hypothesis: Text | None = Field(None, description="What you expect, and why.")
    decision_date: Day | None = Field(
        None,
        description="Day of the decision, such as `2026-06-29`. A date that is fixed in advance gets a final analysis.",
    )
    decision_time: EventTime | None = Field(
        None, description="The end of the test, if that is not 00:00 UTC of that day."
    )
    cleanup: Text | None = Field(None, description="What is removed after the decision.")
    offline_gate: dict[Name, GateScore] = Field(
        default_factory=dict, description="The scores that `evidence gate` judges before any traffic."
    )
    states: tuple[StateEntry, ...] = Field((), description="When the experiment enters each state.")
    release: ReleasePlan | None = Field(
        None, description="In place of `states` and `decisionDate`: the plan that `evidence release` follows."
    )
    control: VariationName | None = Field(
        None, description="The variation that the others are compared with. The default is `control`."
    )
    allocation: dict[Name, Share] | None = Field(
        None,
        description="Planned share of units by variation, from 0 to 1. "
        "A different observed split is a sample ratio mismatch.",
    )
    minimum_units: UnitCount | None = Field(None, description="Units that each variation needs for a result.")
    minimum_days: Annotated[int, Field(ge=1, le=90)] | None = Field(
        None,
        description="Minimum days of traffic with complete data for the primary metric, before a candidate wins.",
    )
    attributes: tuple[Name, ...] | None = Field(
        None,
        description="Attributes that facts and exports keep, for segments and a balance test. Without the list, all. "
        "Events without a flag keep those that any flag keeps.",
    )
    metrics: dict[Name, AnyMetric] = Field(default_factory=dict, description="The metrics by name.")
    primary_metric: Name | None = Field(None, description="The metric that the candidate should improve.")
    goal: ReleaseGoal = Field(
        "better",
        description="`better` needs a gain. With `as_good`, all deciding metrics must only be within their margins.",
    )
    fewer_visits: Literal["harmful", "intended"] = Field(
        "harmful",
        description="Unless it is `intended`, a candidate is paused if its units return less often, or fare worse when "
        "they return.",
    )
    fact_window: WindowLength | None = Field(
        None,
        description="The longest window of a fact, so that facts need not wait for a long metric window. Readouts "
        "still count each metric's whole window.",
    )
    guardrail_metrics: tuple[Name, ...] = Field((), description="Metrics that must not get worse.")
    rollback_when: dict[Name, RollbackRule] = Field(
        default_factory=dict, description="The rollback rules by name. There are eight kinds of rule."
    )
    rollback_action: RollbackAction | None = Field(None, description="What people do to roll back.")


class FlagFile(_Block):
    """One flag file."""

    flag: Flag = Field(description="How a unit gets its variation, and what each variation runs.")
    experiment: Experiment | None = Field(
        None, description="What is measured. Without it, facts only count exposures, in windows of 24 hours."
    )


_BLOCKS: Final[list[type[BaseModel]]] = [*_Block.__subclasses__(), ReleasePlan]
_FIELDS: Final = [field for block in _BLOCKS for field in block.model_fields.values()]
FIELD_NAMES: Final = frozenset(str(field.alias) for field in _FIELDS)
"""The names of all fields of all blocks."""

FREE_TEXT_FIELDS: Final = frozenset(str(field.alias) for field in _FIELDS if field.annotation == Text | None)
"""The fields that hold prose for people, such as descriptions."""


def call_event_of(flag: Flag, rules: Mapping[str, RollbackRule]) -> str:
    """Return the name of the outcome with each call's latency, cost and faults."""
    of_rules = (rule.event for rule in rules.values() if isinstance(rule, GrossHarmRule))
    return flag.call_event or next(of_rules, DEFAULT_CALL_EVENT)
