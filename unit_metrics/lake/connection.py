"""Opens a snapshot of the lake in DuckDB, with the views that `views.sql` defines.

Views are created `WITH (defer_binding)`, so DuckDB resolves a view only when a query uses it. Otherwise it would list
the files below each view at once: with 3,000 files and 100 flags that takes 20 s.
"""
# ruff: noqa: S608 - SQL is composed of our own names, and of texts that `quote_identifier` or `literal` escaped

import glob
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

import duckdb
import pyarrow as pa

from contracts.dead_letters import REASONS
from contracts.durations import Instant
from contracts.fates import MARKS, UNJOINED_REASONS
from contracts.flags import ROUTE_DIMENSIONS, Metric
from contracts.times import to_datetime
from sinks.committing.manifest import FileRef
from sinks.formats import version_1
from sinks.formats.flag_tags import flag_tag
from sinks.formats.tables import TABLES, day_of, group_by_large_flag
from sinks.snapshot import LakeSnapshot, longest_window_of
from sinks.sql_text import empty_select, literal, parquet_rows, select_list, string_list
from sinks.storage import Storage, is_bucket, open_storage
from unit_metrics.files.session import open_database
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.lake.absent_values import AbsentValues, unjoined_in_views
from unit_metrics.lake.decided_offsets import DECIDED_TABLES, DecidedOffsets, without_old_events
from unit_metrics.lake.failures import translate_query_error
from unit_metrics.lake.kernel_functions import create_kernel_functions
from unit_metrics.lake.lazy import dataset_by_flag
from unit_metrics.lake.open_events import MARKED_COLUMNS, OpenEvents
from unit_metrics.lake.record_selection import selected_times_sql
from unit_metrics.lake.segment_rows import COLUMNS
from unit_metrics.lake.templates import render
from unit_metrics.lake.view_tables import contract_rows, manifest_tables, range_table
from unit_metrics.lake.warehouse_views import add_tables

OpenEventsOf = Callable[[frozenset[str]], OpenEvents]
"""Returns the open events of at least these flags."""

_TABLE_VIEWS: Final = {table: table for table in TABLES} | {"facts": "source.facts"}

_TIME_COLUMNS: Final = dict.fromkeys(TABLES, "event_time") | {"facts": "window_start", "refused": "record_time"}

_VIEWS: Final = render("lake/views.sql", marks=MARKS)
_ACCOUNT: Final = render(
    "lake/account.sql",
    unjoined=UNJOINED_REASONS,
    refused=[*(reason for reason in REASONS if reason not in UNJOINED_REASONS), "rerouted"],
)


@dataclass(frozen=True)
class LakeSource:
    """What a connection reads. It names no credentials: each machine uses its own."""

    location: str
    snapshot: LakeSnapshot
    checkpoints: Mapping[int, int] | None = None
    """Facts that were published after these checkpoints are left out."""
    new_metrics: Sequence[Metric] = ()
    """The metrics of a flag file that the lake does not have yet. They may name further tables."""
    unreadable_tables: dict[str, str] = field(default_factory=dict, compare=False, kw_only=True)
    """The error of each warehouse table that a query could not read, shared with the connections behind its views."""
    since: Instant = field(default=0, kw_only=True)
    """The views leave out earlier events, and facts whose windows began earlier."""

    @property
    def table_metrics(self) -> list[Metric]:
        """The stored and the new metrics that read a warehouse table."""
        stored = (metric for contract in self.snapshot.contracts for metric in contract.plain_metrics)
        return [metric for metric in (*stored, *self.new_metrics) if metric.table]


def connect_to_snapshot(source: LakeSource) -> duckdb.DuckDBPyConnection:
    """Return a connection with the views of a snapshot; close it after use."""
    connection = connect_to_tables(source)
    with closed_on_error(connection, source.location):
        for view in _TABLE_VIEWS.values():  # report an unreadable table now: users' queries raise DuckDB's errors
            connection.table(view)
        create_views(connection, source, _open_events_reader(connection, source))
        create_kernel_functions(connection, source.snapshot.contracts)
        unjoined = unjoined_in_views(source.snapshot)
        facts = AbsentValues.of(source.snapshot).query("source.facts_with_epoch", "events", unjoined)
        connection.execute(f"CREATE VIEW facts WITH (defer_binding) AS {facts}")
    return connection


