"""Removes the rows of some units from a partition, while workers write it and others read it.

Each affected partition gets one commit, which replaces the table files, segments and residue that contain the units
(see `sinks.maintenance.rewriting`). A worker that owns the partition is fenced once, and rereads its uncommitted
records. If the process is killed, a partition has either all rows of the units or none.

Files never change, so the new table files are made first, in a temporary directory: the commit itself takes a second,
however much there is to rewrite.
"""

import itertools
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from pathlib import Path
from shutil import copyfileobj
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.durations import Instant
from contracts.errors import Fenced, LakeError, StorageUnavailable
from contracts.events import ANONYMOUS_UNIT_PREFIX
from contracts.wire.columns import plain_schema
from sinks.committing.archives import table_files
from sinks.committing.commit import detect_fencing, recover_partition
from sinks.committing.manifest import SCHEMA_VERSION, FileRef, Manifest, SegmentRef
from sinks.folders import Folder
from sinks.formats.arrays import Booleans, to_microseconds
from sinks.formats.dictionaries import UnusedEntries
from sinks.formats.parquet import (
    HIGH_CARDINALITY_COLUMNS,
    ROW_GROUP_ROWS,
    FileOrigin,
    leaf_paths,
    origin_of_replacement,
    write_pieces,
)
from sinks.formats.positions import POSITION_COLUMNS, OffsetsByLog, is_in_offsets, with_positions
from sinks.formats.segments import RESIDUE, SEGMENT, open_segment, rewrite_state_files
from sinks.formats.tables import TABLES, edit_count, read_table_file, replacement_name
from sinks.maintenance.mentions import IdMention, MentionEraser, is_without_user
from sinks.maintenance.rewriting import NewFiles, PartitionRewriter, RemovedRows
from sinks.maintenance.takeover import take_over
from sinks.storage import ChecksummedWriter, Storage, StoredFile, parallel_map
from sinks.storage.file_cache import FileCache

_MAX_ATTEMPTS: Final = 100  # a busy worker may commit first; each attempt takes about a second
_MAX_SEARCHED_ROWS: Final = 3 * ROW_GROUP_ROWS  # in all threads, each of which holds a row group
_PIECE_BYTES: Final = 1 << 20
_COUNTED_COLUMNS: Final = frozenset({*POSITION_COLUMNS, "unit_id", "reason", "event_time", "last_exposure_at"})


@dataclass(slots=True)
class UnitMatches:
    """Where the units to forget occur in a partition: their own rows, and their IDs inside other rows."""

    units: dict[str, int] = field(default_factory=dict)
    """The latest event time of each unit that has rows."""
    files: set[str] = field(default_factory=set)
    """The names of all files that have to change."""
    removal: RemovedRows = field(default_factory=RemovedRows)
    renamed: Counter[str] = field(default_factory=Counter)
    """The number of rows that stay under a pseudonym, by fate."""
    erased: Counter[IdMention] = field(default_factory=Counter)
    """The number of other units' rows in which a pseudonym replaces an ID."""
    remaining: set[IdMention] = field(default_factory=set)
    """The occurrences of the IDs in other units' rows that cannot be replaced with a pseudonym."""

    @property
    def removed(self) -> Counter[str]:
        """The number of rows to remove, by fate."""
        return self.removal.rows

    def add(self, other: UnitMatches) -> None:
        """Add the matches that were found in another partition or file."""
        self.units |= other.units
        self.removal.rows += other.removed
        self.renamed += other.renamed
        self.erased += other.erased
        self.remaining |= other.remaining


@dataclass(slots=True)
class _FileHits:
    """Where the units to forget occur in one file: their own rows, and their IDs inside other rows."""

    rows: list[pa.Table] = field(default_factory=list)
    """The units' own rows, reduced to `_COUNTED_COLUMNS`."""
    mentions: UnitMatches = field(default_factory=UnitMatches)
    has_leftovers: bool = False
    """Whether an unused entry of a dictionary may be the units' data. Files up to format 11 have such entries."""


