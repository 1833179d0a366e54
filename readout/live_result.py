"""The parts of a readout that describe the present. The field names are those of the JSON, and must not change."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Literal, Self

from msgspec import Struct, structs

from signals.signal import HarmKind
from sinks.pipeline_health import FlagGuard
from sinks.responder_presence import ResponderMode


class ProvisionalValue(Struct, frozen=True):
    """A metric in one variation, including the units whose metric window is still open."""

    value: float | None
    units: int
    """The units that have a value."""


class SourceStatus(Struct, frozen=True):
    """When the event or table that a metric reads last had a row."""

    name: str
    field: str | None
    last_seen: datetime | None
    other_events: Sequence[str] = []
    """If the event has never arrived: the names of the events that have arrived."""
    other_fields: Sequence[str] | None = None
    """If the event has come, but never with the metric's field: the fields that it had."""
    searched_since: datetime | None = None
    """If the event was not found, but may be in skipped days: the end of those days."""


class ProvisionalMetric(Struct, frozen=True, kw_only=True):
    """The values of a metric so far."""

    name: str
    kind: str
    quantile: float | None
    measured_in: str | None
    variations: Mapping[str, ProvisionalValue]
    """A variation without any value is left out."""
    counts_from: datetime | None
    all_count_at: datetime | None
    """When the first and the last provisional value will count for a verdict; null if all values already count."""
    sources: Sequence[SourceStatus]
    """One source, or two for a ratio."""
    is_share: bool = False
    """Whether a mean is shown as a percentage, because its values are shares."""
    quantile_of: str | None = None
    """What the values of a quantile are, such as "users' means"; null for single events."""


class RequestSummary(Struct, frozen=True):
    """The requests of one variation in a span of time."""

    requests: int
    unanswered: int
    """Requests that failed or were cancelled."""
    fallbacks: int
    latency_ms: float | None
    """The median `latencyMs` of the requests; null if no outcome has that field."""
    cost: float | None
    """The mean `estimatedCost` of the requests; null if no outcome has that field."""
    refused: int = 0
    filtered: int = 0
    truncated: int = 0
    empty: int = 0
    """The answers with each fault. An empty answer is also `unanswered`."""

    @property
    def unusable_share(self) -> float | None:
        unusable = self.unanswered + self.refused + self.filtered + self.truncated
        return min(unusable / self.requests, 1) if self.requests else None


class ActivityStep(Struct, frozen=True):
    """The requests that began in one time step, by variation."""

    at: datetime
    variations: Mapping[str, RequestSummary]


class Outage(Struct, frozen=True):
    """The newest requests of a variation, if most of them got no answer."""

    since: datetime
    requests: int
    without_answer: int
    """Requests that failed, or whose answer was refused, filtered or empty."""


class RecentActivity(Struct, frozen=True):
    """The requests of the last hour."""

    step: float = 60
    """Seconds per step: a minute, or ten seconds if the traffic is less than five minutes old."""
    steps: Sequence[ActivityStep] = []
    variations: Mapping[str, RequestSummary] = {}
    """The present totals of each variation that has had a request in the hour."""
    last_request: datetime | None = None
    since: datetime | None = None
    """When the split or a harm last changed. `variations` begins then, or covers the whole hour if this is null."""
    change: Literal["split", "harm"] | None = None
    """What changed at that time."""
    whole_hour: Mapping[str, RequestSummary] = {}
    outages: Mapping[str, Outage] = {}
    """By variation. A variation that gets no more requests has no outage."""
    long_step: float | None = None
    long_steps: Sequence[ActivityStep] = []
    """The same requests in steps of `long_step` seconds, if `steps` have too few requests for a chart."""
    complete_through: datetime | None = None
    """Later requests may not be in the lake yet; null if no worker has reported."""

    @property
    def chart_step(self) -> float:
        return self.long_step or self.step

    @property
    def chart_steps(self) -> Sequence[ActivityStep]:
        return self.long_steps or self.steps


class UsualFigure(Struct, frozen=True):
    """The share of unusable answers, the median latency in ms, or the mean cost, over the hours of the last week."""

    low: float
    typical: float
    high: float
    """The 5th, 50th and 95th percentile of the hours."""
    limit: float
    hours: Mapping[datetime, float]


class ModelHealth(Struct, frozen=True):
    """The variation that has nearly all users, and what is usual for it."""

    variation: str
    model: str | None
    rule: str | None
    """The name of the flag's rule for gross harm, without which no history is kept."""
    usual: Mapping[HarmKind, UsualFigure]
    """A kind is absent until there is enough history."""


class ProtectionStatus(Struct, frozen=True):
    """What would happen if a candidate failed now."""

    responder: ResponderMode | None
    """Null if no responder is running."""
    responder_seen_at: datetime | None
    rules: Sequence[str]
    """The rules that can fire now."""
    watches_failures: bool
    inactive_rules: Sequence[str] = []
    """The rules that are not evaluated, or wait until units are assigned at random to control and a candidate."""
    learning_rules: Sequence[str] = []
    """Those inactive rules that only wait for some hours of history."""
    unmeasured: Mapping[str, Sequence[str]] = {}
    """For `latencyMs` and `estimatedCost`, the variations in which the rule for gross harm has had no such value in the
    last hour, although requests were answered."""
    waiting_seconds: Mapping[str, float] = {}
    """For the active rules that may wait for the end of a unit's metric window, the length of that window."""
    guarded_through: datetime | None = None
    """Events before this time have passed relay, workers, rules and responder; null if that is not known."""
    rule_error: str = ""
    """The cause and the fix while a rule fails."""
    is_evaluated: bool = True
    """Whether the flag's rules were just evaluated. Otherwise all rules are inactive."""
    unnoticed_seconds: Mapping[str, float] = {}
    """For each candidate with few requests in the last hour, how long it could fail all of them before a rule fires."""
    is_loading: bool = False
    """Whether the rules are loading the flag's history, after a restart or an edit."""

    def under(self, guard: FlagGuard) -> Self:
        """Return the protection given how far the flag is guarded. A rule is active only if it was just evaluated."""
        protection = structs.replace(
            self, guarded_through=guard.guarded_through, rule_error=guard.rule_error, is_loading=guard.is_loading
        )
        if guard.is_active:
            return protection
        return structs.replace(
            protection,
            is_evaluated=False,
            rules=[],
            inactive_rules=[*self.rules, *self.inactive_rules],
            watches_failures=False,
        )
