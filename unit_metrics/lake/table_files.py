"""Reads the files of the lake's tables with Arrow, which keeps repeated texts as dictionary codes."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from typing import TYPE_CHECKING, Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from contracts.wire.columns import EVENT, Kind
from sinks.committing.manifest import FileRef
from sinks.formats.parquet import FILTER_COLUMNS, leaf_paths
from sinks.formats.positions import POSITION_COLUMNS, is_before_ends
from sinks.formats.tables import TABLES, absent_column
from sinks.formats.version_1 import missing_fact_values
from sinks.snapshot import LakeSnapshot
from sinks.storage import is_bucket
from unit_metrics.lake.failures import translated_file_errors

if TYPE_CHECKING:
    from sinks.storage.bucket_files import BucketFiles

ColumnsByKind = Mapping[Kind | None, Collection[str]]
"""The columns to read for each kind of event. The key None stands for all rows."""

_DICTIONARY_LEAVES: Final = frozenset(
    {
        *(field.name for field in EVENT if pa.types.is_dictionary(field.type)),
        *("unit_id", "reason"),
        *("values.key_value.key", "attributes.key_value.key", "attributes.key_value.value", "segments.list.element"),
    }
)

_OFTEN_SHARED: Final = _DICTIONARY_LEAVES & FILTER_COLUMNS


@dataclass(frozen=True)
class TableFileReader:
    """Reads the table files of a snapshot. Events from the snapshot's `end_offsets` on are left out."""

    location: str
    snapshot: LakeSnapshot

    def read(self, file: FileRef, by_kind: ColumnsByKind) -> Iterator[pa.RecordBatch]:
        """Yield the row groups that may have rows of the snapshot's flag.

        A row group has the columns of the kinds that it may contain.
        """
        name = file.staged or file.name
        defaults = missing_fact_values(file.name) if file.table == "facts" else {}
        with translated_file_errors(self.location, name), self._open(name, file.table) as source:
            for number in range(source.num_row_groups):
                group = _RowGroup(source, number, TABLES[file.table], defaults)
                kinds = [kind for kind in by_kind if group.may_have("kind", kind)]
                if kinds and group.may_have("flag_key", self.snapshot.flag):
                    columns = sorted({column for kind in kinds for column in by_kind[kind]})
                    yield from self._read_within_snapshot(group, columns).to_batches()

    def _read_within_snapshot(self, group: _RowGroup, columns: list[str]) -> pa.Table:
        rows = group.read(columns)
        if not self.snapshot.end_offsets:
            return rows
        is_before = is_before_ends(group.read(POSITION_COLUMNS), self.snapshot.end_offsets)
        return rows if is_before.all() else rows.filter(is_before)

    def _open(self, name: str, table: str) -> pq.ParquetFile:
        path = f"{self.location}/{name}"
        return pq.ParquetFile(
            self._bucket.open(path) if is_bucket(self.location) else pa.OSFile(path),
            read_dictionary=_dictionary_positions(table),
            pre_buffer=is_bucket(self.location),  # downloads neighbouring columns in one request
        )

    @cached_property
    def _bucket(self) -> BucketFiles:
        """Downloads only the ranges that are read, and shares its cache with DuckDB's queries."""
        from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra

        files = BucketFiles(self.location, self.snapshot.files)
        files.fetch_small()  # in parallel
        return files


@dataclass(frozen=True)
class _RowGroup:
    """A row group of a file. `schema` is that of its table today; an older file lacks some columns."""

    source: pq.ParquetFile
    number: int
    schema: pa.Schema
    defaults: Mapping[str, int]
    """The values of some columns, if the file lacks them."""

    def may_have(self, column: str, text: str | None) -> bool:
        """Return whether a text is between the lowest and the highest text of a column. None matches any text."""
        if text is None:
            return True
        statistics = self._statistics(column)
        return not (statistics and statistics.has_min_max) or statistics.min <= text <= statistics.max

    def read(self, columns: list[str]) -> pa.Table:
        """Return some columns. A text that all rows share, such as the flag key, is taken from the statistics."""
        shared = {name: text for name in _OFTEN_SHARED.intersection(columns) if (text := self._only_text(name))}
        stored = [name for name in columns if name not in shared]
        rows = self.source.read_row_group(self.number, stored, use_threads=False)

        arrays = dict(zip(rows.column_names, rows.columns, strict=True))
        codes = pa.array(np.zeros(len(rows), np.int32))
        for name, text in shared.items():
            arrays[name] = pa.DictionaryArray.from_arrays(codes, pa.array([text], pa.string()), safe=False)
        for name in {*columns}.difference(arrays):
            arrays[name] = absent_column(self.schema.field(name), len(rows))
            if name in self.defaults:
                arrays[name] = arrays[name].fill_null(self.defaults[name])
        return pa.table([arrays[name] for name in columns], columns)

    def _only_text(self, column: str) -> str | None:
        statistics = self._statistics(column)
        if statistics is None or not statistics.has_min_max or statistics.null_count != 0:
            return None
        return statistics.min if statistics.min == statistics.max else None

    def _statistics(self, column: str) -> pq.Statistics | None:
        try:
            position = self.source.reader.column_name_idx(column)
        except KeyError:
            return None
        return self.source.metadata.row_group(self.number).column(position).statistics


@cache
def _dictionary_positions(table: str) -> list[int]:
    """Return the positions of a table's `_DICTIONARY_LEAVES`. Arrow would refuse a name that an older file lacks."""
    paths = [path for field in TABLES[table] for path in leaf_paths(field)]
    return [position for position, path in enumerate(paths) if path in _DICTIONARY_LEAVES]
