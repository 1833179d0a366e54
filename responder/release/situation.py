"""Everything that a responder knows about a release, and how what is served compares with what is allowed.

Pure.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple

from contracts.durations import MINUTE, Duration, Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import StepLog
from contracts.releases.steps import BY_PLAN, NOBODY, Split, Step
from contracts.times import to_datetime
from operations.readout_jobs.schedule import ScheduledReadout
from readout.release_result import GroupTraffic, ProposedStep, ReleaseProgress
from readout.result import NextStep
from responder.flag_services.splits import ServiceSplit, Targeting
from responder.release.traffic import ReleaseTraffic

MAX_LAKE_LAG: Final = 30 * MINUTE
"""How old the evidence for a stage may be, without the time to compute it. It must also be newer than the approval."""

STAGE_DEADLINE: Final = 15 * MINUTE
"""How long a stage may be pending, without the time of its readout."""

RESUMPTION_WAIT: Final = 75_000_000
"""How long exposures of a reduced variation wait for a readout, which tells old conversations from new users."""


class ServiceReport(NamedTuple):
    """What the flag service says. All fields are empty if it cannot be asked, like a webhook."""

    split: ServiceSplit | None = None
    refusal: str = ""
    """Why the service or its flag cannot be used, until a person acts."""
    outage: str = ""
    """Why the service has not answered."""
    targeting: Targeting | None = None
    """The flag's rules and weights, even if they are no split of this release."""
    is_disabled: bool = False

    @property
    def served(self) -> Mapping[str, Split] | None:
        """The audience of each variation that has users now; None if that is unknown."""
        if self.targeting is None:
            return None
        return self.targeting.audiences if self.targeting.is_on else {}

    @property
    def audiences(self) -> Mapping[str, Split] | None:
        """All variations that the flag needs, on or off; None if a rule with its own split may serve further ones."""
        if self.targeting and all(rule.variation for rule in self.targeting.rules):
            return self.targeting.audiences
        return None


