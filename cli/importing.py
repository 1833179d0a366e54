"""The command `evidence import`."""

import json
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, cast, get_args

import typer

from cli.console import Exit, JsonOption, say, shown_progress, write
from cli.readout import readout
from contracts.flag_files import Goal
from contracts.text import safe
from operations.importing.job import Import, ImportRequest, ImportResult
from operations.importing.starter import Choices
from operations.memory import without_collector
from pipeline.settings import load

if TYPE_CHECKING:
    from operations.importing.columns import ColumnRole

_SHOWN: Final = 20


def _column(text: str, metavar: str = "COLUMN") -> Any:  # noqa: ANN401 - as typer returns it
    return typer.Option(metavar=metavar, help=text, rich_help_panel="Columns (by default, found by their usual names)")


def import_files(  # noqa: PLR0913 - the options of the command
    files: Annotated[list[str], typer.Argument(metavar="FILE", help="CSV or Parquet tables, or events as JSON Lines.")],
    *,
    local: Annotated[bool, typer.Option("--local", help="Use no Kafka: write the lake and print the readout.")] = False,
    flag: Annotated[
        str | None, typer.Option(metavar="KEY", help="The flag of the tables; by default, the only one.")
    ] = None,
    control: Annotated[str | None, typer.Option(metavar="NAME", help="The control, for a new flag file.")] = None,
    unit: Annotated[str | None, _column("The unit's ID. Without one, each row is a unit.")] = None,
    variation: Annotated[str | None, _column("The variation. Without one, each file is a variation.")] = None,
    time: Annotated[str | None, _column("When it happened.")] = None,
    model: Annotated[str | None, _column("The model that answered.")] = None,
    failed: Annotated[str | None, _column("Whether the call failed, or its error.")] = None,
    metric: Annotated[
        list[str] | None,
        _column(
            "A metric for a new flag file, such as cost:decrease. Can be repeated; the first is primary.",
            "COLUMN[:GOAL]",
        ),
    ] = None,
    attribute: Annotated[list[str] | None, _column("An attribute for segments. Can be repeated.")] = None,
    bad_rows: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the reasons for all skipped rows.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Import past data: tables with one row per unit or call, or events. Writes a flag file if there is none.

    Importing a file again changes nothing. Exits 4 if some rows were skipped, and 1 if all were.
    """
    named: dict[ColumnRole, str | None] = {
        "unit": unit,
        "variation": variation,
        "time": time,
        "model": model,
        "failed": failed,
    }
    columns = {role: title for role, title in named.items() if title is not None}
    choices = Choices(control, dict(map(_parse_metric, metric or ())), tuple(attribute or ()))
    with shown_progress("events") as progress, without_collector():
        result = Import(load(), ImportRequest(files, local, flag, columns, choices), _note, progress).run()

    for row in result.bad_rows[:_SHOWN]:
        _note(str(row))
    if bad_rows is not None:
        write(bad_rows, "".join(f"{safe(str(row))}\n" for row in result.bad_rows))
    elif len(result.bad_rows) > _SHOWN:
        _note(f"… and {len(result.bad_rows) - _SHOWN:,} more; --bad-rows FILE lists them all")

    has_events = bool(result.events or result.known_events)
    if as_json:
        counts = {"flags": result.flags, "events": result.events, "known_events": result.known_events}
        say(json.dumps(counts | {"bad_rows": [row._asdict() for row in result.bad_rows]}))
    elif has_events:
        _report(result, local=local)
    else:
        _note("Nothing was imported. Check the columns; if the data is of another test, name a new flag with --flag.")

    if result.bad_rows:
        raise typer.Exit(Exit.PARTLY if has_events else Exit.WRONG)


def _parse_metric(text: str) -> tuple[str, Goal | None]:
    title, _, goal = text.rpartition(":")
    if title and goal in get_args(Goal):
        return title, cast("Goal", goal)
    return text, None


def _note(text: str) -> None:
    print(*map(safe, text.split("\n")), sep="\n", file=sys.stderr)  # noqa: T201 - not the result


def _report(result: ImportResult, *, local: bool) -> None:
    summary = f"{'Imported' if local else 'Published'} {result.events:,} events."
    if result.known_events:
        summary += f" The lake already had {result.known_events:,}."
    if result.bad_rows:
        summary += f" Rows skipped: {len(result.bad_rows):,}."
    say(summary)

    for flag in result.flags:
        if local:
            say("")
            readout(flag)
        else:
            say(safe(f"Once a worker with the flag file has read them, run: evidence readout {shlex.quote(flag)}"))
