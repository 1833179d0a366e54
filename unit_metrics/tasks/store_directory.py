"""The directory of the store, as the long-running command that owns it sees it; see `unit_metrics.tasks.store`.

It has a folder for each state of the lake's deletions, and in that a folder for each flag. So a readout that began
before `evidence forget` cannot leave rows among those of later readouts.
"""

import math
import os
import shutil
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from contracts.durations import Instant
from sinks.committing.manifest import Manifest
from sinks.folders import Folder
from sinks.storage import Storage
from sinks.storage.temporary import process_directory

STORE_VARIABLE: Final = "_EVIDENCE_STORE"
"""Names the directory to a child process."""

CHECK_INTERVAL_S: Final = 20
"""The least time between two looks for deletions, each of which is a request to a bucket."""

MAX_IDLE_S: Final = 24 * 3_600
"""The files of a flag are deleted if it has had no readout for this long."""


class StoreDirectory:
    """Measures and empties the store of this process."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._checkpoints: dict[int, tuple[int, Instant]] = {}
        self._checked_at = self._measured_at = -math.inf
        self._size = 0

    def create(self) -> Path:
        """Return the path for child processes, in a private directory. Raises TemporaryFilesFailed."""
        self._path = process_directory() / "store"
        return self._path

    @property
    def size(self) -> int:
        """The bytes of all files, at most a second ago."""
        if self._path and time.monotonic() >= self._measured_at + 1:
            self._size = size_of(self._path)
            self._measured_at = time.monotonic()
        return self._size

    def clear(self) -> None:
        if self._path:
            shutil.rmtree(self._path, ignore_errors=True)
        self._size = 0

    def follow(self, storage: Storage, manifests: Sequence[Manifest]) -> None:
        """Delete what may have rows that have left the lake, and what is idle. Call it with each new snapshot."""
        newest = {manifest.partition: (manifest.seq, manifest.committed_at) for manifest in manifests}
        if not all(_may_follow(newest.get(partition), seen) for partition, seen in self._checkpoints.items()):
            self.clear()  # the lake was restored
        self._checkpoints = newest

        folders = [*self._path.glob("*/*")] if self._path else []
        if not folders or time.monotonic() < self._checked_at + CHECK_INTERVAL_S:
            return
        current = name_deletions(list_tombstones(storage), manifests)
        self._checked_at = time.monotonic()
        for folder in folders:
            with suppress(OSError):
                if folder.parent.name != current:
                    shutil.rmtree(folder.parent)
                elif folder.stat().st_mtime < time.time() - MAX_IDLE_S:
                    shutil.rmtree(folder)


STORE: Final = StoreDirectory()


def list_tombstones(storage: Storage) -> list[str]:
    """Return names that `evidence forget` changes at its end, also if it has only renamed IDs in the rows of others."""
    return [*storage.list(Folder.FORGOTTEN)]


def name_deletions(tombstones: Sequence[str], manifests: Iterable[Manifest]) -> str:
    """Return a name that changes whenever rows are deleted from a lake, or another lake takes its place."""
    deletions = {
        (manifest.lake_id, manifest.totals.get("removed", 0), manifest.removals[-1].at if manifest.removals else 0)
        for manifest in manifests
    }
    return blake2b(repr((tombstones, sorted(deletions))).encode(), digest_size=8).hexdigest()


def size_of(directory: Path) -> int:
    """Return the bytes of all files below a directory, which other processes may change meanwhile."""
    size = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                size += Path(folder, name).stat().st_size
    return size


def _may_follow(checkpoint: tuple[int, Instant] | None, earlier: tuple[int, Instant]) -> bool:
    """Return whether a checkpoint, given as its number and time, is an earlier one or has a higher number."""
    return checkpoint is not None and (checkpoint == earlier or checkpoint[0] > earlier[0])
