"""Records in the lake what was done about each signal, so that a restart repeats neither a change nor a message."""

import hashlib
import logging

from contracts.errors import StorageUnavailable
from signals.signal import Signal
from sinks.storage import Storage

log = logging.getLogger(__name__)


class Journal:
    """One small file per signal and step. An unavailable lake is logged, and does not prevent a rollback."""

    def __init__(self, storage: Storage, *, apply: bool) -> None:
        self._storage = storage
        self._directory = "responses" if apply else "responses/dry-run"

    def read(self, signal: Signal, step: str) -> str | None:
        try:
            return self._storage.read(self._name(signal, step)).decode()
        except FileNotFoundError:
            return None
        except StorageUnavailable as error:
            log.warning("an earlier response may be repeated: %s", error)
            return None

    def write(self, signal: Signal, step: str, text: str) -> None:
        try:
            self._storage.create_once(self._name(signal, step), text.encode())
        except StorageUnavailable as error:
            log.warning("a restart may repeat this response: %s", error)

    def _name(self, signal: Signal, step: str) -> str:
        return f"{self._directory}/{hashlib.sha256(signal.id.encode()).hexdigest()[:16]}.{step}"
