"""The lake in DuckDB: a connection with the views that `views.sql` and `flag_views.py` define.

A connection reads the files that the manifests named when it was made; connect again for newer data. Workers may write
meanwhile. When a compaction replaces files that a query reads, the query fails and never returns a wrong result: run it
again on a new connection, as `read_with_retries` does.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

import duckdb

from contracts.durations import Duration, Instant
from contracts.flags import Contract
from sinks.committing.lineage import read_lake_id
from sinks.snapshot import (
    LakeSnapshot,
    TableSelection,
    list_snapshot,
    longest_window_of,
    missing_error,
    select_tables,
    snapshot_of_unit,
    take_snapshot,
)
from sinks.storage import Storage, location_of, open_storage
from sinks.time_selection import TimeSelection
from unit_metrics.cache.store import open_store
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import open_experiment
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.lake.connection import closed_on_error, connect_to_snapshot, query_snapshot_tables
from unit_metrics.lake.flag_views import fact_views
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import LakePart, SnapshotReader
from unit_metrics.views.comparison import create_comparison_views
from unit_metrics.views.surplus_copies import create_surplus_copies
from unit_metrics.views.units import create_unit_views

AddViews = Callable[[duckdb.DuckDBPyConnection, LakePart], None]
"""Creates views that need code of a higher package, on the connection's snapshot."""


def connect(  # noqa: PLR0913 - options that narrow what is read
    lake: str | Path,
    checkpoints: Mapping[int, int] | None = None,
    *,
    flag: str | None = None,
    flag_views: bool = True,
    longest_window: Duration = 0,
    since: Instant = 0,
    records_since: Instant = 0,
    add_views: AddViews | None = None,
    progress: Progress = no_progress,
) -> duckdb.DuckDBPyConnection:
    """Return an in-memory DuckDB connection with the views of the lake, a directory or a URL; close it after use.

    `checkpoints` maps partitions to checkpoint numbers. Facts that were published later are left out.

    With `flag`, the views have only that flag's rows, and only its files are read. `unit_events` and `refused` also
    have the records without a flag, from a day before the flag's first metric window to at least a day after its last.
    Pass `longest_window` for a longer window than the lake's contracts have, and `since` to leave out the flag's
    earlier days. There is no view `account` then; use `count_unaccounted`.

    With `records_since`, the views leave out earlier events and facts, and there is no `account` either. `units_…` and
    `comparison_…` stay complete, since a unit's values depend on its first exposure.

    Without `flag_views`, there are no `metrics_…`, `units_…` and `comparison_…` views. Slow views report to `progress`.

    The connection never writes to the lake. Raises `UnknownFlag` if the lake does not know the flag, `LakeError` if
    there is no lake at the path, `DamagedFile` if a file has changed, and `StorageUnavailable` if the lake cannot be
    read.
    """
    location, storage = _open_lake(lake)

    def attempt() -> duckdb.DuckDBPyConnection:
        whole = LakePart(location, _take_snapshot(storage, flag, longest_window, since), checkpoints)
        selection = TimeSelection([(records_since, NEVER)]) if records_since else None
        recent = replace(whole, snapshot=whole.snapshot.during(selection), since=records_since)
        connection = connect_to_snapshot(recent)
        with closed_on_error(connection, location):
            create_surplus_copies(connection, recent, progress)
            if flag_views:
                for statement in fact_views(whole.snapshot.versions_by_flag):
                    connection.execute(statement)
                create_unit_views(connection, whole, progress)
                create_comparison_views(connection, whole, progress)
            if add_views:
                add_views(connection, recent)
        return connection

    return retry_on_compaction(attempt)


def count_unaccounted(connection: duckdb.DuckDBPyConnection) -> int:
    """Return how many records of all flags have no fate. Unlike the view `account`, this reads only manifests."""
    return int(connection.sql("SELECT getvariable('unaccounted')").fetchall()[0][0])


@contextmanager
def read_with_retries[T](
    lake: str | Path,
    read: Callable[[duckdb.DuckDBPyConnection], T],
    *,
    flag: str | None = None,
    flag_views: bool = True,
    add_views: AddViews | None = None,
) -> Iterator[T]:
    """Yield the result of `read` on a connection to the lake, which is closed after the block.

    Reads again if a compaction replaces files meanwhile. Raises the errors of `connect` and `translate_query_error`.
    """

    def attempt() -> tuple[duckdb.DuckDBPyConnection, T]:
        connection = connect(lake, flag=flag, flag_views=flag_views, add_views=add_views)
        with closed_on_error(connection, lake):
            return connection, read(connection)

    connection, result = retry_on_compaction(attempt)
    with closing(connection):
        yield result


def read_experiment[T](  # noqa: PLR0913 - options
    lake: str | Path,
    flag: str,
    read: Callable[[SnapshotReader, FlagExperiment], T],
    *,
    experiment: str | None = None,
    checkpoints: Mapping[int, int] | None = None,
    newer: Contract | None = None,
    open_engine: OpenEngine = LocalEngine,
    progress: Progress = no_progress,
    is_repeated: bool = False,
) -> T:
    """Return the result of `read` on the named or the newest experiment of a flag. Retries after a compaction.

    `newer` is a flag file that no worker has read yet. A read that `is_repeated` uses the store of this process, if it
    has one. Raises UnknownExperiment, and the errors of `read_with_retries`.
    """
    location, storage = _open_lake(lake)
    new_metrics = newer.plain_metrics if newer else []

    def attempt() -> T:
        with open_store(location, flag) if is_repeated else nullcontext() as store:
            snapshot = list_snapshot(storage, flag, longest_window_of(newer) if newer else 0)
            whole = LakePart(location, snapshot, checkpoints, new_metrics, store=store)
            with open_experiment(whole, experiment, newer, open_engine, progress) as opened:
                return read(*opened)

    return retry_on_compaction(attempt)


def query_tables[T](lake: str | Path, read: Callable[[duckdb.DuckDBPyConnection], T], selection: TableSelection) -> T:
    """Return the result of `read` on a connection that has only the selected tables. Retries after a compaction."""
    location, storage = _open_lake(lake)

    return retry_on_compaction(
        lambda: query_snapshot_tables(location, select_tables(storage, selection), selection.tables, read)
    )


def query_unit[T](
    lake: str | Path, read: Callable[[duckdb.DuckDBPyConnection], T], unit: str, add_views: AddViews
) -> T:
    """Return the result of `read` on a connection that has all records of a unit, but few other records.

    Retries after a compaction.
    """
    location, storage = _open_lake(lake)

    def attempt() -> T:
        part = LakePart(location, snapshot_of_unit(storage, unit))
        connection = connect_to_snapshot(part)
        with closing(connection), closed_on_error(connection, location):
            add_views(connection, part)
            return read(connection)

    return retry_on_compaction(attempt)


def _open_lake(lake: str | Path) -> tuple[str, Storage]:
    """Return a lake's location and storage. Raises LakeError if there is no lake."""
    location = location_of(lake)
    storage = open_storage(location)
    read_lake_id(storage)
    return location, storage


def _take_snapshot(storage: Storage, flag: str | None, longest_window: Duration, since: Instant = 0) -> LakeSnapshot:
    snapshot = take_snapshot(storage, flag, longest_window, since)
    if flag is not None and snapshot.missing:  # without a flag, only queries that need a missing file fail
        raise missing_error(storage, snapshot.missing)
    return snapshot
