"""Sends each notification once, however many responders share the lake, and also across restarts. Times are µs."""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final
from uuid import uuid4

from contracts.durations import MINUTE
from contracts.errors import StorageUnavailable
from operations.lake_deadline import CallDeadline
from responder.notifications.notifier import Notification, Notifier
from sinks.storage import Storage

CLAIM_TIME: Final = MINUTE
"""How long a responder waits for another responder's delivery before it sends the notification itself."""

_CLAIM: Final = ".claim-"


@dataclass(slots=True)
class _Waiting:
    notification: Notification
    on_sending: Callable[[], None]
    claim_number: int = 0
    claim_at: int = 0


class Outbox:
    """Notifications by name. Use an instance from one thread.

    The responder that creates a notification's claim file sends it, and then creates a file with its name. If that file
    does not appear, the sender may have crashed, so the others compete for the next claim. Without the lake, each
    responder sends: a second notification is better than none.
    """

    def __init__(self, storage: Storage, notifier: Notifier, deadline: CallDeadline | None = None) -> None:
        self._storage = storage
        self._notifier = notifier
        self._deadline = deadline or CallDeadline()
        self._waiting: dict[str, _Waiting] = {}
        self._unrecorded: set[str] = set()
        """The notifications that this process has sent or is sending, and that the lake does not list yet."""
        self._delivered: set[str] = set()

    def send(
        self, name: str, notification: Notification, now: int, on_sending: Callable[[], None] = lambda: None
    ) -> None:
        """Send a notification, unless one with this file name was sent. `on_sending` runs if this process sends it."""
        if name not in self._unrecorded:
            self._waiting.setdefault(name, _Waiting(notification, on_sending))
        self.flush(now)

    def is_pending(self, name: str) -> bool:
        """Return whether a notification was given to `send`, and the lake does not list it as delivered yet."""
        return name in self._waiting or name in self._unrecorded

    def flush(self, now: int) -> None:
        """Send what no other responder has delivered in time, and record deliveries. Call it every few seconds."""
        for name, waiting in [*self._waiting.items()]:
            if now < waiting.claim_at:
                continue
            with suppress(StorageUnavailable):
                if self._deadline.call(partial(self._storage.exists, name)):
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
            self._notifier.send(waiting.notification, partial(self._delivered.add, name))
        self._record_deliveries()

    def forget(self, directory: str, keep: Collection[str]) -> None:
        """Allow the notifications of a directory to be sent again, except those in `keep`.

        Raises StorageUnavailable. Call it again then, since the lake may still list them as sent.
        """

        def is_forgotten(name: str) -> bool:
            return name.startswith(f"{directory}/") and name.partition(_CLAIM)[0] not in keep

        for name in filter(is_forgotten, [*self._waiting, *self._unrecorded]):
            self._waiting.pop(name, None)
            self._unrecorded.discard(name)
        files = self._deadline.call(partial(self._storage.list, directory))
        self._deadline.call(partial(self._storage.delete, *filter(is_forgotten, files)))

    def _record_deliveries(self) -> None:
        with suppress(StorageUnavailable):  # the next call tries again
            for name in self._delivered.copy():  # the threads of deliveries add to it
                if name in self._unrecorded:
                    self._deadline.call(partial(self._storage.create_once, name, b"sent"))
                self._delivered.remove(name)
                self._unrecorded.discard(name)
