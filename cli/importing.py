"""The command `evidence import`."""

import json
import shlex
import sys
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

from cli.console import ExitCode, JsonOption, print_result, print_safely, progress_bar, write_output_file
from cli.readout import readout
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from operations.importing.choices import (
    ColumnRole,
    ImportAnswer,
    ImportChoices,
    ImportQuestion,
    MetricChoice,
    combine_answers,
    parse_before,
    parse_condition,
)
from operations.importing.job import ImportDialogue, ImportJob, ImportRequest, ImportResult
from operations.memory import gc_disabled
from runtime.settings import load
from sinks.imports import RowMeaning
from unit_metrics.files.cells import DateOrder

_MAX_SHOWN_ROWS: Final = 20


def _data_option(text: str, metavar: str | None = "COLUMN", *names: str) -> Any:  # noqa: ANN401 - as typer returns it
    return typer.Option(*names, metavar=metavar, help=text, rich_help_panel="What the data means")


def import_files(  # noqa: PLR0913 - the options of the command
    files: Annotated[list[str], typer.Argument(metavar="FILE", help="Tables in CSV, Parquet or JSON, or events.")],
    *,
    local: Annotated[bool, typer.Option("--local", help="Use no Kafka: write the lake and print the readout.")] = False,
    flag: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="The flag to import into. Default: a flag that fits the data, or a new flag."),
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="With --local: replace the flag's earlier imports.")
    ] = False,
    matching_rows: Annotated[
        RowMeaning | None,
        typer.Option(
            help="What rows with the unit and time of earlier rows are: corrections of their values, or further rows."
        ),
    ] = None,
    single_look: Annotated[
        bool,
        typer.Option(
            "--single-look",
            help="Use a fixed-horizon test, which needs fewer units. Only for a finished test that was not "
            "stopped because of its results.",
        ),
    ] = False,
    control: Annotated[str | None, _data_option("The control variation, for a new flag file.", "NAME")] = None,
    unit: Annotated[str | None, _data_option("The unit ID. Without such a column, each row is a unit.")] = None,
    rows_are_units: Annotated[
        bool, _data_option("Each row was randomized separately.", None, "--rows-are-units")
    ] = False,
    variation: Annotated[
        str | None, _data_option("The variation. Without such a column, each file is a variation.")
    ] = None,
    time: Annotated[str | None, _data_option("The event time.")] = None,
    dates: Annotated[DateOrder | None, _data_option("The order of dates such as 06/07/2026.", None)] = None,
    model: Annotated[str | None, _data_option("The model that answered.")] = None,
    failed: Annotated[str | None, _data_option("Whether the call failed, or its status or error.")] = None,
    request: Annotated[
        str | None, _data_option("The user's request, if a row is one of its model calls or retries.")
    ] = None,
    metric: Annotated[
        list[str] | None,
        _data_option(
            "A metric for a new flag file, such as cost:decrease:sum or status=solved:increase. Can be repeated; the "
            "first is primary.",
            "COLUMN[:GOAL]",
        ),
    ] = None,
    before: Annotated[
        list[str] | None,
        _data_option(
            "A column with each unit's value of a metric before the test, which narrows its interval. Can be repeated.",
            "METRIC=COLUMN",
        ),
    ] = None,
    attribute: Annotated[list[str] | None, _data_option("An attribute for segments. Can be repeated.")] = None,
    ignore: Annotated[list[str] | None, _data_option("A column to ignore. Can be repeated.")] = None,
    where: Annotated[
        list[str] | None, _data_option("Only rows with this value; != negates. Can be repeated.", "COLUMN=VALUE")
    ] = None,
    source: Annotated[
        Path | None, _data_option("A source file that maps the rows to events, as for a topic.", "FILE")
    ] = None,
    bad_rows: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the reasons for all skipped rows and values.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Import past data: tables with one row per unit or call, or events. Writes a flag file if there is none.

    Asks questions if the data is ambiguous. Without a terminal it cannot ask, and the readout then gives no
    recommendation. Exits 4 if some rows or values were skipped.
    """
    column_options: dict[ColumnRole, str | None] = {
        "unit": unit,
        "variation": variation,
        "time": time,
        "model": model,
        "failed": failed,
        "request": request,
    }
    choices = ImportChoices(
        columns={role: title for role, title in column_options.items() if title is not None},
        rows_are_units=rows_are_units,
        control=control,
        metrics=tuple(map(MetricChoice.parse, metric or ())),
        attributes=tuple(attribute or ()),
        ignored=tuple(ignore or ()),
        where=tuple(map(parse_condition, where or ())),
        before=tuple(map(parse_before, before or ())),
        dates=dates,
        single_look=single_look,
        source=None if source is None else str(source.absolute()),
    )
    is_terminal = sys.stdin.isatty() and sys.stderr.isatty() and not as_json
    dialogue = ImportDialogue(
        _print_note, _ask if is_terminal else ImportDialogue().ask, lambda: progress_bar("events")
    )
    with gc_disabled():
        result = ImportJob(load(), ImportRequest(files, local, flag, choices, replace, matching_rows), dialogue).run()

    skipped = sorted([*result.bad_rows, *result.bad_cells])
    for row in skipped[:_MAX_SHOWN_ROWS]:
        _print_note(str(row))
    if bad_rows is not None:
        write_output_file(bad_rows, "".join(f"{safe_text(str(row))}\n" for row in skipped))
    elif len(skipped) > _MAX_SHOWN_ROWS:
        _print_note(f"… and {len(skipped) - _MAX_SHOWN_ROWS:,} more; --bad-rows FILE lists them all")

    has_events = bool(result.events or result.known_events)
    if as_json:
        counts = {"flags": result.flags, "events": result.events, "known_events": result.known_events}
        rows = {name: [row._asdict() for row in getattr(result, name)] for name in ("bad_rows", "bad_cells")}
        print_result(json.dumps(counts | rows | {"replaced": result.replaced} | msgspec.to_builtins(result.findings)))
    elif has_events:
        _report(result, local=local)
    else:
        _print_note(
            "Nothing was imported. Check the columns; if the data belongs to another test, name a new flag with --flag."
        )

    if skipped:
        raise typer.Exit(ExitCode.PARTLY if has_events else ExitCode.WRONG)


def _print_note(text: str) -> None:
    print(*map(safe_text, text.split("\n")), sep="\n", file=sys.stderr)  # noqa: T201 - not the result


def _ask(question: ImportQuestion) -> ImportAnswer | None:
    """Ask on the terminal. There is no default answer: that would be a guess."""
    answers = {str(number): answer for number, answer in enumerate(question.answers, 1)}
    _print_note(
        "\n".join(["", safe_text(question.text), *(f"  {number}  {answer}" for number, answer in answers.items())])
    )
    expected = "one or more numbers" if question.takes_several else "a number"
    while True:
        typer.echo(f"Type {expected}, or press Enter to leave it open: ", nl=False, err=True)
        reply = sys.stdin.readline().strip()
        if not reply or reply in answers:
            return answers.get(reply)
        numbers = reply.replace(",", " ").split()
        if question.takes_several and numbers and answers.keys() >= {*numbers}:
            return combine_answers([answers[number] for number in numbers])


def _report(result: ImportResult, *, local: bool) -> None:
    summary = f"{'Imported' if local else 'Published'} {count_of(result.events, 'event')}."
    if result.replaced:
        summary += f" They replace the events of {', '.join(Path(name).name for name in result.replaced)}."
    if result.known_events:
        summary += f" The lake already had {result.known_events:,}."
    if result.bad_rows:
        summary += f" Rows skipped: {len(result.bad_rows):,}."
    if result.bad_cells:
        summary += f" Values left out: {len(result.bad_cells):,}."
    print_safely(summary)

    for flag in result.flags:
        if local:
            print_result("")
            readout(flag)
        else:
            print_safely(f"Once a worker with the flag file has read them, run: evidence readout {shlex.quote(flag)}")
