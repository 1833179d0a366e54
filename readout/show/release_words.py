"""The texts about a release plan, shared by the commands, the pages and the notifications. All times are UTC."""

from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from contracts.releases.commands import command
from contracts.releases.plan import STAGES, StepKind
from contracts.releases.planned_flags import PlannedFlag, describe_role
from contracts.releases.steps import Split, Step, StepStatus
from contracts.releases.summaries import ReleaseSummary
from contracts.text.formatting import share
from readout.decide.explain.release_steps import describe_result, describe_traffic
from readout.format import join_names, moment
from readout.release_result import ProposedStep, ReleaseProgress

TITLES: Final[Mapping[StepKind, str]] = {
    "internal": "Internal traffic",
    "canary": "Canary",
    "ab": "A/B test",
    "expand": "All users",
    "exclude": "Exclusion",
    "stop": "Rollback",
    "finish": "Finished",
}
ACTIONS: Final[Mapping[StepKind, str]] = {
    "internal": "Start internal traffic",
    "canary": "Start the canary",
    "ab": "Start the A/B test",
    "expand": "Expand to all users",
    "exclude": "Exclude a segment",
    "stop": "Roll back",
    "finish": "Finish the release",
}
STATUSES: Final[Mapping[StepStatus, str]] = {
    "approved": "approved, not applied yet",
    "applying": "being applied",
    "applied": "applied",
    "verified": "verified",
    "dropped": "dropped",
    "refused": "refused",
}
STEP_COLUMNS: Final = ("step", "time (UTC)", "candidate for", "approved by", "status")

_TRAFFIC_VERDICTS: Final = {
    "shown": "This matches the planned split.",
    "too_few": "Too little traffic to verify the split.",
    "differs": "This does not match the planned split.",
}

_NO_RECOVERY: Final = "First check that the cause is fixed: a signal also ends when a rollback stops the traffic."


class PathStop(NamedTuple):
    """One stage on the path of a release, or the rollback that has interrupted it."""

    title: str
    position: Literal["past", "present", "stopped", "ahead"]
    note: str


def path(progress: ReleaseProgress) -> Iterator[PathStop]:
    """Yield each stage of the plan as past, present or ahead. A rollback follows the stage that it interrupted.

    A winner's way back begins with its first time at all users, and the rollback that ended it.
    """
    if win := progress.win:
        rollback = next(step for step in progress.steps if step.kind == "stop" and step.number > win.number)
        yield PathStop(TITLES["expand"], "past", _describe_share_and_start(win))
        yield PathStop(TITLES["stop"], "past", moment(rollback.since or rollback.approved_at))

    taken_steps = {step.kind: step for step in progress.steps if step.is_taken and not step.resumes_stage}
    reached_index = progress.stages.index(progress.stage) if progress.stage in progress.stages else -1
    for index, stage in enumerate(progress.stages):
        # After a restart, the later stages were taken only in an earlier attempt.
        step = taken_steps.get(stage) if index <= reached_index else None
        note = _describe_share_and_start(step) if step else ""
        if step is None and progress.is_finished:
            continue
        if index == reached_index and not (progress.is_stopped or progress.is_finished):
            yield PathStop(TITLES[stage], "present", note)
        else:
            yield PathStop(TITLES[stage], "past" if step else "ahead", note)

        if index == reached_index and (stop := progress.stop):
            yield PathStop(TITLES["stop"], "stopped", moment(stop.since or stop.approved_at))

    if progress.is_finished and not progress.is_stopped:
        yield PathStop(TITLES["finish"], "present", _describe_share_and_start(taken_steps["finish"]))
    elif progress.finish:
        yield PathStop(TITLES["finish"], "ahead", "")


def describe_release(release: ReleaseSummary) -> str:
    """Return a line such as "v2 (gpt-4.1) against v1 (gpt-4o): v2 was released"."""
    routes = []
    for name in (release.candidate, release.control):
        parts = ", ".join(release.routes.get(name, {}).values())
        routes.append(f"{name} ({parts})" if parts else name)
    return f"{' against '.join(routes)}: {describe_result(release)}."


