"""The manifests of a partition, which are numbered, and the identity of the lake.

The writer that creates the next number owns the partition; there is no lock and no lease. A writer that was overtaken
finds that its number or a higher number exists, and is fenced.
"""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from contracts.durations import Instant
from contracts.errors import DamagedFile, Fenced, LakeError, StorageUnavailable
from sinks.committing.manifest import SCHEMA_VERSION, Manifest, staging_prefix
from sinks.folders import Folder
from sinks.storage import Storage, parallel_map, protocol
from sinks.storage.shared_reads import stop_sharing

LAKE_FILE: Final = protocol.LAKE_FILE

_MANIFEST: Final = re.compile(rf"{Folder.MANIFESTS}/p(\d{{5,}})/(\d{{12}})\.json")

_last_parsed: dict[str, tuple[bytes, Manifest]] = {}  # by directory


class Lineage:
    """The manifests of one partition.

    Any number of writers and readers may use it at the same time; each call reads the storage.
    """

    def __init__(self, storage: Storage, partition: int) -> None:
        self._storage = storage
        self.partition = partition
        self.directory = f"{Folder.MANIFESTS}/p{partition:05d}"

    def name(self, seq: int) -> str:
        return manifest_name(self.partition, seq)

    def seqs(self) -> list[int]:
        """Return the numbers of the manifests that are kept, lowest first."""
        matches = map(_MANIFEST.fullmatch, self._storage.list(self.directory))
        return [int(match[2]) for match in matches if match]

    def newest(self) -> Manifest | None:
        """Return the manifest with the highest number, or None if the partition has none.

        If the manifest is pruned before it is read, its successor is read instead. Any other failure raises
        `DamagedFile`. After a switch of generations, the new first manifest counts even while it is only staged.
        """
        missing_seq = None
        while seqs := self.seqs():
            seq = seqs[-1]
            try:
                manifest = self.at(seq)
                staged = self._staged_successor(manifest)
                return manifest if staged is None else Manifest.from_bytes(self._storage.read(staged), staged)
            except FileNotFoundError as error:
                if seq == missing_seq:
                    raise DamagedFile(f"{self.name(seq)} is listed but cannot be opened; check its disk") from error
                missing_seq = seq
        return None

    def at(self, seq: int) -> Manifest:
        """Return the manifest with this number.

        Raises `FileNotFoundError` if it is missing, or `DamagedFile` if its content was changed.
        """
        name = self.name(seq)
        return _parse(name, self._storage.read(name))

    def commit(self, manifest: Manifest, *, needs_predecessor: bool = False) -> None:
        """Make the manifest the newest, durably; `Fenced` if another writer was first.

        After `Fenced`, the files staged for the manifest are not part of the lake. After `StorageUnavailable` they may
        be: see `newest`. With `needs_predecessor`, it refuses another lake, or an older copy, that has taken the lake's
        place.
        """
        name = self.name(manifest.seq)
        if not self._storage.create_once(name, manifest.to_bytes()):
            raise self._fenced_error(manifest.seq, manifest.seq)
        seqs = self.seqs()
        if seqs[-1] > manifest.seq:  # the number was free only because its manifest was pruned
            self._storage.delete(name)
            raise self._fenced_error(manifest.seq, seqs[-1])
        if needs_predecessor and manifest.seq - 1 not in seqs:
            self._storage.delete(name)
            raise StorageUnavailable(
                f"{self.name(manifest.seq - 1)} is missing; mount the lake's volume, or restart after a restore"
            )

    def install(self, manifest: Manifest) -> None:
        """Give the first manifest of a generation its final name. Do nothing for other manifests."""
        if manifest.inherited is not None and manifest.inherited.seq == manifest.seq:
            staged = staged_manifest(self.partition, manifest.seq, manifest.writer)
            self._storage.copy({self.name(manifest.seq): staged})

    def _staged_successor(self, manifest: Manifest) -> str | None:
        """Return the staged file of the next generation's first manifest, given the last manifest of a generation.

        Returns None if the next generation has not started yet.
        """
        name = generation_file(manifest.generation + 1)
        if not manifest.sealed or not self._storage.exists(name):
            return None
        try:
            writer = json.loads(self._storage.read(name))["writer"]
        except (ValueError, TypeError, KeyError) as error:
            raise DamagedFile(f"{name} is damaged; restore it from a backup") from error
        return staged_manifest(self.partition, manifest.seq + 1, writer)

    def _fenced_error(self, seq: int, newest: int) -> Fenced:
        return Fenced(
            f"partition {self.partition}: checkpoint {seq} comes too late, another writer has committed {newest}; "
            "recover from the newest manifest"
        )


def manifest_name(partition: int, seq: int) -> str:
    return f"{Folder.MANIFESTS}/p{partition:05d}/{seq:012d}.json"


def generation_file(generation: int) -> str:
    """Return the name of the file whose creation starts a generation."""
    return f"{Folder.GENERATIONS}/{generation:06d}.json"


def staged_manifest(partition: int, seq: int, writer: str) -> str:
    """Return where the first manifest of a generation is staged."""
    return f"{staging_prefix(partition, seq, writer)}.manifest"