def connect_to_tables(source: LakeSource) -> duckdb.DuckDBPyConnection:
    """Return a connection that has only the tables, such as `events` and `source.facts`; close it after use."""
    connection = _open_database(source.location, source.snapshot)
    with closed_on_error(connection, source.location):
        connection.execute("CREATE SCHEMA source")
        for table, query in _table_queries(source).items():
            connection.execute(f"CREATE VIEW {_TABLE_VIEWS[table]} WITH (defer_binding) AS {query}")
    return connection


def create_views(connection: duckdb.DuckDBPyConnection, source: LakeSource, open_events: OpenEventsOf) -> None:
    """Add the views to a connection from `connect_to_tables`, except those of single flags."""
    storage = open_storage(source.location)
    _create_segments(connection, open_events, source)
    _create_longest_window(connection, source.snapshot)
    connection.execute(_VIEWS)
    _fill_tables(connection, storage, source.snapshot)
    if source.snapshot.flag is None and not source.since:  # otherwise the other records would seem lost
        _create_account(connection, storage, source.snapshot)
    add_tables(connection, source.location, source.table_metrics, source.unreadable_tables)


def table_query(location: str, table: str, snapshot: LakeSnapshot) -> str:
    """Return the query that reads the snapshot's rows of a table.

    The own files of each large flag are a branch with a constant flag key, which a query for another flag skips.
    """
    files = [file for file in snapshot.files if file.table == table]
    if snapshot.flag is not None or not files:
        return _files_query(location, table, snapshot, files)

    branches = []
    for tag, group in group_by_large_flag(files).items():
        flags = [flag for flag in snapshot.versions_by_flag if flag_tag(flag) == tag]
        query = _files_query(location, table, snapshot, group)
        if len(flags) == 1:  # tags may collide
            query = f"SELECT * REPLACE ({literal(flags[0])} AS flag_key) FROM ({query})"
        branches.append(query)
    return " UNION ALL ".join(branches)


def _files_query(location: str, table: str, snapshot: LakeSnapshot, files: Sequence[FileRef]) -> str:
    missing = set(snapshot.missing)
    files = sorted(files, key=lambda file: (file.name in missing, file.name))  # each query opens its first file
    if not files:
        return _no_rows_of(table)

    root = glob.escape(location)
    paths = ", ".join(literal(f"{root}/{file.staged or file.name}") for file in files)
    day = r"regexp_extract(filename, '/dt=([\d-]+)/[^/]+$', 1)"  # DuckDB opens no files of other days
    if staged := {f"{location}/{file.staged}": to_datetime(day_of(file)).date() for file in files if file.staged}:
        cases = " ".join(f"WHEN {literal(path)} THEN '{date}'" for path, date in staged.items())
        day = f"CASE filename {cases} ELSE {day} END"

    schema = TABLES[table]
    columns = select_list(schema, version_1.MISSING_COLUMN_DEFAULTS.get(table, {}))
    query = f"SELECT {columns}, ({day})::DATE AS dt FROM {parquet_rows(f'[{paths}]', schema)}"
    if snapshot.end_offsets:
        query = f"SELECT * FROM (FROM ({query}) WHERE {_is_in_snapshot(table, snapshot)})"
    if snapshot.flag is None or "flag_key" not in schema.names:
        return query
    without_flag = " OR flag_key IS NULL" if schema.field("flag_key").nullable else ""
    return f"{query} WHERE flag_key = {literal(snapshot.flag)}{without_flag}"


