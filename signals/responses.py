"""What `evidence respond` records in the lake about its rollbacks, for readouts and pages."""

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from contracts.durations import Instant
from contracts.releases.steps import BY_RESPONDER
from contracts.times import to_datetime, to_microseconds
from signals.signal import Signal
from sinks.folders import Folder
from sinks.storage import Storage

RollbackStatus = Literal["changed", "unverified", "still_exposed", "rolled_back"]

UNDONE: Final = (
    "the variation gets traffic again while its signal is open. Unless you have restarted it, stop it again, and find "
    "what has restored the flag, such as a configuration sync"
)


BY_HAND: Final = "hand"
"""Who has made a stop that only the traffic shows. It completes the words "stopped by"."""

MAX_STRAY_REQUESTS: Final = 5
"""So many requests after a verified rollback are no relapse: a service may have had an old flag in its cache."""


class RollbackEvent(msgspec.Struct, frozen=True):
    """A variation was stopped, or has got traffic again."""

    at: datetime
    kind: Literal["stop", "relapse"]
    by: str | None = None
    """For a stop: `the responder`, `hand`, or who has approved the stop of a release."""


class LateRequests(NamedTuple):
    """The requests that a variation has had since some time."""

    requests: int
    first_at: Instant


class RollbackRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The newest stop of a signal's variation, and how far it has been verified.

    A file has one status. `RollbackReader` folds a signal's files with `followed_by`, which adds the `history`.
    """

    signal_id: str
    variation: str | None
    changed_at: datetime
    """When the variation was stopped. In the file of a relapse, it is when the variation came back."""
    status: RollbackStatus
    status_at: datetime
    detail: str
    by: str | None = None
    """Who has stopped it. It is null in a file that only continues the responder's rollback."""
    last_request: datetime | None = None
    """Once it is verified: when the variation's last request began; null if that is unknown."""
    history: tuple[RollbackEvent, ...] = ()

    @property
    def events(self) -> tuple[RollbackEvent, ...]:
        """Each stop and relapse so far, oldest first."""
        return self.history or (RollbackEvent(self.changed_at, "stop", self.by or BY_RESPONDER),)

    def followed_by(self, later: RollbackRecord) -> RollbackRecord:
        """Return the state after the signal's next file."""
        events = [*self.events]
        has_failed = later.status == "still_exposed"
        stop = RollbackEvent(later.changed_at, "stop", later.by or BY_HAND)
        if has_failed and self.status == "rolled_back":
            events.append(RollbackEvent(later.changed_at, "relapse"))
        elif not has_failed and (later.by or events[-1].kind == "relapse") and stop not in events:
            events.append(stop)
        elif later.status == self.status == "rolled_back":  # verified again, after a stray request or a restart
            return replace(self, status_at=later.status_at, last_request=later.last_request or self.last_request)

        # A restarted responder may not know when the flag was changed, so the stop's first file counts.
        last_stop = next(event for event in reversed(events) if event.kind == "stop")
        return replace(later, changed_at=last_stop.at, by=last_stop.by, history=(*events,))

    def with_traffic(self, requests_since: Callable[[Instant], LateRequests]) -> RollbackRecord:
        """Count a verified rollback as undone if its variation has had more than stray requests since.

        That shows a relapse without a responder, and before the responder's grace period is over.
        """
        if self.status != "rolled_back":
            return self
        late = requests_since(to_microseconds(self.status_at))
        if late.requests <= MAX_STRAY_REQUESTS:
            return self
        return self.followed_by(self.undone(to_datetime(late.first_at), f"It was verified, but {UNDONE}."))

    def undone(self, at: datetime, detail: str) -> RollbackRecord:
        """Return the file which says that the variation has come back."""
        times = {"changed_at": at, "status_at": at}
        return replace(self, status="still_exposed", detail=detail, by=None, last_request=None, history=(), **times)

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

        newest: dict[str, RollbackRecord] = {}
        for _, record in sorted(self._records.items()):
            earlier = newest.get(record.signal_id)
            first = replace(record, by=record.by or BY_RESPONDER, history=record.events)
            newest[record.signal_id] = earlier.followed_by(record) if earlier else first
        return newest
