"""What a release's log means for a rollback, and the records that a rollback adds to the log. Pure."""

from collections.abc import Iterator
from itertools import pairwise

from msgspec.structs import replace

from contracts.durations import Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import StepLog
from contracts.releases.steps import BY_RESPONDER, WRITE_TIME, Step
from contracts.times import to_datetime
from readout.format import sentence
from readout.result import NextStep
from responder.release.approvals import new_stop
from responder.rollbacks.state import Rollback, RollbackState
from signals.signal import Signal


def stop_in_force(flag: PlannedFlag | None) -> Step | None:
    """Return the stop that a rollback must follow; None once a later step is pending."""
    stop = flag.step_log.stop if flag else None
    return stop if flag and stop and stop.signal_id and flag.step_log.pending in {None, stop} else None


def open_rollback(flag: PlannedFlag, stop: Step, recommendation: NextStep | None) -> Rollback:
    """Return the rollback that carries out a stop.

    The flag file's rollback target is for harm. The users of a candidate that has merely lost or changed get control.
    """
    keeps_control = stop.by == BY_RESPONDER or (stop.readout or recommendation) == "keep_control"
    target = flag.control if keeps_control and flag.retired != flag.control else flag.rollback_target
    if stop.terms and stop.terms.candidate not in flag.file.variations:  # the lake lacks the stop's flag file
        target = stop.terms.control
    return Rollback(
        flag_key=stop.flag_key,
        experiment_key=stop.experiment_key,
        variation=(stop.terms or flag.terms).candidate,
        target=target,
        opened_at=flag.step_log.pending_since or stop.approved_us,
        stop=stop,
    )


def next_record(flag: PlannedFlag, rollback: Rollback) -> Step | None:
    """Return the record that brings the log closer to a rollback's state; None if the log is up to date."""
    stop = stop_in_force(flag)
    if stop is None or stop.signal_id not in rollback.order_ids:
        stop = _new_stop(flag, rollback)
    if stop is None:
        return None

    if stop.is_pending and rollback.state.is_written:
        stop = stop.settled("applied", to_datetime(rollback.changed_at), f"{rollback.change}.")
    elif stop.is_pending and rollback.problem:
        stop = replace(stop, detail=sentence(rollback.problem))
    elif rollback.state is RollbackState.ROLLED_BACK:
        stop = replace(stop, status="verified")
    return None if stop in flag.records else stop


def ends_attempt(flag: PlannedFlag | None, signal: Signal) -> bool:
    """Return whether a signal's rollback stops a release."""
    return flag is not None and signal.variation in {flag.candidate, None} and not is_outdated(flag, signal)


def is_outdated(flag: PlannedFlag | None, signal: Signal) -> bool:
    """Return whether a candidate was stopped and has begun again since a signal."""
    steps = pairwise(flag.step_log.taken if flag else ())
    return any(before.kind == "stop" and step.stage and signal.time < step.since_us for before, step in steps)


def own_changes(step_log: StepLog, now: Instant) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each time span in which a step may have changed the flag.

    Unlike a person's edit after a signal, such a change does not block a rollback.
    """
    for step in step_log.all_steps:
        if step.is_pending:
            yield step.approved_us, now
        elif step.is_taken:
            yield step.approved_us, step.settled_us
        elif step.begun_us:  # it was abandoned, but its write may have reached the service
            yield step.begun_us, step.begun_us + WRITE_TIME


def _new_stop(flag: PlannedFlag, rollback: Rollback) -> Step | None:
    """Return the stop for a rule's rollback that was written or refused, so that the next step needs an approval."""
    is_refused = rollback.state is RollbackState.BLOCKED
    is_recorded = rollback.is_logged or any(step.signal_id in rollback.order_ids for step in flag.records)
    if is_recorded or not rollback.signals or not (rollback.state.is_written or is_refused):
        return None

    signal = rollback.signals[0]
    step_log = flag.step_log
    if not ends_attempt(flag, signal):
        return None
    # If another stop is in effect, only a restart that was approved before the signal must be dropped.
    pending = step_log.pending
    is_restarting = pending and pending.stage and pending.approved_us < signal.time
    if step_log.is_stopped and not is_restarting:
        return None

    stop = new_stop(flag, to_datetime(signal.time), by=f"the rule {signal.rule}", why=signal.summary)
    return replace(stop, signal_id=signal.id)
