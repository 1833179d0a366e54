"""The settings of DuckDB connections."""

from contextlib import suppress

import duckdb


def configure(connection: duckdb.DuckDBPyConnection) -> None:
    """Set the time zone to UTC, and turn off the progress bar, which DuckDB prints to stdout."""
    connection.execute("SET TimeZone = 'UTC'")
    with suppress(duckdb.InvalidInputException):  # Jupyter without ipywidgets has no bar, and refuses the setting
        connection.execute("SET enable_progress_bar = false")


def configure_for_entries(connection: duckdb.DuckDBPyConnection) -> None:
    """Prepare a connection for our own queries of all units, whose joins have their smaller side on the right."""
    connection.execute("""
        SET memory_limit = '900MB';  -- beyond it, DuckDB spills to disk
        SET allocator_background_threads = true;  -- they return what a query has freed, so that Python can use it
        SET streaming_buffer_size = '20MB';  -- so that it keeps working while Python takes the rows
        SET preserve_insertion_order = false;
        SET parquet_metadata_cache = true;  -- table files never change
        -- DuckDB cannot estimate Arrow data, and would build hash tables from the larger side of a join. It would also
        -- share scans of the same files, which then read the columns of all.
        SET disabled_optimizers = 'build_side_probe_side,join_order,common_subplan';

        -- Each query of source.records would work these out again.
        SET VARIABLE has_keyless = EXISTS (FROM events WHERE checksum IS NULL);
        CREATE TEMP TABLE IF NOT EXISTS decided_once AS FROM source.decided;
        CREATE OR REPLACE VIEW source.decided AS FROM decided_once;
    """)
