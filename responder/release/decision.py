"""Decides what a responder does next about a release, by comparing what is served with what is allowed. Pure.

    served                               the responder
    as allowed                           verifies the step; the next step may follow
    less, and a step is approved         applies it, if a readout with all records up to the approval still agrees
    less, because a person reduced it    leaves it
    more, by a split that we set         takes it back with a stop, which a rollback carries out
    more, for another reason             leaves it, unless the plan's automatic stop applies

Whatever it leaves is a problem that people are told about: see `problems`.

The intent is recorded before a change. After a crash, the step is finished if the service has the new split, tried
again if it has the old split, and refused otherwise.
"""

from datetime import datetime
from typing import Final

from msgspec.structs import replace

from contracts.durations import MINUTE
from contracts.releases.plan import REDUCTIONS
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import BY_PLAN, BY_RESPONDER, WRITE_TIME, Step, StepTerms, route_changes
from readout.decide.explain.release_steps import UNAPPROVED, WITHDRAWN
from readout.format import sentence
from readout.release_result import ReleaseProgress
from readout.result import STOP_STEPS
from responder.flag_services.splits import ServiceSplit
from responder.release.approvals import approve, new_stop, verify_by_traffic
from responder.release.problems import find_problems
from responder.release.situation import ReleaseSituation

_MAX_RETRY_PAUSE: Final = 5 * MINUTE


def decide(situation: ReleaseSituation) -> Step | None:
    """Return the next record for the release's log; None if there is nothing to do.

    After adding a record that is `applying`, the caller sets its split.
    """
    step_log = situation.step_log
    pending = step_log.pending
    if situation.awaits_rollback:
        return None
    if pending and (service := situation.service.split) and service.has_taken(situation.flag, pending):
        return applied_record(pending, service, situation.timestamp)
    if not step_log.is_control_retired and (stop := _take_back(situation) or _stop_unapproved(situation)):
        return stop

    record = _continue_step(situation, pending) if pending else _verify(situation)
    return record or _approve_automatically(situation)


def applied_record(step: Step, service: ServiceSplit | None, now: datetime) -> Step:
    """Return the record of a step whose split the service has; `service` is None if it cannot be read."""
    step = replace(step.settled("applied", now, ""), since=step.begun_at or now)
    if service is None:
        return step

    # A record never changes, so it names no value: a rule may target a user who is forgotten later.
    attributes = sorted({segment.attribute for segment in {*service.split.excluded} - {*step.split.excluded}})
    detail = ""
    if attributes:
        detail = f"The flag's own rules also leave out users by {' and '.join(attributes)}; add them to exclusions."
    return replace(step, revision=service.targeting.revision, other_rules=service.other_rules, detail=detail)


def _take_back(situation: ReleaseSituation) -> Step | None:
    """Return a stop if a split that a responder has set gives the candidate to more users than are allowed now."""
    flag = situation.flag
    step_log = situation.step_log
    service = situation.service.split
    if not situation.sets_splits:
        return None

    # The approval was for another route.
    last = step_log.enforced
    if last and last.terms and last.split.serves_candidate and not step_log.covers(last):
        is_still_set = service is None or (situation.service_exceeds and not service.served.exceeds(last.split))
        if is_still_set and _runs_another_route(flag, last.terms):
            why = f"Step {last.position} was approved for another route of {flag.candidate}"
            stop = new_stop(flag, situation.timestamp, by=BY_RESPONDER, why=why)
            return replace(stop, experiment_key=last.experiment_key, terms=last.terms)  # it ends that route's attempt

    # A write has reached the service after it was given up.
    for step in step_log.unconfirmed_writes if situation.has_excess else ():
        if service is None or service.serves(step.split) or service.serves(step.split.without(step_log.split.excluded)):
            why = f"A change of step {step.position} has reached the flag too late"
            return new_stop(flag, situation.timestamp, by=BY_RESPONDER, why=why)
    return None


def _runs_another_route(flag: PlannedFlag, approved: StepTerms) -> bool:
    """Return whether exposures of an approved candidate would now be drift.

    An edit that only names more or fewer parts of the route may describe the same traffic, so a person is asked.
    """
    if approved.candidate != flag.candidate:
        return False
    route = flag.file.variations[flag.candidate]
    changes = route_changes(approved.route, flag.terms.route)
    conflicts = {part: old for part, old, new in changes if old is not None and new is not None}
    if "model_route" in conflicts and route.accepts_model(conflicts["model_route"]):
        del conflicts["model_route"]
    return bool(conflicts) or not approved.route  # without a route, the experiment key has changed


def _stop_unapproved(situation: ReleaseSituation) -> Step | None:
    """Return the plan's automatic stop, if unapproved users get a candidate that was stopped, or that is harmful."""
    stop = situation.step_log.stop
    is_known_as_bad = (stop and stop == situation.step_log.enforced) or situation.recommendation == "roll_back"
    would_change_flag = situation.served is None or situation.served.serves_candidate
    if situation.has_excess and is_known_as_bad and would_change_flag and "stop" in situation.flag.plan.automatic:
        return new_stop(
            situation.flag, situation.timestamp, by=BY_PLAN, why="Users got the candidate without an approval"
        )
    return None


