"""Reads the files of the table `events` with Arrow, which keeps repeated texts as dictionary codes."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.columns import EVENT, Kind
from sinks.committing.manifest import FileRef, PartitionLog
from sinks.formats.positions import POSITION_COLUMNS, is_before_ends
from sinks.formats.tables import EVENTS
from sinks.storage import is_bucket
from unit_metrics.query.failures import translated_file_errors

if TYPE_CHECKING:
    from sinks.storage.bucket_files import BucketFiles

_DICTIONARY_LEAVES: Final = [
    *(field.name for field in EVENT if pa.types.is_dictionary(field.type)),
    "unit_id",
    *("values.key_value.key", "attributes.key_value.key", "attributes.key_value.value", "segments.list.element"),
]


@dataclass(frozen=True)
class EventFiles:
    """Some files of the table `events`."""

    location: str
    files: Sequence[FileRef]
    end_offsets: Mapping[PartitionLog, int]
    """The events from these offsets on are left out."""

    def read(self, by_kind: Mapping[Kind, Collection[str]], flag_key: str | None = None) -> Iterator[pa.RecordBatch]:
        """Yield the row groups that may have events of a flag, or of any flag.

        `by_kind` has the wanted columns of each kind of event. A row group has the columns of the kinds that it may
        contain. Columns that an older file lacks are null.
        """
        for file in self.files:
            name = file.staged or file.name
            with translated_file_errors(self.location, name), self._open(name) as source:
                for number in range(source.num_row_groups):
                    kinds = [kind for kind in by_kind if _may_have(source, number, "kind", kind)]
                    if kinds and (flag_key is None or _may_have(source, number, "flag_key", flag_key)):
                        columns = sorted({column for kind in kinds for column in by_kind[kind]})
                        yield from self._read_row_group(source, number, columns).to_batches()

    def _read_row_group(self, source: pq.ParquetFile, number: int, columns: Sequence[str]) -> pa.Table:
        rows = _read_columns(source, number, columns)
        if not self.end_offsets:
            return rows
        is_before = is_before_ends(_read_columns(source, number, POSITION_COLUMNS), self.end_offsets)
        return rows if is_before.all() else rows.filter(is_before)

    def _open(self, name: str) -> pq.ParquetFile:
        path = f"{self.location}/{name}"
        source = self._bucket.open(path) if is_bucket(self.location) else pa.OSFile(path)
        metadata = pq.read_metadata(source)
        leaves = {column.path for column in metadata.schema}
        return pq.ParquetFile(
            source,
            metadata=metadata,
            read_dictionary=[*leaves.intersection(_DICTIONARY_LEAVES)],
            pre_buffer=is_bucket(self.location),  # downloads neighbouring columns in one request
        )

    @cached_property
    def _bucket(self) -> "BucketFiles":
        """Downloads only the ranges that are read, and shares its cache with DuckDB's queries."""
        from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra

        return BucketFiles(self.location, self.files)


def _may_have(source: pq.ParquetFile, row_group: int, column: str, text: str) -> bool:
    """Return whether a text is between the lowest and the highest text of a column in a row group."""
    statistics = source.metadata.row_group(row_group).column(source.reader.column_name_idx(column)).statistics
    return not (statistics and statistics.has_min_max) or statistics.min <= text <= statistics.max


def _read_columns(source: pq.ParquetFile, row_group: int, columns: Sequence[str]) -> pa.Table:
    rows = source.read_row_group(row_group, columns, use_threads=False)
    for name in {*columns}.difference(rows.column_names):
        rows = rows.append_column(name, pa.nulls(len(rows), EVENTS.field(name).type))
    return rows.select(columns)
