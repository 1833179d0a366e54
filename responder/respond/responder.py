"""Decides how to respond to each signal, rolls the flag back, and verifies the rollback. Times are µs.

Signals about the same variation form one incident. An incident normally ends in one notification, which reports the
rollback or asks a person to act. A flag service's "OK" does not prove that traffic has moved. So a rollback is verified
only when the variation's exposures have stopped, and exposures or heartbeats show that a harmless route is answering.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from urllib.parse import quote

from contracts.durations import DAY, HOUR, MINUTE
from contracts.errors import EvidenceError, KafkaError
from contracts.flags import Contract, ContractBook
from contracts.times import to_datetime
from operations.lake_deadline import CallDeadline
from pipeline.flags_in_use import ReleasedFlags, read_released
from pipeline.runtime.kafka.topic_reader import TopicReader, TopicTail
from pipeline.runtime.settings import Settings
from responder.flag_services.rollback import (
    ChangedAfterSignal,
    ChangeUnconfirmed,
    FlagServiceUnavailable,
    PolledFlagService,
    RollbackRefused,
    RollbackRequest,
    roll_back,
    rollback_target,
)
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox
from responder.notifications.updates import STATUS_TITLES, IncidentStatus, IncidentUpdate
from responder.release.policy import ResponsePolicy
from responder.release.rollbacks import is_of_earlier_attempt, own_changes, stop_for_signal
from responder.release.tracker import ReleaseTracker
from responder.respond.journal import ResponseJournal
from responder.traffic.rollbacks import RollbackEvidence, judge_rollback, weigh_traffic
from responder.traffic.topics import RecentExposures, RecentHeartbeats, read_signals
from signals.responses import RollbackRecord, RollbackStatus
from signals.signal import Signal
from sinks.committing.contract_store import ContractStore
from sinks.storage import Storage, open_storage

log = logging.getLogger(__name__)

_PAUSE_S: Final = 2
_MAX_BACKOFF: Final = MINUTE // 2
_SIGNAL_LOOK_BACK: Final = 100_000  # how many past records of each partition of the signals topic are read at startup
_TIME_TO_RECORD: Final = 5_000_000  # how long another responder may take to record its rollback in the journal


@dataclass(slots=True)
class _Incident:
    """The signals about one variation of a flag, and the state of the response. A time is 0 until it happens."""

    signals: list[Signal]
    opened_at: int
    target: str
    """The variation that a rollback serves."""
    retry_at: int = 0
    change: str = ""
    """What was done to the flag, as a sentence; empty while the flag is unchanged."""
    changed_at: int = 0
    is_refused_by_service: bool = False
    """Whether the flag service has refused the rollback."""
    is_in_release_log: bool = False
    closed_at: int = 0
    reported: set[IncidentStatus] = field(default_factory=set)
    progress: tuple[RollbackStatus, str] | None = None
    """The newest status of the flag's change, with its detail."""
    recorded: set[tuple[str, RollbackStatus]] = field(default_factory=set)
    """The pairs of signal ID and rollback status that were already recorded for readouts."""


