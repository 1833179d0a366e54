"""A Delta table. Its files never change, so readers of a bucket cannot mix the bytes of two versions of a file."""

import json
import re
import threading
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
from export.destination.layout import fit_change
from export.destination.place import ListedFile, list_files
from export.destination.table import FILE_KEY, TableFile, describe_file
from export.specs import TableSpec
from sinks.maintenance.delta_log import create_log, find_log
from sinks.storage import Storage, parallel_map, summarize_store_error

_NAME: Final = re.compile(rf"(?P<key>{FILE_KEY.pattern})\.(?P<digest>[0-9a-f]*)\.[0-9a-f]+\.parquet")
_ROWS_FILE: Final = re.compile(r"(dt=[^/]+/)?[^/_][^/]*\.parquet")
_LOG: Final = "_delta_log/"
_LOG_FILE: Final = re.compile(rf"{_LOG}\d+\.(json|checkpoint[\d.]*\.parquet)")
GUARDS: Final = ("READ-THIS-TABLE-AS-DELTA.parquet", "_READ-THIS-TABLE-AS-DELTA.parquet")
"""Invalid files that make a reader of plain Parquet fail, instead of counting replaced rows too. No log lists them.

pandas and Spark skip names with an underscore, but only such names survive another program's `VACUUM`.
"""
_GUARD: Final = b"PAR1\nThe Parquet files of this Delta table include replaced rows. Use a Delta reader.\n\0\0\0\0PAR1"
"""Its metadata has no bytes. DuckDB's error for that names the file."""
_MAX_COMMIT_ATTEMPTS: Final = 20
_RETENTION: Final = "delta.deletedFileRetentionDuration"
_PROPERTIES: Final = {
    "delta.checkpointInterval": "10",  # opening a log takes a request per version since the last checkpoint
    "delta.dataSkippingNumIndexedCols": "0",  # or other writers would copy IDs to the log, as a file's lowest value
    "delta.logRetentionDuration": "interval 1 day",
    _RETENTION: "interval 45 minutes",  # running queries can finish, and an hour suffices
}


class _Listed(NamedTuple):
    """A file that the log lists."""

    name: str
    size: int
    file: TableFile
    """A file of another writer, as after `OPTIMIZE`, has no digest."""


