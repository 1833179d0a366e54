"""Records in the lake what was done about each signal, so that a restart repeats neither a change nor a message."""

import logging
from functools import partial

import msgspec

from contracts.errors import StorageUnavailable
from operations.lake_deadline import CallDeadline
from responder.notifications.updates import response_name
from signals.responses import RollbackRecord
from signals.signal import Signal
from sinks.storage import Storage

log = logging.getLogger(__name__)


class ResponseJournal:
    """One small file per signal and step. While the lake is unavailable, entries wait in memory."""

    def __init__(self, storage: Storage, deadline: CallDeadline, directory: str) -> None:
        self._storage = storage
        self._deadline = deadline
        self._directory = directory
        self._unsaved: dict[str, str] = {}
        self._has_warned = False

    def read(self, signal: Signal, step: str) -> str | None:
        """Return the text that was recorded for a step of a signal; None if there is none, or the lake is down."""
        name = self.file_name(signal, step)
        try:
            return self._unsaved.get(name) or self._deadline.call(partial(self._storage.read, name)).decode()
        except FileNotFoundError:
            return None
        except StorageUnavailable as error:
            self._warn_once(error)
            return None

    def write(self, signal: Signal, step: str, text: str) -> None:
        """Add an entry, from any thread. It is durable after the next `save` that reaches the lake."""
        self._unsaved.setdefault(self.file_name(signal, step), text)

    def write_rollback(self, record: RollbackRecord) -> None:
        """Add the record from which readouts and pages show a rollback."""
        self._unsaved[record.file_name] = msgspec.json.encode(record).decode()

    def save(self) -> None:
        """Write the waiting entries to the lake. If it is unavailable, keep them for the next call."""
        try:
            for name, text in self._unsaved.copy().items():
                self._deadline.call(partial(self._storage.create_once, name, text.encode()))
                del self._unsaved[name]
                self._has_warned = False
        except StorageUnavailable as error:
            self._warn_once(error)

    def _warn_once(self, error: StorageUnavailable) -> None:
        if not self._has_warned:
            log.warning("responding without the lake, so a restart may repeat a response: %s", error)
        self._has_warned = True

    def file_name(self, signal: Signal, step: str) -> str:
        return f"{self._directory}/{response_name(signal.id, step)}"
