"""The lake in DuckDB: a connection with the views that `views.sql` and `flag_views.py` define.

Views over table files read the files that exist when a query runs. Open events, the account and the numbers of
epochs show the lake as it was at connecting; connect again for newer ones. Workers may write meanwhile. When a
compaction replaces files that a query reads, the query fails and never returns a wrong result: run it again, on a new
connection, as `reading` does.
"""
# ruff: noqa: S608 - SQL is composed of our own names, and of texts that `quoted` or `literal` escaped

import glob
import os
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from string import Template
from typing import Final, TypeVar

import duckdb
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
from pyarrow.fs import FSSpecHandler, LocalFileSystem, PyFileSystem, SubTreeFileSystem

from contracts.changes import epochs, undecided
from contracts.columns import EVENT, utf8
from contracts.dead_letters import REASONS
from contracts.errors import DamagedFile, EvidenceError, FilesReplaced, StorageUnavailable
from contracts.fates import MARKS, UNJOINED_REASONS
from contracts.flags import Metric
from sinks.committing.commit import MARKER
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import Lineage, newest_manifests, read_lake
from sinks.committing.manifest import Manifest
from sinks.formats import version_1
from sinks.formats.tables import TABLES
from sinks.query.flag_views import flag_views
from sinks.query.sql_text import literal, no_rows, parquet_rows, selected
from sinks.query.unit_views import names_alone, open_units_query
from sinks.query.view_tables import contract_tables, manifest_tables, range_table
from sinks.storage import WAY_OUT, Storage, is_bucket, location_of, open_storage
from sinks.warehouse.views import add_tables

TRIES: Final = 6
"""How often to read while compactions replace files."""

PAUSE_S: Final = 0.5
"""Between two tries; files of a day are replaced within a second."""

_T = TypeVar("_T")


def _counts(condition: str, names: Iterable[str]) -> str:
    """Return a column for each name, with the number of rows that meet the condition; `{}` in it is the name."""
    return ",\n    ".join(f"count(*) FILTER ({condition.format(literal(name))}) AS {name}" for name in names)


_VIEWS: Final = Template((Path(__file__).parent / "query" / "views.sql").read_text(encoding="utf-8")).substitute(
    unjoined=_counts("fate = 'unjoined' AND reason = {}", UNJOINED_REASONS),
    refused=_counts(
        "fate = 'refused' AND reason = {}", [*(each for each in REASONS if each not in UNJOINED_REASONS), "rerouted"]
    ),
    marked=_counts("list_contains(flags, {})", MARKS),
    open_units=open_units_query(),
)


def connect(lake: str | Path, checkpoints: Mapping[int, int] | None = None) -> duckdb.DuckDBPyConnection:
    """Return an in-memory DuckDB connection with the views of the lake, a directory or a URL; close it after use.

    `checkpoints` leaves out all facts that were published after these, given by partition.

    Nothing in it writes to the lake. `LakeError` if there is no lake at the path, `DamagedFile` if a file is not what
    was written, `StorageUnavailable` if the lake cannot be read.
    """
    place = location_of(lake)
    storage = open_storage(place)
    read_lake(storage)
    return again(lambda: _connected(place, storage, checkpoints))  # creating a view opens a file


@contextmanager
def reading(
    lake: str | Path,
    read: Callable[[duckdb.DuckDBPyConnection], _T],
    checkpoints: Mapping[int, int] | None = None,
) -> Iterator[_T]:
    """Yield the result of `read` on a connection to the lake, which is closed after the block.

    Reads again if a compaction replaces files meanwhile. Raises the errors of `connect` and `explained`.
    """

    def once() -> tuple[duckdb.DuckDBPyConnection, _T]:
        connection = connect(lake, checkpoints)
        with _closed_on_error(connection, lake):
            return connection, read(connection)

    connection, found = again(once)
    with closing(connection):
        yield found


def again(read: Callable[[], _T]) -> _T:
    """Return what `read` returns, which is called again if it raises `FilesReplaced`."""
    for _ in range(TRIES - 1):
        try:
            return read()
        except FilesReplaced:
            time.sleep(PAUSE_S)
    return read()


