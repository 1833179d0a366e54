"""A Delta log beside the files of each table, for engines that read Delta tables.

The log is derived from the manifests and may be deleted at any time. Its checkpoints are Parquet files, so a pattern
that is to find only rows names the `dt=…` directories.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import pyarrow as pa
from deltalake import DeltaTable, Schema
from deltalake.exceptions import DeltaError
from deltalake.transaction import AddAction, RemoveAction

from contracts.errors import StorageUnavailable
from sinks.committing.archives import table_files
from sinks.committing.lineage import newest_manifests, read_lake
from sinks.committing.manifest import FileRef
from sinks.formats.tables import TABLES, edits_of
from sinks.storage import Storage, one_line, open_storage

_OPTIONS: Final = {
    "allow_http": "true",  # an endpoint with http:// is the user's choice
    "aws_force_credential_load": "true",  # from where AWS's tools look, also for an endpoint of the user's
}
_TABLE: Final = {
    "delta.checkpointInterval": "10",  # versions: to open a log takes two requests for each since the last checkpoint
    "delta.logRetentionDuration": "interval 1 day",  # older versions name files that compactions have replaced
}


class LogChange(NamedTuple):
    """What an update did to the log of a table."""

    table: str
    added: int
    removed: int


def update_logs(lake: str, now: int) -> list[LogChange]:
    """Make each table's log name exactly the files of the newest manifests; return what has changed, at `now` (µs).

    Repeating it changes nothing. Until the next update, a log names files that a compaction has replaced: their readers
    get an error, never wrong rows.
    """
    storage = open_storage(lake)
    read_lake(storage)
    try:
        return [*_updates(lake, storage, now // 1_000)]
    except (DeltaError, OSError) as error:
        raise StorageUnavailable(f"cannot write the Delta log of {lake}: {one_line(error)}; run it again") from error


def _updates(lake: str, storage: Storage, now: int) -> Iterator[LogChange]:
    places = {table: f"{lake}/tables/{table}" for table in TABLES}
    # Logs are read before the manifests, so that an update at the same time is never undone.
    logs = {
        table: DeltaTable(place, storage_options=_OPTIONS)
        for table, place in places.items()
        if DeltaTable.is_deltatable(place, _OPTIONS)
    }
    manifests = newest_manifests(storage)
    files = [file for manifest in manifests for file in table_files(storage, manifest)]
    for table, place in places.items():
        named = {file.name.removeprefix(f"tables/{table}/"): file for file in files if file.table == table}
        if named and table not in logs:
            logs[table] = DeltaTable.create(
                place, _schema(table), partition_by=["dt"], storage_options=_OPTIONS, configuration=_TABLE
            )
        if table in logs:
            yield _update(table, logs[table], named, now)


def _update(table: str, log: DeltaTable, files: Mapping[str, FileRef], now: int) -> LogChange:
    """Make the log of a table name these files."""
    schema = _schema(table)
    has_new_schema = log.schema() != schema  # after an upgrade; then the log names all files again
    listed = {} if has_new_schema else _listed(log)
    added = files.keys() - listed.keys()
    removed = listed.keys() - files.keys()

    def commit(names: set[str], *, changes_data: bool) -> None:
        actions: list[AddAction | RemoveAction] = []
        for name in sorted(names & added):
            statistics = json.dumps({"numRecords": files[name].rows})
            actions.append(AddAction(name, files[name].size, _day(name), now, changes_data, statistics))
        actions += [
            RemoveAction(name, changes_data, now, size=0, partition_values=_day(name))
            for name in sorted(names & removed)
        ]
        if actions:
            mode = "overwrite" if has_new_schema else "append"
            log.create_write_transaction(actions, mode, schema, partition_by=["dt"])
            log.update_incremental()

    # Streaming readers skip or refuse whole commits, so each kind of change has its own.
    replacements = _replacements(removed, added)
    merged = _merged(removed, replacements, {**listed, **{name: file.rows for name, file in files.items()}})
    rewritten_places = {_place(name) for name in added - merged} & {_place(name) for name in removed - merged}
    rewritten = {name for name in (removed | replacements) - merged if _place(name) in rewritten_places}
    commit(merged, changes_data=False)
    commit(removed - merged - rewritten, changes_data=True)
    commit(rewritten, changes_data=True)
    commit(added - merged - rewritten, changes_data=True)
    return LogChange(table, len(added), len(removed))


def _listed(log: DeltaTable) -> dict[str, int]:
    """Return the files that the log names, each with its number of rows."""
    actions = pa.table(log.get_add_actions())
    return dict(zip(actions["path"].to_pylist(), actions["num_records"].to_pylist(), strict=True))


def _replacements(removed: set[str], added: set[str]) -> set[str]:
    """Return the added files that may have rows of removed ones.

    A replacement has the checkpoint of its newest source in its name. If the log never had that source, the file cannot
    be told from new ones of its day and partition.
    """
    replaced_checkpoints = {_checkpoint(name) for name in removed}
    known = {name for name in added if _checkpoint(name) in replaced_checkpoints}
    unclear_places = {_place(name) for name in removed} - {_place(name) for name in known}
    return known | {name for name in added if _place(name) in unclear_places}


def _merged(removed: set[str], replacements: set[str], rows: Mapping[str, int]) -> set[str]:
    """Return the files of those days and partitions whose replacements have exactly the rows of the removed files."""
    replaced_checkpoints = {_checkpoint(name) for name in removed}
    changed = {_place(name) for name in replacements if _checkpoint(name) not in replaced_checkpoints}
    for measure in (rows.__getitem__, edits_of):
        balance = Counter[str]()
        for name in removed:
            balance[_place(name)] += measure(name)
        for name in replacements:
            balance[_place(name)] -= measure(name)
        changed |= {place for place, difference in balance.items() if difference}
    return {name for name in removed | replacements if _place(name) not in changed}


def _checkpoint(name: str) -> str:
    """Return the day, partition and checkpoint of a file `dt=2026-06-07/p00003-000000000012-ab34.parquet`."""
    return name.rpartition("-")[0]


def _place(name: str) -> str:
    return _checkpoint(name).rpartition("-")[0]


def _schema(table: str) -> Schema:
    return Schema.from_arrow(pa.schema([*TABLES[table], pa.field("dt", pa.date32(), nullable=False)]))


def _day(name: str) -> dict[str, str | None]:
    """Return the partition of a file `dt=2026-06-07/….parquet`."""
    return {"dt": name.removeprefix("dt=").partition("/")[0]}
