"""Says what people must be told about a release. Pure; the conductor sends each notice once."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Final, NamedTuple

from contracts.release_plan import StepKind
from contracts.release_steps import BY_PLAN, Step
from operations.release.decision import ReleaseSituation, describe_takeover
from readout.decide.explain import release_steps
from readout.release_result import ProposedStep, ReleaseProgress
from readout.show import release_words as words

PROPAGATION_TIME: Final = timedelta(minutes=10)
"""How long the traffic may differ from a new split before people are told."""


class ReleaseNotice(NamedTuple):
    """A notification about a release."""

    key: str
    """Notices with the same key are sent once. A step's request for approval and its result share a key."""
    title: str
    lines: Sequence[str]
    needs_action: bool = False


def notices(situation: ReleaseSituation) -> Iterator[ReleaseNotice]:
    """Yield the notices that apply now: the result of the last step, and at most one request to act.

    That request is about a halted release, a step that needs approval, or traffic that differs from the split. The
    responder's own loop reports rollbacks.
    """
    flag = situation.flag
    history = flag.history
    progress = situation.progress
    last = history.last
    if last and last.kind != "stop" and (notice := _step_notice(situation, last)):
        yield notice
    is_complete = flag.next_stage is None and history.current is not None and history.current.status == "verified"
    if history.pending or (is_complete and not (progress and progress.ready)):
        return

    problem = situation.refusal or (
        describe_takeover(flag, situation.service_split) if situation.service_split else None
    )
    # During harm or after a stop, the change of the flag is expected: it may be the rollback.
    if problem and not situation.has_open_signal and not history.stop:
        yield _halt_notice(situation, f"{problem[0].upper()}{problem[1:]}.")
    elif progress and (step := progress.ready) and not step.is_automatic:
        yield _approval_notice(situation, progress, step)
    elif progress and (notice := _traffic_notice(situation, progress)):
        yield notice


def _step_notice(situation: ReleaseSituation, step: Step) -> ReleaseNotice | None:
    """Return the notice that a step was taken, refused or dropped, or must be applied by hand; otherwise None."""
    action = words.ACTIONS[step.kind]
    key = _notice_key(step.number, step.kind)
    if step.is_taken:
        lines = [f"The flag serves {words.describe_split(step.split)}.", release_steps.describe_approval(step)]
        return ReleaseNotice(key, f"{words.RESULTS[step.kind]}: {step.flag_key}", lines)
    if step.status == "refused":
        return _halt_notice(situation, step.detail)
    if step.status == "dropped" and step.by != BY_PLAN:  # only a person's approval is worth a notice
        return ReleaseNotice(
            f"{key}-dropped", f"Step not taken: {step.flag_key}", [f"{action}: {step.detail}"], needs_action=True
        )

    progress = situation.progress
    must_be_applied_by_hand = progress and not (situation.sets_splits or progress.has_responder)
    if step.is_pending and step.by == BY_PLAN and must_be_applied_by_hand:
        return ReleaseNotice(key, f"{action}: {step.flag_key}", [words.instruction(step.split)], needs_action=True)
    return None


def _approval_notice(situation: ReleaseSituation, progress: ReleaseProgress, step: ProposedStep) -> ReleaseNotice:
    """Return the notice that asks the flag's owner to approve a step, with the command to run."""
    file = situation.flag.file
    lines = [
        *filter(None, [step.because]),
        words.describe_next(progress),
        f"The flag is unchanged; {file.owner or 'a person'} decides:",
        words.approval_command(file.flag_key, step),
    ]
    key = _notice_key(situation.flag.history.next_number, step.kind)
    return ReleaseNotice(key, f"Approval needed: {file.flag_key}", lines, needs_action=True)


def _halt_notice(situation: ReleaseSituation, problem: str) -> ReleaseNotice:
    """Return the notice that the release cannot change the flag, because of `problem`.

    Its key changes with each step that is taken and each approval that is refused, so only these cause a new notice.
    """
    history = situation.flag.history
    flag_key = situation.flag.file.flag_key
    fix = (
        "Correct that, and approve the next step with evidence release advance. Or end this attempt with evidence "
        "release stop."
    )
    current_number = history.current.number if history.current else 0
    refused_approvals = sum(step.status == "refused" and step.by != BY_PLAN for step in history.steps)
    lines = [problem, "The flag was left as it is, and rollbacks still work.", fix]
    return ReleaseNotice(
        f"{current_number}-halted-{refused_approvals}", f"Release halted: {flag_key}", lines, needs_action=True
    )


def _traffic_notice(situation: ReleaseSituation, progress: ReleaseProgress) -> ReleaseNotice | None:
    """Return a notice if the traffic still differs from the split 10 minutes after a step; otherwise None."""
    step = situation.flag.history.current
    if step is None or step.since is None or step.kind == "stop" or situation.now < step.since + PROPAGATION_TIME:
        return None
    if progress.traffic is None or progress.traffic.status != "differs":
        return None
    lines = [
        f"The flag should serve {words.describe_split(step.split)}.",
        f"The candidate has: {release_steps.describe_traffic(progress.traffic)}.",
        "Check cached flags, and that the flag's SDK and the exposures get the same attributes, as text.",
    ]
    return ReleaseNotice(
        f"{step.number}-differs", f"The traffic differs from the split: {step.flag_key}", lines, needs_action=True
    )


def _notice_key(number: int, kind: StepKind) -> str:
    return f"{number}-{kind}"
