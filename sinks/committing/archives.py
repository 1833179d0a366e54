"""Archives: Parquet files with the older entries of a manifest's lists, so that manifests stay small for years.

A manifest lists all table files, closes and removals of its partition, and all ranges of offsets for which Kafka
delivers no record, or whose rows were removed. It is written at each checkpoint, but a year brings 100,000 closes, and
a transactional producer adds one range per transaction. Once a list is too long, it moves to an archive, which the
manifest names instead. A new archive absorbs earlier archives that are not larger, so there are at most a few dozen.
Removed ranges are all in one archive, because they become adjacent over time and can then be merged.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Literal

import pyarrow as pa

from sinks.committing.manifest import (
    ArchiveRef,
    Close,
    FileRef,
    Manifest,
    PartitionLog,
    Range,
    Removal,
    Retired,
    merge_ranges,
)
from sinks.folders import Folder
from sinks.formats.parquet import FileOrigin, read_parquet, write_parquet
from sinks.storage import Storage

RangeListName = Literal["undelivered", "removed", "lost", "mirrored"]
"""The names of a manifest's lists of offset ranges.

`lost` has the offsets of gaps. `mirrored` has the offsets to skip, because their records were already read from an
earlier generation's topics.
"""
ArchivedListName = Literal["files", "closes", "removals", RangeListName]

FATES_WITHOUT_ROWS: Final[tuple[RangeListName, ...]] = ("undelivered", "removed", "lost")
"""The fates of offsets that have no row in any table."""

MAX_INLINE_ENTRIES: Final[dict[ArchivedListName, int]] = {
    "files": 500,
    "closes": 500,
    "removals": 500,
    "undelivered": 2_000,
    "removed": 2_000,
}
"""The maximum length of each list in a manifest. A range takes 20 bytes, and other entries 100 to 200 bytes."""

_MAX_ABSORBED_ROWS: Final = 1_000_000  # a larger archive is not merged into a new archive

_RANGES: Final = pa.schema(
    [
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("first_offset", pa.int64()),
        ("next_offset", pa.int64()),
        ("generation", pa.int32()),
    ]
)

ARCHIVE_SCHEMAS: Final[dict[ArchivedListName, pa.Schema]] = {
    "files": pa.schema(
        [(name, pa.string()) for name in ("table", "name", "flag_tags", "version_tags")]
        + [(name, pa.int64()) for name in ("rows", "size", "crc32", "columns", "min_event_time", "max_event_time")]
    ),
    "closes": pa.schema(
        [(name, pa.int64()) for name in ("seq", "closed_through", "allowed_lateness", "allowed_earliness")]
        + [("everything", pa.bool_()), ("next_offsets", pa.map_(pa.string(), pa.int64()))]
    ),
    "removals": pa.schema([("at", pa.int64()), ("rule", pa.string()), ("rows", pa.map_(pa.string(), pa.int64()))]),
    "undelivered": _RANGES,
    "removed": _RANGES,
    "lost": _RANGES,
    "mirrored": _RANGES,
}


def archive_long_lists(storage: Storage, manifest: Manifest, origin: FileOrigin) -> Manifest:
    """Move the long lists of an uncommitted manifest to new, durable archives, and return the shorter manifest."""
    for list_name, max_entries in MAX_INLINE_ENTRIES.items():
        if len(_inline_entries(manifest, list_name)) > max_entries:
            manifest = _move_to_archive(storage, manifest, list_name, origin, _inline_rows(manifest, list_name))
    return manifest


def table_files(storage: Storage, manifest: Manifest) -> Iterator[FileRef]:
    """Yield every table file of the partition, oldest first; DamagedFile if an archive was changed.

    A partition keeps its files from one generation to the next, so `newest_manifests` name all files of the lake.
    """
    for file in chain(_archived_entries(storage, manifest, "files", FileRef), manifest.files):
        columns = file.columns or manifest.columns.get(file.table, 0)
        yield file.model_copy(update={"columns": columns})


def file_list(storage: Storage, manifest: Manifest) -> pa.Table:
    """Return the partition's table files as Arrow rows, which readers can filter without an object per file."""
    older = [_read_archive(storage, manifest, archive) for archive in manifest.archives if archive.holds == "files"]
    return pa.concat_tables([*older, pa.Table.from_pylist([*map(vars, manifest.files)], ARCHIVE_SCHEMAS["files"])])


def read_closes(storage: Storage, manifest: Manifest) -> Iterator[Close]:
    """Yield every close of the partition, oldest first; DamagedFile if an archive was changed."""
    return chain(_archived_entries(storage, manifest, "closes", Close), manifest.closes)


def read_closes_backwards(storage: Storage, manifest: Manifest) -> Iterator[Close]:
    """Like `read_closes`, but newest first. A caller that stops early does not pay for the older closes."""
    yield from reversed(manifest.closes)
    for archive in reversed(manifest.archives):
        if archive.holds == "closes":
            rows = _read_archive(storage, manifest, archive)
            for position in reversed(range(rows.num_rows)):
                [row] = rows.slice(position, 1).to_pylist()
                yield _to_entry(row, Close)


def read_removals(storage: Storage, manifest: Manifest) -> Iterator[Removal]:
    """Yield every removal of the partition, oldest first; DamagedFile if an archive was changed."""
    return chain(_archived_entries(storage, manifest, "removals", Removal), manifest.removals)


def read_ranges(storage: Storage, manifest: Manifest, holds: RangeListName) -> pa.Table:
    """Return a list of half-open ranges: `topic`, `partition`, `first_offset`, `next_offset`, `generation`.

    Raises DamagedFile if an archive was changed.
    """
    older = [_read_archive(storage, manifest, archive) for archive in manifest.archives if archive.holds == holds]
    return pa.concat_tables([*older, _inline_rows(manifest, holds)])


