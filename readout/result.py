"""The result of a readout, which the terminal, the page and the JSON all show.

The field names are those of the JSON. Fields may be added, but never renamed or removed.
"""

from collections.abc import Mapping, Sequence
from datetime import date as Date  # noqa: N812 - a field named `date` would hide it
from datetime import datetime
from typing import Final, Literal

from msgspec import Struct, field

from contracts.flag_files.exclusions import Exclusion
from contracts.flag_files.fields import Goal, State
from contracts.flags import Role, Route
from contracts.metrics.margins import Margin
from contracts.releases.summaries import ReleaseSummary
from readout.live_result import ModelHealth, ProtectionStatus, ProvisionalMetric, RecentActivity
from readout.release_result import ReleaseProgress
from signals.responses import RollbackRecord
from signals.signal import HarmKind
from sinks.imports import ImportFindings
from sinks.pipeline_health import PipelineProblem

Verdict = Literal["better", "as_good", "worse", "open", "too_few", "unfit"]
"""`as_good` means within the margin. `unfit` means that missing values prevent a comparison, and so a win."""

GOOD_VERDICTS: Final[Sequence[Verdict]] = ("better", "as_good")

Grade = Literal["clean", "contaminated", "blocked"]
Proposal = Literal["expand", "continue", "pause", "roll_back"]

NextStep = Literal[
    "remove_route",
    "keep_control",
    "resume",
    "make_default",
    "expand",
    "start_test",
    "start_canary",
    "start_internal",
    "continue",
    "exclude_segment",
    "pause",
    "roll_back",
]
"""In ascending order of urgency. With several candidates, the most urgent step gives the headline."""

STOP_STEPS: Final[Sequence[NextStep]] = ("exclude_segment", "pause", "roll_back")

GateStatus = Literal["passed", "worse", "open", "outdated"]
"""A result is `outdated` once a route, a score or a margin has changed."""

ProofName = Literal["assignment", "execution", "evidence", "control"]
"""The names in the JSON for what users see as traffic split, model calls, data quality and safety."""
ProofStatus = Literal["shown", "not_shown", "broken"]
"""In order from best to worst."""

ReasonCode = Literal[
    # Traffic split
    "split",
    "balance",
    # Model calls
    "route",
    "failures",
    "answers",
    "dilution",
    # Data quality
    "accounted",
    "refused",
    "gap",
    "coverage",
    "dominant",
    "ids",
    "import",
    "ambiguous",
    # Safety
    "rollback_rule",
    "findings",
    "threshold",
    "provisional",
    "segment",
    "recent",
    "later_visits",
    "faded",
    "returns",
    # Other reasons for a step, or for waiting
    "no_primary_metric",
    "minimum_units",
    "minimum_days",
    "canary",
    "interrupted",
    "ended",
    "open_guardrail",
    "undecided",
    "unproven",
    "still_runs",
    "lead",
    "runner_up",
    "deleted",
    "outdated",
    Verdict,
]
"""The reason code of a next step."""


class SignalRow(Struct, frozen=True):
    """A rollback signal."""

    id: str
    time: datetime
    variation: str | None
    severity: str
    summary: str
    holds_release: bool = field(name="recent")
    """Whether the signal is open or awaits an acknowledgement, and so keeps its variation from being expanded."""
    ended: datetime | None = None
    """When the harm was over; null if it continues."""
    rule: str | None = None
    subject: str | None = None
    """What the rule watches: a metric, `the fallback rate` or `the failure rate`; null for other rules."""
    unusual: HarmKind | None = None
    """The kind of harm, if a route was compared with its own past."""
    incident_id: str | None = None


class StateRow(Struct, frozen=True):
    """A state of the experiment."""

    state: State
    from_: datetime = field(name="from")
    current: bool
    past: bool


class VariationRow(Struct, frozen=True):
    """A variation that takes part in the experiment."""

    name: str
    runs: str
    """Its model, and the other parts of its route in which the variations differ."""
    planned_share: float | None
    """Null if the flag file has no allocation."""


class DecisionDetails(Struct, frozen=True):
    """Who decides, until when, and how to stop."""

    owner: str | None
    date: Date | None
    stop: str | None
    scoped: str | None = None
    """The flag file's instructions for rolling back a single segment."""
    file: str | None = None
    """The path of the flag file, as a worker or an import has read it."""


