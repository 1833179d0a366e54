"""Reads the situation of a release: the flag service, the traffic, the readout and the signals."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from contracts.durations import MINUTE, Instant
from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from operations.readout_jobs.schedule import ReadoutDemand, ReadoutSchedule
from readout.observe.release.step_readouts import keep_readout
from readout.result import NextStep
from responder.flag_services.base import in_project_of
from responder.flag_services.rollback import (
    FlagDisabled,
    FlagServiceUnavailable,
    RollbackRefused,
    malformed_answers_as_outage,
)
from responder.flag_services.splits import SplitService, UnfitTargeting
from responder.policy import ResponsePolicy
from responder.release.situation import MAX_LAKE_LAG, ReleaseSituation, ServiceReport
from responder.release.tracker import ReleaseTracker
from responder.release.traffic import ReleaseTraffic
from responder.rollbacks.signal_feed import SignalFeed
from responder.rollbacks.state import Rollback, RollbackState
from responder.rollbacks.traffic_watch import TrafficWatch
from signals.store import SignalStore
from sinks.committing.withdrawals import PlanWithdrawals
from sinks.storage import Storage

_MAX_AGE: Final = 15_000_000
"""How old the flag files, signals and withdrawals may be in a situation that calls for no action."""


class ReleaseWitnesses:
    """What a responder knows about releases. Only the conductor's thread calls `refresh`, `read` and `confirm`."""

    def __init__(
        self,
        storage: Storage,
        policy: ResponsePolicy,
        readouts: ReadoutSchedule,
        traffic: TrafficWatch,
        signals: SignalFeed,
    ) -> None:
        self.storage = storage
        self.policy = policy
        self.tracker = ReleaseTracker(storage)
        self.traffic = traffic
        self.signals = signals
        self._readouts = readouts
        self._stored_signals = SignalStore(storage)
        self._traffic_by_flag: dict[str, ReleaseTraffic] = {}
        self._withdrawn: set[str] = set()
        self._refreshed_at = 0
        self.service_reports: dict[str, ServiceReport] = {}
        """By flag: the flag service's last answer. It stays during an outage."""

    def refresh(self, now: Instant) -> None:
        """Look for new steps, and read the flag files, signals and withdrawals if those are old.

        Each listing is a paid request to a bucket, so steps are polled only in a lake that has a plan.
        """
        has_plans = self.tracker.flags() or self.tracker.steps.flag_keys()
        if now - self._refreshed_at >= _MAX_AGE or (has_plans and self.tracker.has_new_steps()):
            self.tracker.refresh()
            if self.tracker.flags():
                self._read_lake(now)
            self._refreshed_at = now

    def read(self, flag: PlannedFlag, rollbacks: Sequence[Rollback], clock: Callable[[], Instant]) -> ReleaseSituation:
        """Ask the flag service, and take everything else from memory."""
        flag_key = flag.file.flag_key
        service = self.ask(self.policy.splits, flag) if self.policy.splits else ServiceReport()
        now = clock()

        served = service.served
        if served is not None and service.split:
            served = {**served, flag.candidate: service.split.served}

        grace = self.policy.grace
        before = self._traffic_by_flag.get(flag_key) or ReleaseTraffic.at_start(flag, grace, now)
        traffic = before.updated(flag, served, self.traffic.units_of(flag_key), grace, now)
        self._traffic_by_flag[flag_key] = traffic

        failed_stops = [
            rollback.stop for rollback in rollbacks if rollback.stop and rollback.state is RollbackState.STILL_EXPOSED
        ]
        return ReleaseSituation(
            flag=flag,
            now=now,
            service=service,
            traffic=traffic,
            readout=self._readouts.newest.get(flag_key),
            sets_splits=self.policy.splits is not None,
            has_open_signal=self._has_open_signal(flag),
            is_withdrawn=self._is_withdrawn(flag),
            is_still_exposed=flag.step_log.stop in failed_stops,
            stopped_at=self.signals.stopped_at.get(flag_key, 0),
        )

    def ask(self, service: SplitService, flag: PlannedFlag) -> ServiceReport:
        """Return what the flag service says about a flag, and keep it in `service_reports`."""
        report = ask_service(in_project_of(flag.file, service), flag)
        if not report.outage or flag.file.flag_key not in self.service_reports:
            self.service_reports[flag.file.flag_key] = report
        return report

    def confirm(self, situation: ReleaseSituation, now: Instant) -> ReleaseSituation | None:
        """Read the lake again before an action, so that harm up to the last moment stops a step.

        Returns None if the flag file or the log has changed. The service's answer may then be about a newer step.
        """
        flag = situation.flag
        self.tracker.refresh()
        if self.tracker.flag(flag.file.flag_key) != flag:
            return None
        self._read_lake(now)
        return replace(situation, has_open_signal=self._has_open_signal(flag), is_withdrawn=self._is_withdrawn(flag))

    def recommendation(self, flag_key: str) -> NextStep | None:
        """Return the next step of the flag's newest readout."""
        readout = self._readouts.newest.get(flag_key)
        return readout.result.next_step if readout else None

    def shows(self, stop: Step) -> bool:
        """Return whether the newest readout finds a stop in the traffic."""
        readout = self._readouts.newest.get(stop.flag_key)
        progress = readout.result.release if readout else None
        if progress is None or progress.stop != stop:
            return False
        traffic = progress.pending_traffic if stop.is_pending else progress.traffic
        return traffic is not None and traffic.status == "shown"

    def keep_readout(self, step: Step) -> None:
        """Keep the newest readout for a step that has no readout yet. A stop changes the flag first."""
        readout = self._readouts.newest.get(step.flag_key)
        if readout and (step.kind != "stop" or step.is_taken):
            keep_readout(self.storage, step, readout.result)

    def readout_demands(self, now: Instant) -> dict[str, ReadoutDemand]:
        """Return how fresh the readout of each flag must be, by flag key."""
        return {contract.flag_key: self._readout_demand(contract, now) for contract in self.tracker.released.book}

    def _readout_demand(self, contract: Contract, now: Instant) -> ReadoutDemand:
        flag = self.tracker.flag(contract.flag_key)
        if flag is None:
            return ReadoutDemand(contract)

        # Only a readout can tell whether the users of a reduced variation are old conversations.
        traffic = self._traffic_by_flag.get(contract.flag_key)
        excess_since = traffic.excess_since if traffic else {}
        needed = [since for name, since in excess_since.items() if name in flag.reduced_variations]

        current_at = 0
        step = flag.step_log.pending or flag.step_log.current
        if step and step.is_pending and step.stage:
            needed.append(step.approved_us)
            current_at = now - MAX_LAKE_LAG

        is_unverified = step is not None and step.status != "verified"
        awaits_traffic = bool(needed) or is_unverified or _awaits_last_values(contract, now)
        return ReadoutDemand(
            contract,
            has_plan=True,
            awaits_traffic=awaits_traffic,
            read_through=max(needed, default=0),
            current_at=current_at,
        )

    def _read_lake(self, now: Instant) -> None:
        self._withdrawn = PlanWithdrawals(self.storage).withdrawn(now)
        self._stored_signals.all()

    def _is_withdrawn(self, flag: PlannedFlag) -> bool:
        return flag.file.version in self._withdrawn or flag.file.flag_key not in self.tracker.released.planned

    def _has_open_signal(self, flag: PlannedFlag) -> bool:
        of_flag = (signal for signal in self._stored_signals.known() if signal.flag_key == flag.file.flag_key)
        signals = (signal for signal in of_flag if signal.variation in {flag.candidate, None})
        return any(signal.severity == "severe" and signal.ended is None for signal in signals)


def ask_service(service: SplitService | None, flag: PlannedFlag) -> ServiceReport:
    """Return what the flag service says about a flag. Raises nothing."""
    try:
        with malformed_answers_as_outage():
            split = service.read_split(flag) if service else None
    except UnfitTargeting as error:
        return ServiceReport(refusal=str(error), targeting=error.targeting)
    except RollbackRefused as error:
        return ServiceReport(refusal=str(error), is_disabled=isinstance(error, FlagDisabled))
    except FlagServiceUnavailable as error:
        return ServiceReport(outage=str(error))
    return ServiceReport(split, targeting=split.targeting) if split else ServiceReport()


def _awaits_last_values(contract: Contract, now: Instant) -> bool:
    """Return whether a test's last metric windows have just ended, so that the next records may decide it."""
    end = contract.decision_time
    if end is None:
        return False
    last_window_end = end + contract.window.minimum
    return last_window_end <= now < last_window_end + 15 * MINUTE
