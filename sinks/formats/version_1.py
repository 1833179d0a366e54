"""Reads lake format 1. The releases 0.0.1 and 0.0.2 wrote two different formats under that number.

In both, no window took outcomes from before its start. Apart from that, 0.0.2 wrote format 2. In a lake of 0.0.1,

- a manifest may say that a circuit breaker stopped the partition, and has no time for flags without a close;
- segments and residue are Parquet, without the hashes of units;
- facts lack `failures`, `partition` and `checkpoint`.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.wire.partitioners import unit_hashes

if TYPE_CHECKING:
    from sinks.storage import Storage

_COLUMNS: Final = {True: (21, 21, 10, 6), False: (24, 22, 10, 8)}
"""The column counts of facts, events, unjoined and refused. The key is True for 0.0.1, and False for 0.0.2."""

_WRITER: Final = r"p(\d{5,})-(\d{12})-[0-9a-f.]+\.parquet$"

MISSING_COLUMN_DEFAULTS: Final[Mapping[str, Mapping[str, str]]] = {
    "facts": {
        "failures": "0",
        "partition": f"regexp_extract(filename, '{_WRITER}', 1)::INTEGER",
        "checkpoint": f"regexp_extract(filename, '{_WRITER}', 2)::BIGINT",
    },
    **{table: {"generation": "1"} for table in ("events", "unjoined", "refused", "unit_events")},  # also in version 2
}
"""The values of columns that some table files lack, in DuckDB's SQL."""


def missing_fact_values(name: str) -> dict[str, int]:
    """Return the `MISSING_COLUMN_DEFAULTS` of one file of facts, for readers without SQL."""
    writer = re.search(_WRITER, name)
    return {"failures": 0, "partition": int(writer[1]), "checkpoint": int(writer[2])} if writer else {}


def upgrade_manifest(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a manifest as version 2 has them."""
    horizons = {
        flag: {**horizon, "decided_through": horizon["decided_through"] or 0}
        for flag, horizon in manifest["horizons"].items()
    }
    columns = dict(zip(("facts", "events", "unjoined", "refused"), _COLUMNS["stopped" in manifest], strict=True))
    changes = {"horizons": horizons, "strict_through": manifest["closed_through"] or 0, "columns": columns}
    return {name: value for name, value in manifest.items() if name != "stopped"} | changes


def restore_swapped_files(storage: Storage, staging: str, replaced: Collection[str]) -> None:
    """Restore the table files that a compaction of 0.0.1 left under the prefix `staging`.

    This happens if a worker died between two renames, on a file system that cannot swap directories, such as NFS.
    """
    swapped = f"{staging}/swapped"
    names = {re.sub(r"/old\d+/", "/", name).removeprefix(f"{swapped}/"): name for name in storage.list(swapped)}
    storage.copy({name: leftover for name, leftover in names.items() if "/old" in leftover and name not in replaced})


def wrote(name: str) -> bool:
    """Return whether 0.0.1 wrote this segment or residue."""
    return name.endswith(".parquet")


class ParquetRows:
    """A segment or residue in Parquet, read a row group at a time."""

    def __init__(self, source: str | pa.BufferReader, schema: pa.Schema) -> None:
        """Open the file; `schema` has the types of its columns."""
        self._file = pq.ParquetFile(source)
        self._schema = schema
        self.names = [*self._file.schema_arrow.names, "unit_hash"]
        self.batches = self._file.num_row_groups

    def read(self, number: int, columns: Sequence[str]) -> pa.RecordBatch:
        """Return some columns of a row group."""
        rows = self._file.read_row_group(number, [*columns, "unit_id"], use_threads=False).combine_chunks()
        hashes = pa.chunked_array([unit_hashes(rows["unit_id"].chunk(0))])
        rows = rows.append_column("unit_hash", hashes).select(columns)
        return rows.cast(pa.schema([self._schema.field(name) for name in columns])).to_batches()[0]