class ReasonRow(Struct, frozen=True):
    """Why something is proposed for a variation."""

    variation: str
    rule: ReasonCode
    metric: str | None
    text: str | None = None
    """The reason as a sentence; null for the verdict of a metric, whose row has the figures."""
    question: str | None = None
    """The ID of the open question with which the text ends."""


class QuestionRow(Struct, frozen=True, kw_only=True):
    """A question about the data whose answer can change a next step."""

    id: str
    text: str
    detail: str
    """What the data shows that allows two readings."""
    results: Sequence[str]
    """What the second reading shows."""
    answers: tuple[str, str]
    """What to do if so, and if not."""
    variations: Sequence[str]
    subjects: Sequence[str]
    """Hashes of what `evidence signals ack` would confirm; empty if that command is no answer."""

    @property
    def findings(self) -> list[str]:
        """The sentences that lead to the question."""
        return [*filter(None, [self.detail, *self.results])]

    def __str__(self) -> str:
        return "{} If so, {}. If not, {}.".format(self.text, *self.answers)


class ProofRow(Struct, frozen=True):
    """One of the four things that an experiment must prove before a candidate is expanded."""

    name: ProofName
    variation: str
    status: ProofStatus
    text: str
    """The figure that supports the proof, or a description of the problem."""
    blocks: bool = False
    """Whether the proof has an objection. A proof that merely had nothing to compare holds no release back."""


class PeriodRow(Struct, frozen=True, kw_only=True):
    """A time of constant split between control and a candidate."""

    variation: str
    from_: datetime = field(name="from")
    until: datetime
    control_units: int
    units: int
    weight: float
    """The period's share of the comparison; 0 if either variation was switched off."""
    is_declared: bool | None
    """Whether the split is as the flag file declares; null if that is unchecked."""


class DayRow(Struct, frozen=True):
    """One time step of the release's timeline, usually a day."""

    at: datetime
    calls: Mapping[str, int]
    """By variation."""
    means: Mapping[str, Mapping[str, float]]
    """By metric and variation: the value of the units that were first exposed in this step."""
    incidents: Mapping[str, Mapping[str, float]] = {}
    """Like `means`, for `the fallback rate` and `the failure rate`."""
    provisional: Mapping[str, Mapping[str, float]] = {}
    """Like `means`, but with provisional values, for the newest steps that have no `means` yet."""


class TimelineMilestone(Struct, frozen=True):
    """A release step, an edit of the flag file, an edit that corrects the past, or a provider's new model version."""

    at: datetime
    kind: Literal["step", "edit", "correction", "model"]
    text: str


class ReleaseTimeline(Struct, frozen=True):
    """The course of a release."""

    step: float = 86_400
    """Seconds from one row to the next: a day, unless the release is very short or very long."""
    days: Sequence[DayRow] = ()
    milestones: Sequence[TimelineMilestone] = ()


class ExperimentRow(Struct, frozen=True, kw_only=True):
    """An experiment of the flag, with the times of its first and last exposure."""

    key: str
    from_: datetime | None = field(name="from")
    until: datetime | None


class EffectRow(Struct, frozen=True, kw_only=True):
    """A metric of one variation against control."""

    name: str
    role: Role
    kind: str
    quantile: float | None
    goal: Goal
    variation: str
    control_value: float | None
    effect: float | None
    low: float | None
    high: float | None
    relative: float | None
    relative_low: float | None
    relative_high: float | None
    verdict: Verdict
    measured_in: str | None = None
    """The unit of measurement, such as `ms` or `USD`; null if that is unknown."""
    is_share: bool = False
    """Whether a mean is shown as a percentage, because its values are shares."""


class MarginRow(EffectRow, frozen=True, kw_only=True):
    """An effect with its margin and its unit counts: a row of the readout's table."""

    value: float | None
    margin: str
    """The non-inferiority margin, as it is written in a flag file."""
    control_units: int
    """Units of control whose metric window has ended."""
    units: int
    """Units of the variation whose metric window has ended."""
    control_known: float
    """Share of these units that have a value."""
    known: float

    @property
    def allowed(self) -> Margin:
        """The margin as a number; 0 if control's value is 0 and the flag file names no margin."""
        is_relative = self.margin.endswith("%")
        return Margin(float(self.margin.rstrip("%")) / (100 if is_relative else 1), is_relative)


