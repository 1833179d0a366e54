"""Lets a query of the lake read the exported tables by name."""

from collections.abc import Sequence
from typing import Final

import duckdb

from contracts.durations import Instant
from contracts.errors import EvidenceError
from contracts.text.formatting import duration
from export.destination.folder import TableDestination
from export.destination.place import ExportDestination
from export.erasure import may_have_forgotten_id
from export.specs import TABLES, TableSpec
from sinks.exports import TablesExport, read_exports
from sinks.sql_text import string_list
from sinks.storage import is_bucket, open_storage

TABLE_NAMES: Final = frozenset(spec.name for spec in TABLES)

_PROTOCOL: Final = "exported"  # DuckDB has one file system for each protocol, and the lake's may be of another bucket


def create_table_views(
    connection: duckdb.DuckDBPyConnection, lake: str, names: Sequence[str], now: Instant
) -> list[str]:
    """Create or replace views of tables of one export. Return for each where it is, and how old.

    Raises EvidenceError.
    """
    export, paths = _find_tables(lake, names, now)
    root = export.place
    if is_bucket(root):
        from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra

        files = BucketFiles(root, protocol=_PROTOCOL)
        root = files.url
        if connection.filesystem_is_registered(_PROTOCOL):  # it may be that of another export
            connection.unregister_filesystem(_PROTOCOL)
        connection.register_filesystem(files)

    specs = [spec for name in names for spec in TABLES if spec.name == name]
    for spec in specs:
        sources = string_list(f"{root}/{path}" for path in paths[spec.name])
        options = f"union_by_name = true, hive_partitioning = {spec.is_daily}"
        connection.execute(f"CREATE OR REPLACE TEMP VIEW {spec.name} AS FROM read_parquet({sources}, {options})")
    return [_describe(export, spec, now) for spec in specs]


def _find_tables(lake: str, names: Sequence[str], now: Instant) -> tuple[TablesExport, dict[str, list[str]]]:
    """Return the most recent export that has all the tables here, and their files. Exports of all flags come first.

    The lake also knows exports that were deleted since, or written to the disk of another machine.
    """
    storage = open_storage(lake)
    exports = [export for export in read_exports(storage) if isinstance(export, TablesExport)]
    if not exports:
        raise EvidenceError(
            f"{names[0]} is an exported table, and this lake has no export; run: evidence export tables --to DIR"
        )
    exports.sort(key=lambda export: (not export.flags, export.current_through or 0, export.seen_at), reverse=True)

    for export in exports:
        destination = TableDestination(ExportDestination(export.place, lake), export.format, lambda: now, str)
        is_outdated = may_have_forgotten_id(storage, destination)  # before the listing, which may name replaced files
        paths = {name: table.paths() for name in names if (table := destination.claimed_table(name))}
        if all(map(paths.get, names)):
            if is_outdated:
                fix = "try again after its next round" if export.is_running(now) else f"run: {export.command}"
                raise EvidenceError(f"the export in {export.place} may still have a forgotten ID; {fix}")
            return export, paths
    best = exports[0]
    lacks = f"has no table {names[0]}" if len(names) == 1 else f"lacks one of the tables {', '.join(names)}"
    raise EvidenceError(f"the export in {best.place} {lacks} on this machine; run: {best.command}")


def _describe(export: TablesExport, spec: TableSpec, now: Instant) -> str:
    def ago(time: Instant) -> str:
        return f"{duration(max(now - time, 0))} ago"

    flags = f", which has only {', '.join(export.flags)}" if export.flags else ""
    if not spec.is_daily:  # a comparison may be slow, or fail
        age = f"last run {ago(export.seen_at)}; results has each experiment's complete_through"
    elif not export.complete_through:
        age = f"last run {ago(export.seen_at)}, and not known to be complete"
    else:
        age = f"complete until {ago(export.complete_through)}"
        if export.events_through and export.events_through > export.complete_through:
            age += f", with further records until {ago(export.events_through)}"
    return f"{spec.name} is from the export in {export.place}{flags}; {age}"
