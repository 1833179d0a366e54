"""Tells people and readouts about each new status of a rollback, and people only once per incident."""

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count

import msgspec

from contracts.durations import Instant
from contracts.errors import StorageUnavailable
from contracts.releases.steps import BY_PLAN, BY_RESPONDER
from contracts.times import to_datetime
from operations.lake_deadline import CallDeadline
from readout.format import moment, sentence
from readout.show.incident_words import describe_extent, describe_rules
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox, names_to_check
from responder.notifications.updates import (
    STATUS_TITLES,
    ReportedStatus,
    RollbackUpdate,
    Update,
    flag_link,
    incident_link,
    response_name,
)
from responder.policy import ResponsePolicy
from responder.rollbacks.incident_watch import IncidentWatch
from responder.rollbacks.state import Rollback, RollbackState, stop_payload
from responder.rollbacks.story_notifications import StartReading, StoryNotifications
from signals.incidents import Incident
from signals.responses import BY_UNKNOWN, RollbackEvent, RollbackRecord
from signals.signal import Signal
from sinks.committing.step_store import log_id
from sinks.storage import Storage

log = logging.getLogger(__name__)


class RollbackReports:
    """Keeps a journal in the lake, so that a restart repeats neither a change nor a message.

    The journal has one small file per signal or stop, and status. While the lake is unavailable, they wait in memory.
    """

    def __init__(
        self,
        storage: Storage,
        policy: ResponsePolicy,
        notifier: Notifier,
        show: Callable[[Update], None],
        start: StartReading,
    ) -> None:
        self.show = show
        self.deadline = CallDeadline()
        self.incidents = IncidentWatch()
        self._storage = storage
        self._policy = policy
        self._subjects_directory = f"{policy.directory}/incidents"
        self._outbox = Outbox(storage, notifier, self.deadline)
        self._with_story = StoryNotifications(storage, self._outbox, start)
        self._recorded_writes: set[tuple[str, Instant]] = set()  # by flag
        self._reported: set[tuple[str, int, str]] = set()  # a restore may reuse an ID, so its time counts too
        self._unsaved: dict[str, str] = {}
        self._after_delivery: dict[str, dict[str, str]] = {}
        """By notification: the entries to write once it is delivered. Before that, a restart must send it again."""
        self._has_warned = False

    def recall(self, order_id: str, entry: str) -> str | None:
        """Return the text of an entry of the journal; None if there is none, or the lake is down."""
        try:
            for name in names_to_check(self._file_name(order_id, entry)):
                with suppress(FileNotFoundError):
                    return self._unsaved.get(name) or self.deadline.call(partial(self._storage.read, name)).decode()
        except StorageUnavailable as error:
            self._warn_once(error)
        return None

    def count_relapses(self, order_id: str) -> int:
        """Return how often a rollback was undone and then verified again, according to the journal."""
        return next(relapses for relapses in count() if not self.recall(order_id, f"closed-{relapses + 1}"))

    def report(self, rollback: Rollback, stop_command: str | None, now: Instant) -> None:
        """Record a rollback's status for each of its signals, and notify people if the status is new.

        `stop_command` stops the variation under a release plan.
        """
        status = rollback.state.status
        if status is None:
            return

        new_ids = [order for order in rollback.order_ids if (order, rollback.opened_at, status) not in self._reported]
        self._reported.update((order, rollback.opened_at, status) for order in new_ids)
        self._record_news(rollback, new_ids, now)
        if status == "changed":
            return

        entry: str = "closed" if rollback.state.is_closed else status  # all final statuses share an entry
        if rollback.relapses:
            entry += f"-{rollback.relapses}"
        untold = {self._file_name(order, entry): status for order in new_ids if not self.recall(order, entry)}
        name = None
        if untold and new_ids == rollback.order_ids:
            self.show(RollbackUpdate(_first_order(rollback, now), status, _describe(rollback)))
            name = self._notification_name(rollback, entry)
        if name:
            notification = self._notification(rollback, status, stop_command, now)
            signals = rollback.signals or self.incidents.severe_signals(rollback.flag_key, rollback.variation)
            if status == "rolled_back" and signals:
                self._with_story.send(name, notification, signals[-1], now)
            else:
                self._outbox.send(name, notification, now)
            untold.pop(name, None)  # the outbox writes it
            self._after_delivery.setdefault(name, {}).update(untold)
        else:
            self._unsaved |= untold

        if rollback.state is RollbackState.ROLLED_BACK or rollback.relapses:
            for signal in rollback.signals:
                self.incidents.thread_of(signal).is_rolled_back = rollback.state.is_closed

    def report_ends(self, is_over: Callable[[Incident], bool], rollbacks: Iterable[Rollback], now: Instant) -> None:
        """Notify people of each incident that is over, if they were told of it, and resolve its alert."""
        for incident in self.incidents.take_over(is_over):
            ended = incident.ended or now
            extent = f"{describe_extent(incident, now)}, from {moment(to_datetime(incident.time))} UTC"
            lines = [
                f"Its last signal ended on {moment(to_datetime(ended))} UTC, and none has followed for an hour.",
                f"It had {extent}: {describe_rules(incident)}.",
            ]
            link = incident_link(self._policy.pages_url, incident.id)
            title = f"{STATUS_TITLES['over']}: {incident.subject}"
            notification = Notification(title, lines, link, needs_action=False, flag_key=incident.flag_key)
            update = RollbackUpdate(incident.main_signal, "over", " ".join(lines))
            name = self._file_name(incident.signals[-1].id, "over")
            self._with_story.send(name, notification, incident.main_signal, now, partial(self.show, update))

        self.flush(now)  # an end is told before its alert is resolved
        flag_keys = {signal.flag_key for signal in self.incidents.signals} | self._with_story.flag_keys
        flag_keys |= {rollback.flag_key for rollback in rollbacks if not rollback.state.is_closed}
        self._outbox.resolve(self._subjects_directory, {*map(self._subject, flag_keys)}, now)

    def flush(self, now: Instant) -> None:
        """Send the waiting notifications, and write the waiting files."""
        self._save_files()  # first, since stories read them
        self._with_story.flush(now)
        self._outbox.flush(now)
        for name in [*self._after_delivery]:
            if not self._with_story.is_pending(name) and not self._outbox.is_pending(name):
                self._unsaved |= self._after_delivery.pop(name)
        self._save_files()

    def _save_files(self) -> None:
        try:
            for name, text in self._unsaved.copy().items():
                self.deadline.call(partial(self._storage.create_once, name, text.encode()))
                del self._unsaved[name]
                self._has_warned = False
        except StorageUnavailable as error:
            self._warn_once(error)

    def _notification_name(self, rollback: Rollback, entry: str) -> str | None:
        """Return the name that the notification about a rollback shares with its repeats; None if it is no news."""
        own_name = self._file_name(rollback.order_ids[0], entry)
        if not rollback.signals:
            return own_name

        signal = rollback.signals[0]
        thread = self.incidents.thread_of(signal)
        match rollback.state:
            case RollbackState.ROLLED_BACK:  # it ends its thread, so that the next rollback is news again
                return None if thread.is_rolled_back else own_name
            case RollbackState.DECLINED if self.incidents.is_overshadowed(signal):
                return None
            case RollbackState.DECLINED:
                return self._file_name(thread.id, f"declined-{log_id(rollback.problem)}")
            case RollbackState.GIVEN_UP:
                return self._file_name(thread.id, rollback.state)
            case _:
                return self._file_name(thread.id, entry)

    def _record_news(self, rollback: Rollback, new_ids: Sequence[str], now: Instant) -> None:
        """Record a new status, or a new write. A release's stop is recorded for the ongoing incident."""
        writes = {(rollback.flag_key, time) for time in rollback.writes} if rollback.state.is_written else set()
        has_new_write = not writes <= self._recorded_writes  # a stop is written again if its candidate comes back
        self._recorded_writes |= writes

        signals = [signal for signal in rollback.signals if has_new_write or signal.id in new_ids]
        if not rollback.signals and (has_new_write or any(not self.recall(order, "closed") for order in new_ids)):
            signals = self.incidents.severe_signals(rollback.flag_key, rollback.variation)
        for signal in signals:
            self._record_change(rollback, signal, now)

    def _record_change(self, rollback: Rollback, signal: Signal, now: Instant) -> None:
        """Store what was done to the flag: in the journal, and in the record that readouts and pages show."""
        status = rollback.state.status
        if status not in ("changed", "unverified", "still_exposed", "rolled_back"):
            return
        detail = _describe(rollback)
        by = BY_RESPONDER
        if rollback.stop and not rollback.signals:
            detail = f"{_describe_stop(rollback, now)} {detail}"
            by = BY_RESPONDER if rollback.stop.by == BY_PLAN else rollback.stop.by
        else:
            self._unsaved[self._file_name(signal.id, "changed")] = rollback.change

        # Only the first write was asked for. The responder repeats it on its own.
        writes = [
            RollbackEvent(to_datetime(time), "stop", BY_RESPONDER if number else by)
            for number, time in enumerate(rollback.writes)
        ]
        if rollback.unconfirmed_at:
            writes.append(RollbackEvent(to_datetime(rollback.unconfirmed_at), "stop", BY_UNKNOWN))
        record = RollbackRecord(
            signal_id=signal.id,
            variation=signal.variation,
            changed_at=writes[-1].at if writes else to_datetime(rollback.changed_at),
            status=status,
            status_at=to_datetime(now),
            detail=detail,
            by=writes[-1].by if writes else BY_UNKNOWN,
            history=(*writes,),
        )
        self._unsaved[record.file_name] = msgspec.json.encode(record).decode()

    def _notification(
        self, rollback: Rollback, status: ReportedStatus, stop_command: str | None, now: Instant
    ) -> Notification:
        """Return the message about a rollback: its cause, what was done, the flag file's advice, and a link."""
        harmful = " of ".join(filter(None, (rollback.variation, rollback.flag_key)))
        title = f"{STATUS_TITLES[status]}: {harmful}"
        needs_action = status != "rolled_back"
        if not rollback.signals:
            lines = [_describe_stop(rollback, now), _describe(rollback)]
            link = flag_link(self._policy.pages_url, rollback.flag_key)
            subject = self._subject(rollback.flag_key) if needs_action else None
            return Notification(title, lines, link, needs_action, subject, flag_key=rollback.flag_key)

        causes = [f"Rule {signal.rule}: {signal.summary}." for signal in rollback.signals]
        actions = [_describe(rollback)]

        # The first signal that a rollback helps, or else the first signal, gives the advice and the link.
        main_signal = max(rollback.signals, key=lambda signal: signal.rollback_helps)
        advice = main_signal.action.scoped if main_signal.is_about_segment else main_signal.action.immediate
        if stop_command and main_signal.asks_for_stop and rollback.stop is None:  # else the stop is already approved
            advice = stop_command
        if status == "rolled_back":
            advice = main_signal.action.aftercare
        if advice:
            actions.append(f"Next: {advice}")

        link = incident_link(self._policy.pages_url, main_signal.incident_id or main_signal.id)
        is_urgent = needs_action and not all(map(_can_wait, rollback.signals))

        # Variations that fail together share a page. A rollback that goes wrong is always a new need.
        first = self.incidents.first_of_outage(rollback.signals[0])
        need = log_id(first.id) if rollback.state is RollbackState.DECLINED else ""
        subject = self._subject(rollback.flag_key)
        return Notification(
            title, causes + actions, link, is_urgent, subject, need=need, flag_key=rollback.flag_key, actions=actions
        )

    def _subject(self, flag_key: str) -> str:
        """Return the subject of a flag's incidents. They share it, since one outage may harm several variations."""
        return f"{self._subjects_directory}/{log_id(flag_key)}"

    def _warn_once(self, error: StorageUnavailable) -> None:
        if not self._has_warned:
            log.warning("responding without the lake, so a restart may repeat a response: %s", error)
        self._has_warned = True

    def _file_name(self, order_id: str, entry: str) -> str:
        return f"{self._policy.directory}/{response_name(order_id, entry)}"


