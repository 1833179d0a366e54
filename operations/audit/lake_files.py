"""Reads each file of the lake, compares it with the manifest that names it, and stores its rows for the audit."""

import re
import zlib
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from io import BytesIO
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.wire.columns import EVENT, plain_schema
from operations.audit.report import AuditReport
from operations.audit.scratch import ScratchTables
from sinks.committing.lineage import Lineage
from sinks.committing.manifest import FileRef, Manifest
from sinks.formats.segments import RESIDUE, SEGMENT, open_segment
from sinks.formats.tables import TABLES
from sinks.storage import Storage, StoredFile

_TABLE_FILE: Final = re.compile(r"tables/\w+/dt=\d{4}-\d\d-\d\d/p(\d{5,})-(\d{12})-[0-9a-f]+(\.e?\d+)*\.parquet")


class FilesMoved(Exception):
    """Workers have replaced a file since the manifest was read: read the partition again."""


def store_files(
    storage: Storage, manifest: Manifest, files: Iterable[FileRef], tables: ScratchTables, report: AuditReport
) -> None:
    """Check each file's size, checksum and columns, and copy the rows of tables and segments to `tables`."""
    schemas = {**TABLES, "segments": SEGMENT, "residue": RESIDUE}
    files_with_table: list[tuple[str, StoredFile]] = [(file.table, file) for file in files]
    files_with_table += [("segments", file) for file in manifest.segments]
    files_with_table += [("residue", file) for file in manifest.residue]
    for table, file in files_with_table:
        report.count("files", "files")
        data = _read(storage, manifest, file)
        if data is None:
            report.add_fault("files", "missing", file.name)
        elif not _is_intact(file, data):
            report.add_fault("files", "changed", f"{file.name} ({len(data)} bytes, {file.size} when written)")
        elif not _has_columns(file, data, schemas[table]):
            report.add_fault("files", "with other columns", file.name)
        elif table in TABLES:
            tables.add_file(table, file.name.rpartition("/")[2], data)
        elif table == "segments":
            for events in open_segment(file, pa.BufferReader(data)).tables(EVENT.names):
                tables.add_table(table, events)


def read_intact(storage: Storage, manifest: Manifest, file: StoredFile) -> bytes | None:
    """Return a file's content; None if it is missing or changed. Raises FilesMoved."""
    data = _read(storage, manifest, file)
    return data if data is not None and _is_intact(file, data) else None


def _is_intact(file: StoredFile, data: bytes) -> bool:
    return (len(data), zlib.crc32(data)) == (file.size, file.crc32)


def _has_columns(file: StoredFile, data: bytes, schema: pa.Schema) -> bool:
    """Return whether all columns of a file are in the schema. Files of earlier versions may lack some columns."""
    actual = pa.ipc.open_file(data).schema if file.name.endswith(".arrow") else pq.read_schema(BytesIO(data))
    expected = pa.schema([field for field in schema if field.name in actual.names])
    return plain_schema(actual).equals(plain_schema(expected))  # type: ignore[no-any-return]


def _read(storage: Storage, manifest: Manifest, file: StoredFile) -> bytes | None:
    """Return a file's content; None if it is missing. Raises FilesMoved if a newer manifest may have replaced it."""
    staged = getattr(file, "staged", None)
    # A worker may move a table file from its staging path at any moment, so try the final path again at the end.
    for name in (file.name, staged, file.name):
        with suppress(FileNotFoundError):
            return storage.read(name or file.name)
    if Lineage(storage, manifest.partition).seqs()[-1] > manifest.seq:
        raise FilesMoved(file.name)
    return None


def find_foreign_files(
    storage: Storage,
    table_file_names: Iterable[str],
    manifests: Mapping[int, tuple[int, AbstractSet[str]]],
    skipped_partitions: AbstractSet[int],
    report: AuditReport,
) -> None:
    """Report each file under `tables/` that no manifest lists. Queries would read such a file.

    `table_file_names` were listed before the manifests were read. `manifests` has, by partition, the number of the
    audited manifest and the files that it lists. Files from later checkpoints and of `skipped_partitions` are ignored.
    """
    # A partition may inherit another's files, so the files of all partitions are pooled.
    listed_names = {name for _, files in manifests.values() for name in files}
    for name in table_file_names:
        if "/_delta_log/" in name:  # written by `evidence export delta`
            continue
        report.count("foreign files", "table files")
        match = _TABLE_FILE.fullmatch(name)
        # A name that no worker would write gets a partition that does not exist, and always counts as audited.
        partition, seq = (int(match[1]), int(match[2])) if match else (-1, 0)
        audited_seq, _ = manifests.get(partition, (seq, frozenset()))
        was_audited = partition not in skipped_partitions and seq <= audited_seq
        # A worker may have deleted the file since it was listed.
        if was_audited and name not in listed_names and storage.exists(name):
            report.add_fault("foreign files", "in a table", name)
