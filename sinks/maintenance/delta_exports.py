"""Keeps compaction away from the files that a stream of a Delta log may still need.

A stream reads the files that each version of the log has added. So a file must reach the log before it is merged, and
stay until a stream that is a day behind has read it. Workers cannot read the log, because that needs an extra. So once
an hour, the export notes beside the log which checkpoints it has listed.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from contracts.durations import DAY, HOUR, Instant
from sinks.committing.manifest import FileRef, Manifest
from sinks.folders import Folder
from sinks.formats.parquet import writer_checkpoint, writer_partition
from sinks.storage import Storage

MAX_STREAM_LAG: Final = DAY
MAX_EXPORT_PAUSE: Final = 3 * DAY
"""After this long without an export, a log counts as abandoned. Otherwise, trying it once would end compaction."""


class _Export(msgspec.Struct, frozen=True):
    """The newest checkpoint of each partition that a log had at a time in µs."""

    at: Instant
    checkpoints: dict[int, int]


def note_export(storage: Storage, table: str, manifests: Iterable[Manifest], now: Instant) -> None:
    """Note that a table's log has the files of these manifests."""
    exports = _read(storage, table)
    if exports and now < exports[-1].at + HOUR:
        return
    streamed = _streamed(exports, now)
    new = _Export(now, {manifest.partition: manifest.seq for manifest in manifests})
    storage.replace(_name(table), msgspec.json.encode([*streamed[-1:], *exports[len(streamed) :], new]))


def without_awaited(storage: Storage, files: Sequence[FileRef], now: Instant) -> list[FileRef]:
    """Return the files that no stream needs any more: all files of a table without a log."""
    limits: dict[str, dict[int, int]] = {}
    for table in sorted({file.table for file in files}):
        exports = _read(storage, table)
        if exports and now < exports[-1].at + MAX_EXPORT_PAUSE:
            streamed = _streamed(exports, now)
            limits[table] = streamed[-1].checkpoints if streamed else {}

    def is_streamed(file: FileRef) -> bool:
        return writer_checkpoint(file.name) <= limits[file.table].get(writer_partition(file.name), -1)

    return [file for file in files if file.table not in limits or is_streamed(file)]


def _streamed(exports: Sequence[_Export], now: Instant) -> list[_Export]:
    return [export for export in exports if export.at <= now - MAX_STREAM_LAG]


def _read(storage: Storage, table: str) -> list[_Export]:
    try:
        return msgspec.json.decode(storage.read(_name(table)), type=list[_Export])
    except FileNotFoundError, msgspec.DecodeError:  # the next export writes it again
        return []


def _name(table: str) -> str:
    return f"{Folder.TABLES}/{table}/_delta_log/_evidence_exports"
