"""The input of a readout: summary statistics of a release, without rows of individual units.

`evidence readout --save` stores these classes as JSON. To rename a field, list its stored name in
`readout.observe.stored_names`.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple, get_args

from contracts.flag_files.exclusions import Exclusion
from contracts.flag_files.fields import EventSubject
from contracts.flags import Contract, Metric, RatioMetric, Role, Route
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.releases.summaries import ReleaseSummary
from readout.dead_letter_result import Excuse
from readout.live_result import ModelHealth, ProtectionStatus, ProvisionalMetric, RecentActivity
from readout.release_result import ObservedPlan
from readout.result import ExperimentRow, GateResult, PeriodRow, ReleaseTimeline, SpanKind, TimeBasis, TraceRow
from signals.responses import RollbackRecord
from signals.signal import HarmKind
from sinks.imports import ImportFindings
from sinks.pipeline_health import PipelineProblem
from unit_metrics.entries.doubted_ids import IdField
from unit_metrics.experiments.experiment import Phase

RECENT_SEGMENTS: Final = "last 3 days"
"""The span of recent traffic in which segments are compared, in addition to the whole test."""

INCIDENTS: Final = {
    "fallback": "fallback",
    "failure": "failed",
    "cancelled": "cancelled",
    "route_drift": "route_drift",
    "crossover": "crossover",
    "variation_mismatch": "variation_mismatch",
}
"""The incidents that can follow an assignment: the name of each check, and its column in the entries."""

FALLBACK_RATE: Final = "the fallback rate"
FAILURE_RATE: Final = "the failure rate"
UNUSABLE_RATE: Final = "the share of unusable answers"
"""The names of the built-in rates. They appear in place of a metric's name."""


class HistoryAdjustment(NamedTuple):
    """What CUPED does to a sample."""

    shift: float
    """What it adds to the value."""
    remaining: float
    """The variance after the adjustment, as a share of the plain variance."""
    explained: float
    """Likewise, the variance of what the units' histories predict."""


@dataclass(frozen=True, slots=True)
class MetricSample:
    """A metric in one variation."""

    summary: SummaryStats | None
    """Statistics of the units with a value; None if no unit has a value."""
    units: int
    """Units that could have a value."""
    units_with_rows: int
    """How many units have an event or a table row for the metric.

    The other units have no value, or the metric's `missing` value.
    """
    value_share: float
    """The weighted share of the units that have a value."""
    quantile_limits: Sequence[float] = ()
    """For a quantile: its confidence limit at each number of standard errors in `statistics.RUNGS`."""
    may_be_negative: bool = False
    undiluted_limits: Sequence[float] = ()
    """Like `quantile_limits`, but for the worst-case quantile of only the calls that ran the variation's own route.

    Empty if no calls ran other routes.
    """
    units_with_zero: int = 0
    """The number of units whose rows give the value 0, as when a check found no harm."""
    cached_units: int = 0
    """The units that count as 0 in a sum of expenses, and need no rows because a cache answered all their requests."""
    failed_share: float = 0.0
    """The weighted share of the units that have no row, and had a call that failed or was cancelled."""
    unserved_share: float = 0.0
    """The part of `failed_share` whose units had no answered call."""
    missing_field_share: float = 0.0
    """The share of a unit's events that lack the metric's field, on average."""
    excused_field_share: float = 0.0
    """The part of `missing_field_share` that the unit's failed and cancelled calls may explain."""
    later_call_share: float = 0.0
    """The share of a unit's answered calls that came after its first call, on average over the units with any row."""
    missing_event_share: float = 0.0
    extra_event_share: float = 0.0
    """How far a unit's event count is below (missing) or above (extra) its answered calls, on average.

    For example, a unit with 3 events for 4 answered calls contributes 0.25 to `missing_event_share`.
    """
    abandoned_share: float = 0.0
    """For a cost or tokens: the share of a unit's events that are abandoned streams without a value, on average."""
    identified: tuple[int, int] = (0, 0)
    """For a metric per customer: the number of assigned units that name a customer, and of all assigned units."""
    parts: Sequence[MetricSample] = ()
    """The numerator and the denominator of a ratio, per unit."""
    effective_calls: float = 0.0
    """For a quantile of calls: the effective sample size, given that a unit's calls are correlated."""
    adjustment: HistoryAdjustment | None = None

    @property
    def adjusted(self) -> SummaryStats | None:
        """The summary after CUPED, for intervals and forecasts. Worst cases need the real spread of the units."""
        if self.summary is None or self.adjustment is None:
            return self.summary
        shift, remaining, _ = self.adjustment
        return SummaryStats(self.summary.count, self.summary.value + shift, self.summary.variance * remaining)