@dataclass
class UnitRemover:
    """Removes the same units from any partition. It caches each file's search result, so repeating a call is quick."""

    storage: Storage
    units: Collection[str]
    _: KW_ONLY
    clock: Callable[[], Instant]
    new_id: Callable[[], str]
    rename: Callable[[str], str] | None = None
    """Returns a unit's pseudonym. If it is set, table rows are kept under the pseudonym instead of being deleted."""
    mentions: MentionEraser | None = None
    """Replaces the forgotten IDs with pseudonyms in all rows that stay in the lake."""
    unjoined: OffsetsByLog = field(default_factory=dict)
    """The offsets of individual records to remove from the table `unjoined`, in addition to the units' rows."""
    rule: str = "forget"
    """How the view `removals` names the deletion."""
    on_found: Callable[[UnitMatches], None] = lambda _: None
    """Called before a partition is changed."""
    on_step: Callable[[str], None] = lambda _: None
    """Called with each step as it begins, such as "forget stage"."""
    progress: Callable[[str, float], None] = lambda _step, _share: None

    def __post_init__(self) -> None:
        """Start with empty caches."""
        self._unit_set = pa.array(sorted(self.units), pa.string())
        self._rewriter = PartitionRewriter(self.storage, "forget", self.clock, self.new_id, self.on_step)
        self._hits: dict[str, _FileHits] = {}  # by file
        self._replacements: dict[str, FileRef] = {}  # each table file's rewritten version, stored in `_scratch`
        self._scratch = FileCache()

    def find(self, manifest: Manifest) -> UnitMatches:
        """Search a partition for the units. Raises FileNotFoundError if workers have replaced a file."""
        tables = [file for file in table_files(self.storage, manifest) if self.units or file.table == "unjoined"]
        files = [*tables, *manifest.segments, *manifest.residue]
        largest_group = min(max((file.rows for file in files), default=0), ROW_GROUP_ROWS)
        threads = _MAX_SEARCHED_ROWS // max(largest_group, 1)
        searched = itertools.count(1)

        def search(file: StoredFile) -> _FileHits:
            hits = self._search(manifest, file)
            self.progress(f"Searching partition {manifest.partition}", next(searched) / len(files))
            return hits

        matches = UnitMatches()
        for file, hits in zip(files, parallel_map(search, files, threads), strict=True):
            matches.add(hits.mentions)
            if hits.rows or hits.mentions.erased or hits.has_leftovers:
                matches.files.add(file.name)
            for rows in hits.rows:
                _note_latest_times(rows, matches.units)

        decided = RemovedRows()
        for table_file in tables:
            for rows in self._hits[table_file.name].rows:
                decided.add(rows, table_file.table)
        decided_offsets = decided.offsets()
        if self.rename:
            matches.renamed = decided.rows
        else:
            matches.removal = decided

        for segment in manifest.segments:  # a segment may still contain decided events, which must not count twice
            for rows in self._hits[segment.name].rows:
                matches.removal.add(rows.filter(pa.array(~is_in_offsets(rows, decided_offsets))))
        return matches

    def forget(self, partition: int) -> UnitMatches:
        """Remove the units from a partition, and return what was found.

        After an error, call it again with a new instance. Raises LakeError if the partition cannot be changed now.
        """
        for _ in range(_MAX_ATTEMPTS - 1):
            with suppress(Fenced):
                return self._attempt(partition)
        return self._attempt(partition)

    def _attempt(self, partition: int) -> UnitMatches:
        base = recover_partition(self.storage, partition)
        if base and base.is_local:  # an upgrade would stop an older worker, but this lake has no worker
            base = take_over(
                self.storage, partition, version=base.pipeline_version, clock=self.clock, new_id=self.new_id
            )
        if base is None:
            return UnitMatches()
        if base.schema_version != SCHEMA_VERSION:
            raise LakeError(
                f"partition {partition} was written by an older version; start a new worker, then run this again"
            )
        if base.sealed:
            raise LakeError("a change of topics has not finished; run evidence topics adopt, then run this again")

        with detect_fencing(self.storage, base):
            matches = self.find(base)
        if matches.files:
            self.on_found(matches)
            self._rewriter.rewrite(base, partial(self._write_files, base, matches))
        elif self.mentions:  # old segments may have an ID in a key or raw record, even if no table has it
            self.storage.delete(*(file.name for file in base.retired if file.name.startswith(Folder.SEGMENTS)))
        return matches

    # Searching

    def _search(self, manifest: Manifest, file: StoredFile) -> _FileHits:
        if file.name not in self._hits:
            hits = _FileHits()
            unused = UnusedEntries()
            for rows in self._read(manifest, file):
                unused.add(rows)
                is_chosen = self._are_chosen(rows)
                if is_chosen.any():
                    columns = [name for name in rows.column_names if name in _COUNTED_COLUMNS]
                    hits.rows.append(_decode(rows.select(columns).filter(pa.array(is_chosen))))
                self._note_mentions(rows, is_chosen, hits.mentions)
            if self.mentions:  # settings may identify a person without the ID, or be those of an earlier request
                texts = unused.texts()
                hits.has_leftovers = any(name == "settings" or self.mentions.in_text(text) for name, text in texts)
            self._hits[file.name] = hits
        return self._hits[file.name]

    def _note_mentions(self, rows: pa.Table, is_chosen: Booleans, matches: UnitMatches) -> None:
        if self.mentions is None:
            return
        for row in rows.take(np.flatnonzero(self.mentions.candidates(rows) & ~is_chosen)).to_pylist():
            if before := self.mentions.in_row(row):
                after = self.mentions.in_row(self.mentions.erase_row(row))
                matches.erased.update(before - after)
                matches.remaining |= after

    def _read(self, manifest: Manifest, file: StoredFile) -> Iterator[pa.Table]:
        """Yield the rows of a file with the columns that a search needs."""
        if isinstance(file, FileRef):
            schema = TABLES[file.table]
            searched = {*MentionEraser.searched_columns(schema), *_COUNTED_COLUMNS, "stage"}
            columns = [name for name in schema.names if name in searched]
            yield from read_table_file(self.storage, file, columns, _repeating_texts(schema))
        elif isinstance(file, SegmentRef):
            for rows in open_segment(file, self.storage.source(file)).tables(SEGMENT.names):
                yield with_positions(rows, manifest.generation, manifest.partition)
        else:
            yield from open_segment(file, self.storage.source(file)).tables(RESIDUE.names)

    def _are_chosen(self, rows: pa.Table) -> Booleans:
        is_chosen: Booleans = pc.is_in(rows["unit_id"], self._unit_set).to_numpy()
        if self.unjoined and "offset" in rows.column_names:
            return is_chosen | is_in_offsets(rows, self.unjoined)
        return is_chosen

    # Rewriting

    def _write_files(self, base: Manifest, matches: UnitMatches, files: Sequence[FileRef]) -> NewFiles:
        origin = self._rewriter.stage(base)
        changed = [file for file in files if file.name in matches.files]
        replacements = []
        for number, file in enumerate(changed):
            self.progress(f"Rewriting partition {base.partition}", number / len(changed))
            replacements.append(self._write_replacement(file, origin))

        def clean_events(rows: pa.Table) -> pa.Table:
            return self._drop_chosen(with_positions(rows, base.generation, base.partition)).select(SEGMENT.names)

        def needs_rewrite(file: StoredFile) -> bool:
            return file.name in matches.files

        segments = rewrite_state_files(self.storage, base.segments, origin, needs_rewrite, clean_events)
        residue = rewrite_state_files(self.storage, base.residue, origin, needs_rewrite, self._drop_chosen)
        tables = [file for file in files if not needs_rewrite(file)]
        tables += [self._upload(file, origin) for file in replacements if file.rows]
        return NewFiles(origin, segments, residue, tables, {self.rule: matches.removal})

    def _write_replacement(self, file: FileRef, origin: FileOrigin) -> FileRef:
        """Write the remaining rows of a table file to a temporary file, and return it; it may have no rows."""
        if file.name in self._replacements:
            return self._replacements[file.name]

        path = self.storage.source(file)
        schema = pa.schema([TABLES[file.table].field(name) for name in pq.read_schema(path).names])
        pieces = read_table_file(self.storage, file, TABLES[file.table].names)
        new_origin = origin_of_replacement({file.name: path}, origin)
        part = len(self._replacements)

        def remaining_rows(rows: pa.Table) -> pa.Table:
            rest = self._rename_chosen(rows, self.rename) if self.rename else self._drop_chosen(rows)
            return rest.select(schema.names).cast(schema)

        with self._scratch.adding(f"{part}.parquet") as copy:
            sink = ChecksummedWriter(copy.write)
            count = write_pieces(sink, map(remaining_rows, pieces), schema, new_origin)

        name = replacement_name(file.name, f"{new_origin.file_stem}.{part}", edit_count(file.name) + 1)
        replacement = file.model_copy(update={**dict(sink.file(name, count)), "staged": f"{part}.parquet"})
        self._replacements[file.name] = replacement
        return replacement

    def _upload(self, file: FileRef, origin: FileOrigin) -> FileRef:
        """Copy a new table file from the temporary directory to the lake."""
        path = self._scratch.path(str(file.staged))
        if path is None:
            raise StorageUnavailable("a temporary file was deleted while the command ran; run it again")
        staged = f"{origin.staging_prefix}.{file.staged}"
        with Path(path).open("rb") as copy, self.storage.write(staged) as sink:
            copyfileobj(copy, sink, _PIECE_BYTES)
        return file.model_copy(update={"staged": staged})

    def _drop_chosen(self, rows: pa.Table) -> pa.Table:
        return self._erase_mentions(rows.filter(pa.array(~self._are_chosen(rows))))

    def _rename_chosen(self, rows: pa.Table, rename: Callable[[str], str]) -> pa.Table:
        return self._erase_mentions(_edit_rows(rows, self._are_chosen(rows), partial(_rename_row, self.units, rename)))

    def _erase_mentions(self, rows: pa.Table) -> pa.Table:
        if self.mentions is None or not len(rows):
            return rows
        return _edit_rows(rows, self.mentions.candidates(rows), self.mentions.erase_row)


