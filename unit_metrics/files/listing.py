"""Finds the data files that a path or pattern stands for, on disk or in a bucket."""

import glob
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, cast
from urllib.parse import unquote

from contracts.errors import SettingsError, StorageUnavailable, UnreadableTable
from sinks.extras import install_hint
from sinks.storage import is_bucket, summarize_store_error
from sinks.storage.paths import exists, is_dir, is_file

if TYPE_CHECKING:
    from sinks.storage.bucket_files import BucketFiles

_BUCKET: Final = re.compile(r"(?:s3a?|gs|az|abfss?)://[^/]+(?=/.)")
_TEMPORARY: Final = re.compile(
    r"(\.|~\$).*|_[^=]*"  # hidden files, Excel's locks, Spark's _temporary and _SUCCESS; _day=1 is a partition
    r"|.*(\.(te?mp|part|partial|inprogress|crdownload)(\.[\w.-]+)?|\.(crc|bak|swp|_COPYING_)|~)"
)
_UNSUPPORTED_TABLE_LOGS: Final = {
    "an Iceberg table": "metadata/*.metadata.json",
    "a Hudi table": ".hoodie/hoodie.propert*",
    "the output of Spark Structured Streaming": "_spark_metadata/*",
}
"""Table formats whose log says which files are current, each with the pattern that finds the log."""


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file on disk, or in a bucket."""

    name: str
    bucket: BucketFiles | None = None

    @contextmanager
    def open(self) -> Iterator[BinaryIO]:
        """Open the file; failures to read it become UnreadableTable."""
        try:
            with self.bucket.open(self.name) if self.bucket else Path(self.name).open("rb") as stream:
                yield cast("BinaryIO", stream)
        except OSError as error:
            raise UnreadableTable(
                f"{self.name} cannot be read: {error.strerror or summarize_store_error(error)}"
            ) from None
        except StorageUnavailable as error:
            raise UnreadableTable(str(error)) from None

    def version(self) -> object:
        """Return a value that changes when the file is written again. Raises UnreadableTable."""
        if self.bucket:
            return self.bucket.version(self.name)
        with self.open() as stream:
            status = os.fstat(stream.fileno())
        return status.st_size, status.st_mtime_ns, status.st_ctime_ns

    def is_parquet(self) -> bool:
        if self.bucket is None and not Path(self.name).is_file():  # a pipe can be read only once
            return False
        with self.open() as stream:
            return stream.read(4) == b"PAR1"


def find_files(path: str) -> list[DataFile]:
    """Return the files at a path or pattern, except empty files, temporary files, and replaced Delta files."""
    bucket = _open_bucket(path) if is_bucket(path) else None
    try:
        names = _match(path, bucket)
    except StorageUnavailable as error:
        raise UnreadableTable(str(error)) from None

    if not names and _contains(path.rstrip("/"), "_delta_log/*", bucket):
        return find_files(f"{path.rstrip('/')}/**/*.parquet")
    if not names and bucket is None and is_dir(path):
        raise UnreadableTable(f"{path} is a directory; name its files, such as {path.rstrip('/')}/*.parquet")

    if names != [path]:
        names = [name for name in names if not _is_temporary(name, path)]
        names = _drop_replaced_files(names, bucket)
    if not names:
        raise UnreadableTable(f"there is no file {path}, or it is empty")
    return [DataFile(name, bucket) for name in names]


def _match(pattern: str, bucket: BucketFiles | None) -> list[str]:
    try:
        if bucket:
            return [name for name in bucket.glob(pattern) if bucket.info(name)["size"]]
        names = [pattern]
        if not exists(pattern):
            _check_folders(pattern)
            names = sorted(glob.glob(pattern, recursive=True))  # noqa: PTH207 - the pattern is text
        return [name for name in names if is_file(name) and Path(name).stat().st_size]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise UnreadableTable(f"{Path(error.filename or pattern)} cannot be read: {error.strerror}") from None


def _check_folders(pattern: str) -> None:
    """Raise OSError if a folder that a pattern searches cannot be read. `glob` silently finds nothing in it.

    For `export/*/2026/*.csv`, it lists `export`, enters each of its folders, and lists their folders `2026`.
    """
    steps = pattern.split("/")
    for depth, step in enumerate(steps):
        parents = steps[: depth + 1] if step == "**" else steps[:depth]  # `**` also lists each folder that it finds
        above = "".join(f"{parent}/" for parent in parents) or "./"
        for folder in glob.glob(above, recursive=True):  # noqa: PTH207 - the pattern is text
            if _is_temporary(folder.rstrip("/"), pattern):
                continue
            if glob.has_magic(step):
                os.scandir(folder).close()
            os.stat(f"{folder}.")  # noqa: PTH116 - the dot, which pathlib drops, needs the permission to enter


def _contains(folder: str, pattern: str, bucket: BucketFiles | None) -> bool:
    if bucket is None:
        folder = glob.escape(folder)
    elif "*" in folder:
        return False
    try:
        return bool(_match(f"{folder}/{pattern}", bucket))
    except StorageUnavailable, UnreadableTable:  # the user may only have access to the table's folder
        return False


def _is_temporary(name: str, pattern: str) -> bool:
    """Return whether a wildcard matched a temporary file. Names that the pattern spells out are never temporary."""
    named = [step for step in pattern.split("/") if _TEMPORARY.fullmatch(step)]
    temporary = [step for step in name.split("/") if _TEMPORARY.fullmatch(step)]
    return len(temporary) > len(named)


def _drop_replaced_files(names: Sequence[str], bucket: BucketFiles | None) -> list[str]:
    """Return only the current files. Table formats keep replaced files in the same folders."""
    paths = {name: name if bucket else str(Path(name).absolute()) for name in names}
    for folder in sorted({folder for path in paths.values() for folder in _table_roots(path)}):
        for kind, log in _UNSUPPORTED_TABLE_LOGS.items():
            if _contains(folder, log, bucket):
                raise UnreadableTable(
                    f"{folder} is {kind}, whose folder may hold outdated files; export it as plain Parquet"
                )
        if _contains(folder, "_delta_log/*", bucket):
            inside = {path for path in paths.values() if path.startswith(f"{folder}/")}
            replaced = inside - _delta_files(folder, bucket, inside)
            paths = {name: path for name, path in paths.items() if path not in replaced}
    return [*paths]


def _table_roots(name: str) -> Iterator[str]:
    """Yield the folders that could hold the log of a file's table.

    These are the folders above the partition folders, and above a `data` or hash folder.
    """
    folder = re.sub(r"(/[^/]*=[^/]*)*/[^/]*$", "", name)
    yield folder
    while step := re.search(r"(?<!/)/(data|\d+|\w\w)$", folder):
        folder = folder[: step.start()]
        yield folder


def _delta_files(folder: str, bucket: BucketFiles | None, existing: set[str]) -> set[str]:
    """Return the files of the newest version of a Delta table."""
    try:
        from deltalake import DeltaTable  # noqa: PLC0415 - an extra
        from deltalake.exceptions import DeltaError  # noqa: PLC0415
    except ModuleNotFoundError:
        raise UnreadableTable(f"{folder} is a Delta table, which needs an extra; {install_hint('delta')}") from None

    try:
        table = DeltaTable(folder, storage_options={"allow_http": "true"})
        has_deletions = "deletionVectors" in (table.protocol().reader_features or ())
        has_mapping = table.metadata().configuration.get("delta.columnMapping.mode", "none") != "none"
        if has_deletions or has_mapping:
            problem = "is a Delta table with deletion vectors or column mapping"
            raise UnreadableTable(f"{folder} {problem}; export it as plain Parquet")
        paths = table.get_add_actions().column("path").to_pylist()
    except (DeltaError, OSError) as error:
        raise UnreadableTable(f"the Delta log of {folder} cannot be read: {summarize_store_error(error)}") from None

    current = {f"{folder}/{unquote(path)}" for path in paths}
    for name in sorted(current - existing):
        if not _match(name, bucket):
            raise UnreadableTable(f"the Delta log lists {name}, which is missing; copy the whole table")
    return current


def _open_bucket(path: str) -> BucketFiles:
    root = _BUCKET.match(path)
    if root is None:
        raise UnreadableTable(f"{path} is not a supported location; name a file, or s3://…, gs://… or az://…")
    try:
        from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise UnreadableTable(
            f"support for buckets is not installed, to read {path}; {install_hint('cloud')}"
        ) from None
    try:
        return BucketFiles(root[0])
    except SettingsError as error:
        raise UnreadableTable(str(error).removeprefix("EVIDENCE_LAKE=")) from None
