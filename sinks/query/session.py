"""The settings of every DuckDB connection whose results people read."""

from contextlib import suppress

import duckdb


def configure(connection: duckdb.DuckDBPyConnection) -> None:
    """Set the time zone to UTC, and turn off the progress bar, which DuckDB prints to stdout."""
    connection.execute("SET TimeZone = 'UTC'")
    with suppress(duckdb.InvalidInputException):  # Jupyter without ipywidgets has no bar, and refuses the setting
        connection.execute("SET enable_progress_bar = false")