def _describe_share_and_start(step: Step) -> str:
    """Return a note such as "5%, 6 January 14:05". A share of 0% or 100% is left out."""
    candidate_share = f"{share(step.split.share)}, " if 0 < step.split.share < 1 else ""
    return candidate_share + (moment(step.since) if step.since else "")


def describe_split(split: Split, candidate: str, article: str = "the") -> str:
    """Say who gets the candidate. It is named, since in a later release control may have the name `candidate`."""
    name = f"{article} candidate" if candidate == "candidate" else candidate
    return f"{name} for {split if split.serves_candidate else '0% of users'}"


def step_cells(step: Step, position: int) -> list[str]:
    """Return a step's cells in the order of `STEP_COLUMNS`. `position` counts the steps of its release."""
    status = [
        f"{STATUSES[step.status].capitalize()}.",
        step.detail,
        f"Reason: {step.why.rstrip('.')}." if step.why else step.because,
    ]
    time = moment(step.since or step.approved_at)
    title = TITLES[step.kind] + (", resumed" if step.resumes_stage else "")
    return [f"{position}. {title}", time, str(step.split), step.by, " ".join(filter(None, status))]


def describe_record(step: Step) -> str:
    """Return a line about a step's new status."""
    subject = f"Step {step.position}, {step.kind}"
    status = f"approved by {step.by}" if step.status == "approved" else step.status
    result = (
        f"The flag serves {describe_split(step.split, step.candidate)}." if step.status == "applied" else step.detail
    )
    return f"{subject}: {status}. {result}".strip()


def name_action(step: Step | ProposedStep) -> str:
    """Return a title such as "Start the canary" or "Resume the canary". A winner's canary is a new canary."""
    is_resumption = step.resumes and not step.returns_to
    return ACTIONS[step.kind].replace("Start", "Resume") if is_resumption else ACTIONS[step.kind]


def describe_action(progress: ReleaseProgress, step: ProposedStep) -> str:
    """Say what a proposed step does, as in "Start the canary, with the candidate for 5% of users"."""
    action = name_action(step)
    if progress.is_stopped and action == ACTIONS[step.kind]:
        action += " again"
    is_split_obvious = step.kind in {"stop", "finish"} or (step.kind == "expand" and not step.split.excluded)
    text = f"{action}." if is_split_obvious else f"{action}, with {describe_split(step.split, progress.candidate)}."
    if step.returns_to and step.kind == "canary":
        text += " All users follow, without a new test."
    elif step.discards:
        text += f" {describe_loss(step.discards)}"
    return f"{text} {_NO_RECOVERY}" if step.resumes else text


def describe_loss(evidence: str) -> str:
    return f"That discards the evidence of {evidence}."


def summary(flag_key: str, progress: ReleaseProgress) -> Iterator[tuple[str, str]]:
    """Yield the titles and texts that say where a release is."""
    yield "Planned", f"{describe_split(progress.split, progress.candidate, 'The')}."
    if progress.served and str(progress.served) != str(progress.split):
        yield "Flag", f"{describe_split(progress.served, progress.candidate, 'The')}."
    if traffic := progress.traffic:
        verdict = _TRAFFIC_VERDICTS[traffic.status]
        if any(problem.variation for problem in progress.problems):
            verdict = "That counts only the candidate; see the problem."
        elif progress.candidate in progress.resumed:
            verdict += f" Some users from before the step still get {progress.candidate}, as old conversations do."
        yield "Observed", f"{describe_traffic(traffic)}. {verdict}"
    if progress.steps and progress.steps[-1].status in {"dropped", "refused"}:
        last = progress.steps[-1]
        yield last.status.capitalize(), f"{name_action(last)}: {last.detail}"
    for problem in progress.problems:
        yield "Problem", f"{problem.text} {problem.fix}"
    yield from _describe_schedule(progress)
    yield "Next", describe_next(progress)
    if step := progress.awaiting_approval:
        yield "Approve", approval_command(flag_key, step)


