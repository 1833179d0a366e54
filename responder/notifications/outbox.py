"""Sends each notification once, however many responders share the lake, and also across restarts.

A notification may open a *subject*, such as an incident or an outage. Its sender keeps telling `Outbox.resolve` which
subjects go on, and the outbox resolves the others. So a subject also ends if its end came while no responder ran.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from posixpath import dirname
from typing import Final
from uuid import uuid4

import msgspec

from contracts.durations import MINUTE, Instant
from contracts.errors import StorageUnavailable
from contracts.times import to_datetime
from operations.lake_deadline import CallDeadline
from readout.format import moment
from responder.notifications.notifier import GENERAL, Notification, Notifier
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

CLAIM_TIME: Final = MINUTE
"""How long a responder waits for another responder's delivery before it sends the notification itself."""

DRY_RUN_DIRECTORY: Final = f"{Folder.RESPONSES}/dry-run"

_CLAIM: Final = ".claim-"
_OPEN: Final = ".open"


class _OpenAlert(msgspec.Struct):
    """The file of an open alert, with its last notification."""

    name: str
    sent_at: Instant
    title: str
    link: str
    is_urgent: bool
    need: str = ""
    flag_key: str | None = None
    audience: str = GENERAL

    def resolution(self, subject: str, present_audience: str) -> Notification:
        """Return the end, for the audience of the alert.

        Chats get it after an urgent lasting problem. Other subjects have their own news, which a former owner misses.
        """
        lines = [f"This was reported on {moment(to_datetime(self.sent_at))} UTC, and is over. It needs no action."]
        is_news = (self.is_urgent and self.name == subject) or self.audience != present_audience
        resolution = Notification(
            f"Resolved: {self.title}", lines, self.link, needs_action=False, subject=subject, audience=self.audience
        )
        return resolution._replace(effect="resolve" if is_news else "resolve_silently", need=self.need)


@dataclass(slots=True)
class _Waiting:
    notification: Notification
    on_sending: Callable[[], None]
    claim_number: int = 0
    claim_at: Instant = 0