class Responder:
    """Responds to the signals of one pipeline."""

    def __init__(  # noqa: PLR0913 - its connections
        self,
        settings: Settings,
        policy: ResponsePolicy,
        reader: TopicReader,
        notifier: Notifier,
        show: Callable[[IncidentUpdate], None],
        *,
        storage: Storage | None = None,
    ) -> None:
        self._settings = settings
        self._policy = policy
        self._reader = reader
        self._show = show
        storage = storage or open_storage(settings.lake)
        self._deadline = CallDeadline()
        self._journal = ResponseJournal(storage, self._deadline, policy.directory)
        self._outbox = Outbox(storage, notifier, self._deadline)
        self._contracts = ContractStore(storage)
        self.tracker = ReleaseTracker(storage)
        """The release plans. The conductor keeps them up to date."""
        self._released = ReleasedFlags()
        self._flags_read_at = 0
        self._signals = TopicTail(reader, settings.signals_topic, _SIGNAL_LOOK_BACK)
        self._seen_signal_ids: set[str] = set()
        self._ended_signal_ids: set[str] = set()
        self._incidents: list[_Incident] = []
        self._exposures: RecentExposures | None = None
        self._heartbeats = RecentHeartbeats(reader, settings.outcomes_topic)
        self._traffic_read_at = 0
        self._own_changes: dict[str, list[tuple[int, int]]] = {}  # by flag; see `RollbackRequest.own_changes`
        self.book = ContractBook()
        self.attempted_at = 0
        """When the last call of `step` began."""
        self.succeeded_at = 0
        self.failed_at: dict[str, int] = {}
        """By flag: when a rollback last failed."""

    def run(self, clock: Callable[[], int], stop: threading.Event) -> None:
        """Respond to signals until stopped.

        A KafkaError is raised only in the first iteration, where it suggests a wrong setting. Later errors are retried.
        """
        self.step(clock)
        while not stop.wait(_PAUSE_S):
            try:
                self.step(clock)
            except KafkaError as error:
                log.warning("retrying: %s", error)
        self._journal.save()
        self._outbox.flush(clock())

    def step(self, clock: Callable[[], int]) -> None:
        """Read new signals, change flags, and check earlier changes."""
        self.attempted_at = clock()
        if isinstance(self._policy.service, PolledFlagService):
            self._policy.service.poll()
        try:
            self._respond(clock)
            self._journal.save()
            self._record_release_steps()
            self._read_traffic(clock())
            self.succeeded_at = clock()
        finally:  # even while Kafka is unavailable, report and record what was done
            for incident in [incident for incident in self._incidents if incident.change]:
                self._verify(incident, clock())
            self._record_rollbacks(clock())
            self._journal.save()
            self._record_release_steps()
            self._outbox.flush(clock())

    def _respond(self, clock: Callable[[], int]) -> None:
        """Roll back for new signals. Earlier attempts are retried even while Kafka is unavailable."""
        try:
            self._assign_to_incidents(read_signals(self._signals), clock())
        finally:
            for incident in self._incidents:
                awaits_rollback = not incident.change and not incident.closed_at
                if awaits_rollback and clock() >= incident.retry_at:
                    self._attempt_rollback(incident, clock)

    def _assign_to_incidents(self, signals: list[Signal], now: int) -> None:
        """Add each new signal of the last day to an incident. Also note ended signals, and reread the flag files."""
        self._ended_signal_ids.update(signal.id for signal in signals if signal.ended is not None)
        if signals or now - self._flags_read_at >= MINUTE:
            self._read_flag_files()
            self._flags_read_at = now
        # After a release has restarted, new harm needs a new rollback.
        self._incidents = [
            incident
            for incident in self._incidents
            if not incident.change or not all(map(self._is_outdated, incident.signals))
        ]

        for signal in signals:
            if signal.id not in self._seen_signal_ids and signal.time >= now - DAY:
                self._seen_signal_ids.add(signal.id)
                self._add_to_incident(signal, now)

    def _add_to_incident(self, signal: Signal, now: int) -> None:
        """Add a signal to its incident, unless the signal is over or was already dealt with.

        The journal says what was done before a restart of the responder. A flag that was changed then is only verified.
        """
        earlier_change = self._journal.read(signal, "changed")
        # An earlier rollback must still be verified, unless the release has restarted since.
        is_over = self._is_outdated(signal) if earlier_change else signal.id in self._ended_signal_ids
        if is_over or self._journal.read(signal, "closed"):
            return

        incident = self._incident_of(signal, now)
        incident.signals.append(signal)
        if earlier_change:
            incident.change = earlier_change
            incident.changed_at = now
        elif incident.closed_at:
            self._journal.write(signal, "closed", "rolled_back")
            self._show(IncidentUpdate(signal, "rolled_back", "An earlier rollback covers this signal."))
        elif incident.change:  # the incident's rollback is being verified, and covers this signal too
            self._journal.write(signal, "changed", incident.change)

    def _is_outdated(self, signal: Signal) -> bool:
        flag = self.tracker.flag(signal.flag_key)
        return flag is not None and is_of_earlier_attempt(flag, signal)

    def _incident_of(self, signal: Signal, now: int) -> _Incident:
        """Return the incident that a signal joins. After a failed rollback, a new signal opens a new incident."""
        for incident in self._incidents:
            # If all its signals have ended, a new signal shows that the variation has users again.
            has_relapsed = incident.change and all(earlier.id in self._ended_signal_ids for earlier in incident.signals)
            is_new_harm = has_relapsed and signal.time > incident.changed_at
            has_failed = ("still_exposed" in incident.reported or is_new_harm) and not incident.closed_at
            was_refused = incident.closed_at and not incident.change
            if not (has_failed or was_refused) and _incident_key(incident.signals[0]) == _incident_key(signal):
                return incident
        incident = _Incident([], now, rollback_target(self.book.flags.get(signal.flag_key)))
        self._incidents.append(incident)
        return incident

    def _attempt_rollback(self, incident: _Incident, clock: Callable[[], int]) -> None:
        """Try to roll the flag back, and record the result in the incident.

        If the flag service is unavailable, a retry is scheduled. If the rollback is refused, a person is asked to act.
        """
        try:
            by_other_responder = self._journal.read(incident.signals[0], "changed") if incident.retry_at else None
            incident.change = by_other_responder or self._roll_back(incident, clock)
        except FlagServiceUnavailable as error:
            log.warning("retrying: %s", error)
            waited = clock() - incident.opened_at
            incident.retry_at = clock() + min(waited, _MAX_BACKOFF)  # exponential backoff
            if waited >= MINUTE:
                self._report(
                    incident, "retrying", f"The flag is unchanged: {error}. Retrying for up to an hour.", clock()
                )
        except RollbackRefused as error:
            if isinstance(error, ChangedAfterSignal) and clock() < incident.opened_at + _TIME_TO_RECORD:
                incident.retry_at = incident.opened_at + _TIME_TO_RECORD
                return
            incident.closed_at = clock()
            self._report(incident, "needs_action", f"No automatic rollback: {error}.", clock())
        else:
            incident.changed_at = clock()
            self.failed_at.pop(incident.signals[0].flag_key, None)
            incident.progress = ("changed", f"{incident.change}.")
            for signal in incident.signals:
                self._journal.write(signal, "changed", incident.change)
            self._show(IncidentUpdate(incident.signals[0], "changed", f"{incident.change}."))

    def _roll_back(self, incident: _Incident, clock: Callable[[], int]) -> str:
        """Change the flag in the flag service, and return a description of the change.

        Raises RollbackRefused if the signal does not justify a rollback, or the service refuses it. Raises
        FlagServiceUnavailable if a retry may help.
        """
        now = clock()
        # Act on the strongest signal: prefer an open signal, then a signal that a rollback helps, then the newest.
        signal = max(
            incident.signals,
            key=lambda signal: (signal.id not in self._ended_signal_ids, signal.rollback_helps, signal.time),
        )
        contract = self.book.flags.get(signal.flag_key)
        affected = contract.candidates if contract and signal.variation is None else [signal.variation]
        objections = {
            "the signal is only a warning": signal.severity != "severe",
            f"only the segment {signal.segment} is affected": signal.segment is not None,
            f"a rollback would serve {incident.target}, which is itself affected": incident.target in affected,
            f"a rollback would serve {incident.target}, which is no healthier": not signal.rollback_helps,
            "the signal ended before the flag could be changed": signal.id in self._ended_signal_ids,
            "the signal is more than an hour old": signal.time < now - HOUR,
            "the release was restarted after the signal": self._is_outdated(signal),
        }
        for objection, applies in objections.items():
            if applies:
                raise RollbackRefused(objection)
        if self._policy.service is None:
            raise RollbackRefused("no flag service is configured")

        changes = self._own_changes.setdefault(signal.flag_key, [])
        flag = self.tracker.flag(signal.flag_key)
        known_changes = [*changes, *(own_changes(flag.history, now) if flag else ())]
        may_restart = flag is not None
        rollback = RollbackRequest(signal, incident.target, self._policy.apply, contract, known_changes, may_restart)
        try:
            change = roll_back(self._policy.service, rollback)
        except (FlagServiceUnavailable, RollbackRefused) as error:
            if self._policy.apply:
                self.failed_at[signal.flag_key] = now
                is_refused = isinstance(error, RollbackRefused) and not isinstance(error, ChangedAfterSignal)
                incident.is_refused_by_service = is_refused
            if isinstance(error, ChangeUnconfirmed):  # it may have been applied, and must not block the retry
                changes.append((now, clock()))
            raise
        changes.append((now, clock()))
        return change

    def _read_traffic(self, now: int) -> None:
        """Read new exposures and heartbeats. The topics are followed only while needed."""
        self._incidents = [incident for incident in self._incidents if _is_watched(incident, now)]
        changed = [incident for incident in self._incidents if incident.change]
        # Heartbeats are needed only until the rollbacks are verified. Exposures also show a later restart.
        if all(incident.closed_at for incident in changed):
            self._heartbeats.pause()
        else:
            self._heartbeats.update(now)
        if not changed:
            self._exposures = None
            return

        self._exposures = self._exposures or RecentExposures(self._reader, self._settings)
        self._exposures.update(self.book, now)
        self._traffic_read_at = now

    def _evidence_for(self, incident: _Incident) -> RollbackEvidence:
        """Return the recent traffic of an incident's flag, divided into harmful and harmless.

        A variation is harmless only if no incident of the flag is about it.
        """
        signal = incident.signals[0]
        contract = self.book.flags.get(signal.flag_key)
        exposures = self._exposures.of(signal.flag_key, signal.experiment_key) if self._exposures else {}
        heartbeats = self._heartbeats.of(signal.flag_key, signal.experiment_key)

        variations = {*exposures, *(contract.variations if contract else ())}
        harmless = set(variations)
        for any_incident in self._incidents:
            if any_incident.signals[0].flag_key == signal.flag_key:
                harmless -= _harmful_variations(any_incident, variations, contract)
        harmful = _harmful_variations(incident, variations, contract)
        return weigh_traffic(exposures, heartbeats, contract, harmful=harmful, harmless=harmless)

    def _verify(self, incident: _Incident, now: int) -> None:
        """Report whether the traffic shows that the rollback has worked."""
        evidence = self._evidence_for(incident)
        if incident.closed_at:
            # If the variation is being served again, drop the closed incident, so that a new signal gets a new
            # response.
            if evidence.harmful_began_at > incident.closed_at:
                self._incidents.remove(incident)
            return

        times = self._policy.verification
        verdict = judge_rollback(evidence, incident.changed_at, times, read_at=self._traffic_read_at, now=now)
        if verdict is None:
            return
        if verdict.status == "rolled_back":
            incident.closed_at = now
        elif verdict.status == "still_exposed":
            self.failed_at[incident.signals[0].flag_key] = evidence.last_harm_at
        self._report(incident, verdict.status, verdict.describe(incident.change), now)

    def _report(self, incident: _Incident, status: IncidentStatus, detail: str, now: int) -> None:
        """Print an incident's status and notify people, unless that was already done, even before a restart."""
        if status in incident.reported:
            return
        incident.reported.add(status)
        if status in ("rolled_back", "unverified", "still_exposed"):
            incident.progress = (status, detail)
        signals = [*incident.signals]
        # The journal knows what was reported before a restart. All final statuses share the entry `closed`.
        step = "closed" if incident.closed_at else status
        unreported = [signal for signal in signals if not self._journal.read(signal, step)]
        if not unreported:
            return

        # The outbox writes the first signal's entry once the notification is delivered.
        first, *others = unreported
        self._show(IncidentUpdate(signals[0], status, detail))
        notification = _notification(signals, status, detail, self._policy.pages_url)
        self._outbox.send(self._journal.file_name(first, step), notification, now)
        for signal in others:
            self._journal.write(signal, step, status)

    def _record_rollbacks(self, now: int) -> None:
        """Record the status of each change for all signals of its incident, so that readouts and pages can show it."""
        for incident in self._incidents:
            if incident.progress is None:
                continue
            status, detail = incident.progress
            for signal in incident.signals:
                if (signal.id, status) not in incident.recorded:
                    incident.recorded.add((signal.id, status))
                    record = RollbackRecord(
                        signal_id=signal.id,
                        variation=signal.variation,
                        changed_at=to_datetime(incident.changed_at),
                        status=status,
                        status_at=to_datetime(now),
                        detail=detail,
                    )
                    self._journal.write_rollback(record)

    def _record_release_steps(self) -> None:
        """Record each rollback of a release as a step, so that no later step is taken without a new approval."""
        for incident in self._incidents:
            is_attempted = incident.change or incident.is_refused_by_service
            if is_attempted and not incident.is_in_release_log and self.tracker.flag(incident.signals[0].flag_key):
                with suppress(EvidenceError):  # the next iteration tries again
                    self._deadline.call(partial(self._record_stop, incident))

    def _record_stop(self, incident: _Incident) -> None:
        signal = incident.signals[0]
        while flag := self.tracker.flag(signal.flag_key):
            stop = stop_for_signal(flag, signal, incident.change, to_datetime(incident.changed_at))
            if stop is None or self.tracker.steps.append(stop, flag.records):
                break
        incident.is_in_release_log = True

    def _read_flag_files(self) -> None:
        """Update `book` from the lake's flag files and the local flag files. If either fails, use what is known."""
        with suppress(EvidenceError, FileNotFoundError):  # on an error, keep the versions that were read last
            self._released = self._deadline.call(partial(read_released, self._contracts))
            if self._released.planned:  # another responder may just have taken a step
                self._deadline.call(self.tracker.refresh)
        try:
            self.book = self._released.with_files(self._settings.flags).contracts
        except EvidenceError as error:
            self.book = self._released.book
            is_first_read = not self._flags_read_at
            if is_first_read:
                log.warning("flags that the lake does not know roll back to the variation 'fallback': %s", error)


