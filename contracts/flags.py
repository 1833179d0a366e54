"""The contract that a flag file stands for: routes, metrics and states of an experiment.

The version of a contract is the hash of its text. The lake keeps every version, so that each event is judged by the
version it was read under. `contracts.flag_files.fields` has the fields of the file.
"""

import dataclasses
import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, time
from itertools import pairwise
from types import MappingProxyType
from typing import ClassVar, Final, Literal

from pydantic_core import from_json

from contracts.durations import DAY, HOUR, Duration, Instant
from contracts.errors import ContractError
from contracts.flag_files.exclusions import AttributeValue, Exclusion, read_exclusions
from contracts.flag_files.fields import (
    Assignment,
    BillMeaning,
    EventSubject,
    Experiment,
    Flag,
    FlagFile,
    GateScore,
    Goal,
    MetricDefinition,
    MetricKind,
    RatioDefinition,
    RollbackRule,
    State,
    VariationRoute,
    call_event_of,
)
from contracts.flag_files.model_names import model_name_pattern
from contracts.flag_files.reader import read_flag_file
from contracts.metrics.aggregates import AGGREGATES, CALL_AGGREGATES, Aggregate, aggregate_traits
from contracts.metrics.conditions import Condition
from contracts.metrics.margins import Margin
from contracts.metrics.request_fields import COST_FIELD, StepRule, is_usage, step_rule_of
from contracts.metrics.unit_options import DEFAULT_HISTORY, Cap
from contracts.metrics.windows import MetricWindow
from contracts.releases.plan import ReleasePlan
from contracts.text.formatting import count_of, plural
from contracts.times import MAX_TIME, to_microseconds
from contracts.wire.forms import as_text
from contracts.wire.markers import UNREADABLE_PREFIX
from contracts.wire.route_settings import read_settings, step_models
from contracts.wire.spellings import call_field, find_number
from contracts.yaml.lines import read_yaml

DEFAULT_WINDOW: Final = DAY  # the fact window of a flag without metrics
ALLOWED_EARLINESS: Final[Duration] = 10_000_000
"""How long before the start of a metric window an outcome or guardrail still belongs to it.

Services round times to whole seconds, and the clocks of two machines may differ by a few seconds.
"""

MAX_CLOCK_ERROR: Final[Duration] = 14 * HOUR
"""How far a clock in a wrong time zone can be behind. No zone is further from UTC."""
_MEASURES: Final = {
    **dict.fromkeys(["ms", "millis", "milliseconds"], "ms"),
    **dict.fromkeys(["s", "sec", "secs", "seconds"], "s"),
    "minutes": "min",
    "hours": "h",
    **{currency.lower(): currency for currency in ("USD", "EUR", "GBP")},
    "$": "USD",
    "€": "EUR",
    "£": "GBP",
}
_COMBINED_VALUES: Final = {"mean": "means", "sum": "totals", "max": "maxima", "min": "minima"}
ROUTE_DIMENSIONS: Final[Mapping[str, str]] = {
    "model_route": "modelRoute",
    "prompt_version": "promptVersion",
    "retrieval_profile": "retrievalProfile",
}
"""The dimensions of a route, by their names here and on the wire."""

ROUTE_COLUMNS: Final = (*ROUTE_DIMENSIONS, "settings")
"""The columns in which an exposure says what ran."""

UNUSED_STATES: Final[frozenset[State | None]] = frozenset({None, "offline", "cleanup"})
"""The states in which no candidate should have users; None is before the first state."""

Role = Literal["primary", "guardrail", "other"]
"""A metric's role: it should improve (primary), must not get worse (guardrail), or is only reported (other)."""

MetricSource = Literal["outcome", "guardrail", "table"]

_VERSION_LENGTH: Final = 16  # hexadecimal digits, 64 bits: enough to distinguish all versions in a lake