def _can_wait(signal: Signal) -> bool:
    """Return whether a signal only asks for a look. The rules for Prometheus make tickets of the same signals."""
    return signal.severity == "warning" and not (signal.is_about_excluded_users or signal.is_about_lost_name)


def _first_order(rollback: Rollback, now: Instant) -> Signal:
    """Return the rollback's first signal, or else its stop in the form of a signal."""
    if rollback.stop and not rollback.signals:
        return stop_payload(rollback.stop, rollback.variation, now)
    return rollback.signals[0]


def _describe_stop(rollback: Rollback, now: Instant) -> str:
    return f"The release was {_first_order(rollback, now).summary}."


def _describe(rollback: Rollback) -> str:
    """Say what was done to the flag and what the traffic shows, or else why the flag is unchanged."""
    if rollback.state is RollbackState.STILL_EXPOSED:
        return f"{rollback.change}, but {rollback.finding}."
    if rollback.state.is_written:
        return " ".join(f"{part}." for part in (rollback.change, rollback.finding) if part)
    if rollback.state.is_closed:
        return f"No automatic rollback: {rollback.problem}."
    if rollback.state is RollbackState.RETRYING and rollback.stop is None:
        return f"The flag is unchanged: {rollback.problem}. Retrying while the signal is open."

    variation = rollback.variation or "the candidate"
    by_hand = f"To do it by hand, serve {rollback.target} to all users of {variation} in your flag service."
    if not rollback.problem:
        return f"No automatic rollback: this responder runs without --apply. {by_hand}"
    return f"{sentence(rollback.problem)} The responder keeps trying. {by_hand}"
