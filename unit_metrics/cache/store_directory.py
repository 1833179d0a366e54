"""The directory of the store, as the long-running command that owns it sees it; see `unit_metrics.cache.store`.

It has a folder for each state of the lake's deletions, and in that a folder for each flag. So a readout that began
before `evidence forget` cannot leave rows among those of later readouts. After a deletion, the files that were
computed only from files that the lake still has move to the new folder.
"""

import json
import logging
import math
import os
import shutil
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final, NamedTuple

from sinks.committing.archives import file_list
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.folders import Folder
from sinks.storage import Storage, open_storage
from sinks.storage.protocol import FileIdentity
from sinks.storage.temporary import process_directory
from unit_metrics.tasks.limits import store_capacity

log = logging.getLogger(__name__)

STORE_VARIABLE: Final = "_EVIDENCE_STORE"
"""Names the directory to a child process."""

ROWS_SUFFIX: Final = ".rows"
"""Marks the files of converted rows. They save the least time per byte, so they are the first to be deleted."""

CHECKPOINTS_FILE: Final = "checkpoints"
"""Says in a flag's folder which checkpoints its last readout has read."""

CHECK_INTERVAL_S: Final = 45
"""The time between two looks for deletions, each of which takes a few requests to a bucket."""

MAX_IDLE_S: Final = 24 * 3_600
"""The files of a flag are deleted if it has had no readout for this long."""

_TRIM_INTERVAL_S: Final = 1


class StoredFile(NamedTuple):
    """A file of the store. Files sort in the order in which they are kept."""

    has_rows: bool
    size: int
    path: Path


class StoreDirectory:
    """Keeps a command's store within its limit, and deletes what has left the lake. Close it after use.

    A thread of its own looks for deletions, since a command may not read the lake for hours.
    """

    def __init__(self, lake: str, disk_limit: int | None) -> None:
        self._lake = lake
        self._disk_limit = disk_limit
        self._path: Path | None = None
        self._trimmed_at = -math.inf
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

    def open(self) -> Path:
        """Return the path for child processes, in a private directory. Raises TemporaryFilesFailed."""
        with self._lock:
            path = process_directory() / f"store-{id(self):x}"
            if self._path is None:
                threading.Thread(target=self._watch, name="store", daemon=True).start()
            self._path = path
        return path

    def close(self) -> None:
        self._is_closed.set()
        if self._path:
            shutil.rmtree(self._path, ignore_errors=True)

    def trim(self, scratch_bytes: int, *, may_wait: bool = False) -> None:
        """Delete just enough files to leave the running readouts their space. If it `may_wait`, only once a second."""
        if self._path is None or (may_wait and time.monotonic() < self._trimmed_at + _TRIM_INTERVAL_S):
            return
        self._trimmed_at = time.monotonic()
        files = sorted(list_files(self._path))
        size = sum(file.size for file in files)
        with suppress(OSError):
            capacity = store_capacity(self._disk_limit, shutil.disk_usage(self._path).free + size, scratch_bytes)
            while files and size > capacity:
                file = files.pop()
                file.path.unlink(missing_ok=True)
                size -= file.size

    def follow_deletions(self) -> None:
        """Delete the folders that are idle, or may have rows that have left the lake: all, if it cannot be read."""
        if self._path is None or not self._path.is_dir():
            return
        # The folders are read before the lake. So a checkpoint that only they have was lost, as in a restore.
        seen_by_folder = {folder: _read_checkpoints(folder) for folder in self._path.glob("*/*")}
        kept = set[Path]()
        try:
            storage = open_storage(self._lake)
            manifests = newest_manifests(storage)
            deletions = name_deletions(storage, manifests)
            in_use = {folder for folder, seen in seen_by_folder.items() if seen and _have_followed(manifests, seen)}
            kept = {folder for folder in in_use if folder.parent.name == deletions}
            if earlier := in_use - kept:
                carry_over(earlier, self._path / deletions, storage, manifests)
            drop_unlisted(self._lake, manifests)
        finally:
            for folder in seen_by_folder.keys() - kept:
                shutil.rmtree(folder, ignore_errors=True)
                with suppress(OSError):
                    folder.parent.rmdir()

    def _watch(self) -> None:
        while not self._is_closed.wait(CHECK_INTERVAL_S):
            try:
                self.follow_deletions()
            except Exception as error:  # noqa: BLE001 - the command's other work reports a lake that cannot be read
                log.debug("the store cannot follow the lake: %s", error)


