"""What `evidence respond` records in the lake about its rollbacks, for readouts and pages."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from contracts.releases.steps import BY_RESPONDER
from contracts.times import to_microseconds
from signals.signal import Signal
from sinks.folders import Folder
from sinks.storage import Storage

RollbackStatus = Literal["changed", "unverified", "still_exposed", "rolled_back"]

AFTER_RETURN: Final = (
    "Unless you have restarted it, stop it again, and find what has restored the flag, such as a configuration sync"
)

BY_UNKNOWN: Final = "unknown"
"""Who has made a stop that only the traffic shows."""

MAX_STRAY_REQUESTS: Final = 5
"""So many requests after a verified rollback are no relapse: a service may have had an old flag in its cache."""


class RollbackEvent(msgspec.Struct, frozen=True):
    """A variation was stopped, or has got traffic again."""

    at: datetime
    kind: Literal["stop", "relapse"]
    by: str | None = None
    """For a stop: `the responder`, who has approved the stop of a release, or `unknown`."""


class RollbackRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The newest stop of a signal's variation, and how far it has been verified.

    The responder records only what it has done. `Story.rollback` adds what the traffic shows.
    """

    signal_id: str
    variation: str | None
    changed_at: datetime
    """When the variation was stopped."""
    status: RollbackStatus
    status_at: datetime
    detail: str
    by: str | None = None
    """Who has stopped it, as in `RollbackEvent`. Null stands for the responder."""
    last_request: datetime | None = None
    """When the stopped variation's last request began; null if that is unknown."""
    history: tuple[RollbackEvent, ...] = ()
    """In the lake: the writes to the flag, by `unknown` if unanswered. In a story: each stop and relapse, in order."""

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
        """Return the state of each signal's rollback, by the signal's ID."""
        for name in {*self._storage.list(Folder.ROLLBACKS)} - self._records.keys():
            with suppress(FileNotFoundError, msgspec.DecodeError):
                self._records[name] = msgspec.json.decode(self._storage.read(name), type=RollbackRecord)

        files = defaultdict[str, list[RollbackRecord]](list)
        for _, record in sorted(self._records.items()):
            files[record.signal_id].append(record)
        return {signal_id: _combine(records) for signal_id, records in files.items()}


def _combine(files: Sequence[RollbackRecord]) -> RollbackRecord:
    """Return a signal's newest status, with the writes of all its files. A restart forgets earlier writes."""
    writes = {write for file in files for write in file.history}
    for file in files:
        # Up to 0.17.0, no file has a history. The first tells of a write, and so does the change by a release's stop.
        is_first_write = file.by is None and file is files[0]
        is_named_change = file.status == "changed" and file.by not in {None, BY_UNKNOWN}
        if (is_first_write or is_named_change) and not file.history:
            writes.add(RollbackEvent(file.changed_at, "stop", file.by or BY_RESPONDER))

    history = (*sorted(writes, key=lambda write: write.at),)
    stop = history[-1] if history else RollbackEvent(files[0].changed_at, "stop", BY_UNKNOWN)
    return replace(files[-1], changed_at=stop.at, by=stop.by, last_request=None, history=history)