def _incident_key(signal: Signal) -> tuple[str | None, ...]:
    """Return what the signals of one incident share."""
    return signal.flag_key, signal.variation, signal.segment, signal.severity


def _harmful_variations(incident: _Incident, variations: set[str | None], contract: Contract | None) -> set[str | None]:
    """Return the incident's variation. A signal without a variation concerns all candidates."""
    if variation := incident.signals[0].variation:
        # The rollback target is served after a rollback, so its exposures are not expected to stop.
        return set() if variation == incident.target else {variation}
    return variations - {incident.target, contract.control if contract else None}


def _is_watched(incident: _Incident, now: int) -> bool:
    """Return whether to keep an incident in memory.

    It is kept for an hour after a rollback, because slower rules may still raise signals about the same harm.
    """
    if incident.closed_at:
        return bool(incident.change) and now - incident.closed_at < HOUR
    return now - incident.opened_at < DAY


def _notification(signals: list[Signal], status: IncidentStatus, detail: str, pages_url: str) -> Notification:
    """Return the message about an incident: its signals, what was done, the flag file's advice, and a link."""
    # The first signal that a rollback helps, or else the first signal, gives the advice and the link.
    main_signal = max(signals, key=lambda signal: signal.rollback_helps)
    lines = [f"Rule {signal.rule}: {signal.summary}." for signal in signals]
    lines.append(detail)

    advice = main_signal.action.scoped if main_signal.segment else main_signal.action.immediate
    if status == "rolled_back":
        advice = main_signal.action.aftercare
    if advice:
        lines.append(f"Next: {advice}")

    subject = " of ".join(filter(None, (main_signal.variation, main_signal.flag_key)))
    link = f"{pages_url.rstrip('/')}/signals/{quote(main_signal.id, safe='')}"
    return Notification(f"{STATUS_TITLES[status]}: {subject}", lines, link, needs_action=status != "rolled_back")
