"""Temporary tables on disk, queried with DuckDB, so that a partition of any size is audited in little memory."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from sinks.formats import version_1
from sinks.query_streams import stream_batches
from sinks.sql_text import empty_select, literal, parquet_rows, select_list
from sinks.storage.temporary import process_directory
from unit_metrics.files.session import limit_memory

_MEMORY_LIMIT_MB: Final = 500  # DuckDB sorts and joins larger tables on disk
_BATCH_ROWS: Final = 2_048
_FILE_BYTES: Final = 16 * 2**20


class ScratchTables:
    """Tables in a temporary directory: first all rows are added, then they are queried. Close it to delete them."""

    def __init__(self, schemas: Mapping[str, pa.Schema]) -> None:
        """Create an empty table for each schema, in the process's temporary directory."""
        self._temporary = TemporaryDirectory(prefix="evidence-verify-", dir=process_directory())
        self._directory = Path(self._temporary.name)
        self._file_count = 0
        self._queries: dict[str, str] = {}
        self._database = duckdb.connect(config={"temp_directory": self._temporary.name})
        limit_memory(self._database, _MEMORY_LIMIT_MB)
        self._schemas = schemas
        self._pending: dict[str, list[pa.Table]] = {}
        self._pending_bytes = Counter[str]()

    def close(self) -> None:
        self._database.close()
        self._temporary.cleanup()

    def add(self, table: str, rows: Sequence[tuple[object, ...]]) -> None:
        """Add rows to a table, as tuples in the order of its columns."""
        if rows:
            self.add_table(table, pa.table([*zip(*rows, strict=True)], schema=self._schemas[table]))

    def add_table(self, table: str, rows: pa.Table) -> None:
        """Add rows that have at least the columns of the table."""
        if not len(rows):
            return
        schema = self._schemas[table]
        pending = self._pending.setdefault(table, [])
        pending.append(rows.select(schema.names).cast(schema))
        self._pending_bytes[table] += pending[-1].nbytes
        if self._pending_bytes[table] >= _FILE_BYTES:
            self._flush(table)

    def add_file(self, table: str, name: str, data: bytes) -> None:
        """Add the rows of a Parquet file of the lake to its table."""
        self._new_file(table, f"-{name}").write_bytes(data)

    def define(self, sql: str = "") -> None:
        """Finish the tables, and define views on them in SQL; no rows can be added afterwards."""
        for table in [*self._pending]:
            self._flush(table)

        # Defining a macro opens all files that it reads, so the SQL runs while the tables are still empty.
        for table, schema in self._schemas.items():
            self._define_table(table, empty_select(schema))
        self._database.execute(sql)

        # A table without rows gets no files, so that DuckDB removes its joins from the query plans.
        for table, schema in self._schemas.items():
            if (self._directory / table).exists():
                files = literal(str(self._directory / table / "*.parquet"))
                columns = select_list(schema, version_1.MISSING_COLUMN_DEFAULTS.get(table, {}))
                self._define_table(table, f"SELECT {columns} FROM {parquet_rows(files, schema)}")  # noqa: S608 - our own names

    def restrict(self, table: str, condition: str) -> None:
        """Hide the rows of a finished table that do not meet a condition in SQL."""
        self._define_table(table, f"FROM ({self._queries[table]}) WHERE {condition}")

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Return all rows of a query, which must fit into memory."""
        return self._database.execute(sql).fetchall()  # type: ignore[no-any-return]

    def stream_sorted(self, sql: str) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a query with ORDER BY in batches. Several such results can be read at the same time.

        The rows go through a file, because DuckDB holds up to its memory limit for each unfinished result.
        """
        result = stream_batches(self._database.sql(sql), _BATCH_ROWS)
        file = self._directory / f"{self._file_count}.ordered"
        self._file_count += 1
        # Unlike Parquet, this format has no footer that grows with each batch.
        with pa.ipc.new_stream(
            file, result.schema, options=pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        ) as writer:
            for batch in result:
                writer.write_batch(batch)
        with pa.OSFile(str(file)) as source:
            yield from pa.ipc.open_stream(source, options=pa.ipc.IpcReadOptions(use_threads=False))

    def _flush(self, table: str) -> None:
        rows = pa.concat_tables(self._pending.pop(table))
        del self._pending_bytes[table]
        pq.write_table(rows, self._new_file(table), compression="lz4", write_statistics=False)

    def _define_table(self, table: str, query: str) -> None:
        self._database.execute(f"CREATE OR REPLACE VIEW {table} WITH (defer_binding) AS {query}")
        self._queries[table] = query

    def _new_file(self, table: str, suffix: str = ".parquet") -> Path:
        """Return the path for a table's next file: a running number, followed by `suffix`."""
        (self._directory / table).mkdir(exist_ok=True)
        self._file_count += 1
        return self._directory / table / f"{self._file_count}{suffix}"