def _repeating_texts(schema: pa.Schema) -> set[str]:
    """Return the leaf columns to read as dictionary codes, so that each distinct text is searched once."""
    texts = [field for field in schema if not pa.types.is_primitive(field.type)]
    return {leaf for field in texts for leaf in leaf_paths(field)} - HIGH_CARDINALITY_COLUMNS


def _decode(rows: pa.Table) -> pa.Table:
    """Return the rows without dictionaries, which would keep the texts of their whole file in memory."""
    return rows.cast(plain_schema(rows.schema))


def _note_latest_times(rows: pa.Table, latest: dict[str, int]) -> None:
    column = next((name for name in ("event_time", "last_exposure_at") if name in rows.column_names), None)
    event_times = to_microseconds(rows[column].fill_null(0)).tolist() if column else [0] * len(rows)
    for unit, time in zip(rows["unit_id"].to_pylist(), event_times, strict=True):
        latest[unit] = max(time, latest.get(unit, 0))


def _edit_rows(rows: pa.Table, chosen: Booleans, edit: Callable[[dict[str, Any]], dict[str, Any]]) -> pa.Table:
    """Return all rows in their order, with the chosen ones edited."""
    if not chosen.any():
        return rows
    edited = pa.Table.from_pylist([*map(edit, rows.filter(pa.array(chosen)).to_pylist())], rows.schema)
    order = np.arange(len(rows))
    order[chosen] = len(rows) + np.arange(len(edited))
    return pa.concat_tables([rows, edited]).unify_dictionaries().take(pa.array(order))


def _rename_row(units: Collection[str], rename: Callable[[str], str], row: dict[str, Any]) -> dict[str, Any]:
    """Return a row with a pseudonym as its unit ID, and without other values that could identify the unit."""
    if row.get("attributes") is not None:
        row["attributes"] = [(name, rename(value) if value in units else value) for name, value in row["attributes"]]
    # Equal values must stay equal: deduplication compares them, and they link the attempts of a request.
    for name in ("event_id", "trace_id", "user_request_id"):
        if row.get(name) is not None:
            row[name] = rename(row[name])
    if row.get("checksum") is not None:
        row["checksum"] = zlib.crc32(rename(str(row["checksum"])).encode()) - 2**31
    if "value" in row:  # the text of an unjoined record
        row["value"] = ""
    prefix = ANONYMOUS_UNIT_PREFIX if is_without_user(row) else ""  # it must not become a user
    return row | {"unit_id": prefix + rename(row["unit_id"].removeprefix(prefix))}