EMPTY_SAMPLE: Final = MetricSample(None, 0, 0, 0.0)

SamplePair = ControlAndCandidate[MetricSample]


def value_or_zero(sample: MetricSample | None) -> float:
    return sample.summary.value if sample and sample.summary else 0.0


@dataclass(frozen=True, slots=True)
class CumulativeSamples:
    """A metric for all units that entered by a time."""

    at: datetime
    pair: SamplePair


@dataclass(frozen=True, slots=True)
class SpanSamples:
    """A metric for the events of some days."""

    basis: TimeBasis
    kind: SpanKind
    start: int
    end: int
    """The first day, and the day after the last. They are counted from 1970, or from each unit's entry."""
    pair: SamplePair
    presence: ControlAndCandidate[float]
    """The share of the units that have a value. If calls or denominators weigh, it is their number per unit.

    For a metric that `grows_with_visits`, it is the number of events per unit, if the variations differ more in that.
    """


@dataclass(frozen=True, slots=True)
class SegmentSamples:
    """A metric for the units with one value of an attribute."""

    attribute: str
    value: str
    pair: SamplePair
    exclusion: Exclusion | None = None
    """What leaves these units out of the test; None for the units that are in no named segment."""


@dataclass(frozen=True, slots=True)
class InfluentialUnit:
    """A unit, or a value of an ID attribute such as a customer, that is large enough to change a verdict."""

    attribute: str | None
    """None for an assigned unit."""
    value: str
    share: float
    whole: Literal["units", "calls", "total"]
    """The total that `share` refers to, in the variation where the share is largest."""
    others: SamplePair
    """The metric without this unit."""
    more: int = 0
    """How many further influential units are left out together with this unit, and are included in `share`."""
    burst: datetime | None = None
    """When the few minutes began in which this unit got most of its total."""
    further_values: Sequence[str] = ()
    """The IDs of the further units."""
    variation: str | None = None
    """The variation in which the share is largest."""

    def __str__(self) -> str:
        return f"the {self.attribute or 'unit'} {self.value!r}" + (f" and {self.more} more" if self.more else "")


@dataclass(frozen=True, slots=True)
class SourceStop:
    """The time since which a source has delivered rows for only one of the two variations."""

    is_of_candidate: bool
    since: datetime


@dataclass(frozen=True, slots=True)
class SourceCoverage:
    """Describes for which units a metric's source has delivered matching rows."""

    gaps: Sequence[tuple[datetime, datetime]] = ()
    """The ranges of entry times for which the source delivered no rows that match a unit."""
    shared_gaps: Sequence[tuple[datetime, datetime]] = ()
    """Those in which neither variation had a row, although the source's usual rate predicted many."""
    uncovered_units: int = 0
    has_open_gap: bool = False
    """Whether the last gap reaches to the newest unit."""
    lacks_field: bool = False
    """Whether the source's events still come, but without the metric's field."""
    problem: str | None = None
    """Why the source gives no usable value at all."""
    stray_id: str | None = None
    """An example ID, if many rows arrived during the last of the `gaps` but matched no unit that entered in it."""
    pending_units: int = 0
    """Units whose window has not ended."""
    stop: SourceStop | None = None
    unstored_field: str | None = None
    stored_since: datetime | None = None
    """Units that entered earlier are left out, because the lake lacks the `unstored_field` of their events."""
    was_unsent: bool = False
    """Whether the service did not send that field yet."""


