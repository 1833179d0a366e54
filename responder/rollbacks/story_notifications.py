"""Adds an incident's story to the notifications that close it: "Rolled back" and "Incident over".

The story comes from the lake, so another thread reads it. If that fails or is slow, the notification goes without it.
"""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Final

from contracts.durations import SECOND, Instant
from operations.incidents import read_story_of_signal
from readout.show.story_words import tell_briefly
from responder.notifications.notifier import Notification
from responder.notifications.outbox import Outbox
from signals.signal import Signal
from sinks.storage import Storage

log = logging.getLogger(__name__)

StartReading = Callable[[Callable[[], list[str]]], Future[list[str]]]

MAX_WAIT: Final = 20 * SECOND


@dataclass(slots=True)
class _Waiting:
    notification: Notification
    signal: Signal
    on_sending: Callable[[], None]
    deadline: Instant
    lines: Future[list[str]] | None = None


class StoryNotifications:
    """Holds notifications until their stories are read, and then gives them to the outbox. Use it from one thread."""

    def __init__(self, storage: Storage, outbox: Outbox, start: StartReading) -> None:
        self._storage = storage
        self._outbox = outbox
        self._start = start
        self._waiting: dict[str, _Waiting] = {}

    def send(
        self,
        name: str,
        notification: Notification,
        signal: Signal,
        now: Instant,
        on_sending: Callable[[], None] = lambda: None,
    ) -> None:
        """Like `Outbox.send`, with the story of a signal's incident. It never blocks: `flush` does the work."""
        self._waiting.setdefault(name, _Waiting(notification, signal, on_sending, now + MAX_WAIT))

    @property
    def flag_keys(self) -> set[str]:
        """The flags whose notifications wait."""
        return {waiting.signal.flag_key for waiting in self._waiting.values()}

    def is_pending(self, name: str) -> bool:
        return name in self._waiting

    def flush(self, now: Instant) -> None:
        """Begin to read the new stories, and send the notifications whose stories are read or overdue."""
        for name, waiting in [*self._waiting.items()]:
            waiting.lines = waiting.lines or self._start(partial(self._read, waiting.signal, now))
            if not waiting.lines.done() and now < waiting.deadline:
                continue

            del self._waiting[name]
            lines = waiting.lines.result() if waiting.lines.done() else []
            waiting.lines.cancel()
            notification = waiting.notification
            actions = notification.actions or notification.lines[-1:]
            notification = notification._replace(lines=[*notification.lines, *lines], actions=actions)
            self._outbox.send(name, notification, now, waiting.on_sending)

    def _read(self, signal: Signal, now: Instant) -> list[str]:
        try:
            status = read_story_of_signal(self._storage, signal, now)
            return tell_briefly(status) if status else []
        except Exception as error:  # noqa: BLE001 - nothing may lose the notification
            log.warning("notifying without the story of %s: %s", signal.flag_key, error)
            return []
