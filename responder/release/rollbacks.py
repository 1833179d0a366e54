"""Connects the stops of a release with the rollbacks of flag services and of rules. Pure."""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from contracts.planned_flags import PlannedFlag
from contracts.release_history import ReleaseHistory
from contracts.release_steps import BY_RESPONDER, WRITE_TIME, Step
from contracts.times import MAX_TIME, to_datetime, to_microseconds
from readout.result import NextStep
from responder.flag_services.rollback import RollbackRequest
from responder.release.approvals import new_stop
from signals.signal import Evidence, Signal


def is_requested(stop: Step) -> bool:
    """Return whether a stop was approved as a step, and does not merely record a rule's rollback."""
    return (stop.signal_id or "").startswith("stop-")


def stop_as_signal(flag: PlannedFlag, stop: Step, now: datetime) -> Signal:
    """Return a stop in the form in which webhooks and the lines of `evidence respond --json` get every rollback."""
    time = to_microseconds(now)
    return Signal(
        id=str(stop.signal_id),
        flag_key=stop.flag_key,
        experiment_key=stop.experiment_key,
        rule="evidence release stop",
        kind="severe_issue",
        variation=(stop.terms or flag.terms).candidate,
        time=time,
        severity="severe",
        summary=f"stopped by {stop.by}" + (f": {stop.why.rstrip('.')}" if stop.why else ""),
        evidence=Evidence(since=time, until=time, numbers={}),
    )


def rollback_request(flag: PlannedFlag, stop: Step, recommendation: NextStep | None, now: datetime) -> RollbackRequest:
    """Return the request that carries out a stop. No edit of the flag cancels it.

    The flag file's rollback target is for harm. The users of a candidate that has merely lost or changed get control.
    """
    keeps_control = stop.by == BY_RESPONDER or (stop.readout or recommendation) == "keep_control"
    target = flag.control if keeps_control and flag.retired != flag.control else flag.rollback_target
    if stop.terms and stop.terms.candidate not in flag.file.variations:  # the lake lacks the stop's flag file
        target = stop.terms.control
    signal = stop_as_signal(flag, stop, now)
    return RollbackRequest(
        signal, target, apply=True, contract=flag.contract(), own_changes=[(0, MAX_TIME)], may_restart=True
    )


def is_of_earlier_attempt(flag: PlannedFlag, signal: Signal) -> bool:
    """Return whether a candidate was stopped and has begun again since a signal."""
    restarted_at = flag.history.restarted_at
    return restarted_at is not None and signal.time < to_microseconds(restarted_at)


def stop_for_signal(flag: PlannedFlag, signal: Signal, change: str, at: datetime) -> Step | None:
    """Return the record of a rule's rollback at a time; None if the log needs no such record.

    `change` says what was done to the flag. If it is empty, the flag service has refused the rollback. The stop is then
    pending, so that it is retried.
    """
    history = flag.history
    is_recorded = any(step.signal_id == signal.id for step in flag.records)
    if is_recorded or signal.variation not in {flag.candidate, None} or is_of_earlier_attempt(flag, signal):
        return None
    # If another stop is in effect, only a restart that was approved before the signal must be dropped.
    signalled_at = to_datetime(signal.time)
    is_restarting = history.pending and history.pending.stage and history.pending.approved_at < signalled_at
    if history.stop and not is_restarting:
        return None

    stop = new_stop(flag, signalled_at, by=f"the rule {signal.rule}", why=signal.summary)
    return replace(stop.settled("applied", at, f"{change}."), signal_id=signal.id) if change else stop


def own_changes(history: ReleaseHistory, now: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end, in µs, of each time span in which a step may have changed the flag.

    Unlike a person's edit after a signal, such a change does not block a rollback.
    """
    for step in history.all_steps:
        if step.is_pending:
            yield to_microseconds(step.approved_at), now
        elif step.is_taken and step.settled_at:
            yield to_microseconds(step.approved_at), to_microseconds(step.settled_at)
        elif step.begun_at:  # it was abandoned, but its write may have reached the service
            yield to_microseconds(step.begun_at), to_microseconds(step.begun_at + WRITE_TIME)
