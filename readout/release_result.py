"""The part of a readout that describes a release plan. The field names are those of the JSON, and must not change."""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Literal

from msgspec import Struct

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.plan import Stage, StepKind
from contracts.releases.steps import OutageRecord, Split, Step
from contracts.releases.summaries import ReleaseSummary


class GroupTraffic(Struct, frozen=True):
    """How many units of one group have got the candidate."""

    segment: AttributeValue | None
    """An included or excluded segment; null for all other users."""
    planned: float
    """The candidate's share of the group in the step's split."""
    units: int
    candidate_units: int

    @property
    def is_above_plan(self) -> bool:
        return self.candidate_units > self.planned * self.units


class SplitTraffic(Struct, frozen=True):
    """What the exposures since a step say about its split."""

    status: Literal["shown", "too_few", "differs"]
    groups: Sequence[GroupTraffic] = ()
    since: datetime | None = None
    """For `shown`: from when the traffic has the split."""


class ProposedStep(Struct, frozen=True):
    """The step that `evidence release advance` would take."""

    kind: StepKind
    split: Split
    status: Literal["ready", "early", "blocked"]
    """An `early` step needs a reason, because the readout does not propose it. A `blocked` step cannot be taken."""
    waits_for: str = ""
    """Why the step is not ready."""
    because: str = ""
    """For a step that is ready: the readout's reason."""
    is_automatic: bool = False
    due_at: datetime | None = None
    """For `finish`: when the plan takes it, or asks for it. A person may take it earlier."""
    returns_to: int | None = None
    resumes: OutageRecord | None = None
    """`returns_to` and `resumes` are as in `Step`."""
    discards: str = ""
    """The evidence that no longer counts after the step, such as "5,528 users"."""


ProblemCode = Literal[
    "unapproved", "rollback_failing", "overdue", "stalled", "halted", "traffic", "withdrawn", "stop_missing"
]
"""See the table of problems in docs/rolling-back.md#problems."""


class ReleaseProblem(Struct, frozen=True):
    """Something about a release that needs a person."""

    code: ProblemCode
    text: str
    fix: str
    variation: str | None = None
    """For `unapproved`: the variation, unless it is the candidate."""


class ReleaseCheck(Struct, frozen=True):
    """What a responder found when it last compared a flag with its release."""

    served: Split | None = None
    """Who gets the candidate according to the flag service; None if that is unknown."""
    problems: tuple[ReleaseProblem, ...] = ()
    version: str = ""
    """The version of the flag file that was checked."""
    audiences: Mapping[str, Split] | None = None
    """Who gets each variation according to the flag service; None if that is unknown."""


class ObservedPlan(Struct, frozen=True):
    """What the lake has about a flag's release plan."""

    text: str
    """The flag file with the plan."""
    records: Sequence[Step]
    is_current: bool
    """Whether the readout was computed under this file and these steps. Workers apply a step within seconds."""
    has_responder: bool
    """Whether a responder is running that sets splits in the flag service."""
    canary_time: timedelta | None = None
    """The plan's `canaryTime`."""
    traffic: SplitTraffic | None = None
    """For the current step."""
    pending_traffic: SplitTraffic | None = None
    """For a step that is approved, which a person may have applied."""
    signalled_segments: Sequence[AttributeValue] = ()
    """The candidate's segments about which a signal is open."""
    has_test: bool = True
    expands_unproven: bool = False
    """Whether the plan has `atDeadline: expand`."""
    is_withdrawn: bool = False
    """Whether no worker has the flag file any more."""
    candidate_seen_at: datetime | None = None
    check: ReleaseCheck = ReleaseCheck()
    resumed: Sequence[str] = ()
    stopped_for: OutageRecord | None = None
    """The outage for which the candidate was rolled back, if its only harm was failures."""
    outages: Sequence[OutageRecord] = ()
    """The outages after which the attempt was resumed."""
    attempt_since: datetime | None = None
    replaced_units: int = 0
    """After a change of the candidate's route: the units of the stage that its earlier route has reached."""
    is_return: bool = False
    """Whether the candidate is a winner on its way back."""
    first_stage: Stage = "internal"


