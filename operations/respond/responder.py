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
from typing import Final, Literal, NamedTuple
from urllib.parse import quote

from contracts.durations import DAY, HOUR, MINUTE
from contracts.errors import EvidenceError, KafkaError
from contracts.flags import Contract, ContractBook
from contracts.formatting import duration
from contracts.times import to_datetime
from operations.flag_services.rollback import (
    ChangeUnconfirmed,
    FlagService,
    FlagServiceUnavailable,
    PolledFlagService,
    RollbackRefused,
    RollbackRequest,
    roll_back,
    rollback_target,
)
from operations.lake_deadline import CallDeadline
from operations.notifications.notifier import Notification, Notifier
from operations.release.rollbacks import DoneRollback, ReleaseRollbacks, is_stop
from operations.release.tracker import ReleaseTracker
from operations.respond.journal import ResponseJournal
from operations.traffic.rollbacks import RollbackEvidence, weigh_traffic
from operations.traffic.topics import RecentExposures, RecentHeartbeats, read_signals
from pipeline.decode.decoder import BatchDecoder
from pipeline.flags_in_use import ReleasedFlags, read_released
from pipeline.runtime.kafka.topic_reader import TopicReader, TopicTail
from pipeline.runtime.settings import Settings
from signals.responses import RollbackRecord, RollbackStatus
from signals.signal import Signal
from sinks.committing.contract_store import ContractStore
from sinks.storage import open_storage

log = logging.getLogger(__name__)

IncidentStatus = Literal["changed", "rolled_back", "needs_action", "retrying", "unverified", "still_exposed"]

STATUS_TITLES: Final[dict[IncidentStatus, str]] = {
    "changed": "Verifying the rollback",
    "rolled_back": "Rolled back",
    "needs_action": "Action needed",
    "retrying": "Rollback delayed",
    "unverified": "Rollback not verified yet",
    "still_exposed": "Rollback failed, exposures continue",
}

_PAUSE_S: Final = 2
_MAX_BACKOFF: Final = MINUTE // 2
_SIGNAL_LOOK_BACK: Final = 100_000  # how many past records of each partition of the signals topic are read at startup
_QUIET_GAP_FACTOR: Final = 7  # see `_significant_pause`
_MAX_QUIET: Final = 30 * MINUTE
_LEFT_TO_A_PERSON: Final = "The rollback was left to a person"


@dataclass(frozen=True, slots=True)
class ResponsePolicy:
    """The options of the command."""

    service: FlagService | None
    apply: bool
    quiet: int
    """The minimum time without an exposure of the variation that verifies a rollback."""
    grace: int
    """How long a change may take to reach all services."""
    pages_url: str


class IncidentUpdate(NamedTuple):
    """A new status of the response to a rollback signal."""

    signal: Signal
    status: IncidentStatus
    detail: str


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
    last_exposed_at: int = 0
    closed_at: int = 0
    reported: set[IncidentStatus] = field(default_factory=set)
    progress: tuple[RollbackStatus, str] | None = None
    """The newest status of the flag's change, with its detail."""
    recorded: set[tuple[str, RollbackStatus]] = field(default_factory=set)
    """The pairs of signal ID and rollback status that were already recorded for readouts."""