class MetricRow(MarginRow, frozen=True, kw_only=True):
    """A metric of all units, with the further details that a decision needs."""

    margin_is_default: bool
    could_lose: float | None
    """How much worse the metric could still be. It is relative to control or absolute, like the margin."""
    window: float
    """Seconds from a unit's first exposure until its value is known."""
    unit: str | None
    """The attribute that names the unit, such as `customer_id`; null for the assigned unit."""
    chosen_later: bool
    """Whether the metric was added or redefined after the first unit had come."""
    stopped_at: datetime | None
    """Since when no unit has had a value, although all variations had values before."""
    ready_at: datetime | None
    """When an open metric should get its verdict, at the current traffic and assuming no true difference."""
    problem: str | None
    """Why the metric's source gives no usable value."""
    contrast: float
    """The share of the candidate's calls that ran its route, minus that share of control's calls."""
    uncovered_units: int
    """Units that are left out because the metric's source delivered nothing for their time."""
    is_provisional: bool
    """Whether values count before their windows have ended, as they do before the test."""
    is_final: bool
    """Whether these are the figures of the final analysis at the planned end of the test."""
    cause: str = "interval"
    """The cause of the verdict: `interval`, or an overruling cause such as `shortfall`, `too_few` or `dominant`."""
    second_reading: str | None = None
    """The reading of the data under which a better verdict does not hold, such as `without the outages`."""
    units_needed: int | None = None
    """For an open metric: the units of both variations with which it should get its verdict."""
    days_needed: int | None = None
    """The days until then, at the current traffic."""
    max_window: float | None = None
    """For a metric with a `minimumWindow`: the seconds after a unit's first exposure in which later visits count."""
    remedy: str | None = None
    """For an open metric of an A/B test: suggestions for reducing the number of units that it needs."""
    quantile_of: str | None = None
    """What the values of a quantile are, such as "users' means"; null for single events."""
    confidence: float | None = None
    """The two-sided confidence level at which a difference is significant."""
    margin_confidence: float | None = None
    """For a guardrail: the one-sided confidence level of the harmful end of its interval."""
    missing_data_bias: float | None = None
    """By how much missing values could flatter the candidate, in the metric's unit; null if there is no limit."""
    cuped_width: float | None = None
    """The interval's width as a share of the plain interval's; null if CUPED does not adjust the change."""
    elapsed: float | None = None
    """For a sum with a `minimumWindow`: the share of its window that has passed for the average unit."""
    cap: float | None = None
    """The highest value of a unit."""
    control_capped_units: int | None = None
    capped_units: int | None = None
    """The units of the variation that are above the cap."""
    uncapped_effect: float | None = None
    uncapped_relative: float | None = None
    """The change without any cap, like `effect` and `relative`."""

    @property
    def counts_later_visits(self) -> bool:
        """Whether the metric has a `minimumWindow`, after which a unit's value may still change."""
        return bool(self.max_window)


class SegmentRow(EffectRow, frozen=True, kw_only=True):
    """The metric `name` in one segment. `attribute` and `value` identify the segment."""

    attribute: str
    value: str
    treatment_value: float | None
    total_units: int = 0
    """The segment's units in both variations."""
    quantile_of: str | None = None


HiddenHarmKind = Literal["segment", "recent", "later_visits", "threshold", "far_worse"]


class HarmRow(Struct, frozen=True, kw_only=True):
    """Harm that verdicts may hide: in a part of the traffic, beyond a threshold, or in provisional values."""

    kind: HiddenHarmKind
    variation: str
    metric: str
    attribute: str | None = None
    value: str
    """A segment's attribute value, a time span such as `last 3 days`, a rule's name, or the provisional value."""
    text: str
    exclusion: Exclusion | None = None
    """For a segment: what leaves its units out of the test."""


class ExclusionAdvice(Struct, frozen=True):
    """How to take the step `exclude_segment`."""

    segments: Sequence[Exclusion]
    """The harmed segments: names in the `segments` of exposures, or attributes with a value."""
    line: str
    """The line for `flag.assignment`, with the exclusions that the flag file already has."""


class TraceRow(Struct, frozen=True):
    """An example trace for a metric that is worse, from one of the units with the worst values."""

    metric: str
    variation: str
    """Control, or a candidate that is worse."""
    trace_id: str
    value: float | None
    """The unit's value; null for a ratio."""


