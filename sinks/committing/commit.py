"""Commits a checkpoint or a compaction to the lake.

The caller stages its files and computes the next manifest. Then the same three steps follow for both:

1. *commit*: the manifest is created under the next number, and is in effect from this instant. A number is created only
   once, so of two writers of a partition one is fenced, and publishes nothing.
2. *publish*: the staged table files get their names in the tables, and files that they replace are deleted.
3. *prune*: files that no manifest needs are deleted: segments retired ten minutes ago or earlier (queries may still
   read newer ones), files of writers that can no longer commit, and all manifests but the newest two.

Publish and prune can be repeated. After a crash the partition's next owner repeats them for the newest manifest, with
`recover_partition`. After a storage failure the same writer tries again. It first calls `finish_failed_commit`, since
the manifest of the failed attempt may exist.
"""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from contracts.errors import DamagedFile, Fenced, StorageUnavailable
from sinks.committing.lineage import Lineage
from sinks.committing.manifest import Manifest, staging_prefix
from sinks.folders import Folder
from sinks.formats import version_1
from sinks.storage import Storage, damaged_file_fix

COMPACTION_MARKER: Final = "run-the-query-again-compacting"
"""The name prefix of the marker file that makes queries fail while table files are replaced.

It sorts after the names of table files. See `publish`.
"""

_ATTEMPT: Final = re.compile(r"(\d{12})-[0-9a-f]+")
"""Matches the checkpoint number and the writer ID in a file name."""


class ManifestCommitter:
    """Commits manifests for one worker; use a partition from one thread at a time."""

    def __init__(self, storage: Storage, on_step: Callable[[str], None] = lambda _: None) -> None:
        """`on_step` is called with the name of each step as it begins."""
        self._storage = storage
        self._on_step = on_step
        self._unfinished: dict[int, tuple[str, Callable[[], None]]] = {}  # writer and `on_commit`, by partition

    def commit(self, manifest: Manifest, on_commit: Callable[[], None] = lambda: None) -> None:
        """Create the manifest, give its staged table files their final names, and delete obsolete files.

        `on_commit` is called once the manifest exists.

        Raises Fenced if another writer was first; then nothing has changed. After StorageUnavailable the manifest may
        exist: call `finish_failed_commit` before the next attempt.
        """
        self._unfinished[manifest.partition] = manifest.writer, on_commit
        self._on_step("commit")
        Lineage(self._storage, manifest.partition).commit(manifest, needs_predecessor=manifest.seq > 1)
        self._unfinished[manifest.partition] = manifest.writer, lambda: None  # a retry must not call `on_commit` again
        on_commit()

        self._on_step("publish")
        publish(self._storage, manifest)

        self._on_step("prune")
        prune(self._storage, manifest)
        if all(topic.closed_offset == topic.next_offset for topic in manifest.topics.values()):  # after each close
            delete_orphan_files(self._storage, manifest)
        del self._unfinished[manifest.partition]

    def finish_failed_commit(self, base: Manifest) -> Manifest | None:
        """Complete a commit that raised an error after it had created the manifest that follows `base`.

        Returns that manifest, or None if the failed attempt created no manifest.

        Raises Fenced if another writer has committed since.
        """
        if base.partition not in self._unfinished:
            return None
        newest = recover_partition(self._storage, base.partition)
        writer, on_commit = self._unfinished.pop(base.partition)
        if newest is None or newest.seq <= base.seq:
            return None
        if (newest.seq, newest.writer) != (base.seq + 1, writer):
            raise _fenced_error(newest)
        on_commit()
        return newest


def recover_partition(storage: Storage, partition: int) -> Manifest | None:
    """Complete a partition's last commit, in case its writer crashed, and return the newest manifest.

    This gives staged table files their final names, and deletes obsolete files. Returns None if the partition has no
    manifest.
    """
    lineage = Lineage(storage, partition)
    manifest = lineage.newest()
    if manifest is not None:
        lineage.install(manifest)
        if manifest.schema_version == 1 and manifest.replaced:
            prefix = staging_prefix(manifest.partition, manifest.seq, manifest.writer)
            version_1.restore_swapped_files(storage, prefix, manifest.replaced)
            stage_marker(storage, prefix)
        publish(storage, manifest)
        prune(storage, manifest)
        delete_orphan_files(storage, manifest)
    return manifest


