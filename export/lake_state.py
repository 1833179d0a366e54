"""What an export needs to know of a lake besides its rows. Read it before the rows, so that it claims no more."""

from dataclasses import dataclass
from typing import Self

from contracts.durations import Instant
from sinks.folders import Folder
from sinks.storage import Storage
from sinks.worker_reports import complete_through, flags_without_file, read_reports


@dataclass(frozen=True, slots=True)
class LakeState:
    """The progress of the workers, and the last request to forget units."""

    complete_through: Instant | None
    """The lake has all records that were published before this time; None until that is known of all partitions."""
    removed_flags: frozenset[str]
    erasure: str
    """Changes with each `evidence forget`; empty before the first."""

    @classmethod
    def read(cls, storage: Storage) -> Self:
        reports = read_reports(storage)
        times = []
        if reports:
            newest = reports[-1]
            times += [complete_through(reports, partition) for partition in newest.complete_through]
            times += [newest.relay.through] if newest.relay else []
        return cls(min(times, default=0) or None, flags_without_file(reports), read_erasure(storage))


def read_erasure(storage: Storage) -> str:
    """Return `LakeState.erasure`. The command replaces the file of tombstones after it has changed the last row."""
    return " ".join(storage.list(Folder.FORGOTTEN))
