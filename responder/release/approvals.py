"""Makes the records with which a person or the plan approves a step. Pure."""

from collections.abc import Sequence
from datetime import datetime

from msgspec.structs import replace

from contracts.errors import EvidenceError, SettingsError
from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.plan import Milestone, Stage, StepKind
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import StepLog
from contracts.releases.steps import ADOPTED, Split, Step
from readout.release_result import ProposedStep, ReleaseProgress
from readout.show import release_words as words
from sinks.committing.step_store import log_id


class StepNotPossible(EvidenceError):
    """The release cannot take this step now."""


def new_step(  # noqa: PLR0913 - the parts of an approval
    flag: PlannedFlag,
    kind: StepKind,
    split: Split,
    now: datetime,
    *,
    by: str,
    why: str | None = None,
    readout: str | None = None,
) -> Step:
    """Return the approval of a release's next step. `readout` is the next step that the readout recommended."""
    file = flag.file
    number = flag.step_log.next_number
    earlier = (step.number for step in flag.records if step.experiment_key != file.experiment_key)
    return Step(
        flag_key=file.flag_key,
        experiment_key=file.experiment_key,
        number=number,
        earlier_steps=max(earlier, default=0),
        kind=kind,
        split=split,
        approved_at=now,
        by=by,
        version=file.version,
        terms=flag.terms,
        why=why,
        readout=readout,
        signal_id=f"stop-{log_id(file.flag_key)}-{number}" if kind == "stop" else None,
    )


def approve(  # noqa: PLR0913 - the parts of an approval
    flag: PlannedFlag, proposed: ProposedStep, now: datetime, *, by: str, why: str | None = None, readout: str | None
) -> Step:
    """Return the approval of a step that a readout has proposed."""
    step = new_step(flag, proposed.kind, proposed.split, now, by=by, why=why, readout=readout)
    return replace(step, because=proposed.because, returns_to=proposed.returns_to, resumes=proposed.resumes)


def new_stop(flag: PlannedFlag, now: datetime, *, by: str, why: str | None) -> Step:
    """Return the approval of a stop. It keeps the exclusions for a restart."""
    return new_step(flag, "stop", _with_pending_exclusions(flag.step_log).stopped(), now, by=by, why=why)


def lost_stop(before: PlannedFlag, after: PlannedFlag) -> Step | None:
    """Return the stop that a restore of the lake has removed from a flag's log, as a new approval."""
    stop = before.step_log.stop
    if stop is None or any(step.kind == "stop" and step.approved_at >= stop.approved_at for step in after.records):
        return None
    again = new_stop(after, stop.approved_at, by=stop.by, why=stop.why)
    if stop.terms is None or stop.terms.candidate == after.candidate:
        return again
    # The restore has also brought back the flag file of an earlier release, whose candidate nobody has stopped.
    return replace(again, experiment_key=stop.experiment_key, terms=stop.terms, version=stop.version)


def adoption(flag: PlannedFlag, split: Split, now: datetime, *, by: str, why: str) -> Step:
    """Return the record that makes a split, which the flag already has, a stage of the release.

    A share below the A/B test's is a canary, unless it reduces a running test. Raises StepNotPossible.
    """
    step_log = flag.step_log
    if not split.serves_candidate:
        raise StepNotPossible("nobody has the candidate; use evidence release advance, or evidence release stop")
    if step_log.finish and split.share < 1:
        raise StepNotPossible("the release is finished; begin the next one with evidence release next")
    if split == step_log.split == step_log.allowed and not step_log.is_stopped:
        raise StepNotPossible("the flag already has the split of the release; see: evidence release status")

    stage: Stage = "canary" if split.share else "internal"
    is_reduced_test = step_log.stage == "ab" and not step_log.is_stopped and split.share > flag.plan.canary
    if split.share == 1:
        stage = "expand"
    elif flag.plan.test and (split.share >= flag.file.allocation[flag.candidate] or is_reduced_test):
        stage = "ab"
    only_excludes = not step_log.is_stopped and step_log.split != split == step_log.split.without(split.excluded)
    step = new_step(flag, "exclude" if only_excludes else stage, split, now, by=by, why=why)
    return step.settled("applied", now, ADOPTED)


def resume_if_proposed(adopted: Step, progress: ReleaseProgress) -> Step:
    """Return an adoption as the resumption of its attempt, if a person has set the split of that resumption by hand."""
    proposed = progress.stage_step(adopted.kind)
    if proposed is None or proposed.resumes is None or proposed.split != adopted.split:
        return adopted
    return replace(adopted, because=proposed.because, returns_to=proposed.returns_to, resumes=proposed.resumes)


