"""What `evidence respond` records in the lake about its rollbacks, for readouts and pages."""

from contextlib import suppress
from datetime import datetime
from typing import Final, Literal

import msgspec

from contracts.times import to_microseconds
from signals.signal import Signal
from sinks.folders import Folder
from sinks.storage import Storage

RollbackStatus = Literal["changed", "unverified", "still_exposed", "rolled_back"]

UNDONE: Final = (
    "the variation gets traffic again while its signal is open. Unless you have restarted it, stop it again, and find "
    "what has restored the flag, such as a configuration sync"
)


class RollbackRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A change of a flag in response to a signal, and how far it has been verified."""

    signal_id: str
    variation: str | None
    changed_at: datetime
    status: RollbackStatus
    status_at: datetime
    detail: str

    def has_stopped(self, signal: Signal) -> bool:
        """Return whether the rollback was verified after a signal about its variation was raised."""
        return self.status == "rolled_back" and signal.time <= to_microseconds(self.status_at)

    @property
    def file_name(self) -> str:
        signal = self.signal_id.encode().hex()[:64]
        return f"{Folder.ROLLBACKS}/{self.status_at:%Y%m%dT%H%M%S%f}-{signal}-{self.status}.json"


class RollbackReader:
    """Reads the rollbacks of a lake. Each new status is a new file, so no file is read twice."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._records: dict[str, RollbackRecord] = {}

    def read(self) -> dict[str, RollbackRecord]:
        """Return the newest record of each signal, by the signal's ID."""
        for name in {*self._storage.list(Folder.ROLLBACKS)} - self._records.keys():
            with suppress(FileNotFoundError, msgspec.DecodeError):
                self._records[name] = msgspec.json.decode(self._storage.read(name), type=RollbackRecord)

        newest: dict[str, RollbackRecord] = {}
        for _, record in sorted(self._records.items()):
            # A restarted responder may not know when the flag was changed, so the first record's time counts.
            changed_at = newest.get(record.signal_id, record).changed_at
            newest[record.signal_id] = msgspec.structs.replace(record, changed_at=changed_at)
        return newest
