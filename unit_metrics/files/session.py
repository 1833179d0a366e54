"""The settings of DuckDB connections."""

from contextlib import suppress
from typing import Final
from uuid import uuid4

import duckdb

from sinks.storage.temporary import process_directory

_MEGABYTES_PER_THREAD: Final = 200


def open_database() -> duckdb.DuckDBPyConnection:
    """Return an empty database in memory, which spills to the temporary directory of this process."""
    spill = process_directory() / f"duckdb-{uuid4().hex}"
    connection = duckdb.connect(config={"temp_directory": str(spill), "autoinstall_known_extensions": False})
    configure(connection)
    return connection


def limit_memory(connection: duckdb.DuckDBPyConnection, megabytes: int) -> None:
    """Set a memory limit, beyond which DuckDB spills to disk.

    This also limits the threads, because their buffers cannot spill.
    """
    [(threads,)] = connection.sql("SELECT current_setting('threads')").fetchall()
    fitting = max(megabytes // _MEGABYTES_PER_THREAD, 1)
    connection.execute(f"SET memory_limit = '{megabytes}MB'; SET threads = {min(threads, fitting)}")


def configure(connection: duckdb.DuckDBPyConnection) -> None:
    """Set the time zone to UTC, and turn off the progress bar, which DuckDB prints to stdout."""
    connection.execute("SET TimeZone = 'UTC'")
    with suppress(duckdb.InvalidInputException):  # Jupyter without ipywidgets has no bar, and refuses the setting
        connection.execute("SET enable_progress_bar = false")


def configure_for_entries(connection: duckdb.DuckDBPyConnection, connections: int) -> None:
    """Prepare a connection for our own queries of all units, whose joins have their smaller side on the right.

    The connection gets its share of the cores, given how many `connections` work at the same time.
    """
    [(threads,)] = connection.sql("SELECT current_setting('threads')").fetchall()
    connection.execute(f"SET threads = {max(threads // connections, 1)}")
    limit_memory(connection, 900)
    connection.execute("""
        SET allocator_background_threads = true;  -- releases freed memory, so that Python can use it
        SET streaming_buffer_size = '20MB';  -- so that DuckDB keeps working while Python takes the rows
        SET preserve_insertion_order = false;
        -- DuckDB cannot estimate Arrow data, and would build hash tables from the larger side of a join. It would also
        -- share scans of the same files, and each shared scan would read the columns of all its users.
        SET disabled_optimizers = 'build_side_probe_side,join_order,common_subplan';
    """)