def _describe_schedule(progress: ReleaseProgress) -> Iterator[tuple[str, str]]:
    """Yield the titles and texts about the pauses of a release, and about the end of its stage."""
    if progress.outages:
        pauses = [f"{moment(outage.since)} (incident {outage.incident_id[:8]})" for outage in progress.outages]
        yield "Pauses", f"Rolled back for failures that began on {join_names(pauses)}."
    if progress.deadline and progress.stage == "ab":
        yield "Ends", f"On {moment(progress.deadline)} UTC at the latest; the verdict follows the last metric window."
    elif progress.deadline:
        yield "Ends", f"When its checks pass. After {moment(progress.deadline)} UTC, you are asked to decide."


def describe_next(progress: ReleaseProgress) -> str:
    """Say what happens next, and what it waits for."""
    if pending := progress.pending:
        manual = instruction(pending, is_control_retired=progress.is_finished and progress.split.serves_candidate)
        waits_for = "A responder applies it within minutes." if progress.has_responder else manual
        if not progress.has_responder and progress.pending_traffic and progress.pending_traffic.status == "shown":
            waits_for = "The traffic shows it. A responder, or the next command, records that."
        return f"{name_action(pending)}: approved. {pending.detail or waits_for}"
    if not progress.is_current:  # the workers use an older version of the flag file
        return "Workers have not applied the last step or edit yet; see evidence status."

    step = progress.next
    if step is None:
        return _describe_ending(progress)
    action = describe_action(progress, step)
    if step.status != "ready":
        return f"{step.waits_for} After that: {action}"
    if progress.problems and step.kind in STAGES:
        return f"{action} It waits until the problem is solved."
    return f"{action} {'This step is automatic.' if step.is_automatic else 'This step needs approval.'}"


def _describe_ending(progress: ReleaseProgress) -> str:
    """Say what follows the last stage."""
    release = progress.releases[-1]
    flag_key = progress.steps[-1].flag_key
    step = progress.finish
    if progress.resume:
        return f"To return to {release.candidate}, run {command('advance --to expand --why REASON', flag_key)}."
    if step is None:
        begin = command("next --candidate MODEL", flag_key)
        return f"{progress.cleanup or ''} Begin the next release with {begin}.".strip()

    action = f"{ACTIONS['finish']}. Until then, keep {release.control} working: rollbacks need it."
    if step.status != "ready":
        return f"{step.waits_for} After that, the release can be finished. Keep {release.control} working until then."
    return f"{action} It is automatic on {moment(step.due_at)} UTC." if step.is_automatic and step.due_at else action


def by_hand(step: Step, flag: PlannedFlag) -> str:
    """Say what a person can set while a responder fails to."""
    if not step.split.serves_candidate:
        target = flag.rollback_target if step.control == flag.retired else step.control
        title = describe_role(flag.file, target)
        return f"To do it by hand, serve {title} to all users of {step.candidate} in your flag service."
    return f"To do it by hand, set {describe_split(step.split, step.candidate)} in your flag service."


def instruction(step: Step, *, is_control_retired: bool = False) -> str:
    """Say what a person must set, if no responder can."""
    split = describe_split(step.split, step.candidate)
    others = "the emergency fallback" if is_control_retired else step.control
    return (
        "No responder that sets splits is running. Start one, or set this in your flag service: "
        f"{split}, and {others} for all other users. Keep the order of the variations. "
        "The step counts once the traffic shows it."
    )


def approval_command(flag_key: str, step: ProposedStep) -> str:
    """Return the command that approves exactly this step, so that an old notification approves no later step."""
    return command(f"advance --to {step.kind}" if step.kind in STAGES else step.kind, flag_key)