def explained(lake: str | Path, error: duckdb.Error) -> EvidenceError:
    """Return the error as one line: `FilesReplaced`, `DamagedFile`, or DuckDB's own message."""
    place, text = location_of(lake), " ".join(str(error).replace("^", "").split())
    if text.startswith("Traceback"):  # reading a bucket failed
        kind, _, text = str(error).partition("\nLINE ")[0].strip().splitlines()[-1].partition(": ")
        if kind.endswith(StorageUnavailable.__name__):
            return StorageUnavailable(text)
    if "No such file" in text or MARKER in text:
        return FilesReplaced(f"{text}; table files were merged while the query ran, run it again")
    if isinstance(error, duckdb.InvalidInputException) and f"{place}/" in text:
        return DamagedFile(f"{text.partition(' LINE 1:')[0]}; {WAY_OUT}")
    if "TProtocolException" in text:  # DuckDB does not say in which file
        return DamagedFile(f"{_damaged(place) or 'a table file'} is damaged; {WAY_OUT}")
    return EvidenceError(text)


def _connected(place: str, storage: Storage, checkpoints: Mapping[int, int] | None) -> duckdb.DuckDBPyConnection:
    scratch = Path(tempfile.gettempdir()) / f"evidence-duckdb-{os.getpid()}"
    connection = duckdb.connect(config={"temp_directory": str(scratch), "autoinstall_known_extensions": False})
    with _closed_on_error(connection, place):
        if is_bucket(place):
            from sinks.storage.bucket_files import BucketFiles  # noqa: PLC0415 - an extra

            connection.register_filesystem(BucketFiles(place))
        _create_views(connection, place, storage, checkpoints)
    return connection


@contextmanager
def _closed_on_error(connection: duckdb.DuckDBPyConnection, lake: str | Path) -> Iterator[None]:
    """Close the connection if the block raises; turn errors of DuckDB into those of `explained`."""
    try:
        yield
    except duckdb.Error as error:
        connection.close()
        raise explained(lake, error) from None
    except BaseException:
        connection.close()
        raise


def _create_views(
    connection: duckdb.DuckDBPyConnection, place: str, storage: Storage, checkpoints: Mapping[int, int] | None
) -> None:
    manifests = newest_manifests(storage)
    existing = frozenset(storage.list("tables", "segments"))
    contracts = stored_contracts(storage, manifests)
    connection.execute("SET TimeZone = 'UTC'")
    connection.execute("CREATE SCHEMA source")
    _create_segments(connection, place, storage, manifests, existing)
    over_files = {"source.facts" if table == "facts" else table: _table(place, table, existing) for table in TABLES}
    columns, every_fact = over_files["source.facts"]
    facts = f"SELECT * FROM ({every_fact}) WHERE {_published_by(checkpoints)}"
    over_files["source.facts"] = columns, facts
    # DuckDB lists the files below a view each time it creates another view over it: with 3,000 files and 100 flags that
    # takes 20 s. So these views read no files until all others exist.
    for view, (columns, _) in over_files.items():
        connection.execute(f"CREATE VIEW {view} AS {no_rows(columns)}")
    offsets = [first for each in manifests for file in each.segments for first, _ in file.offsets.values()]
    # No event below it is open, so that a look for decided ones need not read older files.
    connection.execute(f"SET VARIABLE first_live_offset = {min(offsets, default=0)}::BIGINT")
    connection.execute(_VIEWS)
    numbers = epochs(contracts, _first_used(connection, facts, undecided(contracts)))
    tables = manifest_tables(storage, manifests, existing) | contract_tables(contracts, numbers)
    for name, rows in tables.items():
        schema = connection.table(name).to_arrow_table().schema
        connection.from_arrow(pa.Table.from_pylist(rows, schema)).insert_into(name)
    if manifests:
        connection.from_arrow(range_table(storage, manifests, "undelivered")).insert_into("source.undelivered")
        connection.from_arrow(range_table(storage, manifests, "removed")).insert_into("source.removed")
    metrics = [each for contract in contracts for each in contract.all_metrics if isinstance(each, Metric)]
    add_tables(connection, place, (each for each in metrics if each.table))
    by_unit: set[tuple[str, str]] | None = {name for manifest in manifests for name in manifest.deleted_names}
    if checkpoints is None and any(name.startswith("tables/unit_events/") for name in existing):
        # Which events these are is worth a look only if some facts have lost theirs.
        has_lost = any(horizon.events_since for manifest in manifests for horizon in manifest.horizons.values())
        _, unit_events = over_files["unit_events"]
        by_unit = {*connection.sql(names_alone(f"({unit_events})")).fetchall()} if has_lost else None
    for statement in flag_views(contracts, by_unit):
        connection.execute(statement)
    for view, (_, query) in over_files.items():
        connection.execute(f"CREATE OR REPLACE VIEW {view} AS {query}")