def query_snapshot_tables[T](
    location: str, snapshot: LakeSnapshot, tables: Iterable[str], read: Callable[[duckdb.DuckDBPyConnection], T]
) -> T:
    """Return the result of `read` on a connection of its own, which has only these tables."""
    with closing(_open_database(location, snapshot)) as connection, closed_on_error(connection, location):
        for table in tables:
            connection.execute(f"CREATE VIEW {table} WITH (defer_binding) AS {table_query(location, table, snapshot)}")
        return read(connection)


@contextmanager
def translated_errors(lake: str | Path) -> Iterator[None]:
    """Translate DuckDB's errors in a block to our own errors."""
    try:
        yield
    except duckdb.Error as error:
        raise translate_query_error(lake, error) from None


@contextmanager
def closed_on_error(connection: duckdb.DuckDBPyConnection, lake: str | Path) -> Iterator[None]:
    """Like `translated_errors`, and also close the connection if the block raises."""
    with translated_errors(lake):
        try:
            yield
        except BaseException:
            connection.close()
            raise


def _open_database(location: str, snapshot: LakeSnapshot) -> duckdb.DuckDBPyConnection:
    connection = open_database()
    connection.execute("SET parquet_metadata_cache = true")  # table files never change
    if is_bucket(location):
        from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra

        files = BucketFiles(location, snapshot.files)
        # Queries of a single flag read nearly all files of its snapshot, so download the small files in advance.
        if snapshot.flag is not None:
            files.fetch_small()
        connection.register_filesystem(files)
    else:
        connection.execute("SET async_threads = 0")  # reading local files ahead in other threads only adds CPU time
    return connection


def _table_queries(source: LakeSource) -> dict[str, str]:
    """Return the query of each table's view."""
    queries = {table: table_query(source.location, table, source.snapshot) for table in TABLES}
    for table in ("events", "unjoined", "unit_events"):
        if is_selected := selected_times_sql(source.snapshot.selection, table):
            queries[table] = f"FROM ({queries[table]}) WHERE {is_selected}"
    if source.since:
        for table, time in _TIME_COLUMNS.items():
            queries[table] = f"FROM ({queries[table]}) WHERE {time} >= make_timestamptz({source.since})"

    # The files store an unreported part of a route as empty text, because their columns cannot be null.
    route = ", ".join(f"nullif({name}, '') AS {name}" for name in ROUTE_DIMENSIONS)
    is_published = _published_by(source.checkpoints)
    queries["facts"] = f"SELECT * REPLACE ({route}) FROM ({queries['facts']}) WHERE {is_published}"
    return queries


def _create_longest_window(connection: duckdb.DuckDBPyConnection, snapshot: LakeSnapshot) -> None:
    """Create the macro that says after how many µs an ID may be used again.

    An event without a flag has the longest window of the flags that read it.
    """
    contracts = [versions[-1] for versions in snapshot.versions_by_flag.values()]
    windows = []
    for contract in contracts:
        events = string_list(sorted({name for metric in contract.plain_metrics for name in metric.events if name}))
        is_reader = f"coalesce(flag = {literal(contract.flag_key)}, list_contains({events}, event))"
        windows.append(f"CASE WHEN {is_reader} THEN {longest_window_of(contract)} END")
    longest = f"coalesce(list_max([{', '.join(windows)}]::BIGINT[]), {NEVER})"
    connection.execute(f"CREATE MACRO source.longest_window(flag, event) AS {longest}")


def _fill_tables(connection: duckdb.DuckDBPyConnection, storage: Storage, snapshot: LakeSnapshot) -> None:
    """Fill the tables that describe manifests and contracts."""
    tables = manifest_tables(storage, snapshot) | {"source.contracts": contract_rows(snapshot)}
    for name, rows in tables.items():
        if rows:
            schema = connection.table(name).to_arrow_table().schema
            _insert(connection, name, pa.Table.from_pylist(rows, schema))

    connection.execute(f"SET VARIABLE unaccounted = {snapshot.unaccounted}::BIGINT")
    connection.execute(f"SET VARIABLE generation = {snapshot.generation}")