@dataclass(frozen=True, slots=True)
class UnitUsage:
    """How the requests of units are distributed, in a metric's window and after it."""

    counted_share: float = 1.0
    """The share of the requests that are in the window."""
    unevenness: float = 1.0
    """Kish's design effect of the requests per unit.

    It is 1 if all units make equally many requests, and 10 if a tenth of the units make all requests.
    """


class FieldUse(NamedTuple):
    """Sums over the units of a variation that have a metric's event."""

    units: int
    with_field: int
    with_zero: int
    with_one: int
    with_amount: int
    """The units that have any reading, a reading of 0 or false, of 1 or true, and of any other number."""
    absent: float
    """The sum of the shares of each unit's events that lack the field."""
    ignored: float
    """The part of `absent` that failed calls do not explain, and that the metric does not count as 0 anyway."""
    with_repeats: int | None = None
    """The units with several readings; None in a readout that an earlier version has saved."""

    @property
    def absent_share(self) -> float:
        return self.absent / max(self.units, 1)

    @property
    def ignored_share(self) -> float:
        return self.ignored / max(self.units, 1)


@dataclass(frozen=True, slots=True)
class EarlyEvents:
    """A metric's events that shortly precede their unit's first call."""

    values: SamplePair
    """The metric, from these events alone."""
    units: SamplePair
    """The share of the units that have any. It is weighted, so that a change of the split does not distort it."""


@dataclass(frozen=True, slots=True)
class CapEffect:
    """What a cap does to a metric, or to the parts of a ratio."""

    uncapped: SamplePair
    limit: float | None = None
    """None for a ratio."""
    units: ControlAndCandidate[int] = ControlAndCandidate(0, 0)  # noqa: RUF009 - immutable
    """The units above the limit."""


@dataclass(frozen=True, slots=True)
class UnusedHistory:
    """Why a metric's history does not adjust its change."""

    reason: Literal["differed", "quantile", "absent", "few_units", "constant", "outliers", "weak"]
    before: Mapping[str, SamplePair] = field(default_factory=dict)
    """If the variations `differed`: the histories, by the name of the metric or of each part of a ratio."""
    largest: float | None = None
    """The largest of the `outliers`."""


@dataclass(frozen=True, slots=True)
class MetricStats:
    """A metric of a candidate and of control."""

    overall: SamplePair
    second_readings: Mapping[str, Sequence[SamplePair]] = field(default_factory=dict)
    """Like `overall`, under other readings of the data. Each key is a `SecondReading.cause`."""
    outside: Mapping[EventSubject, MetricStats] = field(default_factory=dict)
    """The metric with each value of `about` that would change it, also in the subgroups that may hide harm."""
    final: SamplePair | None = None
    """The samples of the units that entered by the planned end, once the final analysis is due."""
    contrast: float = 1.0
    """The share of the candidate's calls that ran its route, minus that share of control's calls."""
    coverage: SourceCoverage = SourceCoverage()
    days: float = 0.0
    """The number of days of traffic that the metric's values cover."""
    unread_days: float = 0.0
    """The additional days of the test that may count once workers have read all their events."""
    customers: int = 0
    new_customers_per_unit: float | None = None
    """For a metric per customer: how many new customers have recently entered per new assigned unit.

    `customers` is the number of customers so far.
    """
    trend: Sequence[CumulativeSamples] = ()
    segments: Sequence[SegmentSamples] = ()
    recent: Mapping[str, SamplePair] = field(default_factory=dict)
    """The samples of recent traffic, by the name of the time span, such as `last 3 days`."""
    recent_segments: Sequence[SegmentSamples] = ()
    """The segments in the scope `RECENT_SEGMENTS`."""
    dominant_units: Sequence[InfluentialUnit] = ()
    alongside: Mapping[str, SamplePair] = field(default_factory=dict)
    """For each other candidate: the samples of the units that entered while both candidates were being tested."""
    usage: UnitUsage = UnitUsage()
    provisional: SamplePair | None = None
    """The samples of all units, whether or not their windows have ended."""
    field_use: Mapping[str, ControlAndCandidate[FieldUse]] = field(default_factory=dict)
    """By the name of the metric, or of each part of a ratio; only for metrics that need the zeros of a field."""
    early: Mapping[str, EarlyEvents] = field(default_factory=dict)
    """By the name of the metric or its part."""
    cap: CapEffect | None = None
    unused_history: UnusedHistory | None = None
    elapsed: float | None = None
    """For a sum so far: the share of the metric window that has passed for the average unit."""
    over_time: Sequence[SpanSamples] = ()