class Outbox:
    """Notifications by name. Use an instance from one thread.

    The responder that creates a notification's claim file sends it, and then creates a file with its name. If that file
    does not appear, the sender may have crashed, so the others compete for the next claim. Without the lake, each
    responder sends: a second notification is better than none.

    A subject is a path in the lake, without a dot. The notification about a lasting problem has its subject as its
    name. It is then sent once each time that the problem appears.
    """

    def __init__(self, storage: Storage, notifier: Notifier, deadline: CallDeadline | None = None) -> None:
        self._storage = storage
        self.notifier = notifier
        self._deadline = deadline or CallDeadline()
        self._waiting: dict[str, _Waiting] = {}
        self._unrecorded: set[str] = set()
        """The notifications that this process has sent or is sending, and that the lake does not list yet."""
        self._delivered: set[str] = set()
        self._unsaved: dict[str, _OpenAlert] = {}
        self._last_needs: dict[str, str] = {}  # by subject
        self._ongoing_at: dict[str, Instant] = {}
        """By unresolved subject: when it was last known to go on."""
        self._listed_directories: set[str] = set()

    def send(
        self, name: str, notification: Notification, now: Instant, on_sending: Callable[[], None] = lambda: None
    ) -> None:
        """Send a notification, unless one with this file name was sent. `on_sending` runs if this process sends it."""
        if name not in self._unrecorded:
            self._waiting.setdefault(name, _Waiting(notification, on_sending))
        self.flush(now)

    def is_pending(self, name: str) -> bool:
        """Return whether a notification was given to `send`, and the lake does not list it as delivered yet."""
        return name in self._waiting or name in self._unrecorded

    def flush(self, now: Instant) -> None:
        """Send what no other responder has delivered in time, and record deliveries. Call it every few seconds."""
        for name, waiting in [*self._waiting.items()]:
            if now < waiting.claim_at or name not in self._waiting:
                continue
            with suppress(StorageUnavailable):
                # A dry run cannot end the lasting problem of another responder, so that file would silence it for good.
                names = [name] if name == waiting.notification.subject else names_to_check(name)
                if any(self._deadline.call(partial(self._storage.exists, other)) for other in names):
                    del self._waiting[name]
                    continue
                claim = f"{name}{_CLAIM}{waiting.claim_number}"
                if not self._deadline.call(partial(self._storage.create_once, claim, uuid4().bytes)):
                    waiting.claim_number += 1
                    waiting.claim_at = now + CLAIM_TIME
                    continue

            del self._waiting[name]
            self._unrecorded.add(name)
            waiting.on_sending()
            self.notifier.send(self._open(name, waiting.notification, now), partial(self._delivered.add, name))
        self._save_alerts()
        self._record_deliveries()

    def resolve(
        self, directory: str, ongoing: Collection[str], now: Instant, *, unseen_since: Instant | None = None
    ) -> None:
        """Resolve the subjects of a directory that are not `ongoing`. Call it regularly; it rarely uses the lake.

        With `unseen_since`, a subject stays open if it was ongoing after that time.
        """
        self._ongoing_at |= dict.fromkeys(ongoing, now)
        with suppress(StorageUnavailable):  # the next call tries again
            if directory not in self._listed_directories:
                self._ongoing_at = dict.fromkeys(map(_subject_of, self._list(directory)), now) | self._ongoing_at
                self._listed_directories.add(directory)
            for subject, ongoing_at in [*self._ongoing_at.items()]:
                if dirname(subject) == directory and subject not in ongoing and ongoing_at <= (unseen_since or now):
                    self._end(subject, now)

    def _open(self, name: str, notification: Notification, now: Instant) -> Notification:
        """Record that a notification opens its subject. Return it with its audience and its need."""
        if notification.effect != "open":
            return notification

        audience = self.notifier.audience_of(notification.flag_key)
        notification = notification._replace(audience=audience)
        subject = notification.subject
        if subject is None:
            return notification

        self._ongoing_at[subject] = now
        self._waiting = {  # a resolution that another responder has left unsent must not close the new alert
            other: waiting
            for other, waiting in self._waiting.items()
            if waiting.notification.subject != subject or waiting.notification.effect == "open"
        }

        if notification.needs_action:
            self._last_needs[subject] = notification.need or log_id(name)
        notification = notification._replace(need=self._last_needs.get(subject, ""))

        # After a change of the owner, an alert may be open for two audiences.
        file = notification.alert if audience == GENERAL else f"{notification.alert}.for-{log_id(audience)}"
        self._unsaved[file] = _OpenAlert(
            name=name,
            sent_at=now,
            title=notification.title,
            link=notification.link,
            is_urgent=notification.needs_action,
            need=notification.need,
            flag_key=notification.flag_key,
            audience=audience,
        )
        self._save_alerts()
        return notification

    def _end(self, subject: str, now: Instant) -> None:
        """Resolve a subject's alerts, and let the subject open again. An alert's file stays until that is delivered."""
        is_waiting = any(waiting.notification.subject == subject for waiting in self._waiting.values())
        if is_waiting or subject in map(_subject_of, self._unsaved):
            return
        self._unrecorded.discard(subject)
        files = [file for file in self._list(dirname(subject)) if _subject_of(file) == subject]
        self._delete(*(file for file in files if not file.endswith(_OPEN)))

        are_resolved = [self._resolve_alert(file, now) for file in files if file.endswith(_OPEN)]
        if all(are_resolved):
            del self._ongoing_at[subject]
            self._last_needs.pop(subject, None)

    def _resolve_alert(self, file: str, now: Instant) -> bool:
        """Send the resolution of the alert in a file, and return whether it is delivered."""
        if opened := self._read(file):
            name = f"{Folder.RESPONSES}/resolved/{log_id(file.removesuffix(_OPEN))}-{opened.sent_at}"
            self.send(name, opened.resolution(_subject_of(file), self.notifier.audience_of(opened.flag_key)), now)
            if self.is_pending(name):
                return False
            self._delete(file)
        return True

    def _read(self, file: str) -> _OpenAlert | None:
        try:
            text = self._deadline.call(partial(self._storage.read, file))
            return msgspec.json.decode(text, type=_OpenAlert)
        except FileNotFoundError, msgspec.DecodeError:
            return None

    def _list(self, directory: str) -> list[str]:
        return self._deadline.call(partial(self._storage.list, directory))

    def _delete(self, *names: str) -> None:
        self._deadline.call(partial(self._storage.delete, *names))

    def _save_alerts(self) -> None:
        with suppress(StorageUnavailable):  # the next flush tries again
            for alert, opened in [*self._unsaved.items()]:
                self._deadline.call(partial(self._storage.replace, alert + _OPEN, msgspec.json.encode(opened)))
                del self._unsaved[alert]

    def _record_deliveries(self) -> None:
        with suppress(StorageUnavailable):  # the next call tries again
            for name in self._delivered.copy():  # the threads of deliveries add to it
                if name in self._unrecorded:
                    self._deadline.call(partial(self._storage.create_once, name, b"sent"))
                self._delivered.remove(name)
                self._unrecorded.discard(name)


def names_to_check(name: str) -> list[str]:
    """Return the files that record a response. A dry run repeats nothing that a responder with --apply has done."""
    return [*dict.fromkeys([name, name.replace(DRY_RUN_DIRECTORY, Folder.RESPONSES, 1)])]


def _subject_of(file: str) -> str:
    return file.partition(".")[0]