class DeltaFiles:
    """See `Table`. A file is named `<key>.<digest>.<ID>.parquet`, so the log has all that a round needs to know.

    The key of another writer's file is its name. No round keeps such a key, so the next round replaces the file.
    """

    def __init__(
        self, storage: Storage, spec: TableSpec, place: str, clock: Callable[[], Instant], new_id: Callable[[], str]
    ) -> None:
        """`place` is the path or URL of `storage`."""
        self.spec = spec
        self._storage = storage
        self._place = place
        self._location = f"{place}/{spec.name}"
        self._clock = clock
        self._new_id = new_id
        self._partition_by = ["dt"] if spec.is_daily else []
        self._schema = Schema.from_arrow(
            pa.schema([*spec.schema, *(spec.field(name, pa.date32()) for name in self._partition_by)])
        )
        self._is_upgraded = False
        self._uploading = threading.Lock()
        self._listed: dict[str, _Listed] = {}
        self._log_files: Mapping[str, ListedFile] = {}
        """The files of the log when `_listed` was read. One listing then shows whether the log has changed."""

    def files(self) -> dict[str, TableFile]:
        """See `Table.files`. A listed file that is missing or truncated has no digest, so it is written again."""
        stored = self._refresh()
        return {
            key: file if name in stored and stored[name].size == size else TableFile("", 0)
            for key, (name, size, file) in self._listed.items()
        }

    def paths(self) -> list[str]:
        with self._translated_errors():
            log = find_log(self._location)
            return sorted(self._path(file.name) for file in _listed_files(log).values()) if log else []

    def foreign(self) -> list[str]:
        """See `Table.foreign`. Readers of the log never see these files."""
        unlisted = self._unlisted(self._refresh())
        return sorted(name for name in unlisted if _ROWS_FILE.fullmatch(name) and not _NAME.fullmatch(name))

    def conflicts(self) -> list[str]:
        """See `Table.conflicts`. These are the files of a user's own table, which a round would replace and delete.

        A table is an export's if it has a file of an export. After `OPTIMIZE` and `VACUUM`, only its log shows that.
        """
        names = sorted(name for name in self._list() if not name.endswith(GUARDS))
        if any(map(_NAME.fullmatch, names)):
            return []
        with self._translated_errors():
            log = find_log(self._location)
        if log is None:
            return [*filter(_ROWS_FILE.fullmatch, names)]
        return [] if log.metadata().configuration.get(_RETENTION) == _PROPERTIES[_RETENTION] else names

    def read(self, key: str) -> bytes | None:
        with suppress(FileNotFoundError, KeyError):
            return self._storage.read(self._path(self._listed[key].name))
        return None

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        """Upload the files, and commit once. If another export commits first, replace that export's files."""
        if not new and not removed:
            return
        with self._uploading:
            added = dict(zip(new, parallel_map(lambda key: self._upload(key, new[key]), new), strict=True))
            with self._translated_errors():
                _retry_conflicts(lambda: self._commit(added, removed))
            self._listed = self._listed | added  # for `read`

    def delete_unused(self, *, at_once: bool = False) -> None:
        """See `Table.delete_unused`. Of other writers' files, it deletes only those that the log has listed.

        It deletes these at once in any case, because the log forgets a removed file after 45 minutes.
        """
        with self._uploading:
            stored = self._refresh().keys()
            self._add_guards(stored)
            if not self._unlisted(stored):
                return

            with self._translated_errors():
                log = self._open_log()
                removed = {*log.vacuum(0, enforce_retention_duration=False)}  # `vacuum` only lists files
                unused = {name for name in log.vacuum(full=True) if _NAME.fullmatch(name)}
                listed = _listed_files(log)

            unused |= removed if at_once else {name for name in removed if not _NAME.fullmatch(name)}
            if at_once:
                # An upload with the listed digest has the listed rows, and another export may be about to commit it.
                current = {(key, file.digest) for key, (_, _, file) in listed.items()}
                uploads = filter(None, map(_NAME.fullmatch, stored))
                unused.update(upload[0] for upload in uploads if (upload["key"], upload["digest"]) not in current)
            self._storage.delete(*map(self._path, unused & stored))

    def _refresh(self) -> dict[str, ListedFile]:
        """List the table's folder, and read the log if it has changed."""
        stored = self._list()
        log_files = {name: file for name, file in stored.items() if name.startswith(_LOG)}
        if log_files and log_files == self._log_files:
            return stored

        with self._translated_errors():
            self._listed = _listed_files(self._open_log())
        self._log_files = log_files
        return self._list()  # the log may have become newer than the listing

    def _unlisted(self, stored: Iterable[str]) -> set[str]:
        """Return the files that no reader of the log's newest version needs."""
        names = {name for name in stored if not name.startswith(_LOG) and not name.endswith(GUARDS)}
        return names - {file.name for file in self._listed.values()}

    def _commit(self, added: Mapping[str, _Listed], removed: Collection[str]) -> None:
        """Raise CommitFailedError if the log has changed since it was read.

        Delta itself would retry, and accept two files with one key.
        """
        log = self._open_log()
        listed = _listed_files(log)
        change = fit_change(listed, added, removed)
        now_ms = self._clock() // 1_000
        removals = [
            RemoveAction(name, True, now_ms, size=size, partition_values=_partition_values(name))  # noqa: FBT003
            for key, (name, size, _) in listed.items()
            if key in change.new or key in change.removed
        ]
        additions = [
            AddAction(name, size, _partition_values(name), now_ms, True, json.dumps({"numRecords": file.rows}))  # noqa: FBT003
            for key, (name, size, file) in added.items()
            if key in change.new
        ]
        actions: list[AddAction | RemoveAction] = [*additions, *removals]
        if actions:
            once = CommitProperties(max_commit_retries=0)
            log.create_write_transaction(actions, "append", self._schema, self._partition_by, commit_properties=once)

    def _upload(self, key: str, path: Path) -> _Listed:
        file = describe_file(pq.read_metadata(path))
        name = f"{key}.{file.digest}.{self._new_id()}.parquet"
        self._storage.replace(self._path(name), path)
        return _Listed(name, path.stat().st_size, file)

    def _open_log(self) -> DeltaTable:
        """Return the newest version of the log. Create the log if there is none."""
        if not self._is_upgraded:
            _retry_conflicts(self._upgrade_log)
            self._add_guards(self._list())
            self._is_upgraded = True
        return find_log(self._location) or create_log(self._location, self._schema, self._partition_by, _PROPERTIES)

    def _upgrade_log(self) -> None:
        """Give the log of an earlier version today's columns, comments and properties. A user's own stay."""
        log = find_log(self._location)
        if log is None:
            return
        existing = {field.name.lower(): field for field in log.schema().fields}  # Delta ignores the case of names
        if new_columns := [field for field in self._schema.fields if field.name not in existing]:
            log.alter.add_columns(new_columns)
        different = [
            (column, field)
            for field in self._schema.fields
            if (column := existing.get(field.name)) and column.metadata.get("comment") != field.metadata["comment"]
        ]
        exported = self._exported_comments(log) if different else {}
        for column, field in different:
            if column.metadata.get("comment") in {None, exported.get(field.name)}:
                log.alter.set_column_metadata(column.name, field.metadata)

        properties = log.metadata().configuration
        if new_properties := {name: value for name, value in _PROPERTIES.items() if name not in properties}:
            log.alter.set_table_properties(new_properties)

    def _exported_comments(self, log: DeltaTable) -> dict[str, str]:
        """Return the comments in the smallest file of an export, by column. No user has edited these."""
        own = [file for file in _listed_files(log).values() if _NAME.fullmatch(file.name)]
        for file in sorted(own, key=lambda file: file.size):
            with suppress(FileNotFoundError, pa.ArrowInvalid):  # the next round writes such a file again
                schema = pq.read_schema(pa.BufferReader(self._storage.read(self._path(file.name))))
                return {field.name: (field.metadata or {}).get(b"comment", b"").decode() for field in schema}
        return {}

    def _list(self) -> dict[str, ListedFile]:
        return list_files(self._place, self.spec.name)

    def _add_guards(self, stored: Collection[str]) -> None:
        in_a_day = [f"dt=1970-01-01/{GUARDS[0]}"] if self.spec.is_daily else []  # for patterns such as dt=*/*.parquet
        for name in [*GUARDS, *in_a_day]:
            if name not in stored:
                self._storage.replace(self._path(name), _GUARD)

    def _path(self, name: str) -> str:
        return f"{self.spec.name}/{name}"

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except (DeltaError, OSError) as error:
            cause = summarize_store_error(error)
            fix = "check the permissions, and run it again"
            if damage := self._describe_damage():
                cause, fix = damage, "delete that folder, and the next export writes the table again"
            raise StorageUnavailable(f"cannot update the Delta log of {self._location}: {cause}; {fix}") from error

    def _describe_damage(self) -> str | None:
        """Return what is wrong with the files of the log. Raises StorageUnavailable if they cannot be read."""
        names = sorted(name for name in self._list() if _LOG_FILE.fullmatch(name))
        for name in reversed(names):
            with suppress(FileNotFoundError):
                if not _is_whole(name, self._storage.read(self._path(name))):
                    return f"{name} is damaged"

        # Readers need the newest checkpoint, or the first commit, and each commit after it.
        versions = {int(name.removeprefix(_LOG).partition(".")[0]): name for name in reversed(names)}
        first = max((version for version, name in versions.items() if name.endswith(".parquet")), default=0)
        missing = {*range(first, max(versions, default=0))} - versions.keys()
        return f"its version {min(missing)} is missing" if missing else None


