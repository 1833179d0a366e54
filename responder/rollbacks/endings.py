"""Finds out who has ended a variation's traffic, once its rollback is verified. Pure; it decides nothing."""

from collections.abc import Iterable
from dataclasses import replace

from contracts.durations import Instant
from contracts.releases.steps import BY_RESPONDER
from contracts.times import to_datetime
from readout.format import clock_time, moment
from responder.rollbacks.state import Rollback, RollbackEnding, RollbackState
from responder.traffic.rollbacks import RollbackEvidence
from signals.responses import BY_HAND, MAX_STRAY_REQUESTS


def with_ending(
    verified: Rollback, before: Rollback, evidence: RollbackEvidence, others: Iterable[Rollback]
) -> Rollback:
    """Return a rollback that was just verified, with its ending. `before` is its previous state.

    The responder does not repeat a rollback that was undone. So either another signal's rollback has ended the
    relapse, or a person has.
    """
    last_request = max(evidence.harmful_began_at, evidence.harmful_heartbeat_at)
    if not _has_relapsed(before, evidence):
        by = None if before.state.is_written else BY_HAND
        return replace(verified, ending=RollbackEnding(by, verified.changed_at, last_request))

    returned_at = before.changed_at
    for other in others:
        is_same_variation = (other.flag_key, other.variation) == (before.flag_key, before.variation)
        has_written = other.state.is_written and not other.is_reopened and other.changed_at >= returned_at
        if is_same_variation and has_written:
            ending = RollbackEnding(BY_RESPONDER, other.changed_at, last_request, returned_at)
            return replace(verified, change=other.change, ending=ending)

    ending = RollbackEnding(BY_HAND, max(last_request, returned_at), last_request, returned_at)
    return replace(verified, change=describe_stop_by_hand(returned_at, ending.stopped_at), ending=ending)


def describe_stop_by_hand(returned_at: Instant, stopped_at: Instant) -> str:
    since = to_datetime(returned_at)
    until = clock_time(to_datetime(stopped_at), since)
    relapse = f"The rollback was undone on {moment(since)} UTC"
    return f"{relapse}. The variation was stopped again by hand, at {until}"


def _has_relapsed(rollback: Rollback, evidence: RollbackEvidence) -> bool:
    """Return whether a verified rollback was undone, even for less than the grace period."""
    if rollback.state is not RollbackState.REOPENED:
        return rollback.may_be_undone
    return sum(time >= rollback.changed_at for time in evidence.harmful_arrivals) > MAX_STRAY_REQUESTS