@dataclass(frozen=True, slots=True)
class DoubtedIds:
    """The IDs of one field that different events, or what may be different requests, share."""

    field: IdField
    count: int
    """The number of events that were dropped as duplicates, of doubted requests, or of possible updates."""
    example: str
    unit_id: str
    """The unit that has the example."""

    @property
    def drops_events(self) -> bool:
        return self.field in {"eventId", "version"}


@dataclass(frozen=True, slots=True)
class CovariateImbalance:
    """The value of a listed attribute whose share differs most between the two variations."""

    attribute: str
    value: str | None
    pair: SamplePair
    p_value: float
    """The p-value of the sequential test that no listed attribute differs."""


@dataclass(frozen=True, slots=True)
class RouteDifference:
    """What the exposures show about the parts in which a candidate's route differs from control's route."""

    is_named: bool = True
    """Whether the flag file names any difference that exposures could show."""
    unchecked: Sequence[str] = ()
    """The differing parts of the route that no exposure reports."""
    new_models: Mapping[str, float] = field(default_factory=dict)
    """For each model that only the candidate lists: the share of the candidate's answers in which the model ran."""


@dataclass(frozen=True, slots=True)
class RequestStats:
    """The failures, fallbacks and routes of the requests of a candidate and of control."""

    unanswered: MetricStats = MetricStats(ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE))
    """The share of a unit's requests that failed or were cancelled. Each unit has the same weight."""
    rates: Mapping[str, MetricSample] = field(default_factory=dict)
    """The candidate's `fallback`, `failure` and `unanswered` shares of requests, and `reported_fallback`.

    `control_fallback`, `control_latest_fallback` and `control_drift` are control's. `handover` and `control_handover`
    add to the fallbacks the requests that end with another variation's model; they are absent if there are none.
    """
    own_route_share: float = 1.0
    control_route_share: float = 0.0
    """The shares of the candidate's calls that ran its own route, and that ran control's route."""
    recent_own_route_share: float = 1.0
    """Like `own_route_share`, for the last day."""
    latest_unanswered: SamplePair = ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE)  # noqa: RUF009 - immutable
    latest_fallbacks: MetricSample = EMPTY_SAMPLE
    """The `latest_…` shares cover the candidate's last day of traffic, even if control had no calls on that day."""
    is_running: ControlAndCandidate[bool] = ControlAndCandidate(control=True, candidate=True)  # noqa: RUF009 - immutable
    """Whether each variation still gets traffic."""
    quiet_days: ControlAndCandidate[int] = ControlAndCandidate(0, 0)  # noqa: RUF009 - immutable
    """For how many whole days no call has run each variation's route, as far as workers have read."""
    unknown_route_share: float = 0.0
    """The share of the candidate's calls that do not say what ran."""
    retried: ControlAndCandidate[float] = ControlAndCandidate(0.0, 0.0)  # noqa: RUF009 - immutable
    """The share of attempts that failed and were retried."""
    guessed_share: float = 0.0
    """The share of both variations' requests that have no ID, and were told apart by the pauses in their traces."""
    difference: RouteDifference = RouteDifference()
    unusable: MetricStats = MetricStats(ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE))
    """The share of a unit's answers that were refused, filtered, truncated or empty. Each unit has the same weight."""
    faults: Sequence[str] = ()
    """Which of these faults any answer had, the candidate's most frequent fault first."""
    burst: float = 1.0
    """The number of calls that the unit of a typical call makes. `is_running` depends on it."""
    other_models: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """If there are handovers: for each of the two variations, the models of other variations that it has run."""