def _create_account(connection: duckdb.DuckDBPyConnection, storage: Storage, snapshot: LakeSnapshot) -> None:
    connection.execute(_ACCOUNT)
    if snapshot.manifests:
        for name in ("undelivered", "removed", "lost"):
            _insert(connection, f"source.{name}", range_table(storage, snapshot.manifests, name))


def _insert(connection: duckdb.DuckDBPyConnection, table: str, new_rows: pa.Table) -> None:
    if len(new_rows):
        connection.execute(f"INSERT INTO {table} FROM new_rows")  # DuckDB finds the variable; `insert_into` is slower


def _published_by(checkpoints: Mapping[int, int] | None) -> str:
    """Return the condition for facts that were published by these checkpoints."""
    if checkpoints is None:
        return "true"
    newest = "".join(f" WHEN {partition} THEN {checkpoint}" for partition, checkpoint in checkpoints.items())
    return f"checkpoint <= CASE partition{newest} ELSE -1 END" if newest else "false"


def _is_in_snapshot(table: str, snapshot: LakeSnapshot) -> str:
    """Return the condition for the rows of a table that a snapshot has, if it is read from newer files."""
    if table == "facts":
        return _published_by({manifest.partition: manifest.seq for manifest in snapshot.manifests})
    is_later = (
        f'topic = {literal(log.topic)} AND partition = {log.partition} AND "offset" >= {end}'
        for log, end in snapshot.end_offsets.items()
    )
    return f"generation < {snapshot.generation} OR NOT ({' OR '.join(is_later)})"


def _no_rows_of(table: str) -> str:
    return empty_select([*TABLES[table], pa.field("dt", pa.date32())])


def _create_segments(connection: duckdb.DuckDBPyConnection, open_events: OpenEventsOf, source: LakeSource) -> None:
    """Create the views over the files of open events. A query reads only the files of the flags that it asks for."""
    rows = dataset_by_flag(source.snapshot, COLUMNS, lambda flags, names: open_events(flags).rows.read(names))
    marked = dataset_by_flag(source.snapshot, MARKED_COLUMNS, lambda flags, names: open_events(flags).read(names))
    connection.execute("USE source")
    connection.from_arrow(rows).create_view("segment_rows")
    connection.from_arrow(marked).create_view("marked_segment_rows")
    connection.execute("USE memory.main")

    is_wanted = "true" if source.snapshot.flag is None else f"flag_key = {literal(source.snapshot.flag)}"
    if is_selected := selected_times_sql(source.snapshot.selection, "segments"):
        is_wanted += f" AND {is_selected}"
    if source.since:
        is_wanted += f" AND event_time >= make_timestamptz({source.since})"
    connection.execute(f"""
        CREATE VIEW source.segments WITH (defer_binding) AS FROM source.segment_rows WHERE {is_wanted};
        CREATE VIEW source.open_events WITH (defer_binding) AS
        SELECT * EXCLUDE (is_open) FROM source.marked_segment_rows WHERE is_open AND {is_wanted};
    """)


def _open_events_reader(connection: duckdb.DuckDBPyConnection, source: LakeSource) -> OpenEventsOf:
    """Return a function that also works while the connection runs a query.

    Nearly all queries of a flag need its decided offsets. So they are read now, in half the time of reading them later.
    """
    storage = open_storage(source.location)
    if source.snapshot.flag is not None and source.snapshot.segments:
        decided = DecidedOffsets.query(connection, source.snapshot)
        of_flag = OpenEvents(storage, source.snapshot, lambda: decided, {})
        return lambda _: of_flag

    @lru_cache(maxsize=2)
    def open_events_of(flags: frozenset[str]) -> OpenEvents:
        snapshot = source.snapshot.with_files_of(flags)
        read = partial(DecidedOffsets.query, snapshot=snapshot)
        read_decided = partial(
            query_snapshot_tables, source.location, without_old_events(snapshot), DECIDED_TABLES, read
        )
        return OpenEvents(storage, snapshot, read_decided, {})

    return open_events_of