def _retry_conflicts(commit: Callable[[], None]) -> None:
    for _ in range(_MAX_COMMIT_ATTEMPTS - 1):
        with suppress(CommitFailedError):
            return commit()
    return commit()


def _is_whole(name: str, content: bytes) -> bool:
    """Return whether a commit or a checkpoint of the log can be read."""
    try:
        if name.endswith(".json"):
            return bool([*map(json.loads, content.splitlines())])
        return pq.read_table(pa.BufferReader(content)).num_rows > 0  # type: ignore[no-any-return]
    except ValueError, OSError, pa.ArrowException:
        return False


def _listed_files(log: DeltaTable) -> dict[str, _Listed]:
    """Return the files of a table, by key."""
    actions = pa.table(log.get_add_actions())
    columns = (actions[name].to_pylist() for name in ("path", "size_bytes", "num_records"))
    listed = {}
    for name, size, rows in zip(*columns, strict=True):
        match = _NAME.fullmatch(name)
        key, digest = (match["key"], match["digest"]) if match else (name, "")
        listed[key] = _Listed(name, size, TableFile(digest, rows or 0))
    return listed


def _partition_values(name: str) -> dict[str, str | None]:
    """Return the partition of a file: a day for `dt=2026-06-07/….parquet`, and none for a file without a folder."""
    folder, _, _ = name.rpartition("/")
    return {"dt": folder.removeprefix("dt=")} if folder else {}
