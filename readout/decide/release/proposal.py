"""Chooses the step of a release plan that follows from a readout."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from contracts.flag_files.exclusions import AttributeValue
from contracts.flags import load_contract
from contracts.releases.commands import command
from contracts.releases.plan import SHARE_DIGITS, StepKind
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import last_stage_step
from contracts.releases.steps import OutageRecord, Split, Step
from contracts.releases.summaries import summarize_releases
from readout.decide.explain import explanation
from readout.decide.release.ending import describe_cleanup, propose_finish, without_orders
from readout.decide.release.obstacles import Obstacle, find_obstacles
from readout.decide.release.resumption import describe_evidence, describe_excluded, explain_resumption, may_resume
from readout.observed import EarlyTraffic
from readout.release_result import ObservedPlan, ProposedStep, ReleaseProgress
from readout.result import BaseReadout, FullReadout

_UNDOES_ROLLBACK: Final = Obstacle("early", "It undoes the rollback.")


def with_release(readout: BaseReadout, observed: ObservedPlan, unexplained: Sequence[EarlyTraffic] = ()) -> BaseReadout:
    """Return the readout with the progress of its plan, the present split, and the commands that stop harm.

    `unexplained` is the traffic of the candidate that no step accounts for.
    """
    flag = PlannedFlag(load_contract(observed.text, f"{readout.flag_key}.yaml"), tuple(observed.records))
    share = flag.step_log.split.share
    shares = {flag.candidate: share, flag.control: round(1 - share, SHARE_DIGITS)}
    variations = [replace(row, planned_share=shares.get(row.name, 0.0)) for row in readout.variations]
    decision = replace(
        readout.decision, stop=command("stop", readout.flag_key), scoped=command("exclude", readout.flag_key)
    )
    if flag.rollback_target == flag.candidate:
        decision = replace(decision, stop=f"Change the flag by hand: {flag.control} is retired", scoped=None)
    if readout.next_step == "exclude_segment" and not _harmed_segments(readout):  # no step can exclude that segment
        decision = replace(decision, scoped=None)

    readout = replace(readout, variations=variations, decision=decision)
    progress = release_progress(flag, readout, observed, unexplained)
    return replace(without_orders(readout, progress), release=progress)


def release_progress(
    flag: PlannedFlag, readout: BaseReadout, observed: ObservedPlan, unexplained: Sequence[EarlyTraffic]
) -> ReleaseProgress:
    """Return where the release is on its plan. A rollback or an exclusion that is due precedes the next stage."""
    step_log = flag.step_log
    compared = [] if readout.is_outdated else _harmed_segments(readout)
    harmed = [*dict.fromkeys([*compared, *observed.signalled_segments])]
    harmed = [segment for segment in harmed if segment not in step_log.split.excluded]
    obstacles = [*find_obstacles(flag, readout, observed)]
    planned = _held_while_unguarded(_propose_stage(flag, readout, obstacles, unexplained), readout)
    if planned and (step_log.is_stopped or not step_log.attempt):
        planned = replace(planned, discards=describe_evidence(flag, readout, observed.replaced_units))
    outage = observed.stopped_for
    resumption = _propose_resumption(flag, outage, obstacles) if outage and may_resume(flag, readout, outage) else None
    next_stage = resumption or planned
    return ReleaseProgress(
        version=flag.file.version,
        candidate=flag.candidate,
        stages=flag.stages,
        stage=step_log.stage,
        is_stopped=step_log.is_stopped,
        steps=step_log.steps,
        split=step_log.split,
        traffic=observed.traffic,
        pending_traffic=observed.pending_traffic,
        next=_propose_stop_or_exclusion(flag, readout, harmed) or next_stage,
        next_stage=next_stage,
        harmed_segments=harmed,
        is_current=observed.is_current,
        compared_at=readout.as_of if readout.refreshed_at else None,
        is_outdated=readout.is_outdated,
        has_responder=observed.has_responder,
        resume=None if observed.is_withdrawn else _propose_undoing(flag, observed, obstacles, next_stage),
        restart=planned if resumption else None,
        outages=step_log.outages,
        candidate_seen_at=observed.candidate_seen_at,
        finish=_held_while_unguarded(propose_finish(flag, readout, observed), readout),
        cleanup=describe_cleanup(flag, observed.check.audiences) if step_log.finish else None,
        is_finished=step_log.finish is not None,
        releases=summarize_releases(flag.records, step_log.experiment_key),
        deadline=flag.stage_deadline,
        served=observed.check.served,
        problems=observed.check.problems,
        audiences=observed.check.audiences,
        resumed=observed.resumed,
        win=step_log.win if step_log.is_return else None,
    )


def _propose_stop_or_exclusion(
    flag: PlannedFlag, readout: BaseReadout, harmed: Sequence[AttributeValue]
) -> ProposedStep | None:
    """Return the rollback or the exclusion of segments that is due, if any.

    A rollback is due if the readout proposes it, if the candidate has lost, or if the exclusions would leave no users.
    """
    step_log = flag.step_log
    split = step_log.split
    if step_log.state not in {"running", "expanded"}:
        return None

    remaining = split.without([*harmed, *flag.exclusions])
    has_lost = readout.next_step == "keep_control" and step_log.stage != "expand"
    is_harmful = readout.next_step == "roll_back" and not readout.is_outdated
    if is_harmful or has_lost or not remaining.serves_candidate:
        reason = explanation.brief(readout)
        is_automatic = _is_automatic(flag, "stop") and not _is_owners_choice(readout)
        return ProposedStep("stop", split.stopped(), "ready", because=reason, is_automatic=is_automatic)
    if remaining == split:
        return None

    reason = explanation.brief(readout) if harmed else "The flag file has a new exclusion."
    step = ProposedStep("exclude", remaining, "ready", because=reason, is_automatic=_is_automatic(flag, "exclude"))
    return replace(step, discards=describe_excluded(flag, readout, remaining))


def _propose_stage(
    flag: PlannedFlag, readout: BaseReadout, obstacles: Sequence[Obstacle], unexplained: Sequence[EarlyTraffic]
) -> ProposedStep | None:
    """Return the plan's next stage, with all that it waits for; None after the last stage.

    The plan starts a candidate by itself only if no user has had it yet.
    """
    stage = flag.next_stage
    if stage is None:
        return None

    step = _stage_step(stage, flag.split_of(stage), obstacles)
    if flag.step_log.split.serves_candidate:
        because = "" if obstacles else explanation.brief(readout)
        win = flag.step_log.win if flag.step_log.is_return and not flag.step_log.is_stopped else None
        returns_to = win.number if win else None
        return replace(step, because=because, is_automatic=_is_automatic(flag, stage), returns_to=returns_to)
    if any(traffic.variation == flag.candidate for traffic in unexplained):
        return replace(step, because=f"Users have had {flag.candidate} before, but this lake has no step for that.")
    return replace(step, is_automatic=_is_automatic(flag, stage) and flag.step_log.is_first_attempt)


def _propose_resumption(flag: PlannedFlag, outage: OutageRecord, obstacles: Sequence[Obstacle]) -> ProposedStep | None:
    """Return the step that resumes the stopped stage, or a winner's canary. Like any restart, it needs an approval."""
    stopped = last_stage_step(flag.step_log.attempt)
    if win := flag.step_log.win:
        step = replace(_stage_step("canary", flag.split_of("canary"), obstacles), returns_to=win.number)
    elif stopped:
        step = _stage_step(stopped.kind, _split_before_stop(flag, stopped), obstacles)
    else:
        return None
    return replace(step, because=explain_resumption(flag, outage), resumes=outage)


