"""`evidence export`: publishes tables for other tools."""

import json
import os
import shutil
import threading
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from cli.console import ExitCode, JsonOption, parse_duration_option, print_result, stop_on_signals, warn
from cli.progress import delayed_progress
from contracts.durations import Duration
from contracts.errors import SettingsError
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from runtime import logs
from runtime.clock import Clock
from runtime.settings import Settings, load
from sinks.exports import TableFormat
from sinks.extras import install_hint
from sinks.storage.temporary import process_directory
from unit_metrics.tasks.choice import engine_for

if TYPE_CHECKING:
    from export.export import ExportedTables, TableExport

export = typer.Typer(
    help="Export tables for analysts, as Parquet or Delta.", no_args_is_help=True, add_completion=False
)


@export.command("tables")
def tables(
    to: Annotated[str, typer.Option(metavar="DIR_OR_BUCKET", help="An empty folder, such as s3://evidence/analytics.")],
    every: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Update the tables this often, such as 5m, until stopped.")
    ] = None,
    table_format: Annotated[
        TableFormat, typer.Option("--format", metavar="FORMAT", help="parquet for a directory, or delta for a bucket.")
    ] = "parquet",
    flags: Annotated[
        list[str] | None, typer.Option("--flag", metavar="KEY", help="Export only this flag; can be repeated.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Write the analysts' tables, such as model_calls, requests, units, results and results_over_time.

    Exits 4 if a flag has failed, or if it names a file that needs your attention.
    """
    from export.export import TableExport  # noqa: PLC0415 - loads DuckDB

    interval = None if every is None else parse_duration_option("--every", every)
    if interval and as_json:
        raise SettingsError(
            "--json prints the result of one export; leave out --every, or set EVIDENCE_LOG_FORMAT=json"
        )
    settings = load()
    engine_for(settings.dask_scheduler)  # raises if support for Dask is missing
    table_export = TableExport(settings, to, table_format, Clock(), flags or ())
    if interval:
        _keep_exporting(settings, table_export, interval)
        return

    with delayed_progress() as progress:
        exported = table_export.run(progress)
    print_result(msgspec.json.encode(exported).decode() if as_json else _describe_tables(exported))
    for problem in exported.problems:
        warn(problem)
    if exported.problems:
        raise typer.Exit(ExitCode.PARTLY)


def _keep_exporting(settings: Settings, table_export: TableExport, interval: Duration) -> None:
    from export.metrics import monitor_of  # noqa: PLC0415
    from export.process import PORT, ExportProcess  # noqa: PLC0415

    logs.configure(settings)
    stop = threading.Event()
    stop_on_signals(stop)
    process = ExportProcess(settings, table_export, interval)
    with monitor_of(process).serving(settings, PORT):
        process.run(stop)
    if not process.await_lanes(timeout_s=2):
        # The next export continues the round. Python cannot shut down while DuckDB works in another thread.
        shutil.rmtree(process_directory(), ignore_errors=True)
        os._exit(ExitCode.FINE)


def _describe_tables(exported: ExportedTables) -> str:
    width = max(len(f"{count:,}") for count in exported.rows.values())
    lines = [f"{count:>{width},} rows  {safe_text(exported.directory)}/{name}" for name, count in exported.rows.items()]
    if exported.complete_through:
        lines.append(f"Complete through {exported.complete_through:%-d %b, %H:%M} UTC.")
    return "\n".join(lines)


@export.command("delta")
def delta(as_json: JsonOption = False) -> None:
    """Update the Delta log of each table, for Databricks, Microsoft Fabric and others.

    The log lists the existing files; no data is copied. Run it as often as readers need new facts.
    """
    try:
        from sinks.maintenance.delta_log import update_logs  # noqa: PLC0415 - an extra
    except ModuleNotFoundError as missing:
        raise SettingsError(f"support for Delta is not installed; {install_hint('delta')}") from missing
    changes = update_logs(load().lake, Clock().now())
    if as_json:
        print_result(json.dumps([change._asdict() for change in changes]))
        return
    for change in changes:
        print_result(f"{change.table:<8}  {count_of(change.added, 'file')} added, {change.removed} removed")