@dataclass(frozen=True, slots=True)
class Route:
    """What a variation runs. None accepts any value, so drift is not noticed."""

    model_route: str | None = None
    prompt_version: str | None = None
    retrieval_profile: str | None = None
    models: tuple[str, ...] = field(default=(), compare=False)
    """The models that `model_route` stands for. They are ignored when routes are compared."""
    settings: Mapping[str, str] = field(default_factory=dict, hash=False)

    @classmethod
    def reported(cls, model: str | None, prompt: str | None, retrieval: str | None, settings: str | None) -> Route:
        """Return the route that an exposure ran, given its `ROUTE_COLUMNS`."""
        return cls(model, prompt, retrieval, settings=read_settings(settings))

    @property
    def parts(self) -> dict[str, str]:
        """Every value that the route specifies: `ROUTE_DIMENSIONS`, and settings such as `settings.tools`."""
        dimensions = {name: getattr(self, name) for name in ROUTE_DIMENSIONS if getattr(self, name) is not None}
        return dimensions | {f"settings.{name}": value for name, value in self.settings.items()}

    def differences(self, other: Route) -> list[str]:
        """Return the `parts` that differ between the routes, including parts that only one route specifies."""
        parts = self.parts
        other_parts = other.parts
        return [part for part in parts | other_parts if parts.get(part) != other_parts.get(part)]

    def conflicts(self, other: Route) -> dict[str, tuple[str, str]]:
        """Return the `parts` that both routes specify with different values, each with both values."""
        other_parts = other.parts
        return {
            part: (value, other_parts[part])
            for part, value in self.parts.items()
            if other_parts.get(part, value) != value
        }

    def with_values_of(self, other: Route) -> Route:
        """Return a copy of this route that takes the value of `other` wherever the two routes conflict."""
        conflicts = self.conflicts(other)
        dimensions = {name: getattr(other, name) for name in ROUTE_DIMENSIONS if name in conflicts}
        settings = {name: other.settings.get(name, value) for name, value in self.settings.items()}
        models = other.models if "model_route" in conflicts else self.models
        return replace(self, **dimensions, models=models, settings=settings)

    @property
    def model_pattern(self) -> str | None:
        """A regular expression for all accepted model names, for Python and DuckDB; None accepts any."""
        names = filter(None, (self.model_route, *self.models))
        return "|".join(map(model_name_pattern, names)) or None

    def accepts_model(self, model: str) -> bool:
        """Return whether this model belongs to the route."""
        pattern = self.model_pattern
        return pattern is None or re.fullmatch(pattern, model) is not None

    def drift(
        self, model: str | None, prompt: str | None, retrieval: str | None, settings: str | None = None
    ) -> list[str]:
        """Return the `parts` in which an exposure differs from this route. An unreported part (None) never differs."""
        drifted = [*self.conflicts(Route.reported(None, prompt, retrieval, settings))]
        models = filter(None, [model, *step_models(settings)])
        return drifted if all(map(self.accepts_model, models)) else ["model_route", *drifted]


