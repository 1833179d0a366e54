"""The columns and files of the four tables, and the interface of their two formats."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from operations.results.tables import effect_columns
from readout.result import MetricRow
from sinks.formats.parquet import FILTER_COLUMNS, HIGH_CARDINALITY_COLUMNS, ROW_GROUP_ROWS, coalesce_tables, leaf_paths
from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.views.unit_tables import UNIT_COLUMNS, VALUE_COLUMNS

DIGEST_KEY: Final = b"evidence.digest"
"""The key of a file's digest in its Parquet metadata."""

FILE_KEY: Final = re.compile(r"dt=\d{4}-\d\d-\d\d/\d\d|[a-z0-9-]*-[0-9a-f]{12}|results|empty")
"""A *key* names a file of a table, without its extension: an hour, an experiment, or the only file."""

_MAX_GROUP_BYTES: Final = 64 * 2**20
_FILTERED: Final = FILTER_COLUMNS | {"metric", "candidate", "entered_at"}
_RARELY_REPEATED: Final = HIGH_CARDINALITY_COLUMNS | {"event_time", "offset", "entered_at", "numerator"}


@dataclass(frozen=True)
class TableSpec:
    """A table's name and columns."""

    name: str
    schema: pa.Schema
    """The columns of its files."""
    is_daily: bool = False
    """Whether it also has the column `dt`, which is stored only in the names of its folders."""
    order: tuple[str, ...] = ()
    """The columns by which each row group is sorted, so that it compresses well."""

    @property
    def empty_key(self) -> str:
        """The key of the file that has the columns while the table has no other file."""
        return "dt=1970-01-01/00" if self.is_daily else "empty"


class TableFile(NamedTuple):
    """A file of a table."""

    digest: str
    rows: int


class Table(Protocol):
    """The files of one table in one format, by key. All methods raise StorageUnavailable."""

    spec: TableSpec

    def files(self) -> dict[str, TableFile]:
        """Return the files that readers see now."""

    def foreign(self, names: Iterable[str]) -> list[str]:
        """Return the files that no export has written, given names within the table."""

    def read(self, key: str) -> bytes | None:
        """Return the content of a file that `files` has listed; None if it is gone."""

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        """Add or replace files from `write_file`, and remove others. Readers never see two files with one key."""

    def delete_unused(self, *, at_once: bool = False) -> None:
        """Delete what readers no longer need. With `at_once`, do not wait for queries that are still running."""


def write_file(path: Path, spec: TableSpec, digest: str, pieces: Iterable[pa.Table]) -> None:
    """Write the table's columns of some rows to a temporary Parquet file, with encodings that all warehouses read."""
    stored = (rows.select(spec.schema.names).cast(spec.schema) for rows in pieces)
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
        "store_schema": False,  # Parquet's own types suffice, and Arrow's copy takes 3 KB per file
    }
    with translate_temporary_file_errors(), pq.ParquetWriter(path, spec.schema, **options) as writer:
        writer.add_key_value_metadata({DIGEST_KEY: digest})
        yield writer


def describe_file(metadata: pq.FileMetaData) -> TableFile:
    """Raise KeyError if no export has written the file."""
    return TableFile((metadata.metadata or {})[DIGEST_KEY].decode(), metadata.num_rows)


def _event_columns(names: str) -> dict[str, pa.DataType]:
    return {name: plain_schema(EVENT).field(name).type for name in names.split()}


def _texts(*names: str) -> dict[str, pa.DataType]:
    return dict.fromkeys(names, pa.string())


EVENTS: Final = TableSpec(
    "events_once",
    pa.schema(
        _event_columns("flag_key unit_id variation kind event event_id event_time values attributes segments")
        | _event_columns("assignment_unit model_route prompt_version retrieval_profile settings")
        | _event_columns("fallback_used failed cancelled trace_id user_request_id guardrail severity confirmed")
        | _texts("contract_version")
        | {"generation": pa.int32(), "topic": pa.string(), "partition": pa.int32(), "offset": pa.int64()}
    ),
    is_daily=True,
    order=("flag_key", "kind", "event_time"),
)

UNITS: Final = TableSpec("units", pa.schema(_texts("flag_key", "experiment_key", "state") | UNIT_COLUMNS))

UNIT_METRICS: Final = TableSpec(
    "unit_metrics", pa.schema(_texts("flag_key", "experiment_key", "candidate") | VALUE_COLUMNS)
)

RESULTS: Final = TableSpec(
    "results", pa.schema(effect_columns(MetricRow) | _texts("state", "owner") | {"complete_through": TIMESTAMP})
)

TABLES: Final = (EVENTS, UNITS, UNIT_METRICS, RESULTS)
