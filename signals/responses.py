"""What `evidence respond` records in the lake for readouts and pages: its rollbacks, and that it is running."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Literal

import msgspec

from sinks.folders import Folder
from sinks.storage import Storage

RollbackStatus = Literal["changed", "unverified", "still_exposed", "rolled_back"]

ResponderMode = Literal["rolls_back", "cannot_roll_back", "notifies"]
"""What a responder does about a flag's severe signal. `cannot_roll_back` means that its access check has failed."""


class RollbackRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A change of a flag in response to a signal, and how far it has been verified."""

    signal_id: str
    variation: str | None
    changed_at: datetime
    status: RollbackStatus
    status_at: datetime
    detail: str

    @property
    def file_name(self) -> str:
        signal = self.signal_id.encode().hex()[:64]
        return f"{Folder.ROLLBACKS}/{self.status_at:%Y%m%dT%H%M%S%f}-{signal}-{self.status}.json"


class ResponderPresence(msgspec.Struct, frozen=True):
    """The last sign of life of a responder."""

    seen_at: datetime
    mode: ResponderMode
    access: Mapping[str, bool] = {}
    """By flag: whether the last check of the access to the flag service has passed."""
    sets_splits: bool = False
    """Whether the responder takes the steps of release plans in the flag service."""

    def mode_for(self, flag_key: str) -> ResponderMode:
        lacks_access = self.mode == "rolls_back" and self.access.get(flag_key) is False
        return "cannot_roll_back" if lacks_access else self.mode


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


def write_presence(storage: Storage, presence: ResponderPresence) -> None:
    """Write the responder's presence. Each mode has its own file, so a dry run cannot hide a real responder."""
    storage.replace(f"{Folder.RESPONDERS}/{presence.mode}.json", msgspec.json.encode(presence))


def read_presences(storage: Storage) -> Iterator[ResponderPresence]:
    for name in storage.list(Folder.RESPONDERS):
        with suppress(FileNotFoundError, msgspec.DecodeError):
            yield msgspec.json.decode(storage.read(name), type=ResponderPresence)