@dataclass(frozen=True, slots=True)
class Table:
    """Files outside the lake whose rows are events, and the columns that a metric reads besides its value."""

    path: str
    """The path as it is written in the flag file."""
    unit: str
    """The column with the ID of the unit, or of a trace."""
    time: str | None
    """The column with the event time; None if the rows have a trace ID instead."""
    traces_of: str | None = None
    """If the rows have trace IDs: the key of the flag whose exposures supply each trace's unit and time."""


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric of an experiment: how the events in `window_us` from the window's start become one number.

    Rollback rules store the `repr` of a metric to detect changes, so the names of its classes and fields must stay.
    """

    name: str
    event: str
    """The first of `events`, by which messages and imports name them."""
    field: str | None  # or the column of a table; None only for the aggregates count and happened
    kind: MetricKind
    aggregate: Aggregate
    window_us: Duration
    goal: Goal
    quantile: float | None = None  # only for the kind quantile
    role: Role = "other"
    reads: MetricSource = "outcome"
    missing: float | None = None
    """The value of a unit without any event; None if it has no value."""
    margin: Margin | None = None  # None if the flag file sets no margin
    unit: str | None = None
    """The attribute of exposures that names the metric's unit, such as `customer_id`; None for the assigned unit."""
    table: Table | None = None
    per_call: bool = False
    """Whether readouts compare single events (`each`, `each_weighted`). Facts hold the mean of a unit's events."""
    where: tuple[Condition, ...] = ()
    """The conditions that an event must meet to count."""
    after_us: Duration = 0
    """The delay from the start of the metric window until events count.

    If it is 0, events up to `ALLOWED_EARLINESS` before the start count too.
    """
    measured_in: str | None = None
    """The unit of measurement, such as `ms`; None if it is unknown."""
    minimum_window_us: Duration | None = dataclasses.field(
        default=None, repr=False
    )  # rollback rules do not depend on it
    """The time from a unit's entry until readouts include the unit. Its later events still update its value.

    None means that readouts wait for the end of the metric window.
    """
    has_share_values: bool = dataclasses.field(default=False, repr=False, compare=False)
    """Whether a readout has found that the values of this mean are shares, and shows them as percentages."""
    step_rule: StepRule | None = dataclasses.field(default=None, repr=False)
    """How the steps of a request become one value, if the metric reads the call outcome."""
    reads_usage: bool = dataclasses.field(default=False, repr=False)
    """Whether the metric reads the cost, tokens or number of calls, which a gateway may report again."""
    default: float | None = dataclasses.field(default=None, repr=False)
    """The value of the field in an outcome that lacks it; None if such an outcome does not count."""
    shares_unit_weight: bool = dataclasses.field(default=False, repr=False)
    """Whether a unit's calls share one weight (`each_weighted`): each of a bot's 1,000 requests weighs 1/1,000."""
    quantile_of: str | None = dataclasses.field(default=None, repr=False, compare=False)
    """For a quantile whose values each combine a unit's events: what the values are, such as "users' means"."""
    presumes_zero: bool = dataclasses.field(default=False, repr=False, compare=False)
    """Whether `missing` is 0 only because this is a sum. Readouts then allow for lost events, which look like zeros."""
    states_missing: bool = dataclasses.field(default=False, repr=False, compare=False)
    """Whether the flag file has `missing`, if only as null."""
    reads_counts: bool = dataclasses.field(default=False, repr=False, compare=False)
    """Whether the flag file says that the numbers in a proportion are counts."""
    about: EventSubject | None = dataclasses.field(default=None, repr=False)
    """Which events without a flag count; see `unit_metrics.kernel.outside_events`."""
    bills: BillMeaning | None = dataclasses.field(default=None, repr=False, compare=False)
    """The flag's `bills`, if the metric reads the call outcome."""
    history_us: Duration = dataclasses.field(default=0, repr=False, compare=False)
    """How long before a release a unit's events count as its history, for CUPED; 0 for no history."""
    stated_history_us: Duration | None = dataclasses.field(default=None, repr=False, compare=False)
    """The flag file's `cuped`: 0 for false, and None without that field."""
    cap: Cap | None = dataclasses.field(default=None, repr=False, compare=False)
    """The highest value of a unit in readouts. Facts and rollback rules ignore it."""
    further_events: tuple[str, ...] = dataclasses.field(default=(), repr=False)

    @property
    def events(self) -> tuple[str, ...]:
        """The names of the outcomes that the metric reads, or that of its guardrail. A table has the empty name."""
        return self.event, *self.further_events

    @property
    def kinds_and_events(self) -> frozenset[tuple[str, str]]:
        """`events`, each with the kind that the metric reads."""
        return frozenset((self.reads, name) for name in self.events)

    def reads_any(self, kinds_and_events: Iterable[tuple[str, str]]) -> bool:
        return not self.kinds_and_events.isdisjoint(kinds_and_events)

    def read(self, values: Mapping[str, float]) -> float | None:
        """Return the metric's field among an event's values, or else its default; 1 if the metric has no field."""
        if self.field is None:
            return 1.0
        number = find_number(values, self.field)
        if number is None and find_number(values, UNREADABLE_PREFIX + self.field) is None:
            return self.default
        is_negative_cost = self.reads_cost and number is not None and number < 0
        return None if is_negative_cost else number

    @property
    def compared_history_us(self) -> Duration:
        """How much history readouts read. With `cuped: false` it only shows how the variations differed before."""
        is_declined = self.stated_history_us == 0 and self.kind != "quantile"
        return self.history_us or (DEFAULT_HISTORY if is_declined else 0)

    @property
    def reads_cost(self) -> bool:
        """Whether the metric reads the cost of calls, which is unknown if it is negative."""
        return self.reads_usage and call_field(self.field) == COST_FIELD

    @property
    def needs_requests(self) -> bool:
        """Whether the metric's readings depend on which of them belong to one request."""
        return bool(self.step_rule) or self.reads_usage

    @property
    def window(self) -> MetricWindow:
        return MetricWindow(self.minimum_window_us or self.window_us, self.window_us)

    @property
    def is_sum_so_far(self) -> bool:
        """Whether this is a sum or count that is compared before its window has ended."""
        return self.window.counts_later_visits and self.aggregate in {"sum", "count"}

    @property
    def weighs_by_calls(self) -> bool:
        """Whether a unit's weight grows with its number of calls (`aggregate: each`)."""
        return self.per_call and not self.shares_unit_weight

    @property
    def written_aggregate(self) -> str:
        """The aggregate as the flag file names it."""
        if self.per_call:
            return "each_weighted" if self.shares_unit_weight else "each"
        return self.aggregate

    @property
    def min_event_age(self) -> Duration:
        """The earliest time at which an event counts, relative to the window's start."""
        return self.after_us or -ALLOWED_EARLINESS

    @property
    def parts(self) -> tuple[Metric, ...]:
        """Only the metric itself, so that callers can treat metrics and ratios alike."""
        return (self,)


