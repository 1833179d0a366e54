"""A Delta log beside the files of each table, for engines that read Delta tables.

The log is derived from the manifests and may be deleted at any time. Delta's checkpoints are Parquet files too, so a
glob for a table's rows must name the `dt=…` directories.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import pyarrow as pa
from deltalake import DeltaTable, Schema
from deltalake.exceptions import DeltaError
from deltalake.transaction import AddAction, RemoveAction

from contracts.durations import Instant
from contracts.errors import StorageUnavailable
from sinks.committing.archives import table_files
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.committing.manifest import FileRef
from sinks.folders import Folder
from sinks.formats.tables import TABLES, edit_count
from sinks.maintenance.delta_exports import note_export
from sinks.storage import Storage, open_storage, summarize_store_error

STORAGE_OPTIONS: Final = {
    "allow_http": "true",  # an endpoint with http:// is the user's choice
    "aws_force_credential_load": "true",  # use AWS's credential chain, even with a custom endpoint
}
_RETENTION: Final = "delta.logRetentionDuration"
_RETENTION_OF_0_10: Final = "interval 1 day"
_TABLE_PROPERTIES: Final = {
    "delta.checkpointInterval": "10",  # opening a log takes two requests per version since the last checkpoint
    _RETENTION: "interval 3 days",  # a stream that is a day behind also needs the checkpoint before its version
}


class LogChange(NamedTuple):
    """What an update changed in the Delta log of a table."""

    table: str
    added: int
    removed: int


def update_logs(lake: str, now: Instant) -> list[LogChange]:
    """Update each table's Delta log to list exactly the files of the newest manifests, and return the changes.

    The update is idempotent. After a compaction, a Delta log lists deleted files until its next update.
    Queries then get an error, never wrong rows.
    """
    storage = open_storage(lake)
    read_lake_id(storage)
    try:
        return [*_update_tables(lake, storage, now)]
    except (DeltaError, OSError) as error:
        raise StorageUnavailable(
            f"cannot write the Delta log of {lake}: {summarize_store_error(error)}; run it again"
        ) from error


def find_log(location: str) -> DeltaTable | None:
    """Return the newest version of the Delta log at a path or URL; None if there is no log."""
    if not DeltaTable.is_deltatable(location, STORAGE_OPTIONS):
        return None
    return DeltaTable(location, storage_options=STORAGE_OPTIONS)


def create_log(location: str, schema: Schema, partition_by: list[str], properties: Mapping[str, str]) -> DeltaTable:
    """Create a Delta log. If another process was faster, return that process's log."""
    try:
        return DeltaTable.create(
            location, schema, partition_by=partition_by, configuration=properties, storage_options=STORAGE_OPTIONS
        )
    except DeltaError:
        if log := find_log(location):
            return log
        raise