@contextmanager
def detect_fencing(storage: Storage, base: Manifest) -> Iterator[None]:
    """Raise Fenced in place of a storage error if another writer has committed on top of `base`.

    The other writer may have pruned this writer's staged files, or files that `base` names. A file that is missing for
    another reason raises DamagedFile.
    """
    try:
        yield
    except (FileNotFoundError, StorageUnavailable) as error:
        newest = Lineage(storage, base.partition).newest()
        if newest is not None and newest.seq > base.seq:
            raise _fenced_error(newest) from error
        if isinstance(error, StorageUnavailable):
            raise
        name = str(error.filename or error)
        raise DamagedFile(
            f"{name} is named by manifest {base.seq} of partition {base.partition} but is gone; "
            f"{damaged_file_fix(name)}"
        ) from error


def stage_marker(storage: Storage, prefix: str) -> None:
    """Write the marker file that `publish` copies into each table directory while it replaces files there."""
    storage.create_once(f"{prefix}.marker", b"Files of this directory are being replaced. Run the query again.\n")


def publish(storage: Storage, manifest: Manifest) -> None:
    """Give the staged table files their final names, and delete the files that they replace.

    No storage changes several names at once. So while files of a directory are replaced, it has a marker: a file that
    is not Parquet. A query that reads the directory fails with the marker's name, instead of reading a row twice or
    missing it.

    Markers are copies of one staged file, which is deleted before the markers are. So a slow writer cannot create a
    marker again after another writer has finished publishing the same manifest.
    """
    prefix = staging_prefix(manifest.partition, manifest.seq, manifest.writer)
    staged = {file.name: str(file.staged) for file in manifest.unpublished_files()}
    if not manifest.replaced:
        storage.copy(staged)
        return
    directories = {name.rpartition("/")[0] for name in manifest.replaced}
    markers = {
        f"{directory}/{COMPACTION_MARKER}-p{manifest.partition:05d}-{manifest.seq:012d}.parquet": f"{prefix}.marker"
        for directory in directories
    }
    storage.copy(markers)
    time.sleep(storage.listing_s)
    storage.copy(staged)
    storage.delete(*manifest.replaced)
    storage.delete(f"{prefix}.marker")
    time.sleep(storage.listing_s)
    storage.delete(*markers)


def prune(storage: Storage, manifest: Manifest) -> None:
    """Delete the files that a commit has made obsolete.

    These are unused files whose grace period has ended, the staged copies of table files, and the third-newest
    manifest.
    """
    expired = [file.name for file in manifest.retired if file.is_deletable(manifest.committed_at)]
    staged = [str(file.staged) for file in manifest.unpublished_files()]
    storage.delete(*expired, *staged, Lineage(storage, manifest.partition).name(max(manifest.seq - 2, 0)))


def delete_orphan_files(storage: Storage, manifest: Manifest) -> None:
    """Delete the files of writers that died or were fenced."""
    referenced = {
        *manifest.state_file_names(),
        *(file.name for file in manifest.retired),
        *(file.name for file in manifest.archives),
    }
    folders = (Folder.SEGMENTS, Folder.ARCHIVES, Folder.STAGING)
    existing = storage.list(*(f"{folder}/p{manifest.partition:05d}" for folder in folders))
    storage.delete(*(name for name in existing if name not in referenced and _seq_of(name) <= manifest.seq))


def _seq_of(name: str) -> int:
    match = _ATTEMPT.search(name)
    return int(match[1]) if match else 2**62  # not written by this software, so never deleted


def _fenced_error(newest: Manifest) -> Fenced:
    return Fenced(
        f"partition {newest.partition}: another writer has committed checkpoint {newest.seq}; continuing from there"
    )