@dataclass(frozen=True, slots=True)
class RatioMetric:
    """One metric divided by another, over all units of a variation."""

    name: str
    numerator: Metric
    denominator: Metric
    goal: Goal
    role: Role = "other"
    margin: Margin | None = None

    kind: ClassVar[Literal["ratio"]] = "ratio"
    quantile: ClassVar[None] = None
    quantile_of: ClassVar[None] = None
    per_call: ClassVar[bool] = False
    shares_unit_weight: ClassVar[bool] = False
    weighs_by_calls: ClassVar[bool] = False
    is_sum_so_far: ClassVar[bool] = False

    @property
    def parts(self) -> tuple[Metric, ...]:
        """The numerator and the denominator."""
        return self.numerator, self.denominator

    @property
    def unit(self) -> str | None:
        """The unit of both metrics."""
        return self.numerator.unit

    @property
    def measured_in(self) -> str | None:
        """The numerator's unit of measurement; None if the denominator also has a unit."""
        return None if self.denominator.measured_in else self.numerator.measured_in

    @property
    def window_us(self) -> Duration:
        """How long it takes until both metrics are known."""
        return max(self.numerator.window_us, self.denominator.window_us)

    @property
    def window(self) -> MetricWindow:
        return MetricWindow.fixed(self.window_us)


def is_same_measure(first: Metric | RatioMetric, second: Metric | RatioMetric) -> bool:
    """Return whether two metrics measure the same thing, possibly in windows of different lengths."""

    def measure(metric: Metric | RatioMetric) -> list[Metric]:
        return [
            dataclasses.replace(part, name="", role="other", margin=None, window_us=0, minimum_window_us=None)
            for part in metric.parts
        ]

    return measure(first) == measure(second)


