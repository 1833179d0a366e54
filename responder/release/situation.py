"""Everything that a responder knows about a release, and how what is served compares with what is allowed. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from contracts.planned_flags import PlannedFlag
from contracts.release_history import ReleaseHistory
from contracts.release_steps import Split, Step
from contracts.times import to_microseconds
from operations.readouts.schedule import ScheduledReadout
from readout.release_result import GroupTraffic, ProposedStep, ReleaseProgress
from readout.result import NextStep
from responder.flag_services.splits import ServiceSplit
from responder.traffic.rollbacks import RollbackVerdict

MAX_LAKE_LAG: Final = timedelta(minutes=30)
"""How old the evidence for a stage may be. It must also be newer than the approval."""


class ServiceReport(NamedTuple):
    """What the flag service says. All fields are empty if it cannot be asked, like a webhook."""

    split: ServiceSplit | None = None
    refusal: str = ""
    """Why the service or its flag cannot be used, until a person acts."""
    outage: str = ""
    """Why the service has not answered."""


class TrafficReport(NamedTuple):
    """What the latest exposures say."""

    excess: Sequence[GroupTraffic] = ()
    """The groups of users in which the candidate has far more than its allowed share."""
    stop_verdict: RollbackVerdict | None = None
    """Whether a stop that is not verified has worked; None if it is too early to tell."""
    failing: Sequence[str] = ()
    """The variations that mostly fail since a recent stop has sent users to them."""
    outlasts_stop: bool = False
    """Whether requests of the candidate still begin, well after that stop."""


class RollbackAttempt(NamedTuple):
    """The result of a request to take the candidate away."""

    change: str = ""
    """What was done to the flag; empty if the request has failed."""
    problem: str = ""
    needs_person: bool = False


@dataclass(frozen=True, slots=True)
class ReleaseSituation:
    """Everything that a decision depends on."""

    flag: PlannedFlag
    now: datetime
    service: ServiceReport
    traffic: TrafficReport
    readout: ScheduledReadout | None
    rolls_back: bool
    """Whether this responder may change the flag."""
    sets_splits: bool
    """Whether it also can set a split."""
    has_open_signal: bool
    """Whether a severe signal about the candidate is open now, which may be later than the readout."""
    is_withdrawn: bool
    """Whether no worker has the flag file any more."""
    rollback: RollbackAttempt | None = None
    """The attempt that this responder has just made."""

    @property
    def history(self) -> ReleaseHistory:
        return self.flag.history

    @property
    def served(self) -> Split | None:
        """Who gets the candidate according to the flag service; None if that is unknown."""
        return self.service.split.served if self.service.split else None

    @property
    def service_exceeds(self) -> bool:
        """Whether the flag service gives the candidate to more users than were approved."""
        return self.served is not None and self.served.exceeds(self.history.allowed)

    @property
    def has_excess(self) -> bool:
        """Whether either witness shows more of the candidate than was approved."""
        return self.service_exceeds or bool(self.traffic.excess)

    @property
    def progress(self) -> ReleaseProgress | None:
        """The readout's view of the release, if it is about the same flag file and the same steps."""
        progress = self.readout.result.release if self.readout else None
        if progress and progress.version == self.flag.file.version and self.history.has_same_outcomes(progress.steps):
            return progress
        return None

    @property
    def recommendation(self) -> NextStep | None:
        """The next step of that readout."""
        return self.readout.result.next_step if self.readout and self.progress else None

    @property
    def ready_step(self) -> ProposedStep | None:
        """The step that lacks only its approval."""
        progress = self.progress
        if progress is None:
            return None
        finish = progress.finish
        is_due = finish and finish.status == "ready" and finish.due_at and finish.due_at <= self.now
        return progress.ready or (finish if is_due and not progress.pending else None)

    def progress_through(self, step: Step) -> ReleaseProgress | None:
        """Return the release's progress, if its readout is recent and has all records up to a step's approval."""
        progress = self.progress
        is_up_to_date = self.readout and self.readout.read_through >= evidence_needed_through(step, self.now)
        return progress if is_up_to_date and progress and progress.is_current else None

    def describe_takeover(self, next_split: Split | None) -> str | None:
        """Say how a person has changed the split since the release set it; None if nobody has, or if that is unknown.

        An interrupted attempt to set `next_split` is no such change.
        """
        service = self.service.split
        if service is None:
            return None
        history = self.history
        is_exclusion = history.pending and history.pending.kind == "exclude"
        before = history.allowed if is_exclusion else history.split  # an exclusion outlasts a new experiment key
        after = next_split or before
        if before.serves_candidate:
            applied_so_far = before.without({*after.excluded} & {*service.split.excluded})
            return (
                None
                if service.serves(applied_so_far) or service.serves(after)
                else f"the flag should serve the candidate to {before}, but {service}"
            )

        if service.served.share in {0, after.share} and {*service.split.included} <= {*after.included}:
            return None
        return f"the release has given the candidate to nobody, but the flag's targeting gives it to {service.split}"


def evidence_needed_through(step: Step, now: datetime) -> int:
    """Return the time, in µs, up to which a readout must include all records before a stage may be applied."""
    return to_microseconds(max(step.approved_at, now - MAX_LAKE_LAG))