def _update_tables(lake: str, storage: Storage, now: Instant) -> Iterator[LogChange]:
    locations = {table: f"{lake}/tables/{table}" for table in TABLES}
    # Read the Delta logs before the manifests. Otherwise outdated manifests could undo another process's newer update.
    logs = {table: log for table, location in locations.items() if (log := find_log(location))}
    manifests = newest_manifests(storage)
    files = [file for manifest in manifests for file in table_files(storage, manifest)]
    for table, location in locations.items():
        files_by_path = {
            file.name.removeprefix(f"{Folder.TABLES}/{table}/"): file for file in files if file.table == table
        }
        if files_by_path and table not in logs:
            logs[table] = create_log(location, _schema(table), ["dt"], _TABLE_PROPERTIES)
        if table in logs:
            yield _update(table, logs[table], files_by_path, now // 1_000)
            note_export(storage, table, manifests, now)


def _update(table: str, log: DeltaTable, files: Mapping[str, FileRef], now: Instant) -> LogChange:
    """Update a table's Delta log, so that it lists exactly these files."""
    if log.metadata().configuration.get(_RETENTION) == _RETENTION_OF_0_10:
        log.alter.set_table_properties({_RETENTION: _TABLE_PROPERTIES[_RETENTION]})

    schema = _schema(table)
    has_new_schema = log.schema() != schema  # after an upgrade, all files are added to the Delta log again
    listed = {} if has_new_schema else _row_counts(log)
    added = files.keys() - listed.keys()
    removed = listed.keys() - files.keys()

    def commit(names: set[str], *, changes_data: bool) -> None:
        actions: list[AddAction | RemoveAction] = []
        for name in sorted(names & added):
            statistics = json.dumps({"numRecords": files[name].rows})
            actions.append(AddAction(name, files[name].size, _partition_values(name), now, changes_data, statistics))
        actions += [
            RemoveAction(name, changes_data, now, size=0, partition_values=_partition_values(name))
            for name in sorted(names & removed)
        ]
        if actions:
            mode = "overwrite" if has_new_schema else "append"
            log.create_write_transaction(actions, mode, schema, partition_by=["dt"])
            log.update_incremental()

    # Streaming readers skip or refuse whole commits, so each kind of change gets its own commit.
    replacements = _replacements(removed, added)
    merged = _compacted_files(removed, replacements, {**listed, **{name: file.rows for name, file in files.items()}})
    rewritten_groups = {_day_and_partition(name) for name in added - merged} & {
        _day_and_partition(name) for name in removed - merged
    }
    rewritten = {name for name in (removed | replacements) - merged if _day_and_partition(name) in rewritten_groups}
    commit(merged, changes_data=False)
    commit(removed - merged - rewritten, changes_data=True)
    commit(rewritten, changes_data=True)
    commit(added - merged - rewritten, changes_data=True)
    return LogChange(table, len(added), len(removed))


def _row_counts(log: DeltaTable) -> dict[str, int]:
    """Return the row count of each file in the Delta log."""
    actions = pa.table(log.get_add_actions())
    return dict(zip(actions["path"].to_pylist(), actions["num_records"].to_pylist(), strict=True))


def _replacements(removed: set[str], added: set[str]) -> set[str]:
    """Return the added files that may contain rows of the removed files.

    A merged file is named after the checkpoint of its newest input file. If the Delta log never listed that input, the
    merged file cannot be recognised, so all added files of its day and partition are returned.
    """
    replaced_checkpoints = {_checkpoint(name) for name in removed}
    known = {name for name in added if _checkpoint(name) in replaced_checkpoints}
    ambiguous_groups = {_day_and_partition(name) for name in removed} - {_day_and_partition(name) for name in known}
    return known | {name for name in added if _day_and_partition(name) in ambiguous_groups}


def _compacted_files(removed: set[str], replacements: set[str], rows: Mapping[str, int]) -> set[str]:
    """Return the removed files and their replacements, for each day and partition that was only compacted.

    Only compacted means that no row was added, changed or deleted.
    """
    replaced_checkpoints = {_checkpoint(name) for name in removed}
    changed = {_day_and_partition(name) for name in replacements if _checkpoint(name) not in replaced_checkpoints}
    for measure in (rows.__getitem__, edit_count):
        balance = Counter[str]()
        for name in removed:
            balance[_day_and_partition(name)] += measure(name)
        for name in replacements:
            balance[_day_and_partition(name)] -= measure(name)
        changed |= {group for group, difference in balance.items() if difference}
    return {name for name in removed | replacements if _day_and_partition(name) not in changed}


def _checkpoint(name: str) -> str:
    """Return the day, partition and checkpoint of a file `dt=2026-06-07/p00003-000000000012-ab34.parquet`."""
    return name.rpartition("-")[0]


def _day_and_partition(name: str) -> str:
    return _checkpoint(name).rpartition("-")[0]


def _schema(table: str) -> Schema:
    return Schema.from_arrow(pa.schema([*TABLES[table], pa.field("dt", pa.date32(), nullable=False)]))


def _partition_values(name: str) -> dict[str, str | None]:
    """Return the partition of a file `dt=2026-06-07/….parquet`."""
    return {"dt": name.removeprefix("dt=").partition("/")[0]}