class Responder:
    """Responds to the signals of one pipeline."""

    def __init__(
        self,
        settings: Settings,
        policy: ResponsePolicy,
        reader: TopicReader,
        notifier: Notifier,
        show: Callable[[IncidentUpdate], None],
    ) -> None:
        self._settings = settings
        self._policy = policy
        self._reader = reader
        self._notifier = notifier
        self._show = show
        storage = open_storage(settings.lake)
        self._deadline = CallDeadline()
        self._journal = ResponseJournal(storage, self._deadline, apply=policy.apply)
        self._contracts = ContractStore(storage)
        self.tracker = ReleaseTracker(storage)
        """The release plans. Another thread must keep it up to date, or stops by hand go unnoticed."""
        self._releases = ReleaseRollbacks(self.tracker)
        self._released = ReleasedFlags()
        self._flags_read_at = 0
        self._signals = TopicTail(reader, settings.signals_topic, _SIGNAL_LOOK_BACK)
        self._seen_signal_ids: set[str] = set()
        self._ended_signal_ids: set[str] = set()
        self._incidents: list[_Incident] = []
        self._exposures: RecentExposures | None = None
        self._heartbeats: RecentHeartbeats | None = None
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

    def step(self, clock: Callable[[], int]) -> None:
        """Read new signals, change flags, and check earlier changes."""
        self.attempted_at = clock()
        if isinstance(self._policy.service, PolledFlagService):
            self._policy.service.poll()
        try:
            self._respond(clock)
            self._journal.save()
            self._record_release_steps()
            self._verify_all(clock())
            self.succeeded_at = clock()
        finally:  # even while Kafka is unavailable, report and record what was done
            self._report_unverified(clock())
            self._record_rollbacks(clock())
            self._journal.save()
            self._record_release_steps()

    def _respond(self, clock: Callable[[], int]) -> None:
        """Roll back for new signals, and for approved stops even while Kafka is unavailable."""
        try:
            self._assign_to_incidents(read_signals(self._signals), clock())
        finally:
            stops = [stop for stop in self._releases.requested_stops(clock()) if stop.id not in self._seen_signal_ids]
            self._assign_to_incidents(stops, clock())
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
            if not incident.change or incident.changed_at > self._releases.restarted_at(incident.signals[0].flag_key)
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
        if earlier_change:  # its rollback must still be verified, unless the release has restarted since
            is_over = signal.time < self._releases.restarted_at(signal.flag_key)
        else:
            is_over = signal.id in self._ended_signal_ids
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

    def _incident_of(self, signal: Signal, now: int) -> _Incident:
        """Return the incident that a signal joins. After a failed rollback, a new signal opens a new incident."""
        for incident in self._incidents:
            has_failed = "still_exposed" in incident.reported and not incident.closed_at
            if not has_failed and _incident_key(incident.signals[0]) == _incident_key(signal):
                return incident
        incident = _Incident([], now, rollback_target(self.book.flags.get(signal.flag_key)))
        self._incidents.append(incident)
        return incident

    def _attempt_rollback(self, incident: _Incident, clock: Callable[[], int]) -> None:
        """Try to roll the flag back, and record the result in the incident.

        If the flag service is unavailable, a retry is scheduled. If the rollback is refused, a person is asked to act.
        """
        try:
            incident.change = self._roll_back(incident, clock)
        except FlagServiceUnavailable as error:
            log.warning("retrying: %s", error)
            waited = clock() - incident.opened_at
            incident.retry_at = clock() + min(waited, _MAX_BACKOFF)  # exponential backoff
            if waited >= MINUTE:
                self._report(incident, "retrying", f"The flag is unchanged: {error}. Retrying for up to an hour.")
        except RollbackRefused as error:
            if is_stop(incident.signals[0]):  # it is verified all the same, once a person has changed the flag
                incident.change = _LEFT_TO_A_PERSON
                incident.changed_at = clock()
            else:
                incident.closed_at = clock()
            self._report(incident, "needs_action", f"No automatic rollback: {error}.")
        else:
            incident.changed_at = clock()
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
        objections = {
            "the signal is only a warning": signal.severity != "severe",
            f"only the segment {signal.segment} is affected": signal.segment is not None,
            f"a rollback would serve {incident.target}, which is itself affected": signal.variation == incident.target,
            f"a rollback would serve {incident.target}, which is no healthier": not signal.rollback_helps,
            "the signal ended before the flag could be changed": signal.id in self._ended_signal_ids,
            "the signal is more than an hour old": signal.time < now - HOUR,
        }
        for objection, applies in objections.items():
            if applies:
                raise RollbackRefused(objection)
        if self._policy.service is None:
            raise RollbackRefused("no flag service is configured")

        own_changes = self._own_changes.setdefault(signal.flag_key, [])
        contract = self.book.flags.get(signal.flag_key)
        known_changes = [*own_changes, *self._releases.own_changes(signal.flag_key, now)]
        may_restart = self.tracker.flag(signal.flag_key) is not None
        rollback = RollbackRequest(signal, incident.target, self._policy.apply, contract, known_changes, may_restart)
        try:
            change = roll_back(self._policy.service, rollback)
        except (FlagServiceUnavailable, RollbackRefused) as error:
            if self._policy.apply:
                self.failed_at[signal.flag_key] = now
            if isinstance(error, ChangeUnconfirmed):  # it may have been applied, and must not block the retry
                own_changes.append((now, clock()))
            raise
        own_changes.append((now, clock()))
        self.failed_at.pop(signal.flag_key, None)
        return change

    def _verify_all(self, now: int) -> None:
        """Read new exposures and heartbeats, and verify each rollback. The topics are followed only while needed."""
        self._incidents = [incident for incident in self._incidents if _is_watched(incident, now)]
        changed = [incident for incident in self._incidents if incident.change]
        # Heartbeats are needed only until the rollbacks are verified. Exposures also show a later restart.
        if all(incident.closed_at for incident in changed):
            self._heartbeats = None
        else:
            self._heartbeats = self._heartbeats or RecentHeartbeats(self._reader, self._settings.outcomes_topic)
            self._heartbeats.update(now)
        if not changed:
            self._exposures = None
            return

        if self._exposures is None:
            decoder = BatchDecoder(self.book, self._settings.max_value_bytes, self._settings.max_future)
            self._exposures = RecentExposures(self._reader, self._settings.exposures_topic, decoder)
        self._exposures.update(now)
        for incident in changed:
            self._verify(incident, self._evidence_for(incident, self._exposures), now)

    def _evidence_for(self, incident: _Incident, recent: RecentExposures) -> RollbackEvidence:
        """Return the recent traffic of an incident's flag, divided into harmful and harmless.

        A variation is harmless only if no incident of the flag is about it.
        """
        signal = incident.signals[0]
        contract = self.book.flags.get(signal.flag_key)
        exposures = recent.of(signal)
        heartbeats = self._heartbeats.of(signal) if self._heartbeats else {}

        variations = {*exposures, *(contract.variations if contract else ())}
        harmless = set(variations)
        for any_incident in self._incidents:
            if any_incident.signals[0].flag_key == signal.flag_key:
                harmless -= _harmful_variations(any_incident, variations, contract)
        harmful = _harmful_variations(incident, variations, contract)
        return weigh_traffic(exposures, heartbeats, contract, harmful=harmful, harmless=harmless)

    def _verify(self, incident: _Incident, evidence: RollbackEvidence, now: int) -> None:
        """Report whether the traffic shows that the rollback has worked.

        A harmful exposure whose request began before the flag was changed delays the verification, but does not fail
        it.
        """
        if incident.closed_at:
            # If the variation is being served again, drop the closed incident, so that a new signal gets a new
            # response.
            if evidence.harmful_began_at > incident.closed_at:
                self._incidents.remove(incident)
            return

        last_harm_at = max(incident.changed_at, evidence.harmful_heartbeat_at, *evidence.harmful_arrivals)
        incident.last_exposed_at = last_harm_at
        required_pause = max(self._policy.quiet, _significant_pause(evidence.harmful_arrivals))
        if now - last_harm_at >= required_pause:
            # Silence alone may be an outage of the service. A harmless route must have answered well after the last
            # harm.
            if evidence.harmless_answer_at > last_harm_at + self._policy.quiet // 2:
                incident.closed_at = now
                self._report(
                    incident, "rolled_back", f"{incident.change}. No exposures for {duration(now - last_harm_at)}."
                )
            else:
                why = "Its exposures have stopped, but no harmless variation is known to answer. Check the service."
                self._report(incident, "unverified", f"{incident.change}. {why}")
            return

        deadline = incident.changed_at + self._policy.grace
        if evidence.harmful_began_at > deadline:
            delay = duration(evidence.harmful_began_at - incident.changed_at)
            problem = f"exposures still arrive {delay} later. Check targeting rules, overrides and cached flags"
        elif evidence.harmful_heartbeat_at > deadline:
            problem = "requests without an assignment still run the harmful route. Check the default in your code"
        else:
            return
        self.failed_at[incident.signals[0].flag_key] = last_harm_at
        self._report(incident, "still_exposed", f"{incident.change}, but {problem}.")

    def _report_unverified(self, now: int) -> None:
        """Report each rollback that has been neither verified nor seen to fail in the time that this should take."""
        for incident in self._incidents:
            is_undecided = incident.change and not incident.closed_at and "still_exposed" not in incident.reported
            silence = now - max(incident.changed_at, incident.last_exposed_at)
            if is_undecided and silence > self._policy.grace + self._policy.quiet + MINUTE:
                why = "Exposures are too rare to tell yet whether they have stopped, or Kafka is unavailable."
                self._report(incident, "unverified", f"{incident.change}. {why}")

    def _report(self, incident: _Incident, status: IncidentStatus, detail: str) -> None:
        """Print an incident's status and notify people, unless that was already done, even before a restart."""
        if status in incident.reported:
            return
        incident.reported.add(status)
        if status in ("rolled_back", "unverified", "still_exposed"):
            incident.progress = (status, detail)
        signals = [*incident.signals]
        # The journal knows what was reported before a restart. All final statuses share the entry `closed`.
        step = "closed" if incident.closed_at else status
        if all(self._journal.read(signal, step) for signal in signals):
            return

        def record() -> None:
            for signal in signals:
                self._journal.write(signal, step, status)

        self._show(IncidentUpdate(signals[0], status, detail))
        self._notifier.send(_notification(signals, status, detail, self._policy.pages_url), record)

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
            is_verified = "rolled_back" in incident.reported
            # A rollback that was left to a person has happened only once the traffic shows it.
            is_rolled_back = incident.change and (is_verified or incident.change != _LEFT_TO_A_PERSON)
            if is_rolled_back:
                rollback = DoneRollback(incident.signals[0], incident.changed_at, incident.change, is_verified)
                if self._releases.missing_record(rollback):
                    with suppress(EvidenceError):  # the next iteration tries again
                        self._deadline.call(partial(self._releases.record, rollback))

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
    """Return what the signals of one incident share. Each stop by hand is an incident of its own."""
    stop_id = signal.id if is_stop(signal) else None
    return signal.flag_key, signal.variation, signal.segment, signal.severity, stop_id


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


