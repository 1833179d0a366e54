"""Merges small table files of past days into few large ones, while others read and write the lake.

Each close writes a file for each table, day and partition. A compaction merges the files of one partition, table and
day up to `TARGET_BYTES`. It is committed like a checkpoint in which nothing was read (see `sinks.committing.commit`):

1. *stage*: each small file is verified against its CRC-32; the rows of all are sorted and written to one new file in
   the staging directory. A large flag gets a file of its own.
2. *commit*: the manifest lists the new files in place of the small ones, and names those as `replaced`.
3. *publish*: in each directory the new files replace the small ones. Meanwhile the directory has a file that is not
   Parquet, so that queries fail.
4. *prune*: as for a checkpoint.

So a query may fail while files are replaced under it, but never returns a wrong answer. `evidence query` runs it again;
with other tools, do so yourself. After a crash, queries fail until the partition's next owner has finished the swap.
"""

import glob
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import DAY, Instant
from contracts.errors import DamagedFile, StorageUnavailable
from sinks.committing.manifest import FileRef, Manifest
from sinks.formats import flag_groups, version_1
from sinks.formats.file_index import FileIndex
from sinks.formats.flag_tags import split_tags
from sinks.formats.parquet import ROW_GROUP_ROWS, FileOrigin, origin_of_replacement, write_pieces, writer_partition
from sinks.formats.tables import (
    TABLE_ORDERS,
    TABLES,
    day_of,
    edit_count,
    group_by_large_flag,
    replacement_name,
    staged_file,
)
from sinks.maintenance.delta_exports import without_awaited
from sinks.maintenance.rewriting import NewFiles, PartitionRewriter
from sinks.sql_text import literal, parquet_rows, quote_identifier, select_list
from sinks.storage import DAMAGED_FILE_FIX, Storage, parallel_map
from sinks.storage.temporary import process_directory

TARGET_BYTES: Final = 64 << 20
"""The target size of a merged file: about three million facts. Files of at least half this size are not merged."""

MIN_FILES_TO_MERGE: Final = 4
"""The minimum number of files of one table and day for a merge."""

_MAX_SIZE_RATIO: Final = 4  # a file this many times as large as all smaller ones together is not merged with them
_MAX_ROUND_BYTES: Final = TARGET_BYTES  # the limit per compaction: a few seconds of work, at 2 to 3 µs per row
_MAX_ROUND_FILES: Final = 2_000  # the limit per compaction, because its manifest takes 80 bytes per replaced file
_THREADS: Final = 1  # leaves the other cores to reading and checkpoints

MergeGroup = tuple[FileRef, ...]
"""Files of one table and day that are merged."""


def decided_through(manifest: Manifest) -> Instant:
    """Return the time up to which the events of all flags are decided: no window that began by then is open."""
    return min((horizon.decided_through for horizon in manifest.horizons.values()), default=0)


def groups_to_merge(
    files: Iterable[FileRef], through: Instant, min_files: int = MIN_FILES_TO_MERGE
) -> list[MergeGroup]:
    """Return the groups of files to merge, oldest first, at most one group per table, day and writing partition.

    Only days that ended by `through` are merged. A group has at least `min_files` files and at most about
    `TARGET_BYTES`, smallest files first. A file is left out while it is much larger than all smaller files together. So
    a few late rows do not rewrite a whole day, and a row is rewritten O(log n) times for n files. A large flag's
    own files are merged only with each other.

    Tables that are partitioned by record time may get a file from every checkpoint, so their current day is merged too.
    Files that lack columns are always rewritten, whatever their day, size and number.
    """
    days: dict[tuple[int, str, int], list[FileRef]] = {}
    for file in files:
        days.setdefault((day_of(file), file.table, writer_partition(file.name)), []).append(file)

    groups = []
    for (day, table, _), day_files in sorted(days.items()):
        if outdated := [file for file in day_files if lacks_columns(file)]:
            groups.append(_smallest_files(outdated))
        elif TABLE_ORDERS[table].day_column == "record_time" or day + DAY <= through:
            small = [file for file in day_files if file.size * 2 < TARGET_BYTES]
            similar = max(map(_files_of_similar_size, group_by_large_flag(small).values()), key=len, default=())
            groups += [similar] if len(similar) >= min_files else []
    return groups