@dataclass(frozen=True, slots=True)
class CurrentSplit:
    """The units that have had a call since the split last changed, by the variation of their last call."""

    since: datetime
    units: ControlAndCandidate[int]


@dataclass(frozen=True, slots=True)
class SevereFindings:
    """The severe findings of some guardrails that no metric reads."""

    guardrails: Sequence[str]
    is_confirmed: bool
    """Whether only confirmed findings count."""
    units: SamplePair
    """The share of the units with a finding. `units_with_rows` is their number."""
    per_request: SamplePair
    """Like `units`, but a unit with a finding counts 1/n if it has n answered requests."""


@dataclass(frozen=True, slots=True)
class CandidateStats:
    """The statistics of one candidate and of control."""

    units: ControlAndCandidate[int]
    """The units that entered in periods with a weight above 0."""
    metrics: Mapping[str, MetricStats]
    periods: Sequence[PeriodRow] = ()
    clean: SamplePair = ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE)  # noqa: RUF009 - immutable
    """The samples of the readout's first metric, usually the primary metric, for the units without an incident."""
    calls: RequestStats = RequestStats()
    imbalance: CovariateImbalance | None = None
    current_split: CurrentSplit | None = None
    """Only in a canary."""
    moved: ControlAndCandidate[int] = ControlAndCandidate(0, 0)  # noqa: RUF009 - immutable
    """In an A/B test: how many units of each variation have moved to the other variation."""
    return_days: SamplePair | None = None
    """In an A/B test: on how many days after its first day each unit was active."""
    without_weights: Mapping[str, SamplePair] = field(default_factory=dict)
    """The first metric and the guardrails without the weights of periods; empty if there is only one period."""
    doubted_ids: Sequence[DoubtedIds] = ()
    findings: Sequence[SevereFindings] = ()
    """The first element has all severe findings; empty if there are none."""
    outages: Sequence[tuple[datetime, datetime]] = ()
    """In an A/B test: when one of the two variations failed far more calls than usual."""
    low_values: Sequence[SevereFindings] = ()
    """The severe events that are too low for a finding, of the checks that also have milder events."""
    earlier_splits: Sequence[str] = ()
    """The flags whose variations before the release predict those of the test. The history is not used then."""
    alike_splits: Sequence[str] = ()
    """The other flags whose variations during the test go together with those of the test."""


@dataclass(frozen=True, slots=True)
class ObservedSignal:
    """A rollback signal."""

    id: str
    time: datetime
    variation: str | None
    severity: str
    summary: str
    ended: datetime | None = None
    """When the harm was over; None if it continues."""
    is_severe_issue: bool = False
    """Whether the signal reports a single unacceptable answer, rather than a rate."""
    is_acknowledged: bool = False
    holds: bool = False
    """Whether the signal is open, or awaits an acknowledgement."""
    rule: str | None = None
    subject: str | None = None
    unusual: HarmKind | None = None
    incident_id: str | None = None


@dataclass(frozen=True, slots=True)
class AcknowledgedQuestion:
    """A person's word that the stated rule is right for what a question was about, such as a large customer."""

    subjects: Sequence[str]
    detail: str
    why: str
    by: str
    at: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedChange:
    """A time in which a deploy may have changed the meaning of some metrics' events."""

    subject: str
    """What an acknowledgement confirms, such as `scale:purchase.amount`."""
    since: datetime
    until: datetime | None
    """None while it goes on."""
    answered_since: datetime
    """An earlier acknowledgement was about another change."""
    metrics: tuple[str, ...]
    variations: tuple[str, ...] = ()
    """Empty if all are affected."""
    description: str
    repair: str | None = None
    is_about_ids: bool = False


