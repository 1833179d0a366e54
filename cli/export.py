"""`evidence export`: publishes results and tables for other tools."""

import json
import os
import shutil
import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
import typer

from cli.console import ExitCode, JsonOption, parse_duration_option, print_result, stop_on_signals
from cli.progress import delayed_progress
from contracts.durations import Duration
from contracts.errors import EvidenceError, SettingsError, StorageUnavailable, UnknownFlag
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from pipeline.runtime import logs
from pipeline.runtime.clock import Clock
from pipeline.runtime.settings import Settings, load
from sinks.exports import TableFormat, record_results_export
from sinks.extras import install_hint
from sinks.storage import open_storage
from sinks.storage.temporary import process_directory
from unit_metrics.tasks.choice import engine_for

if TYPE_CHECKING:
    from operations.results.export import ExportDestination, FlagExport
    from operations.table_export.export import ExportedTables, TableExport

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
    as_json: JsonOption = False,
) -> None:
    """Write model_calls, requests, events_once, facts, record_problems, units, unit_metrics and results.

    Exits 4 if a flag has failed, or if it names a file that needs your attention.
    """
    from operations.table_export.export import TableExport  # noqa: PLC0415 - loads DuckDB

    interval = None if every is None else parse_duration_option("--every", every)
    if interval and as_json:
        raise SettingsError(
            "--json prints the result of one export; leave out --every, or set EVIDENCE_LOG_FORMAT=json"
        )
    settings = load()
    engine_for(settings.dask_scheduler)  # raises if support for Dask is missing
    table_export = TableExport(settings, to, table_format, Clock())
    if interval:
        _keep_exporting(settings, table_export, interval)
        return

    with delayed_progress() as progress:
        exported = table_export.run(progress)
    print_result(msgspec.json.encode(exported).decode() if as_json else _describe_tables(exported))
    for problem in exported.problems:
        _warn(problem)
    if exported.problems:
        raise typer.Exit(ExitCode.PARTLY)


def _keep_exporting(settings: Settings, table_export: "TableExport", interval: Duration) -> None:
    from operations.table_export.metrics import monitor_of  # noqa: PLC0415
    from operations.table_export.process import PORT, ExportProcess  # noqa: PLC0415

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


def _describe_tables(exported: "ExportedTables") -> str:
    width = max(len(f"{count:,}") for count in exported.rows.values())
    lines = [f"{count:>{width},} rows  {safe_text(exported.directory)}/{name}" for name, count in exported.rows.items()]
    if exported.complete_through:
        lines.append(f"Complete through {exported.complete_through:%-d %b, %H:%M} UTC.")
    return "\n".join(lines)


@export.command("results")
def results(
    to: Annotated[str, typer.Option(metavar="DIR_OR_BUCKET", help="Where to write, such as s3://evidence/results.")],
    flags: Annotated[
        list[str] | None, typer.Option("--flag", metavar="KEY", help="Export only this flag; can be repeated.")
    ] = None,
    every: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Repeat after this pause, such as 15m, until stopped.")
    ] = None,
    calls: Annotated[
        Literal["file", "daily", "none"] | None,
        typer.Option(
            metavar="LAYOUT",
            help="file: calls.parquet; daily: calls/DAY.parquet; none. Default: daily if such files exist, else file.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Write each flag's units, metrics, segments and calls as Parquet files, with the figures of its readout."""
    from operations.results.export import ExportDestination, FlagExport  # noqa: PLC0415 - loads DuckDB

    pause_s = None if every is None else parse_duration_option("--every", every) / 1_000_000
    settings = load()
    lake = settings.lake
    destination = ExportDestination(to, lake)
    engine = engine_for(settings.dask_scheduler)
    # Each flag keeps its `FlagExport`, which remembers what it has written.
    export_of = cache(partial(FlagExport, lake, destination=destination, layout=calls, open_engine=engine))
    export_flags = partial(_export_flags, lake, flags or (), calls, destination, export_of, as_json=as_json)
    if pause_s is None:
        is_complete = export_flags()
        raise typer.Exit(ExitCode.FINE if is_complete else ExitCode.PARTLY)

    stopped = threading.Event()
    stop_on_signals(stopped)
    export_flags()  # an error in the first export ends the command
    while not stopped.wait(pause_s):
        try:
            export_flags()
        except EvidenceError as error:
            _warn(f"{error}; the next export is in {every}")


def _export_flags(  # noqa: PLR0913 - the options of the command
    lake: str,
    requested: Sequence[str],
    calls: str | None,
    destination: "ExportDestination",
    export_of: Callable[[str], "FlagExport"],
    *,
    as_json: bool,
) -> bool:
    """Export flags and print a line per flag, continuing after a failure. Return whether all flags were exported."""
    from operations.results.tables import flag_keys  # noqa: PLC0415

    storage = open_storage(lake)
    known = flag_keys(storage)
    if unknown := [key for key in requested if key not in known]:
        raise UnknownFlag(f"the lake has no flag {unknown[0]}; it has: {', '.join(known) or 'none'}")
    if not known:
        _warn("the lake has no flags yet; see: evidence status")
        return True
    try:
        record_results_export(storage, destination.place, requested, calls)
    except StorageUnavailable as error:
        _warn(f"`evidence forget` will not list this export: {error}")

    is_complete = True
    for key in dict.fromkeys(requested or known):
        try:
            with delayed_progress() as progress:
                exported = export_of(key).run(datetime.now(UTC), progress)
        except StorageUnavailable:
            raise
        except EvidenceError as error:
            _warn(f"{key} is not exported, and keeps any earlier files: {error}")
            is_complete = False
            continue
        rows = ", ".join(f"{table}: {count:,}" for table, count in exported.rows.items())
        text = f"{safe_text(exported.directory)}  {rows}{'' if exported.written else '  (unchanged)'}"
        typer.echo(json.dumps(msgspec.to_builtins(exported)) if as_json else text)
    return is_complete


def _warn(text: str) -> None:
    typer.echo(f"evidence: {safe_text(text)}", err=True)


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