def confirmation(flag: PlannedFlag, now: datetime, *, by: str, why: str) -> Step:
    """Return the record that repeats the last step under the present flag file, and so approves control's route.

    Raises StepNotPossible.
    """
    step_log = flag.step_log
    if step_log.pending or step_log.state == "stopping":
        raise StepNotPossible("a step is not applied or verified yet; see: evidence release status")
    if step_log.state == "not_started":
        raise StepNotPossible("the release has not begun; approve its first step with evidence release advance")

    kind: StepKind = step_log.stage or "stop"
    if step_log.state == "stopped":
        kind = "stop"
    elif step_log.state == "finished":
        kind = "finish"
    step = replace(new_step(flag, kind, step_log.split, now, by=by, why=why), signal_id=None)
    return step.settled("applied" if step.stage else "verified", now, ADOPTED)


def step_to_advance(progress: ReleaseProgress, stage: Milestone | None, why: str | None) -> ProposedStep:
    """Return the step that the readout proposes, or else the named stage. Raises StepNotPossible."""
    # An earlier step is not applied yet, or the readout does not reflect the last step or edit.
    if (progress.pending and (stage or not progress.ready)) or not progress.is_current:
        raise StepNotPossible(f"wait, and try again. {words.describe_next(progress)}")
    if stage == "finish" and progress.finish is None and not progress.is_finished:
        raise StepNotPossible("only a release that is at all users, or was stopped, can be finished")
    step = (progress.stage_step(stage) or progress.next_stage) if stage else progress.next
    if step is None:
        following = "next" if progress.is_finished else "finish"
        raise StepNotPossible(f"the release is complete; go on with: evidence release {following}")
    if stage and step.kind != stage:
        raise StepNotPossible(f"the next stage is {step.kind}, not {stage}; see: evidence release status")

    action = words.name_action(step)
    if step.status == "blocked":
        raise StepNotPossible(f"{action}: not possible now. {step.waits_for}")
    if step.status == "early" and not why:  # the readout does not propose it yet, but a person may overrule that
        raise StepNotPossible(f"{action}: not proposed yet. {step.waits_for} To go ahead anyway, add --why REASON")
    return step


def split_without(flag: PlannedFlag, segments: Sequence[AttributeValue]) -> Split:
    """Return the split that excludes more segments. Raises StepNotPossible, or SettingsError for a wrong attribute."""
    step_log = flag.step_log
    recorded_attributes = flag.file.attributes
    for segment in segments:
        if recorded_attributes is not None and segment.attribute not in recorded_attributes:
            raise SettingsError(f"{segment.attribute!r} is not in experiment.attributes; add it there, or correct it")
    if step_log.finish:
        raise StepNotPossible(
            "the release is finished, so it has no other route for the segment; change the flag by hand"
        )
    if step_log.is_stopped or not step_log.split.serves_candidate:
        raise StepNotPossible("nobody has the candidate; add the segment to the flag file's exclusions instead")
    if step_log.pending and step_log.pending.status == "applying":
        raise StepNotPossible(f"step {step_log.pending.position} is being applied; try again in a moment")

    split = _with_pending_exclusions(step_log).without([*segments, *flag.exclusions])
    if split == step_log.split:
        raise StepNotPossible(f"{' and '.join(map(str, segments))} is excluded already")
    if not split.serves_candidate:
        raise StepNotPossible("that would leave nobody with the candidate; use: evidence release stop")
    return split


def verify_by_traffic(step_log: StepLog, progress: ReleaseProgress, now: datetime) -> Step | None:
    """Return a `verified` record if the traffic now shows the split of the pending or the applied step; else None.

    A step that is still pending was applied by hand. It counts from the time at which the traffic shows it.
    """
    pending = step_log.pending
    if pending and progress.pending_traffic and progress.pending_traffic.status == "shown":
        return replace(pending.settled("verified", now, "Set by hand."), since=progress.pending_traffic.since)

    current = step_log.current
    is_awaiting_traffic = not pending and current and current.status == "applied"
    if current and is_awaiting_traffic and progress.traffic and progress.traffic.status == "shown":
        return replace(current, status="verified")
    return None


def _with_pending_exclusions(step_log: StepLog) -> Split:
    """Return the split on which a new step builds. It replaces a pending step, so it keeps that step's exclusions."""
    return step_log.split.without(step_log.pending.split.excluded if step_log.pending else ())