def ranges_by_log(rows: pa.Table) -> dict[PartitionLog, tuple[Range, ...]]:
    """Group offset ranges from `read_ranges` by generation, topic and partition. Sort and merge each group."""
    by_log = defaultdict[PartitionLog, list[Range]](list)
    for topic, partition, first, end, generation in zip(*rows.to_pydict().values(), strict=True):
        by_log[PartitionLog(generation, topic, partition)].append((first, end))
    return {log: merge_ranges(log_ranges) for log, log_ranges in by_log.items()}


def add_ranges(
    storage: Storage,
    manifest: Manifest,
    list_name: RangeListName,
    added: Mapping[PartitionLog, Iterable[Range]],
    origin: FileOrigin,
) -> Manifest:
    """Write the added ranges to a new archive, and return the uncommitted manifest that names it."""
    rows = _range_rows(added)
    if not len(rows):
        return manifest
    return _move_to_archive(
        storage, manifest, list_name, origin, pa.concat_tables([_inline_rows(manifest, list_name), rows])
    )


def _archived_entries[T](
    storage: Storage, manifest: Manifest, list_name: ArchivedListName, entry_type: Callable[..., T]
) -> Iterator[T]:
    """Yield the items of one of the manifest's lists, such as its closes, that were moved to archive files."""
    for archive in manifest.archives:
        if archive.holds == list_name:
            for row in _read_archive(storage, manifest, archive).to_pylist():
                yield _to_entry(row, entry_type)


def _to_entry[T](row: Mapping[str, Any], entry_type: Callable[..., T]) -> T:
    # Columns that older archives lack are null. Arrow returns a map as a list of pairs.
    fields = {name: value for name, value in row.items() if value is not None}
    maps = {name: dict(value) for name, value in fields.items() if isinstance(value, list)}
    return entry_type(**fields | maps)


def _read_archive(storage: Storage, manifest: Manifest, archive: ArchiveRef) -> pa.Table:
    """Return the entries of an archive; columns that it lacks are null."""
    columns = ARCHIVE_SCHEMAS[archive.holds].empty_table()
    rows = pa.concat_tables([columns, read_parquet(storage, archive)], promote_options="default")
    if ARCHIVE_SCHEMAS[archive.holds] is _RANGES:  # formats 1 and 2 name only the topic
        for name, default in (("generation", 1), ("partition", manifest.partition)):
            rows = rows.set_column(_RANGES.get_field_index(name), name, rows[name].fill_null(default))
    return rows


def _inline_entries(manifest: Manifest, list_name: ArchivedListName) -> Sequence[Any]:
    """Return the items of a list that are stored in the manifest itself, omitting table files that are still staged."""
    if list_name == "files":
        return [file for file in manifest.files if file.staged is None]
    if list_name in {"closes", "removals"}:
        return getattr(manifest, list_name)  # type: ignore[no-any-return]
    return [
        (topic.name, manifest.partition, *offsets, manifest.generation)
        for topic in manifest.topics.values()
        for offsets in getattr(topic, list_name, ())
    ]


def _inline_rows(manifest: Manifest, list_name: ArchivedListName) -> pa.Table:
    schema = ARCHIVE_SCHEMAS[list_name]
    entries = _inline_entries(manifest, list_name)
    is_range = schema is _RANGES
    rows = [dict(zip(schema.names, entry, strict=True)) if is_range else dict(entry) for entry in entries]
    return pa.Table.from_pylist(rows, schema=schema)


def _move_to_archive(
    storage: Storage, manifest: Manifest, list_name: ArchivedListName, origin: FileOrigin, rows: pa.Table
) -> Manifest:
    """Write `rows` to an archive file, and return a manifest that refers to this file instead of listing the items.

    `rows` must include the items that the manifest lists now.
    """
    other_archives = [archive for archive in manifest.archives if archive.holds != list_name]
    archives = [archive for archive in manifest.archives if archive.holds == list_name]
    absorbed: list[ArchiveRef] = []
    while archives and (list_name == "removed" or archives[-1].rows <= min(rows.num_rows, _MAX_ABSORBED_ROWS)):
        absorbed.append(archives.pop())
        rows = pa.concat_tables([_read_archive(storage, manifest, absorbed[-1]), rows])
    if list_name == "removed":
        rows = _range_rows(ranges_by_log(rows))

    name = f"{Folder.ARCHIVES}/p{origin.partition:05d}/{origin.seq:012d}-{origin.writer}.{list_name}.parquet"
    new_archive = ArchiveRef(**dict(write_parquet(storage, name, rows, rows.schema, origin)), holds=list_name)

    emptied: dict[str, object] = {list_name: manifest.unpublished_files() if list_name == "files" else ()}
    if list_name not in MAX_INLINE_ENTRIES:
        emptied = {}
    elif ARCHIVE_SCHEMAS[list_name] is _RANGES:
        emptied = {"topics": {kind: topic.model_copy(update=emptied) for kind, topic in manifest.topics.items()}}

    retired = (Retired(name=archive.name, at=manifest.committed_at) for archive in absorbed)
    changes = {"archives": (*other_archives, *archives, new_archive), "retired": (*manifest.retired, *retired)}
    return manifest.model_copy(update={**changes, **emptied})


def _range_rows(by_log: Mapping[PartitionLog, Iterable[Range]]) -> pa.Table:
    rows = [
        (log.topic, log.partition, *offsets, log.generation)
        for log, log_ranges in by_log.items()
        for offsets in log_ranges
    ]
    return pa.table([*zip(*rows, strict=True)], schema=_RANGES) if rows else _RANGES.empty_table()
