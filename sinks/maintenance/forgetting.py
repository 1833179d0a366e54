"""Removes the rows of some units from the lake, while workers write it and others read it.

Each partition that has rows of them gets one commit, which replaces the table files, segments and residue with such
rows (see `sinks.maintenance.rewriting`). A worker that owns the partition is fenced once, and reads again what it had
not committed. Killed at any point, a partition has all rows of the units, or none.

Files never change, so the new table files are made first, in a temporary directory: the commit itself takes a second,
however much there is to rewrite.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from shutil import copyfileobj
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq

from contracts.errors import Fenced, LakeError, StorageUnavailable
from sinks.committing.archives import table_files
from sinks.committing.commit import fencing, recover
from sinks.committing.manifest import SCHEMA_VERSION, FileRef, Manifest, SegmentRef
from sinks.formats.parquet import ROW_GROUP_ROWS, Stamp, parquet_writer, stamp_in_place_of
from sinks.formats.segments import write_again
from sinks.formats.tables import TABLES
from sinks.maintenance.rewriting import NewFiles, Removed, Rewriter, are_among
from sinks.storage import Sink, Storage, StoredFile, parallel
from sinks.storage.file_cache import FileCache

_TRIES: Final = 100  # to commit before a busy worker does; each takes about a second
_PIECE_BYTES: Final = 1 << 20


@dataclass(slots=True)
class RowsOfUnits:
    """What a partition has of the units."""

    units: set[str] = field(default_factory=set)
    """Those that have rows."""
    files: set[str] = field(default_factory=set)
    """The names of all files that have such rows."""
    removal: Removed = field(default_factory=Removed)
    renamed: Counter[str] = field(default_factory=Counter)
    """The number of rows that stay without their unit, by fate."""

    @property
    def removed(self) -> Counter[str]:
        """The number of rows to remove, by fate."""
        return self.removal.rows

    def add(self, other: "RowsOfUnits") -> None:
        """Add the numbers of another partition."""
        self.units |= other.units
        self.removal.rows += other.removed
        self.renamed += other.renamed


class Forgetter:
    """Removes the same units from any partition. It remembers which files have none, so repeating a call is quick."""

    def __init__(  # noqa: PLR0913 - what the command provides, one argument each
        self,
        storage: Storage,
        units: Collection[str],
        *,
        clock: Callable[[], int],
        new_id: Callable[[], str],
        rename: Callable[[str], str] | None = None,
        on_step: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`clock`, `new_id` and `on_step` are as for a `Checkpointer`, with `steps("forget")`.

        With `rename`, which returns another ID for a unit, all rows of tables stay under that ID.
        """
        self._storage = storage
        self._units = pa.array(sorted(units), pa.string())
        self._rename = rename
        self._rewriter = Rewriter(storage, "forget", clock, new_id, on_step)
        self._found: dict[str, pa.Table] = {}  # by file: the units' rows, without most columns
        self._others: dict[str, FileRef] = {}  # by table file: the new one, staged in `_scratch`
        self._scratch = FileCache(most_bytes=2**62)

    def find(self, manifest: Manifest) -> RowsOfUnits:
        """Return what a partition has of the units. Raises FileNotFoundError if workers have replaced a file."""
        files = [*table_files(self._storage, manifest), *manifest.segments, *manifest.residue]
        found = [(file, rows) for file, rows in zip(files, parallel(self._rows_in, files), strict=True) if len(rows)]
        units = {unit for _, rows in found for unit in rows["unit_id"].unique().to_pylist()}
        decided = Removed()
        for file, rows in found:
            if isinstance(file, FileRef):
                decided.add(rows, file.table)
        offsets = decided.offsets()
        removal, renamed = (Removed(), decided.rows) if self._rename else (decided, Counter[str]())
        for file, rows in found:
            if isinstance(file, SegmentRef):  # it also has events that were decided since
                removal.add(rows.filter(pa.array(~are_among(rows, offsets))))
        return RowsOfUnits(units, {file.name for file, _ in found}, removal, renamed)

    def forget(self, partition: int) -> RowsOfUnits:
        """Remove the units from a partition; return what it had of them.

        After an error, call it again with a new instance. Raises LakeError if an older version writes the partition.
        """
        for tries in range(1, _TRIES + 1):
            base = recover(self._storage, partition)
            if base is None:
                break
            if base.schema_version != SCHEMA_VERSION:
                raise LakeError(
                    f"partition {partition} was written by an older version; start a new worker, then run this again"
                )
            try:
                with fencing(self._storage, base):
                    found = self.find(base)
                if found.files:
                    self._rewriter.rewrite(base, partial(self._without_units, base, found))
            except Fenced:
                if tries == _TRIES:
                    raise
                continue
            return found
        return RowsOfUnits()

    def _without_units(self, base: Manifest, found: RowsOfUnits, files: Sequence[FileRef]) -> NewFiles:
        stamp = self._rewriter.stage(base)
        new = [self._new_file(file, stamp) for file in files if file.name in found.files]

        def others(rows: pa.Table) -> pa.Table:
            return rows.filter(pc.invert(self._are_units(rows)))

        def is_concerned(file: StoredFile) -> bool:
            return file.name in found.files

        segments = write_again(self._storage, base.segments, stamp, is_concerned, others)
        residue = write_again(self._storage, base.residue, stamp, is_concerned, others)
        stay = (file for file in files if file.name not in found.files)
        changed = [*stay, *(self._staged(file, stamp) for file in new if file.rows)]
        return NewFiles(stamp, segments, residue, changed, {"forget": found.removal})

    def _rows_in(self, file: StoredFile) -> pa.Table:
        """Return those columns of the units' rows in a file that `find` needs."""
        if file.name not in self._found:
            kind = "parquet" if file.name.endswith(".parquet") else "ipc"
            rows = ds.dataset(self._source(file), format=kind)
            names = [name for name in ("unit_id", "topic", "offset", "reason") if name in rows.schema.names]
            if "unit_id" in names:
                self._found[file.name] = rows.to_table(names, ds.field("unit_id").isin(self._units))
            else:  # earlier versions did not know that of refused records
                self._found[file.name] = pa.table({})
        return self._found[file.name]

    def _source(self, file: StoredFile) -> str:
        """Return the source of a file; a table file is where it was staged until its worker has published it."""
        try:
            return self._storage.source(file)
        except FileNotFoundError:
            staged = getattr(file, "staged", None)
            if staged is None:
                raise
            return self._storage.source(file.model_copy(update={"name": staged}))

    def _new_file(self, file: FileRef, stamp: Stamp) -> FileRef:
        """Return a table file with what is to stay of another, written to the scratch; it may have no rows."""
        if file.name not in self._others:
            place = self._storage.source(file)
            source, number, rows = pq.ParquetFile(place), len(self._others), 0
            schema = pa.schema([TABLES[file.table].field(name) for name in source.schema_arrow.names])
            own = stamp_in_place_of({file.name: place}, stamp)
            staged = f"{number}.parquet"
            with self._scratch.adding(staged) as copy:
                sink = Sink(copy.write)
                with parquet_writer(sink, schema, own) as writer:
                    for group in range(source.num_row_groups):
                        some = self._remaining(source.read_row_group(group).cast(schema))
                        writer.write_table(some, row_group_size=ROW_GROUP_ROWS)
                        rows += len(some)
            written = sink.file(f"{file.name.rpartition('/')[0]}/{own.file}.{number}.parquet", rows)
            self._others[file.name] = file.model_copy(update={**dict(written), "staged": staged})
        return self._others[file.name]

    def _staged(self, file: FileRef, stamp: Stamp) -> FileRef:
        """Copy a new table file from the scratch to the lake."""
        staged, path = f"{stamp.staging}.{file.staged}", self._scratch.path(str(file.staged))
        if path is None:
            raise StorageUnavailable("a temporary file was deleted while the command ran; run it again")
        with path.open("rb") as copy, self._storage.write(staged) as sink:
            copyfileobj(copy, sink, _PIECE_BYTES)
        return file.model_copy(update={"staged": staged})

    def _remaining(self, rows: pa.Table) -> pa.Table:
        """Return what is to stay of some rows, in their order."""
        are_units = self._are_units(rows)
        others = rows.filter(pc.invert(are_units))
        if self._rename is None:
            return others
        names = {unit: self._rename(unit) for unit in self._units.to_pylist()}
        renamed = [_renamed(row, names, self._rename) for row in rows.filter(are_units).to_pylist()]
        order = np.argsort(are_units.to_numpy(), kind="stable")  # the others come first
        both = pa.concat_tables([others, pa.Table.from_pylist(renamed, rows.schema)])
        return both.take(pa.array(np.argsort(order)))

    def _are_units(self, rows: pa.Table) -> pa.ChunkedArray:
        return pc.is_in(rows["unit_id"], value_set=self._units)


def _renamed(row: dict[str, Any], names: Mapping[str, str], rename: Callable[[str], str]) -> dict[str, Any]:
    """Return a row under another unit ID, without what else leads to the unit."""
    if row.get("attributes") is not None:
        row["attributes"] = [(name, names.get(value, value)) for name, value in row["attributes"]]
    if row.get("event_id") is not None:  # equal ones count once
        row["event_id"] = rename(row["event_id"])
    if "trace_id" in row:
        row["trace_id"] = None
    if "value" in row:  # the text of an unjoined record
        row["value"] = ""
    return row | {"unit_id": names[row["unit_id"]]}
