"""Archives: Parquet files with the older entries of a manifest's lists, so that manifests stay small for years.

A manifest lists all table files, closes and removals of its partition, and all ranges of offsets for which Kafka
delivers no record, or whose rows were removed. It is written at each checkpoint, but a year brings 100,000 closes, and
a transactional producer one range for each transaction. Once a list is too long, it moves to an archive, which the
manifest names instead. An archive takes in earlier ones that are not larger, so there are never more than some dozens.
Removed ranges are all in one archive, since they grow together with time.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Literal, TypeVar

import pyarrow as pa

from sinks.committing.manifest import ArchiveRef, Close, FileRef, Log, Manifest, Range, Removal, Retired, merged
from sinks.formats.parquet import Stamp, read_parquet, write_parquet
from sinks.storage import Storage

Ranges = Literal["undelivered", "removed", "lost", "mirrored"]
"""Lists of offsets. `lost` are those of gaps; `mirrored` are unread records that the lake has from other topics."""
Holds = Literal["files", "closes", "removals", Ranges]

WITHOUT_ROWS: Final[tuple[Ranges, ...]] = ("undelivered", "removed", "lost")
"""The fates of offsets that have no row in any table."""

LISTED: Final[dict[Holds, int]] = {
    "files": 500,
    "closes": 500,
    "removals": 500,
    "undelivered": 2_000,
    "removed": 2_000,
}
"""How many entries a manifest lists at most; ranges take 20 bytes each, the others 100 to 200."""

_LARGEST: Final = 1_000_000  # rows of an archive that others may take in

_RANGES: Final = pa.schema(
    [
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("first_offset", pa.int64()),
        ("next_offset", pa.int64()),
        ("generation", pa.int32()),
    ]
)

SCHEMAS: Final[dict[Holds, pa.Schema]] = {
    "files": pa.schema(
        [("table", pa.string()), ("name", pa.string()), ("flag_tags", pa.string())]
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


_T = TypeVar("_T")


def archived(storage: Storage, manifest: Manifest, stamp: Stamp) -> Manifest:
    """Return a manifest that is not committed yet with its long lists moved to new, durable archives."""
    for holds, most in LISTED.items():
        if len(_listed(manifest, holds)) > most:
            manifest = _moved(storage, manifest, holds, stamp, _rows(manifest, holds))
    return manifest


def table_files(storage: Storage, manifest: Manifest) -> Iterator[FileRef]:
    """Yield every table file of the partition, oldest first; DamagedFile if an archive was changed.

    A partition keeps its files from one generation to the next, so `newest_manifests` name all files of the lake.
    """
    for file in chain(_archived(storage, manifest, "files", FileRef), manifest.files):
        columns = file.columns or manifest.columns.get(file.table, 0)
        yield file.model_copy(update={"columns": columns})


def file_list(storage: Storage, manifest: Manifest) -> pa.Table:
    """Return the same files as rows of `SCHEMAS["files"]`, from which readers select without an object for each."""
    older = [_read(storage, manifest, archive) for archive in manifest.archives if archive.holds == "files"]
    return pa.concat_tables([*older, pa.Table.from_pylist([*map(vars, manifest.files)], SCHEMAS["files"])])


def closes(storage: Storage, manifest: Manifest) -> Iterator[Close]:
    """Yield every close of the partition, oldest first; DamagedFile if an archive was changed."""
    return chain(_archived(storage, manifest, "closes", Close), manifest.closes)


def removals(storage: Storage, manifest: Manifest) -> Iterator[Removal]:
    """Yield every removal of the partition, oldest first; DamagedFile if an archive was changed."""
    return chain(_archived(storage, manifest, "removals", Removal), manifest.removals)


def ranges(storage: Storage, manifest: Manifest, holds: Ranges) -> pa.Table:
    """Return a list of half-open ranges: `topic`, `partition`, `first_offset`, `next_offset`, `generation`.

    Raises DamagedFile if an archive was changed.
    """
    older = [_read(storage, manifest, archive) for archive in manifest.archives if archive.holds == holds]
    return pa.concat_tables([*older, _rows(manifest, holds)])


def ranges_by_log(rows: pa.Table) -> dict[Log, tuple[Range, ...]]:
    """Return the result of `ranges` by log, sorted and merged."""
    by_log = defaultdict[Log, list[Range]](list)
    for topic, partition, first, following, generation in zip(*rows.to_pydict().values(), strict=True):
        by_log[Log(generation, topic, partition)].append((first, following))
    return {log: merged(of_log) for log, of_log in by_log.items()}


def add_ranges(
    storage: Storage, manifest: Manifest, holds: Ranges, added: Mapping[Log, Iterable[Range]], stamp: Stamp
) -> Manifest:
    """Return an uncommitted manifest with more ranges, of any logs, in a new archive."""
    rows = _range_rows(added)
    if not len(rows):
        return manifest
    return _moved(storage, manifest, holds, stamp, pa.concat_tables([_rows(manifest, holds), rows]))


def _archived(storage: Storage, manifest: Manifest, holds: Holds, kind: Callable[..., _T]) -> Iterator[_T]:
    """Yield the archived entries of a list."""
    for archive in manifest.archives:
        if archive.holds == holds:
            for row in _read(storage, manifest, archive).to_pylist():  # older ones have fewer columns; maps are lists
                known = {name: value for name, value in row.items() if value is not None}
                yield kind(**{name: dict(value) if isinstance(value, list) else value for name, value in known.items()})


def _read(storage: Storage, manifest: Manifest, archive: ArchiveRef) -> pa.Table:
    """Return the entries of an archive; columns that it lacks are null."""
    columns = SCHEMAS[archive.holds].empty_table()
    rows = pa.concat_tables([columns, read_parquet(storage, archive)], promote_options="default")
    if SCHEMAS[archive.holds] is _RANGES:  # formats 1 and 2 name only the topic
        for name, default in (("generation", 1), ("partition", manifest.partition)):
            rows = rows.set_column(_RANGES.get_field_index(name), name, rows[name].fill_null(default))
    return rows


def _listed(manifest: Manifest, holds: Holds) -> Sequence[Any]:
    """Return the entries that are in the manifest itself, but for files that it publishes."""
    if holds == "files":
        return [file for file in manifest.files if file.staged is None]
    if holds in {"closes", "removals"}:
        return getattr(manifest, holds)  # type: ignore[no-any-return]
    return [
        (topic.name, manifest.partition, *offsets, manifest.generation)
        for topic in manifest.topics.values()
        for offsets in getattr(topic, holds, ())
    ]


def _rows(manifest: Manifest, holds: Holds) -> pa.Table:
    schema, entries = SCHEMAS[holds], _listed(manifest, holds)
    is_range = schema is _RANGES
    rows = [dict(zip(schema.names, each, strict=True)) if is_range else dict(each) for each in entries]
    return pa.Table.from_pylist(rows, schema=schema)


def _moved(storage: Storage, manifest: Manifest, holds: Holds, stamp: Stamp, rows: pa.Table) -> Manifest:
    """Return the manifest with a list moved to an archive; `rows` include the entries that the manifest lists."""
    archives = [archive for archive in manifest.archives if archive.holds != holds]
    same, absorbed = [archive for archive in manifest.archives if archive.holds == holds], list[ArchiveRef]()
    while same and (holds == "removed" or same[-1].rows <= min(rows.num_rows, _LARGEST)):
        absorbed.append(same.pop())
        rows = pa.concat_tables([_read(storage, manifest, absorbed[-1]), rows])
    if holds == "removed":
        rows = _range_rows(ranges_by_log(rows))
    name = f"archives/p{stamp.partition:05d}/{stamp.seq:012d}-{stamp.writer}.{holds}.parquet"
    new = ArchiveRef(**dict(write_parquet(storage, name, rows, rows.schema, stamp)), holds=holds)
    rest: dict[str, object] = {holds: manifest.unpublished() if holds == "files" else ()}
    if holds not in LISTED:
        rest = {}
    elif SCHEMAS[holds] is _RANGES:
        rest = {"topics": {kind: topic.model_copy(update=rest) for kind, topic in manifest.topics.items()}}
    retired = (Retired(name=archive.name, at=manifest.committed_at) for archive in absorbed)
    changes = {"archives": (*archives, *same, new), "retired": (*manifest.retired, *retired)}
    return manifest.model_copy(update={**changes, **rest})


def _range_rows(by_log: Mapping[Log, Iterable[Range]]) -> pa.Table:
    rows = [
        (log.topic, log.partition, *offsets, log.generation) for log, of_log in by_log.items() for offsets in of_log
    ]
    return pa.table([*zip(*rows, strict=True)], schema=_RANGES) if rows else _RANGES.empty_table()