@dataclass(frozen=True, slots=True)
class Contract:
    """One version of the contract of one flag. Contracts with the same flag key and version are equal."""

    flag_key: str
    version: str  # the first 16 hexadecimal digits of the text's SHA-256
    text: str = field(compare=False, repr=False)
    file: str = field(compare=False)
    experiment_key: str | None = field(compare=False)
    window_us: Duration = field(compare=False)  # of facts: the longest window of a metric of events, or `factWindow`
    assignment_unit: str | None = field(compare=False)
    eligible_segment: str | None = field(compare=False)
    exclusions: tuple[Exclusion, ...] = field(compare=False)
    excluded_units: frozenset[str] = field(compare=False)
    attributes: tuple[str, ...] | None = field(compare=False)  # the attributes that facts keep; None keeps all
    variations: Mapping[str, Route] = field(compare=False)
    states: tuple[tuple[State, Instant], ...] = field(compare=False)  # (state, from), ascending
    fact_metrics: tuple[Metric, ...] = field(compare=False)  # the metrics of outcomes that facts store
    all_metrics: tuple[Metric | RatioMetric, ...] = field(
        compare=False
    )  # all metrics, for readouts; in the file's order
    flag: Flag = field(compare=False, repr=False)  # the two blocks of the file, with all their fields
    experiment: Experiment | None = field(compare=False, repr=False)

    @property
    def unit(self) -> str | None:
        """The assignment unit, normalised by `unit_kind`."""
        return unit_kind(self.assignment_unit) if self.assignment_unit else None

    @property
    def excludes_anyone(self) -> bool:
        """Whether some exposures may take no part in the test."""
        return bool(self.exclusions or self.excluded_units) or self.eligible_segment is not None

    @property
    def excluded_segments(self) -> list[str]:
        """The exclusions that are names in the `segments` of exposures."""
        return [exclusion for exclusion in self.exclusions if isinstance(exclusion, str)]

    @property
    def excluded_values(self) -> list[AttributeValue]:
        """The exclusions by attribute."""
        return [exclusion for exclusion in self.exclusions if isinstance(exclusion, AttributeValue)]

    @property
    def control(self) -> str | None:
        """The variation that the others are compared with; None if the file names none."""
        named = self.experiment.control if self.experiment else None
        return named or ("control" if "control" in self.variations else None)

    @property
    def owner(self) -> str | None:
        """The team or person that decides: the experiment's owner, or else the flag's."""
        return (self.experiment.owner if self.experiment else None) or self.flag.owner

    @property
    def allocation(self) -> Mapping[str, float]:
        """The declared share of each variation that has one; empty if the file declares no split."""
        shares = (self.experiment.allocation if self.experiment else None) or {}
        return {name: share for name, share in shares.items() if share}

    @property
    def plan(self) -> ReleasePlan | None:
        """The release plan. `contracts.releases.planned_flags` turns such a contract into one with states."""
        return self.experiment.release if self.experiment else None

    @property
    def rollback_rules(self) -> Mapping[str, RollbackRule]:
        return self.experiment.rollback_when if self.experiment else {}

    @property
    def plain_metrics(self) -> list[Metric]:
        """All metrics but the ratios, whose parts are among them."""
        return [metric for metric in self.all_metrics if isinstance(metric, Metric)]

    @property
    def outcome_metrics(self) -> list[Metric]:
        """The plain metrics that read outcomes."""
        return [metric for metric in self.plain_metrics if metric.reads == "outcome"]

    @property
    def call_event(self) -> str:
        """The name of the outcome with each call's latency, cost and faults."""
        return call_event_of(self.flag, self.rollback_rules)

    @property
    def named_fields(self) -> frozenset[str]:
        """The event fields that `where` conditions use. Their text values are stored among an event's attributes."""
        parts = (part for metric in self.all_metrics for part in metric.parts if part.table is None)
        return frozenset(condition.field for part in parts for condition in part.where)

    @property
    def quoted_fields(self) -> frozenset[str]:
        """The fields that a `where` condition compares with a quoted number, such as "1.10".

        Outcomes store these fields both as text and as a number, so that "1.10" can be distinguished from "1.1".
        """
        parts = (part for metric in self.all_metrics for part in metric.parts if part.reads == "outcome")
        return frozenset(condition.field for part in parts for condition in part.where if condition.quoted_numbers)

    def counting_window(self, kind: str, name: str) -> Duration:
        """Return how long after an exposure any metric counts an outcome or guardrail of this name; or 0."""
        metrics = (metric for metric in self.plain_metrics if (kind, name) in metric.kinds_and_events)
        return max((metric.window_us for metric in metrics), default=0)

    def metric(self, name: str) -> Metric | RatioMetric:
        """Return the metric with this name. Every metric that a rule names is sure to exist."""
        return next(metric for metric in self.all_metrics if metric.name == name)

    @property
    def offline_gate(self) -> Mapping[str, GateScore]:
        return self.experiment.offline_gate if self.experiment else {}

    @property
    def candidates(self) -> list[str]:
        """The variations besides control, the declared target of a rollback, and retired variations."""
        rollback = self.flag.rollback
        established = {self.control, rollback.default_variation if rollback else None, *self.flag.retired}
        return [name for name in self.variations if name not in established]

    @property
    def rollback_target(self) -> str | None:
        """The variation that a rollback serves: the declared target, control, or the winner if those are retired."""
        declared = self.flag.rollback.default_variation if self.flag.rollback else None
        choices = (declared, self.control, *(self.allocation if self.flag.retired else ()))
        return next((name for name in choices if name and name not in self.flag.retired), None)

    @property
    def live_since(self) -> Instant:
        """When the first state begins in which users may get a candidate; 0 for a flag without states."""
        live = (since for state, since in self.states if state != "offline")
        return next(live, MAX_TIME) if self.states else 0

    @property
    def window(self) -> MetricWindow:
        """The metric window that covers the windows of all metrics, ignoring metrics that read tables."""
        windows = [part.window for metric in self.all_metrics for part in metric.parts if not part.table]
        if not windows:
            return MetricWindow.fixed(self.window_us)
        return MetricWindow(max(window.minimum for window in windows), max(window.maximum for window in windows))

    @property
    def history_us(self) -> Duration:
        """The longest history that a metric reads."""
        return max((metric.history_us for metric in self.plain_metrics), default=0)

    @property
    def decision_time(self) -> Instant | None:
        """The end of the test: by default, 00:00 UTC of the decision date."""
        if self.experiment and self.experiment.decision_time:
            return self.experiment.decision_time
        day = self.experiment.decision_date if self.experiment else None
        return to_microseconds(datetime.combine(day, time(), UTC)) if day else None

    def state_at(self, at_us: Instant) -> State | None:
        """Return the state of the experiment at a time; None before the first, and for a flag without states."""
        return next((state for state, since in reversed(self.states) if since <= at_us), None)

    def offline_time(self, since: Instant, until: Instant) -> Duration:
        """Return for how long the experiment is `offline` between two times."""
        states = pairwise([*self.states, (None, MAX_TIME)])
        pauses = ((start, end) for (state, start), (_, end) in states if state == "offline")
        return sum(max(min(end, until) - max(start, since), 0) for start, end in pauses)

    def fact_state(self, variation: str, at_us: Instant) -> State | None:
        """Return the state of a fact. Before the first state, control and the rollback target are `offline`.

        So queries can rely on this: a fact without a state and without `wrong_state` is of a flag that has no states.
        """
        is_established = bool(self.states) and variation not in self.candidates
        return self.state_at(at_us) or ("offline" if is_established else None)

    def is_wrong_state(self, variation: str, at_us: Instant) -> bool:
        """Return whether a fact gets the mark `wrong_state`. Someone must serve the users while a test is offline."""
        state = self.fact_state(variation, at_us)
        if state == "offline":
            return variation in self.candidates
        if self.serves_winner_at(at_us):
            return variation in self.flag.retired
        return bool(self.states) and state in UNUSED_STATES

    def serves_winner_at(self, at_us: Instant) -> bool:
        """Return whether a release has ended and retired its loser, so that the flag lives on without a test."""
        return bool(self.flag.retired) and self.state_at(at_us) == "cleanup"