def name_deletions(storage: Storage, manifests: Iterable[Manifest]) -> str:
    """Return a name that changes whenever rows are deleted from a lake, or another lake takes its place."""
    tombstones = [*storage.list(Folder.FORGOTTEN)]  # they change also if `forget` has only renamed IDs in other rows
    deletions = {
        (manifest.lake_id, manifest.totals.get("removed", 0), manifest.removals[-1].at if manifest.removals else 0)
        for manifest in manifests
    }
    return blake2b(repr((tombstones, sorted(deletions))).encode(), digest_size=8).hexdigest()


def carry_over(folders: Iterable[Path], newer: Path, storage: Storage, manifests: Sequence[Manifest]) -> None:
    """Move the files that can have no deleted row from flags' folders to their successors in the directory `newer`."""
    listed = {(file.name, file.size, file.crc32) for manifest in manifests for file in manifest.segments}
    for manifest in manifests:
        listed.update(zip(*file_list(storage, manifest).select(FileIdentity._fields).to_pydict().values(), strict=True))

    for folder in folders:
        successor = newer / folder.name
        with suppress(OSError):  # the successor has its own checkpoints if a readout has begun
            for directory in (newer, successor):
                directory.mkdir(mode=0o700, exist_ok=True)
            (successor / CHECKPOINTS_FILE).hardlink_to(folder / CHECKPOINTS_FILE)
        for file in list_files(folder):
            with suppress(OSError, ValueError, TypeError), file.path.open("rb") as content:
                sources = [*map(tuple, json.loads(content.readline()))]
                if sources and listed.issuperset(sources):
                    file.path.replace(successor / file.path.name)


def encode_checkpoints(manifests: Iterable[Manifest]) -> bytes:
    """Return the content of a `CHECKPOINTS_FILE`."""
    return json.dumps([(manifest.partition, manifest.seq, manifest.committed_at) for manifest in manifests]).encode()


def list_files(directory: Path) -> list[StoredFile]:
    """Return the rows and results below a directory, which other processes may change meanwhile."""
    files = []
    for folder, _, names in os.walk(directory):
        for path in (Path(folder, name) for name in names if name != CHECKPOINTS_FILE):
            with suppress(OSError):
                files.append(StoredFile(path.suffix == ROWS_SUFFIX, path.stat().st_size, path))
    return files


def size_of(directory: Path) -> int:
    return sum(file.size for file in list_files(directory))


def _read_checkpoints(folder: Path) -> list[tuple[int, int, int]]:
    """Return the partition, number and time of a folder's checkpoints; none if it is idle or damaged."""
    with suppress(OSError, ValueError, TypeError):
        file = folder / CHECKPOINTS_FILE
        if file.stat().st_mtime >= time.time() - MAX_IDLE_S:
            return [(int(partition), int(seq), int(at)) for partition, seq, at in json.loads(file.read_bytes())]
    return []


def _have_followed(manifests: Sequence[Manifest], seen: Iterable[tuple[int, int, int]]) -> bool:
    """Return whether each partition still has a checkpoint that was seen, or one with a higher number."""
    newest = {manifest.partition: manifest for manifest in manifests}
    for partition, seq, committed_at in seen:
        manifest = newest.get(partition)
        if manifest is None or manifest.seq < seq or (manifest.seq == seq and manifest.committed_at != committed_at):
            return False
    return True
