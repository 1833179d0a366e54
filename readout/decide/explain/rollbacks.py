"""Explains the rollbacks that the responder has made."""

from collections.abc import Mapping
from datetime import datetime
from typing import Final

from readout.format import clock_time
from readout.result import STOP_STEPS, BaseReadout
from signals.responses import RollbackRecord, RollbackStatus

_ROLLBACK_HEADLINES: Final[Mapping[RollbackStatus, str]] = {
    "changed": "Flag changed {}, verifying the rollback",
    "unverified": "Flag changed {}, but the rollback is not verified",
    "still_exposed": "The rollback {} has failed",
    "rolled_back": "Rolled back {}, verified",
}


def leading_rollback(readout: BaseReadout) -> RollbackRecord | None:
    """Return the rollback that the headline reports.

    Returns None if other harm is still ongoing, because that harm gets the headline.
    """
    for rollback in readout.rollbacks:
        if rollback.status == "still_exposed":
            return rollback

    harmful = {signal.variation for signal in readout.signals if signal.recent and signal.severity == "severe"}
    harmful |= {name for name, step in readout.next_steps.items() if step in STOP_STEPS}
    if harmful - stopped_variations(readout) or readout.next_step in {"keep_control", "remove_route"}:
        return None
    return next(iter(readout.rollbacks), None)


def stopped_variations(readout: BaseReadout) -> set[str | None]:
    return {rollback.variation for rollback in readout.rollbacks if rollback.status != "still_exposed"}


def rollback_headline(rollback: RollbackRecord, now: datetime) -> str:
    preposition = "at" if rollback.changed_at.date() == now.date() else "on"
    return _ROLLBACK_HEADLINES[rollback.status].format(f"{preposition} {clock_time(rollback.changed_at, now)}")


def explain_rollback(readout: BaseReadout, rollback: RollbackRecord) -> str:
    """Say why a variation was rolled back, and what the responder did."""
    [signal] = (signal for signal in readout.signals if signal.id == rollback.signal_id)
    return f"{signal.summary}. What was done: {rollback.detail}"