class ContractBook:
    """The contracts in use, one for each flag. Immutable."""

    def __init__(self, contracts: Iterable[Contract] = ()) -> None:
        """Index the contracts; raises ContractError if two have the same flag key or experiment key."""
        flags: dict[str, Contract] = {}
        experiments: dict[str, Contract] = {}
        for contract in contracts:
            _add_unique(flags, contract.flag_key, contract, "flag.key")
            if contract.experiment_key is not None:
                _add_unique(experiments, contract.experiment_key, contract, "experiment.key")
        self.flags: Mapping[str, Contract] = MappingProxyType(flags)
        self.experiments: Mapping[str, Contract] = MappingProxyType(experiments)
        self.versions: Mapping[str, Contract] = MappingProxyType({c.version: c for c in flags.values()})

    def find(self, *, flag_key: str | None, experiment_key: str | None) -> Contract | None:
        """Return the contract of a flag, or else that of an experiment; None if both keys are unknown."""
        by_flag = self.flags.get(flag_key or "")
        by_experiment = self.experiments.get(experiment_key or "")
        return by_flag or by_experiment

    def __iter__(self) -> Iterator[Contract]:
        return iter(self.flags.values())

    def __len__(self) -> int:
        return len(self.flags)

    def __eq__(self, other: object) -> bool:
        """Return whether both have the same versions."""
        return isinstance(other, ContractBook) and self.versions.keys() == other.versions.keys()

    def __hash__(self) -> int:
        return hash(frozenset(self.versions))


def load_contract(text: str, file: str, *, is_new: bool = False) -> Contract:
    """Read one flag file; `file` is its name in messages.

    Raises ContractError, and nothing else, for the first error: its file, line and field, and what to write instead.
    With `is_new`, names with invisible characters are errors too. Old versions in a lake may have such names.
    """
    parsed = read_flag_file(text, file)
    errors = parsed.all_errors if is_new else parsed.errors
    if parsed.document is not None and not errors:
        return contract_of(parsed.document, text, file)
    first, *more = errors
    if not more:
        raise first
    count = count_of(len(more), "more error")
    raise ContractError(file, first.line, first.field, f"{first.problem} ({count}: run evidence contracts check)")


def read_contracts(files: Mapping[str, str]) -> ContractBook:
    """Read flag files, given as texts by name; raises ContractError for the first invalid one, in order of names."""
    return ContractBook([load_contract(files[name], name, is_new=True) for name in sorted(files)])


def unit_kind(name: str) -> str:
    """Normalise the name of an assignment unit: `conversation` for `conversation_id` and `conversationId`."""
    return name.removesuffix("_id").removesuffix("Id").lower()