def _propose_undoing(
    flag: PlannedFlag, observed: ObservedPlan, obstacles: Sequence[Obstacle], restart: ProposedStep | None
) -> ProposedStep | None:
    """Return the step back to the split that a rollback has ended; None if an ordinary restart does that.

    A rollback can make things worse, so a reason overrules every obstacle to this step, even an open signal.
    """
    step_log = flag.step_log
    reached = last_stage_step(step_log.last_attempt)
    has_lost = flag.retired == flag.candidate
    if not step_log.is_stopped or has_lost or reached is None:
        return None
    is_urgent = any(problem.code == "rollback_failing" for problem in observed.check.problems)
    if restart and reached.kind == restart.kind:
        may_hurry = is_urgent or not (restart.returns_to or reached.kind == flag.plan.stages[0])
        if not (may_hurry and obstacles):
            return None
    step = _stage_step(reached.kind, _split_before_stop(flag, reached), [*obstacles, _UNDOES_ROLLBACK])
    step = replace(step, status="early", returns_to=(restart or reached).returns_to)
    return replace(step, resumes=restart.resumes, discards=restart.discards) if restart else step


def _split_before_stop(flag: PlannedFlag, stage: Step) -> Split:
    """Return the split of a stopped stage, with all exclusions since."""
    return stage.split.without([*flag.step_log.split.excluded, *flag.exclusions])


def _held_while_unguarded(step: ProposedStep | None, readout: BaseReadout) -> ProposedStep | None:
    """Return a stage or a finish. If it is automatic, it waits while the flag is not guarded."""
    problem = readout.pipeline_problem
    if step and problem and step.is_automatic and step.status == "ready":
        return replace(step, status="early", waits_for=f"{problem.title}. {problem.impact}")
    return step


def _stage_step(stage: StepKind, split: Split, obstacles: Sequence[Obstacle]) -> ProposedStep:
    if not obstacles:
        return ProposedStep(stage, split, "ready")
    is_blocked = any(obstacle.status == "blocked" for obstacle in obstacles)
    reasons = dict.fromkeys(obstacle.reason for obstacle in obstacles)
    return ProposedStep(stage, split, "blocked" if is_blocked else "early", waits_for=" ".join(reasons))


def _is_automatic(flag: PlannedFlag, kind: StepKind) -> bool:
    """Return whether a step needs no approval. After a rollback or a refusal, a person must look at the flag first."""
    step_log = flag.step_log
    was_refused = bool(step_log.steps) and step_log.steps[-1].status == "refused"
    if kind not in flag.plan.automatic or step_log.is_stopped:
        return False
    return kind == "stop" or not was_refused  # a refusal does not keep a rollback from being automatic


def _is_owners_choice(readout: BaseReadout) -> bool:
    """Return whether a test has ended without showing that the candidate has lost."""
    reasons = readout.reasons if isinstance(readout, FullReadout) else ()
    awaits_answer = readout.next_step == "keep_control" and bool(readout.questions)
    return awaits_answer or any(reason.rule in {"open_guardrail", "undecided"} for reason in reasons)


def _harmed_segments(readout: BaseReadout) -> list[AttributeValue]:
    """Return the segments that the readout would exclude, and that a flag service can tell by an attribute's value."""
    segments = readout.exclude.segments if isinstance(readout, FullReadout) and readout.exclude else ()
    return [segment for segment in segments if isinstance(segment, AttributeValue) and segment.value is not None]