def _published_by(checkpoints: Mapping[int, int] | None) -> str:
    """Return the condition for facts that were published by these checkpoints."""
    if checkpoints is None:
        return "true"
    newest = "".join(f" WHEN {partition} THEN {checkpoint}" for partition, checkpoint in checkpoints.items())
    return f"checkpoint <= CASE partition{newest} ELSE -1 END" if newest else "false"


def _table(place: str, table: str, existing: Collection[str]) -> tuple[list[pa.Field], str]:
    """Return the columns of a table, and the query that reads all its files."""
    schema = TABLES[table]
    columns = [*schema, pa.field("dt", pa.date32())]
    if not any(name.startswith(f"tables/{table}/") for name in existing):
        return columns, no_rows(columns)
    files = literal(f"{glob.escape(place)}/tables/{table}/dt=*/*.parquet")
    rows = selected(schema, version_1.MISSING.get(table, {}))
    day = r"regexp_extract(filename, '/dt=([\d-]+)/[^/]+$', 1)::DATE"  # DuckDB opens no files of other days
    return columns, f"SELECT {rows}, {day} AS dt FROM {parquet_rows(files, schema)}"


def _create_segments(
    connection: duckdb.DuckDBPyConnection,
    place: str,
    storage: Storage,
    manifests: Sequence[Manifest],
    existing: Collection[str],
) -> None:
    """Create the view `source.segments` over the files of open events, which are read when it is queried."""
    segments = [(manifest, file) for manifest in manifests for file in manifest.segments]
    for manifest, file in segments:
        if file.name not in existing:  # retired segments stay for ten minutes, unless a unit is forgotten
            if Lineage(storage, manifest.partition).seqs()[-1] > manifest.seq:
                raise FilesReplaced(f"{file.name} was replaced; run it again")
            raise DamagedFile(f"{file.name} is missing, manifest {manifest.seq} names it; {WAY_OUT}")
    if is_bucket(place):
        from sinks.storage.bucket_files import FetchedFiles  # noqa: PLC0415 - an extra

        files = PyFileSystem(FSSpecHandler(FetchedFiles(storage, (file for _, file in segments))))
    else:
        files = SubTreeFileSystem(place, LocalFileSystem())
    arrow, parquet = ds.IpcFileFormat(), ds.ParquetFileFormat()
    fragments = [
        (parquet if version_1.wrote(file.name) else arrow).make_fragment(
            file.name, files, ds.field("partition") == manifest.partition
        )
        for manifest, file in segments
    ]
    # As texts, since DuckDB would read the dictionary of the first file for all others.
    schema = pa.schema([pa.field("partition", pa.int32()), *map(_listed, utf8(EVENT))])
    connection.execute("USE source")
    connection.from_arrow(ds.FileSystemDataset(fragments, schema, arrow, files)).create_view("segments")
    connection.execute("USE memory.main")


def _listed(field: pa.Field) -> pa.Field:
    """Return a map as a list of entries: DuckDB looks for repeated keys in each map, which takes 0.6 µs an entry."""
    kind = field.type
    return field.with_type(pa.list_(pa.struct([kind.key_field, kind.item_field]))) if pa.types.is_map(kind) else field


def _first_used(connection: duckdb.DuckDBPyConnection, facts: str, versions: Sequence[str]) -> dict[str, int]:
    """Return when the first window of each of these versions began, in µs; versions without facts are left out."""
    if not versions:
        return {}  # each flag has one epoch: no need to read files
    used = connection.execute(
        f"SELECT contract_version, epoch_us(min(window_start)) FROM ({facts}) "
        "WHERE contract_version IN ? GROUP BY contract_version",
        [list(versions)],
    )
    return dict(used.fetchall())


def _damaged(place: str) -> Path | None:
    """Return the first damaged file of a local lake."""
    for file in sorted(Path(place).rglob("*.parquet")):
        try:
            pq.read_metadata(file)
        except (OSError, pa.ArrowInvalid):
            return file
    return None
