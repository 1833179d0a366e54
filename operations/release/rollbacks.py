"""Connects the responder's rollbacks with the steps of releases. Times are µs.

Only `record` uses the lake. The other methods read the steps that are known, so they never delay a rollback.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from contracts.planned_flags import PlannedFlag
from contracts.release_steps import WRITE_TIME, Step
from contracts.times import to_datetime, to_microseconds
from operations.release.approvals import new_step
from operations.release.tracker import ReleaseTracker
from signals.signal import Evidence, Signal

_STOP_RULE: Final = "evidence release stop"


class DoneRollback(NamedTuple):
    """A change of a flag in response to a signal."""

    signal: Signal
    changed_at: int
    change: str
    is_verified: bool


@dataclass(frozen=True, slots=True)
class ReleaseRollbacks:
    """The rollbacks of the flags that have a release plan."""

    tracker: ReleaseTracker

    def requested_stops(self, now: int) -> list[Signal]:
        """Return a signal for each stop that is approved and not verified yet, so that it runs like any rollback."""
        stops = ((flag, flag.history.stop) for flag in self.tracker.flags())
        return [_as_signal(flag, stop, now) for flag, stop in stops if stop and _is_requested(stop)]

    def own_changes(self, flag_key: str, now: int) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each time span in which a step of the release may have changed the flag.

        Such a change does not block a rollback. A restart does, and is left out: a signal from before the restart is
        about the earlier attempt.
        """
        if (flag := self.tracker.flag(flag_key)) is None:
            return
        history = flag.history
        for step in history.steps:
            is_restart = step.since is not None and step.since == history.restarted_at
            if step.is_pending:
                yield to_microseconds(step.approved_at), now
            elif step.is_taken and step.settled_at and not is_restart:
                yield to_microseconds(step.approved_at), to_microseconds(step.settled_at)
            elif step.begun_at and not is_restart:  # it was abandoned, but its write may have reached the service
                yield to_microseconds(step.begun_at), to_microseconds(step.begun_at + WRITE_TIME)

    def restarted_at(self, flag_key: str) -> int:
        """Return when a release last began again after a rollback; 0 if it never did."""
        flag = self.tracker.flag(flag_key)
        return to_microseconds(flag.history.restarted_at) if flag and flag.history.restarted_at else 0

    def missing_record(self, rollback: DoneRollback) -> Step | None:
        """Return the record that the release's log still lacks for a rollback; None if the log is complete.

        A rollback is a `stop` step, which is first `applied` and then `verified`. If a rule caused it, the step is new.
        """
        signal, changed_at, change, is_verified = rollback
        flag = self.tracker.flag(signal.flag_key)
        if flag is None or signal.variation not in {flag.candidate, None}:
            return None
        history = flag.history
        time = to_datetime(changed_at)
        step = next((step for step in history.steps if step.signal_id == signal.id), None)
        if step is None:
            # Another rollback is in effect. Only a restart that was approved before this rollback must be dropped.
            is_restarting = history.pending and history.pending.kind != "stop" and history.pending.approved_at < time
            if history.stop and not is_restarting:
                return None
            by = f"the rule {signal.rule}"
            approval = new_step(
                flag, "stop", history.split.stopped(), to_datetime(signal.time), by=by, why=signal.summary
            )
            step = replace(approval, signal_id=signal.id)

        if step.is_pending:
            step = step.settled("applied", time, f"{change}.")
            return replace(step, status="verified") if is_verified else step
        return replace(step, status="verified") if is_verified and step.status == "applied" else None

    def record(self, rollback: DoneRollback) -> None:
        """Add the rollback's missing record to the log, and retry if another writer was first.

        Raises StorageUnavailable.
        """
        while True:
            records = self.tracker.steps.known(rollback.signal.flag_key)
            step = self.missing_record(rollback)
            if step is None or self.tracker.steps.append(step, records):
                return


def is_stop(signal: Signal) -> bool:
    """Return whether a signal stands for an approved stop, and not for a rule that has fired."""
    return signal.rule == _STOP_RULE


def _is_requested(stop: Step) -> bool:
    """Return whether a stop was approved as a step, not caused by a rule, and is not verified yet."""
    return stop.status != "verified" and (stop.signal_id or "").startswith("stop-")


def _as_signal(flag: PlannedFlag, stop: Step, now: int) -> Signal:
    """Return the signal of a stop. Its time is now, so that no edit of the flag and no delay cancels the stop."""
    return Signal(
        id=str(stop.signal_id),
        flag_key=stop.flag_key,
        experiment_key=stop.experiment_key,
        rule=_STOP_RULE,
        kind="severe_issue",
        variation=flag.candidate,
        time=now,
        severity="severe",
        summary=f"stopped by {stop.by}" + (f": {stop.why.rstrip('.')}" if stop.why else ""),
        evidence=Evidence(since=now, until=now, numbers={}),
    )
