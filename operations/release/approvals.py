"""Makes the records with which a person or the plan approves a step. Pure."""

from collections.abc import Sequence
from datetime import datetime

from msgspec.structs import replace

from contracts.errors import EvidenceError, SettingsError
from contracts.exclusions import AttributeValue
from contracts.planned_flags import PlannedFlag
from contracts.release_plan import Stage, StepKind
from contracts.release_steps import ReleaseHistory, Split, Step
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
    number = flag.history.next_number
    return Step(
        flag_key=file.flag_key,
        experiment_key=file.experiment_key,
        number=number,
        kind=kind,
        split=split,
        approved_at=now,
        by=by,
        version=file.version,
        why=why,
        readout=readout,
        signal_id=f"stop-{log_id(file.flag_key)}-{number}" if kind == "stop" else None,
    )


def step_to_advance(progress: ReleaseProgress, stage: Stage | None, why: str | None) -> ProposedStep:
    """Return the step that the readout proposes, or else the named stage. Raises StepNotPossible."""
    # An earlier step is not applied yet, or the readout does not reflect the last step or edit.
    if progress.pending or not progress.is_current:
        raise StepNotPossible(f"wait, and try again. {words.describe_next(progress)}")
    step = progress.next_stage if stage else progress.next
    if step is None:
        raise StepNotPossible("the release is complete; for the next release, change experiment.key")
    if stage and step.kind != stage:
        raise StepNotPossible(f"the next stage is {step.kind}, not {stage}; see: evidence release status")

    action = words.ACTIONS[step.kind]
    if step.status == "blocked":
        raise StepNotPossible(f"{action}: not possible now. {step.waits_for}")
    if step.status == "early" and not why:  # the readout does not propose it yet, but a person may overrule that
        raise StepNotPossible(f"{action}: not proposed yet. {step.waits_for} To go ahead anyway, add --why REASON")
    return step


def split_without(flag: PlannedFlag, segments: Sequence[AttributeValue]) -> Split:
    """Return the split that excludes more segments. Raises StepNotPossible, or SettingsError for a wrong attribute."""
    history = flag.history
    recorded_attributes = flag.file.attributes
    for segment in segments:
        if recorded_attributes is not None and segment.attribute not in recorded_attributes:
            raise SettingsError(f"{segment.attribute!r} is not in experiment.attributes; add it there, or correct it")
    if history.stop or not history.split.serves_candidate:
        raise StepNotPossible("nobody has the candidate; add the segment to the flag file's exclusions instead")
    if history.pending and history.pending.status == "applying":
        raise StepNotPossible(f"step {history.pending.number} is being applied; try again in a moment")

    # A new step replaces a pending step, so it must keep that step's exclusions.
    before = history.split.without(history.pending.split.excluded if history.pending else ())
    split = before.without([*segments, *flag.exclusions])
    if split == history.split:
        raise StepNotPossible(f"{' and '.join(map(str, segments))} is excluded already")
    if not split.serves_candidate:
        raise StepNotPossible("that would leave nobody with the candidate; use: evidence release stop")
    return split


def verify_by_traffic(history: ReleaseHistory, progress: ReleaseProgress, now: datetime) -> Step | None:
    """Return a `verified` record if the traffic now shows the split of the pending or the applied step; else None.

    A step that is still pending was applied by hand. It counts from the time at which the traffic shows it.
    """
    pending = history.pending
    if pending and progress.pending_traffic and progress.pending_traffic.status == "shown":
        return replace(pending.settled("verified", now, "Set by hand."), since=progress.pending_traffic.since)

    current = history.current
    is_awaiting_traffic = not pending and current and current.status == "applied"
    if current and is_awaiting_traffic and progress.traffic and progress.traffic.status == "shown":
        return replace(current, status="verified")
    return None
