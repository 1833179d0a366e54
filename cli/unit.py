"""The command `evidence unit`: prints whether a unit counts, a timeline of its records, and its metrics."""

import sys
import textwrap
from collections.abc import Iterator
from itertools import chain
from typing import Annotated, Final

import msgspec
import typer
from rich import box
from rich.cells import cell_len, set_cell_size
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cli.console import (
    JsonOption,
    output_width,
    print_result,
    print_table,
)
from cli.progress import delayed_progress
from contracts.text.one_line import safe_text
from readout.format import label, trace_address
from readout.show.unit_words import first_rejected, headline, metric_value, numbers, timeline
from readout.unit_result import PathOfUnit, UnitUnderFlag
from runtime.settings import load

_FIXED_COLUMNS_WIDTH: Final = 48  # the width of a timeline without its details column
_MIN_DETAILS_WIDTH: Final = 30
_DATE_WIDTH: Final = len("31 Dec")
_STYLES: Final = {"joined": "green", "by unit": "green", "open": "cyan", "unjoined": "yellow", "refused": "red"}
_BRACKET_CONTINUATIONS: Final = str.maketrans("┌└", "│ ")
"""Continues the brackets that mark fact windows when the details wrap onto further lines."""


def unit(
    unit_id: Annotated[str, typer.Argument(metavar="ID", help="The unit, such as conv_98271.")],
    as_json: JsonOption = False,
) -> None:
    """Show all records of a unit, how each was processed, and whether the unit counts in the readout."""
    from operations.live_facts import create_live_facts  # noqa: PLC0415
    from readout.observe.unit.path import UnitLookup  # noqa: PLC0415 - loads DuckDB
    from unit_metrics.tasks.choice import engine_for  # noqa: PLC0415

    settings = load()
    with delayed_progress() as progress:
        lookup = UnitLookup.read(settings.lake, unit_id, create_live_facts, progress)
    preview = None if as_json else lookup.preview()
    if preview:
        print_table(Group(*_render_preview(preview, settings.trace_url)))
        sys.stdout.flush()

    with delayed_progress() as progress:
        path = lookup.judge(progress, engine_for(settings.dask_scheduler))
    if as_json:
        print_result(msgspec.json.encode(path).decode())
        return
    for_flags = (_render_flag(path.unit_id, flag, settings.trace_url, preview) for flag in path.flags)
    print_table(Group(*chain.from_iterable(for_flags)))


def _render_preview(preview: PathOfUnit, trace_url: str | None) -> Iterator[RenderableType]:
    for flag in preview.flags:
        yield _title(preview.unit_id, flag)
        yield _timeline(flag)
        yield from _references(flag, trace_url)
    yield Text("Reading all units, to find out how this unit counts in the readout. Ctrl-C stops.\n", "dim")


def _render_flag(
    unit: str, flag: UnitUnderFlag, trace_url: str | None, preview: PathOfUnit | None
) -> Iterator[RenderableType]:
    """Yield how a unit counts under a flag, with its records unless the preview has shown them."""
    is_shown = preview is not None and any(
        (shown.flag_key, shown.records) == (flag.flag_key, flag.records) for shown in preview.flags
    )
    yield _title(unit, flag)
    yield Text(safe_text(headline(flag)), "bold underline")
    if flag.counts_as is not None and flag.why:
        yield Text(safe_text(flag.why))
    if not is_shown:
        yield Text()
        yield _timeline(flag)
    if flag.metrics:
        yield Text()
        yield _metrics(flag)
    yield from [Text()] if is_shown else _references(flag, trace_url)


def _title(unit: str, flag: UnitUnderFlag) -> Text:
    return Text.assemble((safe_text(unit), "bold"), "  ", safe_text(flag.flag_key or "no flag"), "\n")


def _references(flag: UnitUnderFlag, trace_url: str | None) -> Iterator[Text]:
    """Yield where to find more about the records: their traces, and their dead letters."""
    if any(record.trace_id for record in flag.records):
        yield Text()
        yield from _traces(flag, trace_url)
    if rejected := first_rejected(flag):
        yield Text(f"\nWhat is wrong with a rejected record: evidence dlq show {safe_text(rejected)}", "dim")
    yield Text()


def _traces(flag: UnitUnderFlag, trace_url: str | None) -> Iterator[Text]:
    """Yield each trace on a line that is never wrapped, so that terminals can open it."""
    numbers_by_trace: dict[str, list[str]] = {}
    for number, record in enumerate(flag.records, 1):
        if record.trace_id is not None:
            numbers_by_trace.setdefault(record.trace_id, []).append(str(number))
    for trace_id, record_numbers in numbers_by_trace.items():
        address = safe_text(trace_address(trace_id, trace_url))
        yield Text.assemble(
            (f"trace of {', '.join(record_numbers)}  ", "dim"), address, no_wrap=True, overflow="ignore"
        )


def _timeline(flag: UnitUnderFlag) -> Text:
    """Return the records in aligned columns. A `Table` would take a second for the 1,000 lines of a user's year."""
    rows = [("", "time (UTC)", "", "record", "fate", "", "bold"), *_timeline_rows(flag)]
    widths = [max(cell_len(row[column]) for row in rows) for column in range(6)]

    text = Text(no_wrap=True, overflow="ellipsis")
    for position, (number, *others, style) in enumerate(rows):
        time, brackets, kind, fate, details = map(set_cell_size, others, widths[1:], strict=True)
        line = Text(style=style).append(f"{number:>{widths[0]}}  ", "dim")
        line.append(time[:_DATE_WIDTH], "bold").append(f"{time[_DATE_WIDTH:]}  {brackets}  {kind}  ")
        text.append(line.append(fate, _STYLES.get(fate.rstrip(), "")).append(f"  {details.rstrip()}\n"))
        if not position:
            text.append("─" * (sum(widths) + 2 * (len(widths) - 1)) + "\n")
    text.rstrip()
    return text


def _timeline_rows(flag: UnitUnderFlag) -> Iterator[tuple[str, str, str, str, str, str, str]]:
    """Yield the six cells and the style of each line. Long details continue on further lines."""
    width = max(output_width() - _FIXED_COLUMNS_WIDTH, _MIN_DETAILS_WIDTH)
    day = ""
    for line in timeline(flag):
        date = f"{line.time.day:>2} {line.time:%b}"
        time = f"{date if date != day else '':{_DATE_WIDTH}} {line.time:%H:%M:%S}"
        day = date
        details, *further = textwrap.wrap(safe_text(line.details), width) or [""]
        style = "" if line.number else "dim"
        yield str(line.number or ""), time, line.brackets, line.kind, line.fate, details, style
        for continued in further:
            yield "", "", line.brackets.translate(_BRACKET_CONTINUATIONS), "", "", continued, style


def _metrics(flag: UnitUnderFlag) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column("metric")
    table.add_column("value", justify="right")
    table.add_column("from record")
    for metric in flag.metrics:
        style = "" if metric.value is not None else "dim" if metric.is_known else "cyan"
        table.add_row(Text(safe_text(label(metric.name))), Text(metric_value(metric), style), numbers(flag, metric))
    return table
