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
from contracts.times import format_time
from sinks.committing.archives import table_files
from sinks.committing.lineage import newest_manifests, read_lake
from sinks.committing.manifest import FileRef
from sinks.formats.tables import TABLES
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
    horizons = [horizon for manifest in manifests for horizon in manifest.horizons.values()]
    for table, place in places.items():
        named = {file.name.removeprefix(f"tables/{table}/"): file for file in files if file.table == table}
        kind = "facts_since" if table == "facts" else "events_since"
        if named and table not in logs:
            logs[table] = DeltaTable.create(
                place, _schema(table), partition_by=["dt"], storage_options=_OPTIONS, configuration=_TABLE
            )
        if table in logs:
            since = max((getattr(horizon, kind) for horizon in horizons), default=0)
            yield _update(table, logs[table], named, now, since)


def _update(table: str, log: DeltaTable, files: Mapping[str, FileRef], now: int, since: int) -> LogChange:
    """Make the log of a table name these files. Days before `since` (µs) were deleted because of their age."""
    first = f"dt={format_time(since)[:10]}"  # names begin with the day; streams over the table skip older ones
    schema = _schema(table)
    changed = log.schema() != schema  # by a new version of this software: then the log names all files again
    listed = {} if changed else _listed(log)
    rows = {name: file.rows for name, file in files.items()}
    merged = _merged(listed, rows)  # streams over the table skip these
    added = [
        AddAction(name, file.size, _day(name), now, name not in merged, json.dumps({"numRecords": file.rows}))
        for name, file in sorted(files.items())
        if name not in listed
    ]
    removed = [
        RemoveAction(name, name not in merged and name >= first, now, size=0, partition_values=_day(name))
        for name in sorted(listed.keys() - files.keys())
    ]
    if added or removed:
        mode = "overwrite" if changed else "append"
        log.create_write_transaction([*added, *removed], mode, schema, partition_by=["dt"])
    return LogChange(table, len(added), len(removed))


def _listed(log: DeltaTable) -> dict[str, int]:
    """Return the files that the log names, each with its number of rows."""
    actions = pa.table(log.get_add_actions())
    return dict(zip(actions["path"].to_pylist(), actions["num_records"].to_pylist(), strict=True))


def _merged(old: Mapping[str, int], new: Mapping[str, int]) -> set[str]:
    """Return the files that differ only because small ones were merged, given the rows of each file.

    A merged file has the checkpoint of its newest source in its name: if the log had that source, it had the others
    too. Where merged files have rows that the log never had, streams cannot continue.
    """
    removed, added = old.keys() - new.keys(), new.keys() - old.keys()
    newest = {_checkpoint(name) for name in removed}
    results = {name for name in added if _checkpoint(name) in newest}
    missing = Counter[str]()  # rows, by day and partition
    for name in removed:
        missing[_place(name)] += old[name]
    for name in results:
        missing[_place(name)] -= new[name]
    return {name for name in removed | results if not missing[_place(name)]}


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
