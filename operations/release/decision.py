"""Decides what a responder does next about a release. Pure.

1. Only a responder changes flags; commands record approvals.
2. Approval is the last gate: the readout must still agree when the step is applied, from a lake that is up to date.
3. The intent is recorded before the change. After a crash, the step is finished if the service has the new split,
   tried again if it has the old one, and refused otherwise.
4. Any other split means that a person has taken over. It is never overwritten.
5. After a rollback, no step is taken without a new approval.
6. A step is verified by traffic, and the next stage waits for that.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from contracts.planned_flags import PlannedFlag
from contracts.release_steps import BY_PLAN, WRITE_TIME, Split, Step
from operations.flag_services.splits import ServiceSplit
from operations.release.approvals import new_step, verify_by_traffic
from readout.release_result import ReleaseProgress
from readout.result import STOP_STEPS, NextStep

MAX_LAKE_LAG: Final = timedelta(minutes=30)
"""How old the evidence for a step may be. It must also be newer than the approval."""

_RULE_HAS_FIRED: Final = "A rollback rule has fired."


@dataclass(frozen=True, slots=True)
class ReleaseReadout:
    """The parts of a readout that a release follows."""

    progress: ReleaseProgress
    next_step: NextStep | None
    read_through: datetime | None
    """The lake had all records that were published before this time; None if that is unknown."""


@dataclass(frozen=True, slots=True)
class ReleaseSituation:
    """Everything that a decision depends on."""

    flag: PlannedFlag
    now: datetime
    readout: ReleaseReadout | None = None
    """The newest readout. It is ignored if it was computed before the last step or edit."""
    sets_splits: bool = False
    """Whether this responder may and can change the split."""
    service_split: ServiceSplit | None = None
    """The split that the flag service has now; None if the service cannot be read."""
    refusal: str | None = None
    """Why the service or its flag cannot be used."""
    has_open_signal: bool = False
    """Whether a severe signal about the candidate is open now, which may be later than the readout."""

    @property
    def progress(self) -> ReleaseProgress | None:
        """The readout's view of the release, if it is about the same flag file and the same steps."""
        if self.readout is None or self.readout.progress.version != self.flag.file.version:
            return None
        return self.readout.progress if self.flag.history.has_same_outcomes(self.readout.progress.steps) else None


def decide(situation: ReleaseSituation) -> Step | None:
    """Return the next record for the release's log; None if there is nothing to do.

    In this order, it continues a pending step, repeats a rollback that a step may have undone, verifies the last step
    by its traffic, or approves an automatic step. After adding a record that is `applying`, the caller changes the
    flag.
    """
    flag = situation.flag
    history = flag.history
    progress = situation.progress
    if history.pending:
        return _continue_pending_step(situation, history.pending)
    if _may_have_undone_rollback(situation):
        why = "A step was being applied during the rollback, and may have served the candidate again"
        return new_step(flag, "stop", history.split, situation.now, by="the responder", why=why)
    if progress is None:
        return None
    return verify_by_traffic(history, progress, situation.now) or _approve_automatically(situation, progress)


def describe_takeover(flag: PlannedFlag, service: ServiceSplit, step: Step | None = None) -> str | None:
    """Describe how a person has changed the flag since the release last set it; None if nobody has.

    Exclusions that `step` adds are no such change, because an interrupted attempt may have applied some of them.
    """
    history = flag.history
    before = history.split
    after = step.split if step else before
    actual = service.split
    if not before.serves_candidate:
        first_split = step.split if step else flag.split_of(flag.plan.stages[0])
        return _obstacle_to_start(flag, service, first_split)

    has_expected_exclusions = {*before.excluded} <= {*actual.excluded} <= {*after.excluded}
    is_otherwise_unchanged = service.serves(Split.of(before.share, before.included, actual.excluded))
    if not (has_expected_exclusions and is_otherwise_unchanged):
        return f"the release serves the candidate to {before}, but {service}"
    # With --why, a person accepts changes to the other rules. A step keeps these rules, so it overwrites nothing.
    is_accepted = step is not None and step.why is not None
    have_other_rules_changed = history.current and history.current.other_rules not in {None, service.other_rules}
    if have_other_rules_changed and not is_accepted:
        return "somebody has changed the flag's other targeting rules; to go on with them, approve a step with --why"
    return None


def _obstacle_to_start(flag: PlannedFlag, service: ServiceSplit, first_split: Split) -> str | None:
    """Say why the first step would overwrite a person's choice.

    An exclusion of the internal users is no such choice, since a rollback leaves it behind.
    """
    actual = service.split
    has_other_share = service.targeting.is_on and actual.share not in {0, first_split.share}
    includes_other_users = not {*actual.included} <= {*first_split.included}
    if has_other_share or includes_other_users:
        return f"the release has given the candidate to nobody, but the flag's targeting gives it to {actual}"
    if unknown_exclusions := [
        segment for segment in actual.excluded if segment not in {*first_split.excluded, *flag.plan.internal_users}
    ]:
        return f"the flag excludes {unknown_exclusions[0]}, which is not among the flag file's exclusions"
    return None