@dataclass(frozen=True, slots=True)
class StrayUnits:
    """The units that have the same number of `StrayRecords`."""

    per_unit: int
    units: ControlAndCandidate[int]
    expected_in_control: float
    """How many of the units control would have by chance, given the split of the periods in which they entered."""


@dataclass(frozen=True, slots=True)
class StrayRecords:
    """Rejected records about control's and a candidate's units that may not belong to the test, such as junk."""

    groups: Sequence[StrayUnits] = ()
    example: str = ""
    """The position of one of the records."""

    def count(self, most_per_unit: int = sys.maxsize) -> ControlAndCandidate[int]:
        """Return each variation's number of records, counting at most so many of each unit."""
        control = sum(min(group.per_unit, most_per_unit) * group.units.control for group in self.groups)
        candidate = sum(min(group.per_unit, most_per_unit) * group.units.candidate for group in self.groups)
        return ControlAndCandidate(control, candidate)


@dataclass(frozen=True, slots=True)
class UnitlessRecords:
    """Rejected records without a flag and a unit, since a candidate has run. They may be about guests."""

    event: str
    """The name of the outcomes; empty for guardrail events."""
    count: int
    example: str
    """The position of one of the records."""


@dataclass(frozen=True, slots=True)
class RecordLosses:
    """The records of the compared phase that are missing."""

    refused: Mapping[str, int] = field(default_factory=dict)
    """The number of records that were refused and not replayed, by variation."""
    expired: float = 0.0
    """The share of the phase that recorded gaps cover."""
    unaccounted: int = 0
    """Records of all flags without a fate."""
    unassigned: int = 0
    """Refused records that name no variation."""
    unexposed: Mapping[str, int] = field(default_factory=dict)
    """By variation: the units that have outcomes before any exposure. They are outside the test."""
    unitless: Sequence[UnitlessRecords] = ()
    unrelayed: int = 0
    """Records that the relay lost, or whose metric value it could not read."""
    unrelayed_exposures: int = 0
    """How many of the `unrelayed` records may be exposures."""
    unrelayed_readings: Mapping[str, int] = field(default_factory=dict)
    """For each metric: how many of the `unrelayed` records may be its readings."""
    is_lake_late: bool = False
    """Whether the lake began after the phase, when Kafka had deleted older records."""
    strays: Mapping[str, StrayRecords] = field(default_factory=dict)
    """By candidate. They are not among the `refused`, since they may be another team's."""
    strays_by_fault: Mapping[str, Sequence[StrayRecords]] = field(default_factory=dict)
    """The same records, divided by their reason, flag and wrong field."""
    equal_events: int = 0
    """Events without an ID that were taken for copies, since another has the same content and timestamp."""
    counted_equal_events: int = 0
    """Outcomes without an ID and a timestamp that equal another outcome. They all count."""
    waived: int = 0
    """Rejected records that would be missing, if a person had not waived them."""
    reasons: Sequence[str] = ()
    """The reasons of the `refused` and `unassigned` records that name the flag."""
    examples_without_flag: Sequence[str] = ()
    """For each fault of the `refused` records that do not name the flag, the position of one such record."""
    excused: Mapping[Excuse, int] = field(default_factory=dict)
    """The number of rejected records that are neither replayed nor waived, but do not matter."""


