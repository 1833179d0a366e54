"""Explains the rollbacks that the responder has made."""

from collections.abc import Mapping
from datetime import datetime
from typing import Final

from contracts.releases.steps import BY_RESPONDER
from readout.format import clock_time
from readout.result import STOP_STEPS, BaseReadout
from signals.responses import BY_UNKNOWN, RollbackRecord, RollbackStatus

_ROLLBACK_HEADLINES: Final[Mapping[RollbackStatus, str]] = {
    "changed": "Flag changed {}, verifying the rollback",
    "unverified": "Flag changed {}, but the rollback is not verified",
    "still_exposed": "The rollback {} has failed",
    "rolled_back": "Rolled back {}, verified",
}


def leading_rollback(readout: BaseReadout) -> RollbackRecord | None:
    """Return the rollback that the headline reports: a rollback that has failed, or else the newest rollback.

    Returns None if another variation still causes harm, or if the test is over, because that gets the headline.
    """
    for rollback in readout.rollbacks:
        if rollback.status == "still_exposed":  # it has failed: units still get the variation
            return rollback

    harmful = {signal.variation for signal in readout.signals if signal.holds_release and signal.severity == "severe"}
    harmful |= {name for name, step in readout.next_steps.items() if step in STOP_STEPS}
    still_harmful = harmful - stopped_variations(readout)
    may_restart = readout.release and readout.release.is_stopped and not readout.release.is_finished
    is_over = readout.next_step in {"keep_control", "remove_route"} and not may_restart
    if still_harmful or is_over:
        return None
    return next(iter(readout.rollbacks), None)


def stopped_variations(readout: BaseReadout) -> set[str | None]:
    """Return the variations that the responder has rolled back, unless their rollback has failed."""
    return {rollback.variation for rollback in readout.rollbacks if rollback.status != "still_exposed"}


def rollback_headline(rollback: RollbackRecord, now: datetime) -> str:
    """Return the time and status of a rollback, as in "Rolled back at 14:05, verified"."""
    when = describe_when(rollback.changed_at, now)
    if rollback.by == BY_UNKNOWN and rollback.status != "still_exposed":
        if rollback.last_request:
            return f"Requests of {rollback.variation or 'the candidates'} stopped {when}"
        return f"The flag no longer serves {rollback.variation or 'the candidates'}"
    if rollback.status == "rolled_back" and rollback.by not in {None, BY_RESPONDER}:
        return f"Stopped by {rollback.by} {when}, verified"
    return _ROLLBACK_HEADLINES[rollback.status].format(when)


def describe_when(time: datetime, now: datetime) -> str:
    """Return a time with its preposition: "at 14:05", or "on 6 January 14:05"."""
    return f"{'at' if time.date() == now.date() else 'on'} {clock_time(time, now)}"


def explain_rollback(readout: BaseReadout, rollback: RollbackRecord) -> str:
    """Say why a variation was rolled back, and what was done."""
    [signal] = (signal for signal in readout.signals if signal.id == rollback.signal_id)
    return f"{signal.summary}. What was done: {rollback.detail}"