def contract_of(document: FlagFile, text: str, file: str) -> Contract:
    """Return the contract that a valid document stands for; `text` is what it was read from."""
    flag = document.flag
    experiment = document.experiment
    all_metrics = _build_metrics(experiment, flag) if experiment else ()
    event_metrics = [metric for metric in all_metrics if isinstance(metric, Metric) and metric.table is None]
    if experiment and experiment.fact_window:
        event_metrics = [_within(metric, experiment.fact_window) for metric in event_metrics]
    fact_metrics = tuple(metric for metric in event_metrics if metric.unit is None and metric.reads == "outcome")
    window_us = max((metric.window_us for metric in event_metrics), default=DEFAULT_WINDOW)

    assignment = flag.assignment or Assignment.model_validate({})
    routes = {name: _build_route(flag, value) for name, value in flag.variations.items()}
    states = tuple((entry.state, entry.from_) for entry in experiment.states) if experiment else ()
    return Contract(
        flag_key=flag.key,
        version=hashlib.sha256(text.encode()).hexdigest()[:_VERSION_LENGTH],
        text=text,
        file=file,
        experiment_key=experiment.key if experiment else None,
        window_us=window_us,
        assignment_unit=assignment.unit,
        eligible_segment=assignment.eligible_segment,
        exclusions=read_exclusions(assignment.exclusions),
        excluded_units=frozenset(assignment.excluded_units),
        attributes=experiment.attributes if experiment else None,
        variations=routes,
        states=states,
        fact_metrics=fact_metrics,
        all_metrics=all_metrics,
        flag=flag,
        experiment=experiment,
    )


def variations_serving(contract: Contract, value: str) -> list[str]:
    """Return the variations that serve a value, given as text. For example, `true` may give the variation `on`."""
    return [name for name, serves in contract.flag.variations.items() if _is_served(value, serves)]


def _within(metric: Metric, window_us: Duration) -> Metric:
    """Return a metric as a fact with this window holds it."""
    return metric if metric.window_us <= window_us else replace(metric, window_us=window_us, minimum_window_us=None)


def _add_unique(index: dict[str, Contract], key: str, contract: Contract, field_path: str) -> None:
    if key in index:
        yaml = read_yaml(contract.text, contract.file)
        raise yaml.error(
            field_path.split("."), f"{key!r} is also the key in {index[key].file}; remove one of the files"
        )
    index[key] = contract


def _build_route(flag: Flag, value: VariationRoute | str | float) -> Route:
    if isinstance(value, VariationRoute):
        settings = {name: str(as_text(setting)) for name, setting in value.settings.items()}
        return Route(value.model_route, value.prompt_version, value.retrieval_profile, value.models, settings)
    return Route(str(value)) if flag.type == "string" else Route()


def _is_served(value: str, serves: VariationRoute | str | float) -> bool:
    """Return whether `value`, as a flag service reported it, equals what a variation serves.

    If the variation serves a route, `value` is JSON and may have extra fields.
    """
    if isinstance(serves, str):
        return value == serves
    try:
        parsed = from_json(value.lower() if isinstance(serves, bool) else value)
    except ValueError:
        return False
    if isinstance(serves, VariationRoute):
        route = {
            wire: getattr(serves, name) for name, wire in ROUTE_DIMENSIONS.items() if getattr(serves, name) is not None
        }
        if serves.settings:
            route["settings"] = serves.settings
        return (
            isinstance(parsed, dict) and bool(route) and all(parsed.get(name) == text for name, text in route.items())
        )
    return isinstance(parsed, bool) == isinstance(serves, bool) and parsed == serves


def is_share(metric: Metric | RatioMetric) -> bool:
    return isinstance(metric, Metric) and (metric.kind == "proportion" or aggregate_traits(metric.aggregate).is_boolean)


def margin_problem(metric: Metric | RatioMetric) -> str | None:
    """Return why a metric's margin is unusable, or None.

    Such a margin does not make the flag file invalid, so workers still accept the flag's events.
    """
    return metric.margin.problem_for_share(metric.goal) if metric.margin and is_share(metric) else None


def _build_metrics(experiment: Experiment, flag: Flag) -> tuple[Metric | RatioMetric, ...]:
    call_event = call_event_of(flag, experiment.rollback_when)
    roles: dict[str | None, Role] = dict.fromkeys(experiment.guardrail_metrics, "guardrail")
    roles[experiment.primary_metric] = "primary"
    definitions = [(name, definition, roles.get(name, "other")) for name, definition in experiment.metrics.items()]
    metrics = {
        name: _build_metric(name, definition, role, flag, call_event)
        for name, definition, role in definitions
        if isinstance(definition, MetricDefinition)
    }
    return tuple(
        RatioMetric(
            name,
            metrics[definition.numerator],
            metrics[definition.denominator],
            definition.goal,
            role,
            definition.margin,
        )
        if isinstance(definition, RatioDefinition)
        else metrics[name]
        for name, definition, role in definitions
    )