class TrendPoint(Struct, frozen=True):
    """The cumulative effect on a metric, for all units that had entered by the time `at`."""

    at: datetime
    units: int
    effect: float
    low: float
    high: float


class EffectTrend(Struct, frozen=True):
    """How the effect on a metric has developed."""

    name: str
    variation: str
    points: Sequence[TrendPoint]


TimeBasis = Literal["calendar", "since_entry", "cumulative"]

SpanKind = Literal["day", "week", "first", "latest", "all"]
"""The `first` and `latest` days show whether an effect has changed. A cumulative result has `all` days."""


class TimePoint(Struct, frozen=True, kw_only=True):
    """The effect on a metric in a span of time."""

    basis: TimeBasis
    span: SpanKind
    from_time: datetime | None = None
    until_time: datetime | None = None
    from_day: int | None = None
    until_day: int | None = None
    """Whole days since each unit's entry. A span includes its start, but not its end."""
    control_units: int
    units: int
    control_value: float | None
    value: float | None
    effect: float
    low: float
    high: float
    relative: float | None
    relative_low: float | None
    relative_high: float | None


class EffectChange(Struct, frozen=True):
    """Two spans whose effects clearly differ."""

    first: TimePoint
    latest: TimePoint
    text: str


class EffectOverTime(Struct, frozen=True, kw_only=True):
    """The effect on a deciding metric by calendar time, by time since entry, and cumulatively."""

    name: str
    variation: str
    is_total: bool
    """Whether units without events count as 0. Only relative effects can then be compared between spans."""
    points: Sequence[TimePoint]
    change: EffectChange | None
    is_checked: bool = False
    """Whether two spans had enough values to show a change."""
    text: str = ""
    """Says that the effect has changed, is steady, or was not checked."""


class CheckRow(Struct, frozen=True):
    """One row of the table of checks, such as the fallback rate of each variation."""

    name: str
    ok: bool
    by_variation: Mapping[str, int]
    rates: Mapping[str, float]


class UnitDeficit(Struct, frozen=True):
    """A variation that has fewer units than the flag file's `minimumUnits`."""

    variation: str
    units: int
    minimum: int
    ready_at: datetime | None


class TestedRoutes(Struct, frozen=True):
    """The variations' routes, and the parts in which they differ."""

    kind: str
    differing: Sequence[str]
    variations: Mapping[str, Route]


class ScoreRow(MarginRow, frozen=True, kw_only=True):
    """A score of the offline gate; its units are the cases."""

    incomplete_cases: int
    """The cases with an error, or without a result for one variation."""
    cases_needed: int | None
    """For an open score: about how many cases would settle it; null if more cases are unlikely to pass."""
    margin_shown: str | None = None
    """The smallest margin with which these cases pass; null if they show a gain, or if no margin would pass."""


class GateInput(Struct, frozen=True):
    """The rows of one variation that the offline gate has used."""

    cases: int
    rows: int
    errors: int
    """The number of rows that report an error. Any scores in these rows are still used."""
    unscored: int
    """Rows that lack a score."""


class CaseRow(Struct, frozen=True):
    """A case that got worse; a value is null after an error."""

    name: str
    """The name of the score."""
    case: str
    control_value: float | None
    value: float | None


class GateResult(Struct, frozen=True):
    """How a candidate did in the offline gate."""

    flag_key: str
    variation: str
    control: str
    status: GateStatus
    at: datetime
    routes: Mapping[str, Mapping[str, str]]
    """The routes of both variations. The result holds only for these routes."""
    scores: Sequence[ScoreRow]
    worst_cases: Sequence[CaseRow] = ()
    inputs: Mapping[str, GateInput] = {}
    """By variation."""

    @property
    def cases(self) -> int:
        return self.scores[0].units