def lineages(storage: Storage) -> list[Lineage]:
    """Return the lineage of every partition that has a manifest, by partition."""
    matches = map(_MANIFEST.fullmatch, storage.list(Folder.MANIFESTS))
    return [Lineage(storage, partition) for partition in sorted({int(match[1]) for match in matches if match})]


def newest_manifests(storage: Storage) -> list[Manifest]:
    """Return the newest manifest of every partition that has one, by partition.

    All are of the current generation, and together they name the table files of all generations. A process downloads
    and parses each manifest once.
    """
    manifests = _newest_per_partition(storage)
    # A switch of generations may have come between the listing and the reads, or between two reads.
    if any(manifest.generation > 1 for manifest in manifests) and not _are_one_generation(manifests):
        stop_sharing()
        manifests = _newest_per_partition(storage)
        if not _are_one_generation(manifests):
            raise DamagedFile("manifests/ lacks a partition of the current generation; restore the lake from a backup")
    return [manifest for manifest in manifests if not manifest.is_placeholder]


def read_topic_history(storage: Storage) -> dict[str, Instant | None]:
    """Return each topic that the lake has read, and when it changed to other topics; None if it reads it today."""
    spans = {(span.generation, span.topic) for manifest in newest_manifests(storage) for span in manifest.logs()}
    newest = max((generation for generation, _ in spans), default=1)
    history: dict[str, Instant | None] = {}
    for generation, topic in sorted(spans):
        history[topic] = None if generation == newest else _read_start_time(storage, generation + 1)
    return history


def _read_start_time(storage: Storage, generation: int) -> Instant:
    name = generation_file(generation)
    try:
        return int(json.loads(storage.read(name))["started_at"])
    except (FileNotFoundError, ValueError, TypeError, KeyError) as error:
        raise DamagedFile(f"{name} is damaged; restore it from a backup") from error


def _are_one_generation(manifests: Sequence[Manifest]) -> bool:
    """Return whether the manifests belong to the same generation, and cover all of its partitions."""
    in_use = [manifest for manifest in manifests if manifest.topics]
    counts = {topic.partitions for manifest in in_use for topic in manifest.topics.values()}
    return len({manifest.generation for manifest in in_use}) == 1 and counts == {len(in_use)}


def _newest_per_partition(storage: Storage) -> list[Manifest]:
    with suppress(FileNotFoundError):  # it was pruned after the listing
        contents = storage.read_newest(Folder.MANIFESTS, _MANIFEST)
        manifests = [_parse(name, content) for name, content in contents.items()]
        # After a sealed manifest, the next generation's first manifest may exist only as a staged file.
        if not any(manifest.sealed for manifest in manifests):
            return manifests
    return [*filter(None, parallel_map(Lineage.newest, lineages(storage)))]


def _parse(name: str, content: bytes) -> Manifest:
    """Return the manifest in a file. Raises DamagedFile if that is not what was written under this name."""
    directory = name.rpartition("/")[0]
    known_content, manifest = _last_parsed.get(directory, (None, None))
    if manifest is None or content != known_content:
        manifest = Manifest.from_bytes(content, name)
        _last_parsed[directory] = content, manifest
    if name != manifest_name(manifest.partition, manifest.seq):
        raise DamagedFile(
            f"{name} holds manifest {manifest.seq} of partition {manifest.partition}; restore it from a backup"
        )
    return manifest


def open_lake(storage: Storage, new_id: Callable[[], str], now: Instant | None = None) -> str:
    """Return the lake's ID; create the lake with the ID `new_id()` if there is none, and record the time `now`.

    Workers that create it at the same time return the same ID. Raises `DamagedFile` if the ID cannot be read.
    """
    try:
        data = storage.read(LAKE_FILE)
    except FileNotFoundError:
        data = (json.dumps({"lake_id": new_id(), "schema_version": SCHEMA_VERSION, "created_at": now}) + "\n").encode()
    # Do this even for an existing lake, because it tests that the storage supports conditional writes.
    storage.create_once(LAKE_FILE, data)
    return read_lake_id(storage)


def read_creation_time(storage: Storage) -> Instant | None:
    """Return when a worker created the lake; None if another command did, or a version up to 0.10.0."""
    created_at = json.loads(storage.read(LAKE_FILE)).get("created_at")
    return created_at if isinstance(created_at, int) else None


def read_lake_id(storage: Storage) -> str:
    """Return the lake's ID. Raises `LakeError` if there is no lake or a later version wrote it, or `DamagedFile`."""
    try:
        data = storage.read(LAKE_FILE)
    except FileNotFoundError as error:
        raise LakeError(
            f"no lake here: {error.filename or LAKE_FILE} is missing; set EVIDENCE_LAKE, or start a worker to create it"
        ) from error
    try:
        body = json.loads(data)
        lake_id = str(body["lake_id"])
        version = int(body["schema_version"])
    except (ValueError, TypeError, KeyError) as error:
        raise DamagedFile(f"{LAKE_FILE} is damaged; restore it, or write the lake_id of any manifest to it") from error
    if version > SCHEMA_VERSION:
        raise LakeError(
            f"the lake has schema version {version}, this software reads up to {SCHEMA_VERSION}; upgrade it"
        )
    return lake_id