def _build_metric(name: str, definition: MetricDefinition, role: Role, flag: Flag, call_event: str) -> Metric:
    reads: MetricSource = "table" if definition.columns else "guardrail" if definition.guardrail else "outcome"
    fields = {
        "outcome": definition.field,
        "guardrail": "value",
        "table": definition.columns.value if definition.columns else None,
    }
    aggregate: Aggregate = definition.aggregate if definition.aggregate in AGGREGATES else "mean"
    has_amounts = (
        definition.kind != "proportion"
        and aggregate_traits(aggregate).reads_values
        and not aggregate_traits(aggregate).is_boolean
    )
    measured_in = definition.measured_in or (_unit_from_field_name(fields[reads]) if has_amounts else None)
    conditions = tuple(Condition.of(field, values) for field, values in sorted(definition.where.items()))
    presumes_zero = _presumes_zero(definition, conditions)
    missing = definition.missing if aggregate_traits(aggregate).reads_values and not presumes_zero else 0.0
    event, *further_events = definition.events or [definition.guardrail or ""]
    reads_calls = call_event in definition.events and definition.unit is None
    default_history = 0 if reads == "table" else DEFAULT_HISTORY  # a table's earlier rows may contain the test
    history_us = default_history if definition.cuped is None else definition.cuped

    return Metric(
        name=name,
        event=event,
        further_events=tuple(further_events),
        field=fields[reads],
        kind=definition.kind,
        aggregate=aggregate,
        per_call=definition.aggregate in CALL_AGGREGATES,
        shares_unit_weight=definition.aggregate == "each_weighted",
        window_us=definition.window,
        minimum_window_us=definition.minimum_window,
        goal=definition.goal,
        quantile=definition.quantile,
        quantile_of=_describe_quantile_values(definition, flag),
        role=role,
        reads=reads,
        missing=missing,
        presumes_zero=presumes_zero,
        states_missing="missing" in definition.model_fields_set,
        reads_counts=definition.values == "counts",
        about=definition.about,
        bills=flag.bills if reads_calls else None,
        history_us=0 if definition.kind == "quantile" else history_us,
        stated_history_us=definition.cuped,
        cap=definition.cap,
        default=None if definition.default is None else float(definition.default),
        margin=definition.margin,
        unit=definition.unit,
        table=_build_table(definition, flag.key),
        where=conditions,
        after_us=definition.after or 0,
        measured_in=measured_in,
        step_rule=step_rule_of(call_field(definition.field), aggregate) if reads_calls else None,
        reads_usage=reads_calls and is_usage(call_field(definition.field)),
    )


def _presumes_zero(definition: MetricDefinition, conditions: Collection[Condition]) -> bool:
    """Return whether a metric is a sum that is 0 without events, although the flag file does not say so.

    `missing: null` and `where: {FIELD: {not: null}}` declare that only a sample has the event. An exposure stands for
    a model call, so an absent cost or token count is unknown. But a `where` may select calls that a unit never made.
    A quantile presumes nothing: the median of a rare sum would be 0 in all variations.
    """
    if definition.aggregate != "sum" or definition.kind == "quantile" or "missing" in definition.model_fields_set:
        return False
    if Condition.of(definition.field or "value", {"not": None}) in conditions:
        return False
    return call_field(definition.field) is None or any(condition.needs_field for condition in conditions)


def _describe_quantile_values(definition: MetricDefinition, flag: Flag) -> str | None:
    """Return a phrase such as "users' means" for a quantile that could be mistaken for a quantile of single events."""
    values = _COMBINED_VALUES.get(definition.aggregate)
    if definition.quantile is None or values is None:
        return None
    assigned_unit = flag.assignment.unit if flag.assignment else None
    unit = unit_kind(definition.unit or assigned_unit or "unit").replace("_", " ")
    return f"{plural(unit)}' {values}"


def _unit_from_field_name(field: str | None) -> str | None:
    """Return the unit of measurement with which the name of a field ends."""
    if call_field(field) == COST_FIELD:  # our client sets it, from list prices in US dollars
        return "USD"
    name = call_field(field) or field or ""
    in_brackets = re.search(r"(?!\b\(s\))[(\[]([^(\[]+)[)\]]$", name)  # as in "Cost ($)", but "Error(s)" is a plural
    last_word = in_brackets[1] if in_brackets else re.split(r"[_.-]|(?<=[a-z])(?=[A-Z])", name)[-1]
    return _MEASURES.get(last_word.lower())


def _build_table(definition: MetricDefinition, flag_key: str) -> Table | None:
    if definition.table is None or definition.columns is None:
        return None
    if definition.columns.trace is not None:
        return Table(definition.table, definition.columns.trace, None, traces_of=flag_key)
    return Table(definition.table, definition.columns.unit or "", definition.columns.time)