@dataclass(frozen=True, slots=True)
class ReleaseSituation:
    """Everything that a decision depends on."""

    flag: PlannedFlag
    now: Instant
    service: ServiceReport
    traffic: ReleaseTraffic
    readout: ScheduledReadout | None
    sets_splits: bool
    """Whether this responder may and can set a split."""
    has_open_signal: bool
    """Whether a severe signal about the candidate is open now, which may be later than the readout."""
    is_withdrawn: bool
    """Whether no worker has the flag file any more."""
    is_still_exposed: bool
    """Whether the rollback of the release's stop has failed to move the traffic."""
    stopped_at: Instant
    """When the newest stop was approved that the topic of signals has a copy of; 0 if there is none."""

    @property
    def timestamp(self) -> datetime:
        """The present time, as records store it."""
        return to_datetime(self.now)

    @property
    def awaits_rollback(self) -> bool:
        """Whether the release is stopping, and no later step is pending."""
        return self.step_log.state == "stopping" and self.step_log.pending in {None, self.step_log.stop}

    @property
    def is_stop_missing(self) -> bool:
        """Whether a restore has removed a stop from the log, and no person has decided since."""
        decisions = (step for step in self.step_log.all_steps if step.kind == "stop" or step.by != BY_PLAN)
        return self.stopped_at > max((step.approved_us for step in decisions), default=0)

    @property
    def step_log(self) -> StepLog:
        return self.flag.step_log

    @property
    def served(self) -> Split | None:
        """Who gets the candidate according to the flag service; None if that is unknown."""
        return self.service.split.served if self.service.split else None

    @property
    def service_exceeds(self) -> bool:
        """Whether the flag service gives the candidate to more users than were approved."""
        return self.served is not None and self.served.exceeds(self.flag.allowed[self.flag.candidate])

    @property
    def unapproved_audiences(self) -> dict[str, Split]:
        """The variations that the flag service gives users whom they are not allowed, with their audiences."""
        flag = self.flag
        served = self.service.served or {}
        unapproved = {name: audience for name, audience in served.items() if self._is_unapproved(name, audience)}
        if self.served:  # the release's own reading of the flag also knows the candidate's exclusions
            unapproved.pop(flag.candidate, None)
            if self.service_exceeds:
                unapproved[flag.candidate] = self.served
        return unapproved

    @property
    def unapproved_traffic(self) -> dict[str, Sequence[GroupTraffic]]:
        """The variations with far more exposures than they are allowed, apart from old conversations that resume."""
        excess = dict(self.traffic.excess)
        progress = self.readout.result.release if self.readout else None
        for name in excess.keys() & self.flag.reduced_variations:
            since = self.traffic.excess_since[name]
            is_checked = self.readout and self.readout.read_through >= since
            is_waiting = not is_checked and self.now < since + RESUMPTION_WAIT
            if is_waiting or (progress and name in progress.resumed):
                del excess[name]
        return excess

    @property
    def has_excess(self) -> bool:
        """Whether either witness shows more of the candidate than was approved."""
        return self.service_exceeds or self.flag.candidate in self.unapproved_traffic

    @property
    def progress(self) -> ReleaseProgress | None:
        """The readout's view of the release, if it is about the same flag file and the same steps."""
        progress = self.readout.result.release if self.readout else None
        if progress and progress.version == self.flag.file.version and self.step_log.has_same_outcomes(progress.steps):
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
        if progress.ready:
            return progress.ready

        finish = progress.finish
        is_due = finish and finish.status == "ready" and finish.due_at and finish.due_at <= self.timestamp
        return finish if is_due and not progress.pending else None

    @property
    def is_past_deadline(self) -> bool:
        """Whether the running stage should have been decided by now."""
        deadline = self.flag.stage_deadline
        return deadline is not None and deadline <= self.timestamp

    @property
    def max_pending_time(self) -> Duration:
        """How long a stage may be pending. It may wait for a running comparison, and then for its own."""
        return STAGE_DEADLINE + 2 * (self.readout.duration if self.readout else 0)

    def progress_through(self, step: Step) -> ReleaseProgress | None:
        """Return the release's progress, if its readout is recent and has all records up to a step's approval."""
        progress = self.progress
        is_up_to_date = self.readout and self.readout.covers(step.approved_us, self.now - MAX_LAKE_LAG)
        return progress if is_up_to_date and progress and progress.is_current and not progress.is_outdated else None

    def describe_takeover(self, next_split: Split | None) -> str | None:
        """Say how a person has changed the split since the release set it; None if nobody has, or if that is unknown.

        An interrupted attempt to set `next_split` is no such change.
        """
        service = self.service.split
        if service is None:
            return None

        step_log = self.step_log
        is_exclusion = step_log.pending and step_log.pending.kind == "exclude"
        before = step_log.allowed if is_exclusion else step_log.split  # an exclusion outlasts a new experiment key
        after = next_split or before
        if before.serves_candidate:
            applied_so_far = before.without({*after.excluded} & {*service.split.excluded})
            if service.serves(applied_so_far) or service.serves(after):
                return None
            return f"the flag should serve the candidate to {before}, but {service}"

        # A rollback that had to turn the flag off has left the candidate in its split.
        is_off_by_rollback = step_log.is_stopped and service.split.serves_candidate
        if not service.targeting.is_on and any(step.stage for step in step_log.taken) and not is_off_by_rollback:
            return "the flag is off, and a step would turn it on for all users"
        if service.served.share in {0, after.share} and {*service.split.included} <= {*after.included}:
            return None
        return f"the release has given the candidate to nobody, but the flag's targeting gives it to {service.split}"

    def _is_unapproved(self, variation: str, audience: Split) -> bool:
        """Return whether a variation has too large a share, or a rule gives it to users who are not exempt.

        A rule may keep a customer on a former control, and give anything to users whom the flag file excludes.
        """
        flag = self.flag
        allowed = flag.allowed.get(variation, NOBODY)
        if audience.share > allowed.share:
            return True

        is_pinned = variation in self.step_log.controls & flag.former_variations
        if allowed.serves_candidate or is_pinned:
            return False

        # A variation that the flag file lacks may only switch the feature off. Then it has no exposures.
        has_segment = variation in flag.file.variations and not {*audience.included} <= {*flag.exclusions}
        return has_segment or variation in self.traffic.seen
