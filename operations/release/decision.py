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
from operations.release.approvals import new_step, shown_by_traffic
from operations.respond.splits import ServiceSplit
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
class Situation:
    """Everything that a decision depends on."""

    flag: PlannedFlag
    now: datetime
    readout: ReleaseReadout | None = None
    """The newest readout. It is ignored if it was computed before the last step or edit."""
    sets_splits: bool = False
    """Whether this responder may and can change the split."""
    service: ServiceSplit | None = None
    """None if the service cannot be read."""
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


def decide(situation: Situation) -> Step | None:
    """Return the record to add to the log, if any. After adding one that is `applying`, change the flag."""
    flag = situation.flag
    history = flag.history
    progress = situation.progress
    if history.pending:
        return _continue(situation, history.pending)
    if _may_have_undone_rollback(situation):
        why = "A step was being applied during the rollback, and may have served the candidate again"
        return new_step(flag, "stop", history.split, situation.now, by="the responder", why=why)
    if progress is None:
        return None
    return shown_by_traffic(history, progress, situation.now) or _approve_automatically(situation, progress)


def takeover(flag: PlannedFlag, service: ServiceSplit, step: Step | None = None) -> str | None:
    """Say how the flag differs from what the release has left; None if it does not, apart from parts of `step`."""
    history = flag.history
    before = history.split
    after = step.split if step else before
    found = service.split
    if not before.serves_candidate:
        first = step.split if step else flag.split_of(flag.plan.stages[0])
        return _obstacle_to_start(flag, service, first)

    is_between = {*before.excluded} <= {*found.excluded} <= {*after.excluded}
    if not is_between or not service.serves(Split.of(before.share, before.included, found.excluded)):
        return f"the release serves the candidate to {before}, but {service}"
    is_accepted = step is not None and step.why is not None  # a step keeps such rules, so it overwrites nothing
    if history.current and history.current.other_rules not in {None, service.other_rules} and not is_accepted:
        return "somebody has changed the flag's other targeting rules; to go on with them, approve a step with --why"
    return None


def _obstacle_to_start(flag: PlannedFlag, service: ServiceSplit, first: Split) -> str | None:
    """Say why the first step would overwrite a person's choice.

    An exclusion of the internal users is no such choice, since a rollback leaves it behind.
    """
    found = service.split
    has_other_share = service.targeting.is_on and found.share not in {0, first.share}
    if has_other_share or not {*found.included} <= {*first.included}:
        return f"the release has given the candidate to nobody, but the flag's targeting gives it to {found}"
    if unknown := [
        segment for segment in found.excluded if segment not in {*first.excluded, *flag.plan.internal_users}
    ]:
        return f"the flag excludes {unknown[0]}, which is not among the flag file's exclusions"
    return None


def _approve_automatically(situation: Situation, progress: ReleaseProgress) -> Step | None:
    step = progress.ready
    if step is None or not step.is_automatic or (situation.has_open_signal and step.kind not in {"exclude", "stop"}):
        return None
    return new_step(situation.flag, step.kind, step.split, situation.now, by=BY_PLAN, readout=_next_step(situation))


def _continue(situation: Situation, step: Step) -> Step | None:
    """Return the next record of a step that is approved or being applied. The responder's own loop applies a stop."""
    now = situation.now
    progress = situation.progress
    if situation.service is None and progress and (shown := shown_by_traffic(situation.flag.history, progress, now)):
        return shown
    if step.kind == "stop":
        return None
    if situation.sets_splits:
        return _compare_with_service(situation, step)
    is_overtaken = situation.has_open_signal and step.status == "approved" and step.kind != "exclude"
    return step.settled("dropped", now, _RULE_HAS_FIRED) if is_overtaken else None


def _compare_with_service(situation: Situation, step: Step) -> Step | None:
    now = situation.now
    service = situation.service
    if service and service.serves(step.split):
        return applied(step, service, now)
    if step.begun_at and now < step.begun_at + WRITE_TIME:
        return None  # another responder may be writing
    if situation.refusal:
        return refused(step, situation.refusal, now)
    if service and (problem := takeover(situation.flag, service, step)):
        return refused(step, f"a person has taken over: {problem}", now)

    # An exclusion only takes the candidate away, so it waits for nothing.
    if step.kind != "exclude" and (objection := _objection(situation, step)):
        return step.settled("dropped", now, objection)
    is_ready = step.kind == "exclude" or _up_to_date_progress(situation, step)
    return replace(step, status="applying", begun_at=now) if is_ready else None


def _objection(situation: Situation, step: Step) -> str | None:
    """Say why the approval of a stage no longer holds, as far as that is known yet."""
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
    next_step = _next_step(situation)
    has_new_harm = next_step in STOP_STEPS and next_step != step.readout  # a reason covers only what was known
    is_overruled = stage.status == "early" and step.why and not has_new_harm
    return None if stage.status == "ready" or is_overruled else f"The readout no longer agrees: {stage.waits_for}"


def _up_to_date_progress(situation: Situation, step: Step) -> ReleaseProgress | None:
    """Return the readout's view if it is recent, and has all records up to a step's approval."""
    progress = situation.progress
    read_through = situation.readout.read_through if situation.readout else None
    is_up_to_date = read_through is not None and read_through >= evidence_needed_through(step, situation.now)
    return progress if is_up_to_date and progress and progress.is_current else None


def evidence_needed_through(step: Step, now: datetime) -> datetime:
    """Return up to when the lake must have read the topics for a readout that lets a step through."""
    return max(step.approved_at, now - MAX_LAKE_LAG)


def applied(step: Step, service: ServiceSplit | None, now: datetime) -> Step:
    """Return the record of a step whose split the service has; `service` is None if it cannot be read."""
    step = replace(step.settled("applied", now, ""), since=step.begun_at or now)
    return replace(step, revision=service.targeting.revision, other_rules=service.other_rules) if service else step


def refused(step: Step, problem: str, now: datetime) -> Step:
    return step.settled("refused", now, f"{problem[0].upper()}{problem[1:]}.")


def _next_step(situation: Situation) -> NextStep | None:
    return situation.readout.next_step if situation.readout and situation.progress else None


def _may_have_undone_rollback(situation: Situation) -> bool:
    """Return whether the write of a step may have reached the service after the rollback that followed it.

    Revisions prevent that where a service has them. A service that cannot be read gets a second rollback in any case.
    """
    step = situation.flag.history.raced_step
    if step is None or step.begun_at is None or not situation.sets_splits:
        return False
    if situation.service:
        return situation.service.targeting.is_on and situation.service.split.serves_candidate
    return situation.now >= (step.settled_at or step.begun_at + WRITE_TIME)