class ReleaseProgress(Struct, frozen=True, kw_only=True):
    """Where a release is on its plan."""

    version: str
    """The version of the flag file with the plan."""
    stages: Sequence[Stage]
    stage: Stage | None
    """Null before the first step. A rollback does not change it."""
    is_stopped: bool
    steps: Sequence[Step]
    split: Split
    traffic: SplitTraffic | None
    pending_traffic: SplitTraffic | None
    next: ProposedStep | None
    """Null when all users have the candidate. A step that is pending is not taken into account."""
    next_stage: ProposedStep | None
    """The same, unless the readout proposes an exclusion or a rollback."""
    harmed_segments: Sequence[AttributeValue]
    """The segments that the readout or a rollback rule would exclude, if they are values of attributes."""
    is_current: bool
    has_responder: bool
    resume: ProposedStep | None = None
    """After a rollback: the return to the stage that it has ended. That always needs a reason."""
    restart: ProposedStep | None = None
    """If `next_stage` resumes the attempt: the first stage of a new attempt, which a person may choose instead."""
    outages: Sequence[OutageRecord] = ()
    """The outages after which the attempt was resumed."""
    candidate_seen_at: datetime | None = None
    """The time of the candidate's last exposure."""
    served: Split | None = None
    """Who gets the candidate according to the flag service; null if no responder can read that."""
    problems: Sequence[ReleaseProblem] = ()
    finish: ProposedStep | None = None
    """Once all users have the candidate: the step that retires control."""
    candidate: str = "candidate"
    is_finished: bool = False
    cleanup: str | None = None
    """After `finish`: what can be removed, and what must stay."""
    deadline: datetime | None = None
    """When the running stage ends, or asks a person."""
    releases: Sequence[ReleaseSummary] = ()
    """All releases of the flag that have a step, oldest first."""
    audiences: Mapping[str, Split] | None = None
    """Each variation that the flag serves, with its share and its segments; null if no responder can read that."""
    resumed: Sequence[str] = ()
    """The variations that have too many users only because of old conversations, from before the last step."""
    win: Step | None = None
    """On a winner's way back: the step that first gave it all users."""
    compared_at: datetime | None = None
    """The time of the stored comparison; null if all records were read."""
    is_outdated: bool = False
    """Whether that comparison predates an edit, a stage or a deletion. No stage is ready then."""

    @property
    def is_stop_missing(self) -> bool:
        return any(problem.code == "stop_missing" for problem in self.problems)

    def stage_step(self, stage: StepKind) -> ProposedStep | None:
        """Return the step that would begin a stage; None if that stage cannot come next."""
        steps = (self.resume, self.next_stage, self.restart, self.finish)
        return next((step for step in steps if step and step.kind == stage), None)

    @property
    def pending(self) -> Step | None:
        """The last step, if it is approved but not applied yet."""
        return self.steps[-1] if self.steps and self.steps[-1].is_pending else None

    @property
    def stop(self) -> Step | None:
        """The rollback that is pending or in effect."""
        return next(step for step in reversed(self.steps) if step.kind == "stop") if self.is_stopped else None

    @property
    def awaiting_approval(self) -> ProposedStep | None:
        """The step that is ready and waits for a person, because the plan does not take it automatically."""
        step = self.ready or (None if self.pending else self.finish)
        return step if step and step.status == "ready" and not step.is_automatic else None

    @property
    def ready(self) -> ProposedStep | None:
        """The next step, if only its approval is missing. An exclusion or a stop need not wait for a pending stage."""
        step = self.next
        if not self.is_current or step is None or step.status != "ready":
            return None
        if self.pending is None or step.kind == "stop":
            return step
        may_replace = step.kind == "exclude" and self.pending.stage and self.pending.status == "approved"
        return step if may_replace else None
