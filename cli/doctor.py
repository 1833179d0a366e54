"""`evidence doctor`: reads a sample of the topics in the settings and runs every check on it."""

import json
from typing import Annotated, Final

import typer
from rich.console import Console

from cli.console import ExitCode, JsonOption, print_result
from operations.doctor.diagnosis import DEFAULT_RECORDS, diagnose
from runtime.settings import load

WIDTH: Final = 110  # characters in a line, fewer on a narrow terminal


def doctor(
    flag: Annotated[str | None, typer.Argument(help="The key of the flag. Default: all flags.")] = None,
    records: Annotated[
        int | None,
        typer.Option(min=1, help=f"Number of newest records to read per partition (default: {DEFAULT_RECORDS})."),
    ] = None,
    since: Annotated[
        str | None, typer.Option(help="Read all records since this time: 2026-06-07T10:15:30Z, or an age such as 25h.")
    ] = None,
    time_limit: Annotated[float, typer.Option(min=1, help="Stop reading after this many seconds.")] = 30.0,
    as_json: JsonOption = False,
) -> None:
    """Diagnose problems in the producers from a sample of the topics. Exits 1 if it finds any."""
    report = diagnose(load(), records, since, time_limit, flag)
    if as_json:
        print_result(json.dumps(report.as_json()))
    else:
        console = Console()
        for line in report.lines(min(WIDTH, console.width) if console.is_terminal else WIDTH):
            console.print(line, soft_wrap=True)
    if report.findings:
        raise typer.Exit(ExitCode.WRONG)
