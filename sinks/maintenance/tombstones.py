"""The list that keeps forgotten records from returning through a replay, a backfill or a mirrored cluster.

It holds hashes, salted with the lake's ID, and no IDs. Each file in `forgotten/` is a part of the list.
"""

import threading
from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile
from sinks.folders import Folder
from sinks.storage import Storage


class TombstoneCutoff(NamedTuple):
    """The times in µs up to which an ID's records are forgotten.

    A record is forgotten if its record time or its event time is at or before the corresponding cutoff.
    """

    event_time: Instant = -1
    record_time: int = -1

    def union(self, other: TombstoneCutoff) -> TombstoneCutoff:
        return TombstoneCutoff(max(self.event_time, other.event_time), max(self.record_time, other.record_time))


NOT_FORGOTTEN: Final = TombstoneCutoff()


def attribute_id(name: str, value: str) -> str:
    """Return the tombstone key for forgetting all units that have this attribute value."""
    return f"{name}\0{value}"


def any_case_id(identifier: str) -> str:
    """Return the tombstone key for the mentions of an ID in any capitals. It matches no unit."""
    return f"\0\0{identifier.lower()}"


def salted_digest(lake_id: str, identifier: str) -> str:
    return blake2b((lake_id + identifier).encode(errors="replace"), digest_size=16).hexdigest()


class TombstoneStore:
    """The forgotten IDs of a lake, as of the last `refresh`."""

    def __init__(self, storage: Storage, lake_id: str) -> None:
        """Load the tombstones from the lake."""
        self.latest = NOT_FORGOTTEN
        """The latest cutoff of any ID. No record after it is forgotten, so live traffic needs no lookups."""
        self._storage = storage
        self._lake_id = lake_id
        self.by_digest: dict[str, TombstoneCutoff] = {}
        self._files: set[str] = set()
        self._lock = threading.Lock()
        self.refresh()

    def cutoff(self, identifier: str) -> TombstoneCutoff:
        """Return the times up to which the records of an ID are forgotten."""
        return self.by_digest.get(salted_digest(self._lake_id, identifier), NOT_FORGOTTEN)

    def refresh(self) -> None:
        """Read what was added since the last call. Raises DamagedFile."""
        while unread := set(self._storage.list(Folder.FORGOTTEN)) - self._files:
            for name in unread:
                try:
                    self._merge(msgspec.json.decode(self._storage.read(name), type=dict[str, TombstoneCutoff]))
                except FileNotFoundError:
                    pass  # another process merged the file into a new file, which the next listing will find
                except msgspec.DecodeError:
                    raise DamagedFile(f"{name} is damaged; restore it from a backup of the lake") from None
                self._files.add(name)

    def add(self, cutoffs: Mapping[str, TombstoneCutoff], new_id: Callable[[], str]) -> None:
        """Store tombstones for these IDs."""
        self.add_digests({salted_digest(self._lake_id, key): cutoff for key, cutoff in cutoffs.items()}, new_id)

    def add_digests(self, cutoffs: Mapping[str, TombstoneCutoff], new_id: Callable[[], str]) -> None:
        """Store tombstones by their digests. All tombstones are written to one new file, which replaces the others."""
        self.refresh()
        self._merge(cutoffs)
        name = f"{Folder.FORGOTTEN}/{new_id()}.json"
        self._storage.create_once(name, msgspec.json.encode(self.by_digest, order="sorted"))
        self._storage.delete(*self._files - {name})
        self._files = {name}

    def _merge(self, cutoffs: Mapping[str, TombstoneCutoff]) -> None:
        with self._lock:
            for digest, cutoff in cutoffs.items():
                self.by_digest[digest] = cutoff.union(self.by_digest.get(digest, NOT_FORGOTTEN))
                self.latest = self.latest.union(cutoff)