class BaseReadout(Struct, frozen=True, kw_only=True):
    """The readout of a flag that has nothing to compare yet; `missing` says why."""

    flag_key: str
    experiment_key: str | None
    epoch: int
    as_of: datetime
    units: Mapping[str, int]
    unit: str | None
    signals: Sequence[SignalRow]
    states: Sequence[StateRow] = field(name="ladder")
    decision: DecisionDetails
    why_no_comparison: str | None = field(name="missing")
    proposal: Proposal | None
    proposals: Mapping[str, Proposal | None]
    state: State | None
    """The current state; `ab` for a flag without states."""
    question: str
    """The question that the readout answers in this state."""
    next_step: NextStep | None
    next_steps: Mapping[str, NextStep | None]
    notes: Sequence[str]
    timeline: ReleaseTimeline
    experiments: Sequence[ExperimentRow]
    imported: ImportFindings | None = None
    """For a test that was imported from files: what the import could not determine."""
    gates: Sequence[GateResult] = ()
    provisional: Sequence[ProvisionalMetric] = ()
    right_now: RecentActivity | None = None
    before_rollback: RecentActivity | None = None
    """The hour before the newest rollback that is still in effect."""
    rollbacks: Sequence[RollbackRecord] = ()
    """The responder's newest rollback of each variation that has not been restarted since."""
    protection: ProtectionStatus | None = None
    model_health: ModelHealth | None = None
    pipeline_problem: PipelineProblem | None = None
    """Set while the flag is not guarded."""
    variations: Sequence[VariationRow] = ()
    helper_metrics: Sequence[str] = ()
    """The metrics that only repeat a deciding metric for a rollback rule, with another window or aggregate."""
    release: ReleaseProgress | None = None
    """Null unless the flag file has a release plan."""
    ended: ReleaseSummary | None = None
    """The result of a release plan that is finished, or that a later release has followed."""
    refreshed_at: datetime | None = None
    """If a stored comparison from `as_of` was used: when signals, steps, rollbacks and the last hour were read."""
    is_outdated: bool = False
    """Whether that comparison predates an edit, a stage or a deletion. It then proposes no step."""
    questions: Sequence[QuestionRow] = ()

    @property
    def now(self) -> datetime:
        """The time of all parts but the comparison."""
        return self.refreshed_at or self.as_of

    @property
    def has_several_candidates(self) -> bool:
        return len(self.next_steps) > 1

    @property
    def silence(self) -> PipelineProblem | None:
        """The problem that the exposures of a served variation have stopped."""
        problem = self.pipeline_problem
        return problem if problem and problem.link == "service" else None


class FullReadout(BaseReadout, frozen=True, kw_only=True):
    """The readout of a flag whose variations are compared."""

    reasons: Sequence[ReasonRow]
    from_: datetime = field(name="from")
    until: datetime
    control: str
    grade: Grade
    needed: UnitDeficit | None
    runs_until: datetime | None
    """When the test reaches `minimumDays`; None if it already has."""
    metrics: Sequence[MetricRow]
    trend: Sequence[EffectTrend]
    segments: Sequence[SegmentRow]
    """The rows of `segments_by_metric` for the first metric."""
    checks: Sequence[CheckRow]
    clean: Sequence[MetricRow]
    routes: TestedRoutes
    contract_version: str
    tuned_to: int
    sql: str
    deleted: Sequence[str]
    """Sentences about the data that retention has deleted."""
    compared_state: State
    """The state whose units are compared."""
    proofs: Sequence[ProofRow]
    harms: Sequence[HarmRow]
    periods: Sequence[PeriodRow]
    traces: Sequence[TraceRow] = ()
    exclude: ExclusionAdvice | None = None
    """Null unless a candidate's next step is `exclude_segment`."""
    segments_by_metric: Sequence[SegmentRow] = ()
    """The first metric and every other deciding metric in each segment, in the order of `metrics`."""
    data_until: datetime | None = None
    """The end of the data in the units' metric windows."""
    values_per: Mapping[str, str] = {}
    """By metric: what its value is per, such as `sum per user`."""
    unweighted: Sequence[MetricRow] = ()
    """If the split has changed: the first metric and the guardrails as plain averages, as in a spreadsheet."""
    over_time: Sequence[EffectOverTime] = ()


def looks_better(row: EffectRow) -> bool:
    """Return whether the whole interval of an effect is better than 0, whatever its verdict."""
    if row.low is None or row.high is None:
        return False
    return row.low > 0 if row.goal == "increase" else row.high < 0


def shown_difference(row: EffectRow) -> Literal["better", "worse"] | None:
    """Return on which side of 0 the whole interval of an effect is. A verdict also depends on the margin."""
    if row.low is None or row.high is None or row.low <= 0 <= row.high or row.verdict in {"too_few", "unfit"}:
        return None
    return "better" if looks_better(row) else "worse"