def _significant_pause(exposure_times: list[int]) -> int:
    """Return how long a pause must last to be more than chance, given the times of recent exposures.

    In a Poisson process, a gap of seven times the mean has a probability of e^-7, about 0.1%. So if exposures came
    every 10 s on average, a pause of 70 s shows that they have stopped.
    """
    gap_count = len(exposure_times) - 1
    if gap_count < 1:
        return 0
    return min(_QUIET_GAP_FACTOR * (exposure_times[-1] - exposure_times[0]) // gap_count, _MAX_QUIET)


def _notification(signals: list[Signal], status: IncidentStatus, detail: str, pages_url: str) -> Notification:
    """Return the message about an incident: its signals, what was done, the flag file's advice, and a link."""
    # The first signal that a rollback helps, or else the first signal, gives the advice and the link.
    main_signal = max(signals, key=lambda signal: signal.rollback_helps)
    lines = []
    for signal in signals:
        opening = "The release was" if is_stop(signal) else f"Rule {signal.rule}:"
        lines.append(f"{opening} {signal.summary}.")
    lines.append(detail)

    advice = main_signal.action.scoped if main_signal.segment else main_signal.action.immediate
    if status == "rolled_back":
        advice = main_signal.action.aftercare
    if advice:
        lines.append(f"Next: {advice}")

    subject = " of ".join(filter(None, (main_signal.variation, main_signal.flag_key)))
    page = quote(main_signal.flag_key, safe="") if is_stop(main_signal) else f"signals/{quote(main_signal.id, safe='')}"
    link = f"{pages_url.rstrip('/')}/{page}"
    return Notification(f"{STATUS_TITLES[status]}: {subject}", lines, link, needs_action=status != "rolled_back")
