"""The state of one rollback, and its transitions. Pure.

docs/architecture.md has the diagram of all transitions, and a test compares it with this module.

A flag service's "OK" does not prove that traffic has moved, so only the traffic closes a rollback. A failed write is
retried while a signal is open. A release's stop is never given up, and is written again if its candidate comes back.
Without a release, a person is told if the variation comes back while its signal is open: that may be a restart.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import Final, Self, cast

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant
from contracts.releases.steps import WRITE_TIME, Step
from contracts.text.formatting import duration
from responder.notifications.updates import ReportedStatus
from responder.policy import ResponsePolicy
from responder.traffic.rollbacks import RollbackEvidence
from signals.responses import AFTER_RETURN
from signals.signal import Evidence, Signal

STOP_RULE: Final = "evidence release stop"

_UNDONE: Final = f"the variation gets traffic again while its signal is open. {AFTER_RETURN}"

_MAX_PAUSE: Final = MINUTE // 2
_MAX_PAUSE_OF_STOP: Final = MINUTE // 4

_CLOSE_WATCH: Final = 30 * MINUTE
"""For how long all exposures are read after a stop without harm. Later, a sample is enough."""


class RollbackState(StrEnum):
    """Where a rollback is. The flag is unchanged in the first five states."""

    DUE = auto()
    RETRYING = auto()
    """The flag service has been unavailable for a minute."""
    BLOCKED = auto()
    """The write was refused, or needs a person, and is retried meanwhile."""
    DECLINED = auto()
    """Its signals do not justify a rollback."""
    GIVEN_UP = auto()
    """A rollback is justified, but the responder may not write it, or someone has changed the flag since."""
    CHANGED = auto()
    UNVERIFIED = auto()
    STILL_EXPOSED = auto()
    ROLLED_BACK = auto()
    REOPENED = auto()
    """It was verified, but the variation may have users again. A stray request is no news."""

    @property
    def awaits_write(self) -> bool:
        return self in {self.DUE, self.RETRYING, self.BLOCKED}

    @property
    def is_written(self) -> bool:
        return self in {self.CHANGED, self.UNVERIFIED, self.STILL_EXPOSED, self.ROLLED_BACK, self.REOPENED}

    @property
    def is_closed(self) -> bool:
        """Whether the responder has nothing more to do."""
        return self in {self.DECLINED, self.GIVEN_UP, self.ROLLED_BACK}

    @property
    def status(self) -> ReportedStatus | None:
        """What programs are told; None while there is nothing to tell."""
        if self in {self.BLOCKED, self.DECLINED, self.GIVEN_UP}:
            return "needs_action"
        return None if self in {self.DUE, self.REOPENED} else cast("ReportedStatus", self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollback:
    """The removal of one variation from its users. A time is 0 until it happens."""

    flag_key: str
    experiment_key: str | None
    variation: str | None
    """None stands for all candidates."""
    target: str
    opened_at: Instant
    signals: tuple[Signal, ...] = ()
    stop: Step | None = None
    """Its step in a release's log, until a later step follows."""

    state: RollbackState = RollbackState.DUE
    finding: str = ""
    """What the traffic shows."""
    problem: str = ""
    """Why the last write has failed, or was not made."""
    change: str = ""
    """What was done to the flag, once it is written."""
    is_served: bool | None = None
    """Whether the flag service still serves the variation; None if that is unknown."""
    is_logged: bool = False
    """Whether a release's log has got its change, or needs no record of it."""
    relapses: int = 0
    """How often it was undone after its verification."""
    changed_at: Instant = 0
    retry_at: Instant = 0
    verified_at: Instant = 0
    writes: tuple[Instant, ...] = ()
    """When this process has changed the flag. It decides nothing, and is recorded for the incident's story."""
    unconfirmed_at: Instant = 0
    """When a write began that the flag service has not answered."""

    @property
    def order_ids(self) -> list[str]:
        """The IDs of the signals, or else of the stop. The lake's files about the rollback are named after them."""
        if self.stop and not self.signals:
            return [str(self.stop.signal_id)]
        return [signal.id for signal in self.signals]

    @property
    def is_verifying(self) -> bool:
        """Whether the traffic can close it. A person may carry out a stop by hand."""
        return self._is_written_or_ordered and not self.state.is_closed

    @property
    def may_be_undone(self) -> bool:
        """Whether it was verified once, and the variation has had requests since."""
        return self.state is RollbackState.REOPENED or (self.relapses > 0 and not self.state.is_closed)

    @property
    def _is_written_or_ordered(self) -> bool:
        return self.state.is_written or self.stop is not None

    def covers(self, signal: Signal, ended_ids: Collection[str]) -> bool:
        """Return whether a new signal joins this rollback. After a failure or a relapse, it needs a new write."""
        if signal.id in self.order_ids:
            return True
        if not self.signals or _subject(self.signals[0]) != _subject(signal):
            return False
        if self.state.is_closed:
            return self.state is RollbackState.ROLLED_BACK

        # If all its signals have ended, a new signal shows that the variation has users again.
        have_ended = all(earlier.id in ended_ids for earlier in self.signals)
        has_relapsed = self.state.is_written and have_ended and signal.time > self.changed_at
        has_failed = self.state in {RollbackState.STILL_EXPOSED, RollbackState.BLOCKED}
        return not (has_relapsed or has_failed or self.may_be_undone)

    def is_due(self, now: Instant) -> bool:
        """Return whether to call the flag service. A stop keeps checking the flag after its write."""
        if self.state.is_closed or now < self.retry_at:
            return False
        return not self.state.is_written or self.stop is not None

    def needs_write(self, evidence: RollbackEvidence, now: Instant) -> bool:
        """Return whether to change the flag: for the first time, or again because a stopped candidate has users."""
        if not self.state.is_written:
            return True
        if self.stop is None:
            return False
        if self.is_served is not None:
            return self.is_served
        return evidence.harmful_began_at > max(self.changed_at + WRITE_TIME, now - MINUTE)

    def needs_all_exposures(self, now: Instant) -> bool:
        """Return whether a sample of the traffic is too little. After harm, a single exposure matters."""
        if self.signals:
            return self._is_written_or_ordered
        return self.is_verifying and now - (self.changed_at or self.opened_at) < _CLOSE_WATCH

    def is_watched(self, evidence: RollbackEvidence, now: Instant) -> bool:
        """Return whether to keep it in memory.

        It is kept for an hour after its end, because slower rules may still raise signals about the same harm. If the
        variation is served again meanwhile, a new signal needs a new rollback.
        """
        if self.stop and self.stop.status != "verified":
            return True
        if not self.signals:
            return False
        if not self.state.is_closed:
            return self.state.awaits_write or now - self.opened_at < DAY

        is_served_again = evidence.harmful_began_at > self.verified_at
        return self.state is RollbackState.ROLLED_BACK and now - self.verified_at < HOUR and not is_served_again

    def paused(self, now: Instant) -> Self:
        """Schedule the next call to the flag service, with exponential backoff."""
        longest = _MAX_PAUSE_OF_STOP if self.stop else _MAX_PAUSE
        return replace(self, retry_at=now + min(now - self.opened_at, longest))

    def after_write(self, change: str, now: Instant) -> Self:
        """Note that the flag was changed. A repeated write does not restart the verification."""
        if self.state.is_written:
            return self
        return replace(self, state=RollbackState.CHANGED, change=change, changed_at=now, problem="")

    def after_failure(self, problem: str, now: Instant, *, needs_person: bool = False) -> Self:
        """Note a write that will be tried again. People hear of an outage once it has lasted a minute."""
        if not self.state.awaits_write:
            return self
        if needs_person:
            return replace(self, state=RollbackState.BLOCKED, problem=problem)
        is_late = now - self.opened_at >= MINUTE
        return replace(self, state=RollbackState.RETRYING if is_late else self.state, problem=problem)

    def declined(self, objection: str) -> Self:
        """Note why no write is made. An earlier write is still verified."""
        return replace(self, state=RollbackState.DECLINED, problem=objection) if self.state.awaits_write else self

    def given_up(self, problem: str) -> Self:
        """Note a write that will not be tried again. An earlier write is still verified."""
        return replace(self, state=RollbackState.GIVEN_UP, problem=problem) if self.state.awaits_write else self

    def with_stop(self, stop: Step | None, now: Instant) -> Self:
        """Take over what the log says about its stop, which another responder or a command may have advanced."""
        rollback = replace(self, stop=stop)
        if stop is None or stop.is_pending:
            return rollback
        rollback = rollback.after_write(stop.detail.rstrip(".") or "The flag was changed", stop.settled_us)
        if stop.status == "verified" and not rollback.state.is_closed:
            return rollback.verified("The traffic shows it", now)
        return rollback

    def after_traffic(self, evidence: RollbackEvidence, policy: ResponsePolicy, now: Instant) -> Self:
        """Judge whether the rollback has worked.

        A request that began before the flag was changed delays the verification, but does not fail it.
        """
        if not self.is_verifying:
            return self
        since = self.changed_at or self.opened_at
        last_harm_at = max(since, evidence.last_harm_at)
        silence = evidence.read_at - last_harm_at
        has_stopped = silence >= max(policy.quiet, evidence.significant_pause)
        # Silence alone may be an outage of the service. A harmless route must have answered well after the last harm.
        has_moved = has_stopped and evidence.harmless_answer_at > last_harm_at + policy.quiet // 2
        if has_moved and not self.is_served:
            return self.verified(f"No exposures to the stopped route for {duration(silence)}", now)

        # A readout tolerates stray users and old conversations. After harm, they must have stopped too.
        is_quiet_enough = not self.signals or silence >= policy.quiet
        if evidence.is_shown_by_readout and is_quiet_enough and not self.is_served:
            return self.verified("The traffic shows it", now)

        if not self.state.is_written or has_moved:
            return self
        if self.may_be_undone:
            return self._undone() if evidence.harmful_began_at > self.changed_at + policy.grace else self
        return self._with_doubt(evidence, policy, now - last_harm_at, has_stopped=has_stopped)

    def reopened(self, now: Instant) -> Self:
        """Verify it again, with a new grace period."""
        return replace(self, state=RollbackState.REOPENED, opened_at=now, changed_at=now, verified_at=0)

    def verified(self, finding: str, now: Instant) -> Self:
        written = self.after_write("Set by hand", now)
        return replace(written, state=RollbackState.ROLLED_BACK, finding=finding, verified_at=now)

    def _undone(self) -> Self:
        relapses = self.relapses + (self.state is RollbackState.REOPENED)
        return replace(self, state=RollbackState.STILL_EXPOSED, finding=_UNDONE, relapses=relapses)

    def _with_doubt(
        self, evidence: RollbackEvidence, policy: ResponsePolicy, waited: Duration, *, has_stopped: bool
    ) -> Self:
        """Say why a change is not verified, once that is more than a matter of time."""
        if has_stopped:
            finding = "Its exposures have stopped, but no harmless variation is known to answer. Check the service"
            return replace(self, state=RollbackState.UNVERIFIED, finding=finding)
        if evidence.harmful_began_at > self.changed_at + policy.grace:
            delay = duration(evidence.harmful_began_at - self.changed_at)
            finding = f"exposures still arrive {delay} later. Check targeting rules, overrides and cached flags"
            return replace(self, state=RollbackState.STILL_EXPOSED, finding=finding)
        if evidence.harmful_heartbeat_at > self.changed_at + policy.grace:
            finding = "requests without an assignment still run the harmful route. Check the default in your code"
            return replace(self, state=RollbackState.STILL_EXPOSED, finding=finding)
        if waited > policy.grace + policy.quiet + MINUTE:
            finding = "Exposures are too rare to tell yet whether they have stopped, or Kafka is unavailable"
            return replace(self, state=RollbackState.UNVERIFIED, finding=finding)
        return self


def stop_payload(stop: Step, variation: str | None, time: Instant, owner: str | None = None) -> Signal:
    """Return a stop in the form in which webhooks and the lines of `evidence respond --json` get every rollback."""
    return Signal(
        id=str(stop.signal_id),
        flag_key=stop.flag_key,
        experiment_key=stop.experiment_key,
        owner=owner,
        rule=STOP_RULE,
        kind="severe_issue",
        variation=variation,
        time=time,
        severity="severe",
        summary=f"stopped by {stop.by}" + (f": {stop.why.rstrip('.')}" if stop.why else ""),
        evidence=Evidence(since=time, until=time, numbers={}),
    )


def _subject(signal: Signal) -> tuple[str | None, ...]:
    """Return what the signals of one rollback share. Warnings about different kinds of harm are listed separately."""
    warns_of = signal.unusual if signal.severity == "warning" else None
    return signal.flag_key, signal.variation, signal.segment, signal.severity, warns_of