def _verify(situation: ReleaseSituation) -> Step | None:
    progress = situation.progress
    if progress is None or situation.has_excess:
        return None
    return verify_by_traffic(situation.step_log, progress, situation.timestamp)


def _approve_automatically(situation: ReleaseSituation) -> Step | None:
    """Return the approval of the ready step, if the plan makes it automatic. Any doubt holds back a stage."""
    proposed = situation.ready_step
    if proposed is None or not proposed.is_automatic:
        return None
    has_doubt = situation.has_open_signal or situation.is_withdrawn or find_problems(situation)
    if has_doubt and proposed.kind not in REDUCTIONS:
        return None
    return approve(situation.flag, proposed, situation.timestamp, by=BY_PLAN, readout=situation.recommendation)


def _continue_step(situation: ReleaseSituation, step: Step) -> Step | None:
    """Return the next record of a pending step that the service has not taken. None means wait."""
    now = situation.now
    # If the flag service cannot be read, only the traffic can show that a person has applied the step.
    if situation.service.split is None and (verified := _verify(situation)):
        return verified
    if step.begun_us and now < step.begun_us + WRITE_TIME:
        return None  # another responder may be writing

    takeover = situation.describe_takeover(step.split)
    if refusal := situation.service.refusal or (takeover and f"a person has taken over: {takeover}"):
        return step.settled("refused", situation.timestamp, sentence(refusal))
    if step.kind != "exclude" and (objection := _objection(situation, step)):
        return step.settled("dropped", situation.timestamp, objection)

    # Each attempt adds a record, so the pause grows while the service keeps failing.
    is_paused = step.begun_us and now - step.begun_us < min((step.begun_us - step.approved_us) / 4, _MAX_RETRY_PAUSE)
    has_evidence = not _needs_readout(situation, step) or situation.progress_through(step)
    if situation.sets_splits and has_evidence and not is_paused and not situation.service.outage:
        return replace(step, status="applying", begun_at=situation.timestamp)
    return None


def _needs_readout(situation: ReleaseSituation, step: Step) -> bool:
    """Return whether a step waits for the lake. Every stage does, except a fresh order to undo a rollback."""
    is_urgent = situation.traffic.failing
    is_restart = step.kind == ("canary" if step.returns_to else situation.flag.next_stage)
    undoes_rollback = situation.step_log.is_stopped and step.why and (is_urgent or not is_restart)
    return step.stage is not None and not (undoes_rollback and situation.now < step.approved_us + _MAX_RETRY_PAUSE)


def _objection(situation: ReleaseSituation, step: Step) -> str | None:
    """Return why an approved stage must be dropped; None if there is no reason so far."""
    step_log = situation.step_log
    is_for_this_release = step_log.covers(step) and step.experiment_key == step_log.experiment_key
    # A person who sets the split by hand may take days, so only an edit of the candidate drops such a step.
    is_edited = step.version != situation.flag.file.version if situation.sets_splits else not is_for_this_release
    needs_readout = _needs_readout(situation, step)
    objections = {
        "The flag file was changed after the approval.": is_edited,
        "A rollback rule has fired.": situation.has_open_signal and (needs_readout or not step.why),
        WITHDRAWN: situation.is_withdrawn,
        f"{UNAPPROVED}.": situation.sets_splits and situation.flag.candidate in situation.unapproved_traffic,
        "The lake has lost a later stop.": situation.is_stop_missing,
    }
    for objection, applies in objections.items():
        if applies:
            return objection
    progress = situation.progress_through(step)
    return (
        _readout_objection(situation, step, progress) if progress and needs_readout and situation.sets_splits else None
    )


def _readout_objection(situation: ReleaseSituation, step: Step, progress: ReleaseProgress) -> str | None:
    """Return why an up-to-date readout speaks against an approved stage."""
    stage = progress.stage_step(step.kind)
    if stage is None or stage.split != step.split or step.returns_to not in {None, stage.returns_to}:
        return "It is no longer the next step."
    if step.resumes and not stage.resumes:
        return "The candidate has shown other harm than failures, so it needs a new test."

    # A restored lake may have the approval of a start, but lack the stop that followed it.
    is_start = not situation.step_log.split.serves_candidate
    seen_at = None if progress.candidate in progress.resumed else progress.candidate_seen_at
    has_run_since = is_start and seen_at and seen_at > step.approved_at
    has_fresh_reason = step.why and situation.now < step.approved_us + situation.max_pending_time
    if (has_run_since and not has_fresh_reason) or (step.by == BY_PLAN and not stage.is_automatic):
        return "Users have had the candidate without a step for that. To go ahead anyway, approve it with --why."

    # A person may take a stage before the readout proposes it, but the reason covers only harm that was known.
    has_new_harm = situation.recommendation in STOP_STEPS and situation.recommendation != step.readout
    is_overruled = stage.status == "early" and step.why and not has_new_harm
    return None if stage.status == "ready" or is_overruled else f"The readout no longer agrees: {stage.waits_for}"
