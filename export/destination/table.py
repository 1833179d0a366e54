"""The files of a table, and the interface of the two formats."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import pyarrow as pa
import pyarrow.parquet as pq

from export.specs import TableSpec
from sinks.formats.parquet import FILTER_COLUMNS, HIGH_CARDINALITY_COLUMNS, ROW_GROUP_ROWS, coalesce_tables, leaf_paths
from sinks.storage.temporary import translate_temporary_file_errors

DIGEST_KEY: Final = b"evidence.digest"
"""The key of a file's digest in its Parquet metadata."""

FILE_KEY: Final = re.compile(r"dt=\d{4}-\d\d-\d\d/(?:\d\d|day)|[a-z0-9-]*-[0-9a-f]{12}|results|empty")
"""A *key* names a file of a table, without its extension: a day, an hour, an experiment, or the only file."""

_MAX_GROUP_BYTES: Final = 64 * 2**20
_FILTERED: Final = FILTER_COLUMNS | {"metric", "candidate", "entered_at", "requested_at", "called_at", "problem"}
_RARELY_REPEATED: Final = HIGH_CARDINALITY_COLUMNS | {
    *("event_time", "entered_at", "requested_at", "called_at", "window_start", "window_end", "last_exposure_at"),
    *("offset", "numerator", "latency_ms", "time_to_first_token_ms", "cost"),
}


class TableFile(NamedTuple):
    """A file of a table."""

    digest: str
    rows: int


class Table(Protocol):
    """The files of one table in one format, by key. All methods raise StorageUnavailable."""

    spec: TableSpec

    def files(self) -> dict[str, TableFile]:
        """Return the files that readers see now."""

    def paths(self) -> list[str]:
        """Return the paths in the destination of the files that readers see now. It writes nothing."""

    def foreign(self) -> list[str]:
        """Return the files among the table's rows that no export has written, and that an export will never delete."""

    def conflicts(self) -> list[str]:
        """Return the files that keep an export from starting. It changes nothing, since the folder may be a user's."""

    def read(self, key: str) -> bytes | None:
        """Return the content of a file that `files` has listed, or `update` has written; None if it is gone."""

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        """Add or replace files from `write_file`, and remove others.

        Readers never see two files with one key, nor both layouts of a day; see `fit_change`.
        """

    def delete_unused(self, *, at_once: bool = False) -> None:
        """Delete what readers no longer need. With `at_once`, do not wait for queries that are still running."""


def write_file(path: Path, spec: TableSpec, digest: str, pieces: Iterable[pa.Table]) -> None:
    """Write the table's columns of some rows to a temporary Parquet file, with encodings that all warehouses read."""
    schema = spec.schema
    stored = (rows if rows.schema == schema else rows.select(schema.names).cast(schema) for rows in pieces)
    with open_file(path, spec, digest) as writer:
        for rows in coalesce_tables(stored, ROW_GROUP_ROWS, _MAX_GROUP_BYTES):
            ordered = rows.sort_by([(name, "ascending") for name in spec.order]) if spec.order else rows
            writer.write_table(ordered, ROW_GROUP_ROWS)


@contextmanager
def open_file(path: Path, spec: TableSpec, digest: str) -> Iterator[pq.ParquetWriter]:
    """Open a temporary Parquet file for rows of a table."""
    leaves = [leaf for field in spec.schema for leaf in leaf_paths(field)]
    options = {
        "compression": "zstd",
        "use_dictionary": [leaf for leaf in leaves if leaf not in _RARELY_REPEATED],
        "write_statistics": [leaf for leaf in leaves if leaf in _FILTERED],
    }
    with translate_temporary_file_errors(), pq.ParquetWriter(path, spec.schema, **options) as writer:
        writer.add_key_value_metadata({DIGEST_KEY: digest})
        yield writer


def describe_file(metadata: pq.FileMetaData) -> TableFile:
    """Raise KeyError if no export has written the file."""
    return TableFile((metadata.metadata or {})[DIGEST_KEY].decode(), metadata.num_rows)