def lacks_columns(file: FileRef) -> bool:
    """Return whether an earlier version wrote the file, when its table had fewer columns."""
    return file.columns < len(TABLES[file.table])


def _files_of_similar_size(files: Sequence[FileRef]) -> tuple[FileRef, ...]:
    """Return the smallest files, up to TARGET_BYTES in all, except any that is much larger than the rest together."""
    similar = [*_smallest_files(files)]
    smaller_bytes = sum(file.size for file in similar)
    while similar:
        smaller_bytes -= similar[-1].size
        if similar[-1].size <= _MAX_SIZE_RATIO * smaller_bytes:
            break
        similar.pop()
    return tuple(similar)


def _smallest_files(files: Sequence[FileRef]) -> tuple[FileRef, ...]:
    """Return the smallest files, up to TARGET_BYTES in all, but at least one file."""
    ordered = sorted(files, key=lambda file: (file.size, file.name))
    sums = [*accumulate(file.size for file in ordered)]
    return tuple(ordered[: max(bisect_right(sums, TARGET_BYTES), 1)])


class TableCompactor:
    """Compacts any partition. A call blocks for a few seconds of work at most, plus the time for I/O.

    Use one partition from one thread at a time, and not while it has a checkpoint running.
    """

    def __init__(  # noqa: PLR0913 - what the worker provides, one argument each
        self,
        storage: Storage,
        *,
        clock: Callable[[], Instant],
        new_id: Callable[[], str],
        memory_limit: str = "1GB",
        min_files: int = MIN_FILES_TO_MERGE,
        on_step: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`clock`, `new_id` and `on_step` are as for a `PartitionRewriter` named "compact".

        DuckDB sorts within `memory_limit`, and spills to disk beyond it. A merge needs at least `min_files` files.
        """
        self._storage = storage
        self._clock = clock
        self._memory_limit = memory_limit
        self._min_files = min_files
        self._rewriter = PartitionRewriter(storage, "compact", clock, new_id, on_step)

    def compact(self, base: Manifest) -> Manifest | None:
        """Merge small files of days whose windows have all closed, unless a Delta stream may still need them.

        Return the new manifest, or None if none qualify. `base` is the newest manifest, and its commit must be
        complete. Raises the same errors as `PartitionRewriter.rewrite`.
        """

        def merge_groups(files: Sequence[FileRef]) -> NewFiles | None:
            mergeable = without_awaited(self._storage, files, self._clock())
            groups = _limit_to_one_round(groups_to_merge(mergeable, decided_through(base), self._min_files))
            if not groups:
                return None
            origin = self._rewriter.stage(base)
            new = [file for group in groups for file in _merge_files(self._storage, group, origin, self._memory_limit)]
            replaced = {file.name for group in groups for file in group}
            others = (file for file in files if file.name not in replaced)
            return NewFiles(origin, base.segments, base.residue, [*others, *new])

        return self._rewriter.rewrite(base, merge_groups)


def _limit_to_one_round(groups: Sequence[MergeGroup]) -> list[MergeGroup]:
    """Return the leading groups of files that fit into the limits of one compaction, but at least one group."""
    chosen: list[MergeGroup] = []
    size = files = 0
    for group in groups:
        size += sum(file.size for file in group)
        files += len(group)
        if chosen and (size > _MAX_ROUND_BYTES or files > _MAX_ROUND_FILES):
            break
        chosen.append(group)
    return chosen


def _merge_files(storage: Storage, files: MergeGroup, origin: FileOrigin, memory_limit: str) -> list[FileRef]:
    """Write the rows of these published files of one table and day to staged files; return these.

    Each file is verified against its CRC-32 first. Each new file is named after the newest checkpoint that wrote one of
    them, and after the writer of `origin`; its metadata covers their offsets. Raises `FileNotFoundError` for a missing
    file, `DamagedFile` for a changed one, and `StorageUnavailable` if memory or disk space runs out.
    """
    first = files[0]
    sources = parallel_map(storage.source, files)
    merged_origin = origin_of_replacement(
        {file.name: source for file, source in zip(files, sources, strict=True)}, origin
    )
    directory = first.name.rpartition("/")[0]
    prefix = f"{origin.staging_prefix}.{first.table}.{directory.rpartition('=')[2]}.{merged_origin.partition}"
    edits = sum(edit_count(file.name) for file in files)

    merged = []
    for part, condition in enumerate(_conditions_of_new_files(files, sources)):
        suffix = f".{part}" if part else ""
        staged = f"{prefix}{suffix}.parquet"
        index = FileIndex()
        pieces = _indexed(_sorted_rows(first.table, sources, condition, memory_limit), index)
        with _resource_errors(memory_limit), storage.write(staged) as sink:
            rows = write_pieces(sink, pieces, TABLES[first.table], merged_origin)
        name = replacement_name(first.name, merged_origin.file_stem + suffix, 0 if part else edits)
        merged.append(staged_file(first.table, name, sink.file(staged, rows), index))

    written = sum(file.rows for file in merged)
    expected = sum(file.rows for file in files)
    if written != expected:
        raise DamagedFile(
            f"{first.name} and the files merged with it have {written} rows, not {expected}; {DAMAGED_FILE_FIX}"
        )
    return merged


def _conditions_of_new_files(files: MergeGroup, sources: Sequence[str]) -> list[str]:
    """Return a SQL condition for each large flag, and one for all other flags.

    Closes with few rows write all flags into one file. The other flags stay together, or they would be merged again.
    """
    indexed = [file for file in files if file.flag_tags]
    tags = {tag for file in indexed for tag in split_tags(file.flag_tags)}
    if len(tags) <= 1 or not TABLE_ORDERS[files[0].table].is_by_flag:
        return ["true"]

    rows = Counter[str]()
    for source in sources:
        rows.update(flag_groups.count_flags(pq.ParquetFile(source).read(["flag_key"])))
    groups = flag_groups.group_flags(rows, flag_groups.LARGE_IN_TABLES)
    alone = [flag for flag in rows if frozenset([flag]) in groups]
    large = [flag for flag in alone if rows[flag] >= flag_groups.LARGE_IN_TABLES]
    flags_by_file = [*({flag} for flag in large), rows.keys() - large]
    return [f"flag_key IN ({', '.join(map(literal, flags))})" for flags in flags_by_file if flags]


def _indexed(pieces: Iterable[pa.Table], index: FileIndex) -> Iterator[pa.Table]:
    for piece in pieces:
        index.add(piece)
        yield piece


def _sorted_rows(table: str, sources: Sequence[str], condition: str, memory_limit: str) -> Iterator[pa.Table]:
    import duckdb  # noqa: PLC0415 - a worker starts without it

    from sinks.query_streams import stream_batches  # noqa: PLC0415

    schema = TABLES[table]
    config: dict[str, str | int | bool] = {"threads": _THREADS, "memory_limit": memory_limit}
    config |= {"autoinstall_known_extensions": False, "preserve_insertion_order": False}
    config["temp_directory"] = str(process_directory() / "compaction")  # DuckDB creates it if it needs it
    with duckdb.connect(config=config) as connection:
        connection.execute("SET TimeZone = 'UTC'")
        columns = select_list(schema, version_1.MISSING_COLUMN_DEFAULTS.get(table, {}))
        files = parquet_rows(f"[{', '.join(literal(glob.escape(path)) for path in sources)}]", schema)
        order = ", ".join(map(quote_identifier, TABLE_ORDERS[table].sort_columns))
        query = f"SELECT {columns} FROM {files} WHERE {condition} ORDER BY {order}"  # noqa: S608 - texts are escaped
        for batch in stream_batches(connection.sql(query), ROW_GROUP_ROWS):
            yield pa.Table.from_batches([batch]).cast(schema)


@contextmanager
def _resource_errors(memory_limit: str) -> Iterator[None]:
    import duckdb  # noqa: PLC0415

    try:
        yield
    except duckdb.OutOfMemoryException as error:
        raise StorageUnavailable(
            f"a compaction does not fit into {memory_limit} of memory; raise EVIDENCE_MEMORY_LIMIT"
        ) from error
    except duckdb.IOException as error:
        cause = str(error).partition("\n")[0]
        raise StorageUnavailable(
            f"a compaction cannot read its input or write temporary files: {cause}; "
            "free disk space, or set TMPDIR to a larger disk"
        ) from error
