"""A Delta table. Its files never change, so readers of a bucket cannot mix the bytes of two versions of a file."""

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import CommitProperties, DeltaTable, Schema
from deltalake.exceptions import CommitFailedError, DeltaError
from deltalake.transaction import AddAction, RemoveAction

from contracts.durations import Instant
from contracts.errors import StorageUnavailable
from operations.table_export.table import FILE_KEY, TableFile, TableSpec, describe_file
from sinks.maintenance.delta_log import create_log, find_log
from sinks.storage import Storage, parallel_map, summarize_store_error

_NAME: Final = re.compile(rf"(?P<key>{FILE_KEY.pattern})\.(?P<digest>[0-9a-f]*)\.[0-9a-f]+\.parquet")
_MAX_COMMIT_ATTEMPTS: Final = 20
_PROPERTIES: Final = {
    "delta.checkpointInterval": "10",  # opening a log takes a request per version since the last checkpoint
    "delta.logRetentionDuration": "interval 1 day",
    "delta.deletedFileRetentionDuration": "interval 45 minutes",  # running queries can finish, and an hour suffices
}


class _Listed(NamedTuple):
    """A file that the log lists."""

    name: str
    key: str | None
    """None for a file of another writer, as after `OPTIMIZE`."""
    file: TableFile


class DeltaFiles:
    """See `Table`. A file is named `<key>.<digest>.<ID>.parquet`, so the log has all that a round needs to know."""

    def __init__(
        self, storage: Storage, spec: TableSpec, place: str, clock: Callable[[], Instant], new_id: Callable[[], str]
    ) -> None:
        """`place` is the path or URL of `storage`."""
        self.spec = spec
        self._storage = storage
        self._location = f"{place}/{spec.name}"
        self._clock = clock
        self._new_id = new_id
        self._partition_by = ["dt"] if spec.is_daily else []
        self._schema = Schema.from_arrow(
            pa.schema([*spec.schema, *((name, pa.date32()) for name in self._partition_by)])
        )
        self._listed: list[_Listed] = []
        self._log_versions: Mapping[str, str] = {}
        """The files of the log when `_listed` was read. One listing then shows whether the log has changed."""

    def files(self) -> dict[str, TableFile]:
        """See `Table.files`. A file that the log lists but the storage lacks has no digest, so it is written again."""
        versions = self._storage.versions(self.spec.name)
        log_versions = {name: version for name, version in versions.items() if "/_delta_log/" in name}
        if not log_versions or log_versions != self._log_versions:
            with self._translated_errors():
                self._listed = _listed_files(self._open_log())
            self._log_versions = log_versions
            versions = self._storage.versions(self.spec.name)  # the log may have become newer than the listing
        return {
            key or name: file if self._path(name) in versions else TableFile("", 0) for name, key, file in self._listed
        }

    def foreign(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if not _NAME.fullmatch(name)]

    def read(self, key: str) -> bytes | None:
        for listed in self._listed:
            if listed.key == key:
                with suppress(FileNotFoundError):
                    return self._storage.read(self._path(listed.name))
        return None

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        """Upload the files, and commit once. If another export commits first, replace that export's files."""
        if not new and not removed:
            return
        added = parallel_map(lambda key: self._upload(key, new[key]), new)
        with self._translated_errors():
            for _ in range(_MAX_COMMIT_ATTEMPTS - 1):
                with suppress(CommitFailedError):
                    self._commit(added, {*new, *removed})
                    return
            self._commit(added, {*new, *removed})

    def delete_unused(self, *, at_once: bool = False) -> None:
        """See `Table.delete_unused`. A file that no commit names is never deleted at once: its commit may follow."""
        with self._translated_errors():
            log = self._open_log()
            unused = {*log.vacuum(full=True)}  # only lists them
            if at_once:
                unused.update(log.vacuum(0, enforce_retention_duration=False))
        if own := {self._path(name) for name in unused if _NAME.fullmatch(name)}:
            self._storage.delete(*own.intersection(self._storage.list(self.spec.name)))

    def _commit(self, added: list[AddAction], replaced: set[str]) -> None:
        """Raise CommitFailedError if the log has changed since it was read.

        Delta itself would retry, and accept two files with one key.
        """
        log = self._open_log()
        now_ms = self._clock() // 1_000
        removals = [
            RemoveAction(name, True, now_ms, size=0, partition_values=_partition_values(name))  # noqa: FBT003
            for name, key, _ in _listed_files(log)
            if (key or name) in replaced
        ]
        actions: list[AddAction | RemoveAction] = [*added, *removals]
        if actions:
            once = CommitProperties(max_commit_retries=0)
            log.create_write_transaction(actions, "append", self._schema, self._partition_by, commit_properties=once)

    def _upload(self, key: str, path: Path) -> AddAction:
        file = describe_file(pq.read_metadata(path))
        name = f"{key}.{file.digest}.{self._new_id()}.parquet"
        self._storage.replace(self._path(name), path)
        statistics = json.dumps({"numRecords": file.rows})
        now_ms = self._clock() // 1_000
        return AddAction(name, path.stat().st_size, _partition_values(name), now_ms, True, statistics)  # noqa: FBT003

    def _open_log(self) -> DeltaTable:
        """Return the newest version of the log. Create the log if there is none."""
        return find_log(self._location) or create_log(self._location, self._schema, self._partition_by, _PROPERTIES)

    def _path(self, name: str) -> str:
        return f"{self.spec.name}/{name}"

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except (DeltaError, OSError) as error:
            cause = summarize_store_error(error)
            raise StorageUnavailable(
                f"cannot update the Delta log of {self._location}: {cause}; check the permissions, and run it again"
            ) from error


def _listed_files(log: DeltaTable) -> list[_Listed]:
    actions = pa.table(log.get_add_actions())
    listed = []
    for name, rows in zip(actions["path"].to_pylist(), actions["num_records"].to_pylist(), strict=True):
        match = _NAME.fullmatch(name)
        key, digest = (match["key"], match["digest"]) if match else (None, "")
        listed.append(_Listed(name, key, TableFile(digest, rows or 0)))
    return listed


def _partition_values(name: str) -> dict[str, str | None]:
    """Return the partition of a file: a day for `dt=2026-06-07/….parquet`, and none for a file without a folder."""
    folder, _, _ = name.rpartition("/")
    return {"dt": folder.removeprefix("dt=")} if folder else {}