@dataclass(frozen=True, slots=True)
class EarlyTraffic:
    """A candidate's exposures before the first live state."""

    variation: str
    exposures: int
    last: datetime
    is_recent: bool
    """Whether the last exposure is from the flag's last day of traffic."""
    counted_since: datetime | None = None
    """The start of the days that the readout has read, if it has skipped earlier days."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedRelease:
    """The state of a release at a time."""

    flag_key: str
    epoch: int
    as_of: datetime
    contract: str
    """The text of the flag file."""
    file: str | None = None
    """Its path on the machine that has read it."""
    routes: Mapping[str, Route] = field(default_factory=dict)
    """The routes that were tested. After a cleanup, the flag file no longer has them."""
    untested: Sequence[str] = ()
    """The candidates that have got another route since their test ended."""
    phase: Phase = "ab"
    units: Mapping[str, int] = field(default_factory=dict)
    """How many units entered the phase, by variation; control is first."""
    per_day: Mapping[str, float] = field(default_factory=dict)
    """How many units have recently entered per day, by variation."""
    first_entry: datetime | None = None
    last_entry: datetime | None = None
    """When the first and the last unit entered."""
    data_until: datetime | None = None
    """The end of the data in their metric windows."""
    candidates: Mapping[str, CandidateStats] = field(default_factory=dict)
    """By candidate."""
    marks: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """Units with an outcome, and with each incident, by variation."""
    losses: RecordLosses = RecordLosses()
    signals: Sequence[ObservedSignal] = ()
    """The newest first."""
    acknowledged: Sequence[AcknowledgedQuestion] = ()
    data_changes: Sequence[ObservedChange] = ()
    late_severities: Sequence[str] = ()
    """The checks whose severity makes their findings, though not yet when the experiment's first calls were read."""
    high_passes: Sequence[str] = ()
    """The checks that seem to pass with high values, if the flag file does not say what makes their findings."""
    chosen_later: Sequence[str] = ()
    """Metrics that were added or redefined after the first unit entered."""
    planned_end: datetime | None = None
    """Units that enter before this time count in the final analysis; None if there is no final analysis."""
    is_superseded: bool = False
    """Whether a later experiment of the flag has begun."""
    timeline: ReleaseTimeline = ReleaseTimeline()  # noqa: RUF009 - immutable
    experiments: Sequence[ExperimentRow] = ()
    sql: str = ""
    """A query that gives the units and the metrics of each variation."""
    notes: Sequence[str] = ()
    """What a reader should know about the units that count, in sentences."""
    deleted: Sequence[str] = ()
    """Sentences about the data that retention has deleted."""
    lacks_deciding_data: bool = False
    """Whether retention has deleted compared units, or their values of the primary metric or a guardrail metric."""
    retention_warnings: Sequence[str] = ()
    """Sentences about the retention periods that are too short for this test."""
    imported: ImportFindings | None = None
    """If the test was imported from files: what the import could not determine. Such a test gets no new units."""
    traces: Sequence[TraceRow] = ()
    """Examples for the metrics that are worse."""
    gates: Sequence[GateResult] = ()
    ended: ReleaseSummary | None = None
    """The steps of an earlier experiment that had a release plan."""
    early_traffic: Sequence[EarlyTraffic] = ()
    provisional: Sequence[ProvisionalMetric] = ()
    right_now: RecentActivity | None = None
    before_rollback: RecentActivity | None = None
    rollbacks: Sequence[RollbackRecord] = ()
    protection: ProtectionStatus | None = None
    model_health: ModelHealth | None = None
    pipeline_problem: PipelineProblem | None = None
    """Set while workers are missing, stuck or far behind."""
    share_metrics: Sequence[str] = ()
    """The metrics of the kind `mean` whose values are shares."""
    plan: ObservedPlan | None = None
    refreshed_at: datetime | None = None
    """For a stored comparison: when its signals, steps, rollbacks and last hour were read again."""
    is_outdated: bool = False
    """Whether a stored comparison predates an edit, a stage or a deletion, so that it must decide nothing."""

    def failed_share(self, variation: str) -> float:
        """Return the share of a variation's units with a failed request, plus the share with a cancelled request."""
        failed_units = sum(self.marks.get(mark, {}).get(variation, 0) for mark in ("failed", "cancelled"))
        return failed_units / max(self.units[variation], 1)


def metrics_by_role(contract: Contract) -> list[Metric | RatioMetric]:
    """Return the primary metric, then the guardrail metrics, then all other metrics."""
    return sorted(contract.all_metrics, key=lambda metric: get_args(Role).index(metric.role))
