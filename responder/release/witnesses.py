"""Reads the situation of a release: the flag service, the traffic, the readout and the signals. Times are µs."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from contracts.durations import MINUTE
from contracts.flags import Contract
from contracts.planned_flags import PlannedFlag
from contracts.times import to_datetime
from operations.readouts.schedule import ReadoutDemand, ReadoutSchedule
from responder.flag_services.rollback import FlagServiceUnavailable, RollbackRefused, malformed_answers_as_outage
from responder.release.policy import ResponsePolicy
from responder.release.situation import ReleaseSituation, ServiceReport, evidence_needed_through
from responder.release.tracker import ReleaseTracker
from responder.release.traffic import ReleaseTraffic
from signals.store import SignalStore
from sinks.committing.withdrawals import PlanWithdrawals
from sinks.storage import Storage

_MAX_AGE: Final = 15_000_000
"""How old the signals and withdrawals may be in a situation that calls for no action."""


class ReleaseWitnesses:
    """The sources of a `ReleaseSituation`. Use it from one thread."""

    def __init__(
        self,
        storage: Storage,
        policy: ResponsePolicy,
        tracker: ReleaseTracker,
        readouts: ReadoutSchedule,
        traffic: ReleaseTraffic,
    ) -> None:
        self.storage = storage
        self.policy = policy
        self.tracker = tracker
        self._readouts = readouts
        self._traffic = traffic
        self._signals = SignalStore(storage)
        self._withdrawn: set[str] = set()
        self._lake_read_at = 0

    def refresh(self, now: int) -> None:
        """Read the plans and steps of all flags, and their signals and withdrawals if those are old."""
        self.tracker.refresh()
        if self.tracker.flags() and now - self._lake_read_at >= _MAX_AGE:
            self._read_lake(now)

    def read(self, flag: PlannedFlag, clock: Callable[[], int]) -> ReleaseSituation:
        """Ask the flag service, and take everything else from memory."""
        service = self._ask_service(self.as_stopped(flag))
        now = clock()
        return ReleaseSituation(
            flag=flag,
            now=to_datetime(now),
            service=service,
            traffic=self._traffic.report(flag, service.split.served if service.split else None, now),
            readout=self._readouts.newest.get(flag.file.flag_key),
            rolls_back=self.policy.apply,
            sets_splits=self.policy.splits is not None,
            has_open_signal=self._has_open_signal(flag),
            is_withdrawn=flag.file.version in self._withdrawn,
        )

    def confirm(self, situation: ReleaseSituation, now: int) -> ReleaseSituation | None:
        """Read the lake again before an action, so that harm up to the last moment stops a step.

        Returns None if the flag file or the log has changed. The service's answer may then be about a newer step.
        """
        flag = situation.flag
        self.tracker.refresh()
        if self.tracker.flag(flag.file.flag_key) != flag:
            return None
        self._read_lake(now)
        is_withdrawn = flag.file.version in self._withdrawn
        return replace(situation, has_open_signal=self._has_open_signal(flag), is_withdrawn=is_withdrawn)

    def as_stopped(self, flag: PlannedFlag) -> PlannedFlag:
        """Return the flag with the file that an open stop was approved under, since an edit may rename variations."""
        stop = flag.history.enforced_stop
        file = self.tracker.file_of(stop) if stop else None
        return PlannedFlag(file, flag.records) if file else flag

    def _ask_service(self, flag: PlannedFlag) -> ServiceReport:
        service = self.policy.splits
        try:
            with malformed_answers_as_outage():
                return ServiceReport(service.read_split(flag) if service else None)
        except RollbackRefused as error:
            return ServiceReport(refusal=str(error))
        except FlagServiceUnavailable as error:
            return ServiceReport(outage=str(error))

    def _read_lake(self, now: int) -> None:
        self._withdrawn = PlanWithdrawals(self.storage).withdrawn(now)
        self._signals.all()
        self._lake_read_at = now

    def _has_open_signal(self, flag: PlannedFlag) -> bool:
        signals = (signal for signal in self._signals.known() if signal.flag_key == flag.file.flag_key)
        severe = (signal for signal in signals if signal.severity == "severe" and signal.ended is None)
        return any(signal.variation in {flag.candidate, None} for signal in severe)


def readout_demands(tracker: ReleaseTracker, now: int) -> dict[str, ReadoutDemand]:
    """Return how fresh the readout of each flag must be, by flag key."""
    demands = {}
    for contract in tracker.book:
        demand = ReadoutDemand(contract)
        if flag := tracker.flag(contract.flag_key):
            step = flag.history.pending or flag.history.current
            needed = evidence_needed_through(step, to_datetime(now)) if step and step.is_pending and step.stage else 0
            awaits_traffic = (step is not None and step.status != "verified") or _awaits_last_values(contract, now)
            demand = ReadoutDemand(contract, has_plan=True, awaits_traffic=awaits_traffic, read_through=needed)
        demands[contract.flag_key] = demand
    return demands


def _awaits_last_values(contract: Contract, now: int) -> bool:
    """Return whether a test's last metric windows have just ended, so that the next records may decide it."""
    end = contract.decision_time
    return end is not None and 0 <= now - end - contract.window.minimum < 15 * MINUTE
