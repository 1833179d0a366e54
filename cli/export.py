"""`evidence export`: publishes the lake's tables to engines that do not read plain Parquet files."""

import json

import typer

from cli.console import JsonOption, say
from contracts.errors import SettingsError
from pipeline.clock import Clock
from pipeline.settings import load
from sinks.extras import remedy

export = typer.Typer(help="Export a Delta log for warehouses.", no_args_is_help=True, add_completion=False)


@export.callback()
def _group() -> None:
    """Make `delta` a command of its own: typer runs the only command of a group without its name."""


@export.command("delta")
def delta(as_json: JsonOption = False) -> None:
    """Update the Delta log of each table, for Databricks, Microsoft Fabric and others.

    The log lists the existing files; no data is copied. Run it as often as readers need new facts.
    """
    try:
        from sinks.maintenance.delta_log import update_logs  # noqa: PLC0415 - an extra
    except ModuleNotFoundError as missing:
        raise SettingsError(f"support for Delta is not installed; {remedy('delta')}") from missing
    changes = update_logs(load().lake, Clock().now())
    if as_json:
        say(json.dumps([change._asdict() for change in changes]))
        return
    for change in changes:
        say(f"{change.table:<8}  {change.added} files added, {change.removed} removed")