def _approve_automatically(situation: ReleaseSituation, progress: ReleaseProgress) -> Step | None:
    """Return the approval of the ready step, if the plan makes it automatic; otherwise None.

    While a severe signal is open, only an exclusion or a stop is approved.
    """
    step = progress.ready
    if step is None or not step.is_automatic or (situation.has_open_signal and step.kind not in {"exclude", "stop"}):
        return None
    return new_step(
        situation.flag, step.kind, step.split, situation.now, by=BY_PLAN, readout=_recommended_step(situation)
    )


def _continue_pending_step(situation: ReleaseSituation, step: Step) -> Step | None:
    """Return the next record of a pending step: verified, applying, applied, refused or dropped. None means wait.

    A stop is not applied here, but in the responder's own loop.
    """
    now = situation.now
    progress = situation.progress
    # If the flag service cannot be read, only the traffic can show that a person has applied the step.
    if situation.service_split is None and progress:
        verified = verify_by_traffic(situation.flag.history, progress, now)
        if verified:
            return verified
    if step.kind == "stop":
        return None
    if situation.sets_splits:
        return _compare_with_service(situation, step)
    # This responder cannot apply the step. It waits for another responder or a person, unless harm has appeared.
    is_cancelled_by_signal = situation.has_open_signal and step.status == "approved" and step.kind != "exclude"
    return step.settled("dropped", now, _RULE_HAS_FIRED) if is_cancelled_by_signal else None


def _compare_with_service(situation: ReleaseSituation, step: Step) -> Step | None:
    """Return the next record of a pending step, given the split in the flag service. None means wait.

    The step is `applied` if the service already has its split, `refused` if the flag is unusable or a person has taken
    over, `dropped` if its approval no longer holds, and `applying` once an up-to-date readout agrees.
    """
    now = situation.now
    service = situation.service_split
    if service and service.serves(step.split):
        return applied_record(step, service, now)
    if step.begun_at and now < step.begun_at + WRITE_TIME:
        return None  # another responder may be writing
    if situation.refusal:
        return refused_record(step, situation.refusal, now)
    if service and (problem := describe_takeover(situation.flag, service, step)):
        return refused_record(step, f"a person has taken over: {problem}", now)

    # An exclusion only takes the candidate away, so it waits for nothing.
    if step.kind != "exclude" and (objection := _objection(situation, step)):
        return step.settled("dropped", now, objection)
    is_ready = step.kind == "exclude" or _up_to_date_progress(situation, step)
    return replace(step, status="applying", begun_at=now) if is_ready else None


def _objection(situation: ReleaseSituation, step: Step) -> str | None:
    """Return why an approved stage must be dropped; None if there is no reason, or no up-to-date readout yet."""
    if step.version != situation.flag.file.version:
        return "The flag file was changed after the approval."
    if situation.has_open_signal:
        return _RULE_HAS_FIRED
    progress = _up_to_date_progress(situation, step)
    if progress is None:
        return None

    stage = progress.next_stage
    if stage is None or (stage.kind, stage.split) != (step.kind, step.split):
        return "It is no longer the next step."
    next_step = _recommended_step(situation)
    has_new_harm = next_step in STOP_STEPS and next_step != step.readout  # --why covers only known harm
    # A person may take a stage before the readout proposes it, by giving a reason.
    is_overruled = stage.status == "early" and step.why and not has_new_harm
    return None if stage.status == "ready" or is_overruled else f"The readout no longer agrees: {stage.waits_for}"


def _up_to_date_progress(situation: ReleaseSituation, step: Step) -> ReleaseProgress | None:
    """Return the release's progress, if its readout is recent and has all records up to the step's approval."""
    progress = situation.progress
    read_through = situation.readout.read_through if situation.readout else None
    is_up_to_date = read_through is not None and read_through >= evidence_needed_through(step, situation.now)
    return progress if is_up_to_date and progress and progress.is_current else None


def evidence_needed_through(step: Step, now: datetime) -> datetime:
    """Return the time up to which a readout must include all records before the step may be applied."""
    return max(step.approved_at, now - MAX_LAKE_LAG)


def applied_record(step: Step, service: ServiceSplit | None, now: datetime) -> Step:
    """Return the record of a step whose split the service has; `service` is None if it cannot be read."""
    step = replace(step.settled("applied", now, ""), since=step.begun_at or now)
    return replace(step, revision=service.targeting.revision, other_rules=service.other_rules) if service else step


def refused_record(step: Step, problem: str, now: datetime) -> Step:
    """Return the record of a step that was refused, with the problem as a sentence."""
    return step.settled("refused", now, f"{problem[0].upper()}{problem[1:]}.")


def _recommended_step(situation: ReleaseSituation) -> NextStep | None:
    """Return what the readout recommends; None if there is no readout of the current flag file and steps."""
    return situation.readout.next_step if situation.readout and situation.progress else None


def _may_have_undone_rollback(situation: ReleaseSituation) -> bool:
    """Return whether the write of a step may have reached the service after the rollback that followed it.

    Revisions prevent that where a service has them. A service that cannot be read gets a second rollback in any case.
    """
    step = situation.flag.history.raced_step
    if step is None or step.begun_at is None or not situation.sets_splits:
        return False
    if situation.service_split:
        return situation.service_split.targeting.is_on and situation.service_split.split.serves_candidate
    # Wait until the step's write has certainly ended, so that the second rollback comes after it.
    return situation.now >= (step.settled_at or step.begun_at + WRITE_TIME)
