"""The command `evidence query`: runs a statement on the lake's views, and retries if compaction replaces files."""

import re
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import chain, islice
from shutil import get_terminal_size
from typing import Annotated, Final

import duckdb
import typer

from cli.console import JsonOption, print_result, warn
from cli.progress import delayed_progress
from cli.query.formats import OutputFormat, format_result
from contracts.durations import Instant
from contracts.errors import EvidenceError, FilesReplaced, SettingsError
from contracts.flags import load_contract
from contracts.times import format_time, parse_time_or_age, to_datetime
from operations.live_facts import create_live_facts
from runtime.clock import Clock
from runtime.settings import Settings, load
from sinks.allocator import retain_freed_memory
from unit_metrics.lake.failures import translate_query_error
from unit_metrics.lake.read_only import check_read_only, lock_settings
from unit_metrics.lake.retries import CompactionRetries
from unit_metrics.lake.warehouse_views import table_errors
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.views import connect

_HINT: Final = "faster: the exported tables, such as unit_metrics"

_MISSING_TABLE: Final = re.compile(r"Table with name (\w+) does not exist")

_SINCE_NOTE: Final = (
    "evidence: leaves out events and facts from before {:%Y-%m-%dT%H:%M:%SZ}, and the view account.\n"
    "  Later retries or corrections of these events may count. units_… and comparison_… stay complete."
)


def query(
    sql: Annotated[str, typer.Argument(help='One statement, such as "SELECT * FROM facts LIMIT 5".')],
    as_json: JsonOption = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV instead of text.")] = False,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="Read only events and facts since 2026-06-07T10:15:30Z, or an age such as 1d."
        ),
    ] = None,
) -> None:
    """Query the lake and its exported tables with SQL (DuckDB). A terminal gets 1,000 rows, and a file or pipe all."""
    if as_json and as_csv:
        raise SettingsError("--json and --csv exclude each other; leave one out")
    width = get_terminal_size().columns if sys.stdout.isatty() else None
    form: OutputFormat = "json" if as_json else "csv" if as_csv else "text"
    since_time = parse_time_or_age(since, Clock().now()) or 0
    if since_time:
        typer.echo(_SINCE_NOTE.format(to_datetime(since_time)), err=True)

    retain_freed_memory()
    with delayed_progress(hint=_HINT) as progress:  # the line is erased before the first row is printed
        pieces = run_query(load(), sql, form, width, progress, since=since_time)
        first = [*islice(pieces, 1)]
    for piece in chain(first, pieces):
        print_result(piece)


def run_query(  # noqa: PLR0913 - options
    settings: Settings,
    sql: str,
    form: OutputFormat = "text",
    width: int | None = None,
    progress: Progress = no_progress,
    *,
    since: Instant = 0,
) -> Iterator[str]:
    """Run the SQL statement and yield its formatted result in chunks. The caller adds a newline to each chunk.

    `width` is the terminal's width, or None for a file or a pipe. Raises EvidenceError for a statement that
    would write into the lake, and for errors of DuckDB.
    """
    retries = CompactionRetries()
    while True:
        printed = False
        try:
            connection = connect(settings.lake, records_since=since, add_views=create_live_facts, progress=progress)
            progress("Running the query", None)
            with closing(connection), _translated_errors(connection, settings.lake):
                lock_settings(connection)
                check_read_only(connection, sql, settings.lake)
                for piece in format_result(_bind(connection, settings.lake, sql, since), form, width):
                    printed = True
                    yield piece
                if not printed and form == "text":
                    yield "0 rows" if since else _explain_no_rows(connection, settings)
                for problem in table_errors(connection):
                    warn(f"{problem}; metrics that read it are NULL")
        except FilesReplaced as error:
            if printed:
                raise
            retries.wait_after(error)
        else:
            return


@contextmanager
def _translated_errors(connection: duckdb.DuckDBPyConnection, lake: str) -> Iterator[None]:
    """Raise DuckDB's errors as our own. The error for an unknown name lists the views and tables."""
    try:
        yield
    except duckdb.CatalogException as error:
        from export.views import TABLE_NAMES  # noqa: PLC0415 - loads the readout

        names = ", ".join(sorted(TABLE_NAMES.union(name for (name,) in connection.sql("SHOW TABLES").fetchall())))
        raise EvidenceError(f"{translate_query_error(lake, error)}; there are: {names}") from None
    except duckdb.Error as error:
        raise translate_query_error(lake, error) from None


def _bind(connection: duckdb.DuckDBPyConnection, lake: str, sql: str, since: Instant) -> duckdb.DuckDBPyRelation:
    """Return the statement's result. A name that no view of the lake has may be that of an exported table."""
    exported: list[str] = []
    origins: list[str] = []
    while True:
        try:
            result = connection.sql(sql)
        except duckdb.CatalogException as error:
            from export.views import TABLE_NAMES, create_table_views  # noqa: PLC0415 - loads the readout

            missing = _MISSING_TABLE.search(str(error))
            name = missing[1].lower() if missing else ""
            if name not in TABLE_NAMES or (name,) in connection.sql("SHOW TABLES").fetchall():
                raise
            if since:
                raise SettingsError(f"--since is for the lake's views; filter {name} with WHERE instead") from None
            exported.append(name)
            origins = create_table_views(connection, lake, exported, Clock().now())
        else:
            for origin in origins:
                warn(origin)
            return result


def _explain_no_rows(connection: duckdb.DuckDBPyConnection, settings: Settings) -> str:
    """Return the message for an empty result. If the lake has no facts, it says when the first fact is expected."""
    if connection.sql("FROM source.facts LIMIT 1").fetchall():
        return "0 rows"
    first_exposures = connection.sql(
        "SELECT text, epoch_us(min(event_time)) FROM exposures_open JOIN source.contracts USING (contract_version) "
        "GROUP BY text"
    ).fetchall()
    if not first_exposures:
        return "0 rows; there are no facts yet, nor exposures: see evidence status"
    first_window_end = min(exposed + load_contract(text, "").window_us for text, exposed in first_exposures)
    closes = first_window_end + settings.allowed_lateness + settings.out_of_orderness
    return f"0 rows; no fact is final before about {format_time(closes)[:16]}Z, but live_facts has the open windows"
