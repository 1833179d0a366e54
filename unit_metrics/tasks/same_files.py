"""Checks that a task sees the same files as the process that sent it, which may be on another machine."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress

from contracts.errors import FilesReplaced, LakeError, StorageUnavailable, UnreadableTable
from contracts.flags import Metric, Table
from sinks.committing.lineage import newest_manifests
from sinks.snapshot import LakeSnapshot
from sinks.storage import open_storage
from unit_metrics.lake.warehouse_rows import find_table_files

TableFiles = Mapping[Table, frozenset[str]]
"""The names of the files of each warehouse table."""


def list_table_files(lake: str, metrics: Iterable[Metric]) -> TableFiles:
    """Return the files of these metrics' tables. Tables that cannot be listed are left out; their metrics say why."""
    files = {}
    for table in {metric.table for metric in metrics if metric.table}:
        with suppress(UnreadableTable):
            files[table] = frozenset(file.name for file in find_table_files(table, lake))
    return files


def check_table_files(lake: str, expected: TableFiles) -> None:
    """Raise FilesReplaced if this machine lacks a file, whose rows would otherwise be missing without notice.

    The read then starts again, because a nightly export may just have replaced the file.
    """
    fix = "if Dask workers compute the readout, make the table readable on each of them, at the same path"
    for table, names in expected.items():
        try:
            missing = names.difference(file.name for file in find_table_files(table, lake))
        except UnreadableTable as error:
            raise FilesReplaced(f"a task cannot read a table: {error}; {fix}") from None
        if missing:
            raise FilesReplaced(f"a task cannot find {min(missing)}; {fix}")


@contextmanager
def explain_other_lake(location: str, snapshot: LakeSnapshot) -> Iterator[None]:
    """If a block misses a file because this machine has no lake, another lake or an old copy, say so.

    Raises StorageUnavailable in that case. The missing file would otherwise be put down to a compaction.
    """
    try:
        yield
    except LakeError, FileNotFoundError:
        if _has_snapshot(location, snapshot):
            raise
        raise StorageUnavailable(
            f"{location} is missing, or is not the same lake; mount the lake at this path, or keep it in a bucket"
        ) from None


def _has_snapshot(location: str, snapshot: LakeSnapshot) -> bool:
    """Return whether the lake at a location has the snapshot's manifests, or later manifests."""
    newest = {manifest.partition: manifest for manifest in newest_manifests(open_storage(location))}
    if any(manifest.generation > snapshot.generation for manifest in newest.values()):  # partitions may have ended
        return True
    return all(
        (found := newest.get(wanted.partition)) and found.lake_id == wanted.lake_id and found.seq >= wanted.seq
        for wanted in snapshot.manifests
    )
