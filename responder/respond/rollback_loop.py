"""Runs the state machine of each rollback: writes to the flag service, retries, verifies and reports.

It never waits for Kafka, and its calls to the lake have a deadline.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from contracts.durations import DAY, HOUR, MINUTE, Instant
from contracts.errors import EvidenceError
from contracts.flags import Contract, ContractBook
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from contracts.times import MAX_TIME, to_microseconds
from responder.flag_services.base import in_project_of
from responder.flag_services.rollback import (
    ChangedAfterSignal,
    ChangeUnconfirmed,
    FlagServiceUnavailable,
    NoChange,
    PolledFlagService,
    RollbackRefused,
    RollbackRequest,
    roll_back,
    rollback_target,
)
from responder.notifications.updates import RollbackUpdate, record_update
from responder.policy import ResponsePolicy
from responder.release import stops
from responder.release.witnesses import ReleaseWitnesses, ask_service
from responder.rollbacks.incident_watch import NotificationThread
from responder.rollbacks.reports import RollbackReports
from responder.rollbacks.state import Rollback, RollbackState, stop_payload
from responder.traffic.rollbacks import RollbackEvidence
from signals.failures import Failures
from signals.incidents import Incident
from signals.signal import Signal
from sinks.health_reader import HealthReader

log = logging.getLogger(__name__)

_TIME_TO_RECORD: Final = 5_000_000  # how long another responder may take to record its rollback in the journal
_TIME_TO_CONFIRM: Final = 2 * MINUTE  # how long workers may take to report that the rules have caught up


class RollbackLoop:
    """Follows all rollbacks of one pipeline. One thread calls `step`; any thread may read the public attributes."""

    def __init__(
        self,
        policy: ResponsePolicy,
        witnesses: ReleaseWitnesses,
        reports: RollbackReports,
        flag_directory: Path,
        health: HealthReader,
    ) -> None:
        self._health = health
        self._policy = policy
        self._witnesses = witnesses
        self._tracker = witnesses.tracker
        self._reports = reports
        self._flag_directory = flag_directory
        self._failures = Failures()
        self._flags_read_at = 0
        self._seen_ids: set[str] = set()
        self._ends: dict[str, Instant] = {}  # by signal ID
        self._own_changes: dict[str, list[tuple[int, int]]] = {}  # by flag; see `RollbackRequest.own_changes`
        self.followed: list[Rollback] = []
        self.book = ContractBook()
        self.stepped_at = 0
        self.failed_at: dict[str, Instant] = {}
        """By flag: when a rollback last failed."""
        self.withdrawn: set[tuple[str, str | None]] = set()
        """The flags and variations that were rolled back, or that a person was asked to roll back."""
        self.stopped_through: dict[tuple[str, str], Instant] = {}
        """By flag and variation: signals up to this time are covered by a verified rollback."""

    def step(self, clock: Callable[[], Instant]) -> None:
        """Take new signals and stops, change flags, and check earlier changes."""
        if isinstance(self._policy.service, PolledFlagService):
            self._policy.service.poll()
        self._take_signals(self._witnesses.signals.take(), clock())
        self._take_stops(clock())
        self._attempt_due(clock)

        self.followed = [self._verify(rollback, clock()) for rollback in self.followed]
        for rollback in self.followed:
            self._reports.report(rollback, self._stop_command(rollback), clock())
            if rollback.signals and rollback.verified_at:
                newest = max(rollback.verified_at, *(signal.time for signal in rollback.signals))
                self.stopped_through[rollback.flag_key, rollback.variation or ""] = newest
        self._reports.report_ends(partial(self._is_over, now=clock()), self.followed, clock())
        self._reports.flush(clock())
        written = {(rollback.flag_key, rollback.variation) for rollback in self.followed if rollback.state.is_written}
        self.withdrawn = written | self._reports.incidents.left_to_people
        for index, rollback in enumerate(self.followed):
            with suppress(EvidenceError):  # the next step tries again
                self.followed[index] = self._update_log(rollback)
        self.stepped_at = clock()

    def _take_signals(self, signals: Sequence[Signal], now: Instant) -> None:
        """Add each new signal that was open in the last day to a rollback. Note ends, and reread the flag files."""
        self._ends |= {signal.id: signal.ended for signal in signals if signal.ended is not None}
        if signals or now - self._flags_read_at >= MINUTE:
            self._read_flag_files()
            self._flags_read_at = now
        rollbacks = (self._reopen_if_served(rollback, now) for rollback in self.followed)
        self.followed = [rollback for rollback in rollbacks if self._is_watched(rollback, now)]

        ends = {signal.id: signal for signal in signals if signal.ended is not None}
        self._reports.incidents.note_ends(ends.values())
        for signal in signals:
            last_state = ends.get(signal.id, signal)
            if signal.id not in self._seen_ids:
                self._seen_ids.add(signal.id)
                thread = self._reports.incidents.follow(last_state)
                if (last_state.ended or now) >= now - DAY:
                    self._take_signal(signal, thread, now)

    def _take_signal(self, signal: Signal, thread: NotificationThread, now: Instant) -> None:
        """Add a signal to its rollback, unless the signal is over or was already dealt with.

        The journal says what was done before a restart of the responder. A flag that was changed then is only verified.
        """
        earlier_change = self._reports.recall(signal.id, "changed")
        if self._reports.recall(signal.id, "closed"):
            thread.is_announced = True
            thread.is_rolled_back = bool(earlier_change)
            if earlier_change and self._may_be_undone_silently(signal):
                self._verify_again(signal, earlier_change, now)
            return
        # An earlier rollback must still be verified, unless the release has restarted since.
        is_over = self._is_outdated(signal) if earlier_change else signal.id in self._ends
        if is_over:
            return

        thread.is_announced = True
        known = next((rollback for rollback in self.followed if rollback.covers(signal, self._ends)), None)
        rollback = known or self._new_rollback(signal, now)
        rollback = replace(rollback, signals=(*rollback.signals, signal))
        if earlier_change:
            rollback = rollback.after_write(earlier_change, now)
        elif rollback.state is RollbackState.ROLLED_BACK:
            self._reports.show(RollbackUpdate(signal, "rolled_back", "An earlier rollback covers this signal."))
        self.followed = [*(other for other in self.followed if other is not known), rollback]

    def _new_rollback(self, signal: Signal, now: Instant) -> Rollback:
        return Rollback(
            flag_key=signal.flag_key,
            experiment_key=signal.experiment_key,
            variation=signal.variation,
            target=rollback_target(self._contract(signal.flag_key)),
            opened_at=now,
        )

    def _verify_again(self, signal: Signal, change: str, now: Instant) -> None:
        """Follow a rollback that was verified before the responder's restart. Its signals share it again."""
        blank = self._new_rollback(signal, now).after_write(change, now).reopened(now)
        blank = replace(blank, relapses=self._reports.count_relapses(signal.id))
        known = next((other for other in self.followed if replace(other, signals=()) == blank), blank)
        rollback = replace(known, signals=(*known.signals, signal))
        self.followed = [*(other for other in self.followed if other is not known), rollback]

    def _may_be_undone_silently(self, signal: Signal) -> bool:
        """Return whether nothing else would report the variation's return: no new signal, and no release's check."""
        return signal.id not in self._ends and self._tracker.flag(signal.flag_key) is None

    def _reopen_if_served(self, rollback: Rollback, now: Instant) -> Rollback:
        if not rollback.verified_at or not any(map(self._may_be_undone_silently, rollback.signals)):
            return rollback
        is_served_again = self._evidence(rollback).harmful_began_at > rollback.verified_at
        return rollback.reopened(now) if is_served_again else rollback

    def _take_stops(self, now: Instant) -> None:
        """Give each rollback its stop as the log has it now, and open a rollback for each other stop."""
        rollbacks = [rollback.with_stop(self._stop_of(rollback), now) for rollback in self.followed]
        followed_stops = [rollback.stop for rollback in rollbacks]
        for flag in self._tracker.flags():
            stop = stops.stop_in_force(flag)
            if stop is None or stop in followed_stops:
                continue

            # A command may have verified the stop, or a responder that crashed before it told anybody.
            may_be_untold = now - stop.settled_us < HOUR
            if stop.status != "verified" or may_be_untold:
                recommendation = self._witnesses.recommendation(stop.flag_key)
                rollback = stops.open_rollback(self._tracker.as_stopped(flag), stop, recommendation)
                rollbacks.append(rollback.with_stop(stop, now))

        self.followed = [rollback for rollback in rollbacks if rollback.stop or rollback.signals]

    def _attempt_due(self, clock: Callable[[], Instant]) -> None:
        """Attempt each due rollback. First writes come before retries, and a new signal waits for one retry at most."""
        for index, rollback in sorted(enumerate(self.followed), key=lambda entry: entry[1].retry_at):
            must_yield = rollback.retry_at and self._witnesses.signals.has_news.is_set()
            if rollback.is_due(clock()) and not must_yield:
                with self._failures.attempt(f"continue the rollback of {rollback.flag_key}"):
                    self.followed[index] = self._attempt(rollback, clock).paused(clock())

    def _attempt(self, rollback: Rollback, clock: Callable[[], Instant]) -> Rollback:
        """Call the flag service for a rollback that is due, and return its new state."""
        flag = self._tracker.flag(rollback.flag_key)
        if flag and rollback.stop:
            return self._enforce_stop(rollback, self._tracker.as_stopped(flag), rollback.stop, clock)
        if rollback.retry_at and (by_other_responder := self._reports.recall(rollback.order_ids[0], "changed")):
            return rollback.after_write(by_other_responder, clock())

        # Act on the strongest signal: prefer an open signal, then a signal that a rollback helps, then the newest.
        signal = max(
            rollback.signals, key=lambda signal: (signal.id not in self._ends, signal.rollback_helps, signal.time)
        )
        if objection := self._objection(signal, rollback.target):
            return rollback.declined(objection)
        is_retry = bool(rollback.problem)
        if signal.time < clock() - HOUR and not is_retry and not self._is_confirmed(rollback, clock()):
            may_be_recovering = self._health.records.reports and clock() < rollback.opened_at + _TIME_TO_CONFIRM
            return rollback if may_be_recovering else rollback.declined("the signal is more than an hour old")

        own_changes = [*self._own_changes.get(signal.flag_key, ())]
        if flag:
            own_changes += stops.own_changes(flag.step_log, clock())
        request = RollbackRequest(
            signal,
            rollback.target,
            apply=self._policy.apply,
            contract=self._contract(signal.flag_key),
            own_changes=own_changes,
            may_restart=flag is not None,
        )
        return self._write(rollback, request, clock)

    def _enforce_stop(
        self, rollback: Rollback, flag: PlannedFlag, stop: Step, clock: Callable[[], Instant]
    ) -> Rollback:
        """Write a stop if its candidate may have users, and read the flag back. No edit of the flag cancels it."""
        if not self._policy.apply:
            return rollback.after_failure("", clock(), needs_person=True)
        if rollback.state.is_written:
            rollback = replace(rollback, is_served=self._is_served(flag))
        if not rollback.needs_write(self._evidence(rollback), clock()):
            return rollback

        self._refresh_lake()
        if self._stop_of(rollback) != stop:  # another responder has written it, or a restart was approved
            return rollback

        payload = stop_payload(stop, rollback.variation, clock(), owner=flag.file.owner)
        request = RollbackRequest(
            payload, rollback.target, apply=True, contract=flag.roles, own_changes=[(0, MAX_TIME)], may_restart=True
        )
        written = self._write(rollback, request, clock)

        is_served = self._is_served(flag)
        if is_served and written.state.is_written:
            problem = "the flag service has accepted the change, but still serves the candidate"
            written = replace(rollback, writes=written.writes).after_failure(problem, clock())
        elif is_served is False:
            written = written.after_write("The flag serves the candidate to nobody", clock())
        return replace(written, is_served=is_served)

    def _write(self, rollback: Rollback, request: RollbackRequest, clock: Callable[[], Instant]) -> Rollback:
        """Ask the flag service to take the variation away."""
        began = clock()
        if self._policy.service is None:
            return rollback.given_up("no flag service is configured")

        changes = self._own_changes.setdefault(rollback.flag_key, [])
        try:
            change = roll_back(in_project_of(self._contract(rollback.flag_key), self._policy.service), request)
        except (FlagServiceUnavailable, RollbackRefused) as error:
            if self._policy.apply:
                self.failed_at[rollback.flag_key] = began
            if isinstance(error, ChangeUnconfirmed):  # it may have been applied, and must not block the retry
                changes.append((began, clock()))
                rollback = replace(rollback, unconfirmed_at=began)
            return self._after_error(rollback, error, clock())

        changes.append((began, clock()))
        self.failed_at.pop(rollback.flag_key, None)
        self._reports.show(RollbackUpdate(request.signal, "changed", f"{change}."))
        now = clock()
        if not isinstance(change, NoChange):  # else an earlier write without an answer has changed it, or a person has
            rollback = replace(rollback, writes=(*rollback.writes, now), unconfirmed_at=0)
        return rollback.after_write(str(change), now)

    def _after_error(self, rollback: Rollback, error: EvidenceError, now: Instant) -> Rollback:
        """Retry after an outage, and after a refusal: some services answer 400 or 401 while their database fails."""
        if isinstance(error, FlagServiceUnavailable):
            if rollback.problem != str(error):
                log.warning("retrying: %s", error)
            return rollback.after_failure(str(error), now)
        if isinstance(error, ChangedAfterSignal):
            may_be_other_responder = now < rollback.opened_at + _TIME_TO_RECORD
            return rollback if may_be_other_responder else rollback.given_up(str(error))

        if self._policy.apply:
            return rollback.after_failure(str(error), now, needs_person=True)
        return rollback.given_up(str(error))

    def _objection(self, signal: Signal, target: str) -> str | None:
        """Return why a signal does not justify a rollback."""
        contract = self._contract(signal.flag_key)
        affected = contract.candidates if contract and signal.variation is None else [signal.variation]
        objections = {
            "the signal is only a warning": signal.severity != "severe",
            f"only the segment {signal.segment} is affected": signal.segment is not None,
            f"a rollback would serve {target}, which is itself affected": target in affected,
            f"a rollback would serve {target}, which is no healthier": not signal.rollback_helps,
            "the signal ended before the flag could be changed": signal.id in self._ends,
            "the release was restarted after the signal": self._is_outdated(signal),
        }
        return next((objection for objection, applies in objections.items() if applies), None)

    def _is_confirmed(self, rollback: Rollback, now: Instant) -> bool:
        """Return whether the harm of an old signal is known to go on, as after a long outage of a worker or responder.

        It is if the flag's rules were just evaluated, since they would have ended the signal.
        """
        return self._health.judge(now).guard_of(rollback.flag_key).is_active

    def _verify(self, rollback: Rollback, now: Instant) -> Rollback:
        if not rollback.is_verifying:
            return rollback
        evidence = self._evidence(rollback)
        rollback = rollback.after_traffic(evidence, self._policy, now)
        if rollback.state is RollbackState.STILL_EXPOSED:
            self.failed_at[rollback.flag_key] = evidence.last_harm_at
            self.stopped_through.pop((rollback.flag_key, rollback.variation or ""), None)
        return rollback

    def _is_over(self, incident: Incident, now: Instant) -> bool:
        """Return whether an incident is known to be over. An hour in which no signal could arrive shows nothing."""
        if not incident.is_over(min(now, self._witnesses.signals.read_at)):
            return False
        open_ids = {order for rollback in self.followed if not rollback.state.is_closed for order in rollback.order_ids}
        if any(signal.id in open_ids for signal in incident.signals):
            return False

        guard = self._health.judge(now).guard_of(incident.flag_key)
        if guard.guarded_through is None:  # the flag has no rules any more
            return self._health.has_read and guard.problem is None
        return incident.is_over(to_microseconds(guard.guarded_through))

    def _update_log(self, rollback: Rollback) -> Rollback:
        """Add the records that a release's log lacks about a rollback."""
        while (flag := self._tracker.flag(rollback.flag_key)) and (record := stops.next_record(flag, rollback)):
            if self._reports.deadline.call(partial(self._tracker.steps.append, record, flag.records)):
                self._reports.show(record_update(record, self._policy.pages_url))
                self._reports.deadline.call(partial(self._witnesses.keep_readout, record))
        return replace(rollback, is_logged=bool(flag and rollback.state.is_written))

    def _stop_command(self, rollback: Rollback) -> str | None:
        flag = self._tracker.flag(rollback.flag_key)
        return flag.stop_command(rollback.variation) if flag else None

    def _evidence(self, rollback: Rollback) -> RollbackEvidence:
        contract = self._contract(rollback.flag_key)
        evidence = self._witnesses.traffic.weigh(rollback, self.followed, contract)
        is_shown = rollback.stop is not None and self._witnesses.shows(rollback.stop)
        return evidence._replace(is_shown_by_readout=is_shown)

    def _is_served(self, flag: PlannedFlag) -> bool | None:
        present_file = self._contract(flag.file.flag_key)  # its project may have been corrected since the stop
        split = ask_service(in_project_of(present_file, self._policy.splits), flag).split
        return split.served.serves_candidate if split else None

    def _is_watched(self, rollback: Rollback, now: Instant) -> bool:
        """Return whether to keep a rollback. After a restart of the variation, new harm needs a new rollback."""
        evidence = self._evidence(rollback)
        if rollback.verified_at and any(map(self._may_be_undone_silently, rollback.signals)):
            return now - rollback.verified_at < DAY
        ends = (self._ends.get(signal.id, MAX_TIME) for signal in rollback.signals)
        if rollback.may_be_undone and evidence.harmful_began_at > max(ends):  # it runs, and has recovered
            return False

        has_no_stop = rollback.state.is_written and not rollback.stop
        was_restarted = has_no_stop and all(map(self._is_outdated, rollback.signals))
        return not was_restarted and rollback.is_watched(evidence, now)

    def _is_outdated(self, signal: Signal) -> bool:
        return stops.is_outdated(self._tracker.flag(signal.flag_key), signal)

    def _stop_of(self, rollback: Rollback) -> Step | None:
        """Return the newest record of a rollback's stop. After a restore, another stop may have the same ID."""
        stop = stops.stop_in_force(self._tracker.flag(rollback.flag_key))
        if stop is None or stop.signal_id not in rollback.order_ids:
            return None
        return stop if (rollback.stop or stop).approved_at == stop.approved_at else None

    def _contract(self, flag_key: str) -> Contract | None:
        """Return a flag's file. A route is retired at once, even if no worker has published that yet."""
        flag = self._tracker.flag(flag_key)
        return flag.roles if flag and flag.retired else self.book.flags.get(flag_key)

    def _refresh_lake(self) -> None:
        with suppress(EvidenceError, FileNotFoundError):  # on an error, keep the versions that were read last
            self._reports.deadline.call(self._tracker.refresh)

    def _read_flag_files(self) -> None:
        """Update `book` from the lake's flag files and the local flag files. If either fails, use what is known."""
        self._refresh_lake()
        released = self._tracker.released
        try:
            self.book = released.with_files(self._flag_directory).contracts
        except EvidenceError as error:
            self.book = released.book
            is_first_read = not self._flags_read_at
            if is_first_read:
                log.warning("flags that the lake does not know roll back to the variation 'fallback': %s", error)
