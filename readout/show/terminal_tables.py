"""The terminal's tables of metrics and of gate scores, with interval bars that fit its width."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from rich import box
from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from readout.decide.explain import explanation
from readout.format import change, format_value, interval, metric_label
from readout.result import FullReadout, GateResult, MarginRow, MetricRow
from readout.show import metric_words
from readout.show.interval_bars import MarginScale

_VERDICT_STYLES: Final = {"better": "bold cyan", "as_good": "cyan", "worse": "bold red", "unfit": "bold red"}


class _Layout(NamedTuple):
    """The widths in a table of metrics, in characters."""

    bar_width: int
    """It is odd, so that "no change" is in the middle; 0 for a table without bars."""
    max_name_width: int


_FULL_BAR_WIDTH: Final = 31

_SINGLE_CANDIDATE_LAYOUTS: Final = [_Layout(_FULL_BAR_WIDTH, 30), _Layout(23, 26), _Layout(13, 15), _Layout(0, 15)]

_MULTI_CANDIDATE_LAYOUTS: Final = [_Layout(_FULL_BAR_WIDTH, 40), _Layout(23, 40), _Layout(13, 22), _Layout(0, 22)]

_UNLIMITED_WIDTH: Final = 10_000  # a width in which every table fits


class _Line(NamedTuple):
    """A row of the table, with the note below its name and the words for its verdict."""

    row: MarginRow
    note: str
    verdict: str


def make_table(*columns: str) -> Table:
    """Return a table with a line below its header; all columns but the first are right-aligned."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    first, *others = columns
    table.add_column(Text(first), overflow="fold")
    for name in others:
        table.add_column(Text(name), justify="right", no_wrap=True)
    return table


def metrics_table(readout: FullReadout, width: int) -> Iterator[RenderableType]:
    """Yield the table of a readout's metrics in the widest layout that fits, its legend and its footnotes."""
    rows = metric_words.main_rows(readout)
    scale = MarginScale(rows, rows)
    if readout.has_several_candidates:
        build = partial(_multi_candidate_table, readout, scale)
        layouts = _MULTI_CANDIDATE_LAYOUTS
    else:
        lines = [_Line(row, metric_words.notes(readout, row), metric_words.verdict(readout, row)) for row in rows]
        build = partial(_single_candidate_table, readout.control, lines, scale)
        layouts = _SINGLE_CANDIDATE_LAYOUTS
    if explanation.is_guessed(readout):  # without bars, because it is unknown which side is better
        layouts = layouts[-1:]
    yield from _fit_to_width(build, layouts, width)

    footnotes = [*filter(None, [metric_words.describe_weighting(readout)])]
    footnotes += [*metric_words.method_notes(readout), *metric_words.footnotes(readout)]
    if metric_words.helper_rows(readout):
        footnotes.append(f"Only for rollback rules: {metric_words.describe_helpers(readout)}.")
    if any(row.units and min(row.control_known, row.known) < 1 for row in rows):
        footnotes.insert(0, 'A sample size "n of N" means that only n of the N units have a value.')
    if footnotes:
        yield Text("\n".join(footnotes), "dim")


def scores_table(result: GateResult, width: int) -> Iterator[RenderableType]:
    """Yield the table of an offline gate's scores in the widest layout that fits, and the legend of its bars."""
    lines = [_Line(row, f"margin {row.margin}", metric_words.VERDICTS[row.verdict]) for row in result.scores]
    build = partial(_single_candidate_table, result.control, lines, MarginScale(result.scores, result.scores))
    return _fit_to_width(build, _SINGLE_CANDIDATE_LAYOUTS, width)


def _fit_to_width(build: Callable[[int], Table], layouts: Sequence[_Layout], width: int) -> Iterator[RenderableType]:
    """Yield the table in the first layout that fits, or else the last, and its legend. `build` takes the bar width."""
    for layout in layouts:
        table = build(layout.bar_width)
        table.columns[0].max_width = layout.max_name_width
        if layout.bar_width < _FULL_BAR_WIDTH:
            table.padding = (0, 1, 0, 0)  # closer columns
        if Console(width=_UNLIMITED_WIDTH).measure(table).maximum <= width:
            break
    yield table
    if layout.bar_width:
        yield Text("│ is no change, ╎ the non-inferiority margin.", "dim")


def _single_candidate_table(control: str, lines: Sequence[_Line], scale: MarginScale, bar_width: int) -> Table:
    """Return the metrics beside control. Each metric has a line of values, and a line with units and the interval."""
    table = make_table("", control, lines[0].row.variation)
    _add_effect_columns(table, bar_width)
    for row, note, verdict in lines:
        control_units = metric_words.units(row.control_units, value_share=row.control_known)
        candidate_units = metric_words.units(row.units, value_share=row.known)
        table.add_row(
            _two_line_cell(metric_label(row), note),
            _two_line_cell(format_value(row.control_value, row), control_units),
            _two_line_cell(format_value(row.value, row), candidate_units),
            *_draw_interval(row, scale, bar_width),
            _two_line_cell(change(row), interval(row)),
            Text(verdict, _VERDICT_STYLES.get(row.verdict, "dim")),
        )
    return table


def _multi_candidate_table(readout: FullReadout, scale: MarginScale, bar_width: int) -> Table:
    """Return the metrics one below the other, with a line for control and each variation."""
    table = make_table("", "", "units")
    _add_effect_columns(table, bar_width)
    for _, group in groupby(metric_words.main_rows(readout), key=lambda row: row.name):
        rows = [*group]
        first = rows[0]
        basis = readout.values_per.get(first.name, "per unit")
        name = Text.assemble((metric_label(first), "bold"), (f", {basis}: {readout.control}", "dim"))
        control_units = metric_words.units(first.control_units, value_share=first.control_known)
        table.add_row(name, format_value(first.control_value, metric_words.closest_to_control(rows)), control_units)
        for row in rows:
            figures = format_value(row.value, row), metric_words.units(row.units, value_share=row.known)
            name = Text.assemble(f"  {row.variation} ", (metric_words.own_control(row, first), "dim"))
            table.add_row(name, *figures, *_draw_interval(row, scale, bar_width), change(row), _verdict(readout, row))
    return table


def _add_effect_columns(table: Table, bar_width: int) -> None:
    """Add the columns for the interval bar, if there is space for it, for the change, and for the verdict."""
    if bar_width:
        table.add_column(f"{'worse':<{bar_width // 2}}│{'better':>{bar_width // 2}}", no_wrap=True)
    table.add_column("change", justify="right", no_wrap=True)
    table.add_column("", no_wrap=True)


def _two_line_cell(first: str, second: str) -> Text:
    return Text.assemble(first, "\n", (second, "dim"))


def _verdict(readout: FullReadout, row: MetricRow) -> Text:
    return Text(metric_words.verdict(readout, row), _VERDICT_STYLES.get(row.verdict, "dim"))


def _draw_interval(row: MarginRow, scale: MarginScale, bar_width: int) -> Iterator[Text]:
    """Draw an interval over the lines of no change and of the margin; yield nothing if there is no space for it.

    For example, `╎ ━━┿━●━━▶` is an interval that includes "no change", and goes on beyond the right edge.
    """
    if not bar_width:
        return

    def column_of(position: float) -> int:
        return round(position * (bar_width - 1))

    reference_lines = {bar_width // 2: "│"}
    if scale.has_margin(row):
        reference_lines[column_of(scale.margin)] = "╎"
    characters = [reference_lines.get(column, " ") for column in range(bar_width)]

    if bar := scale.bar(row):
        left = column_of(bar.low)
        right = column_of(bar.high)
        for column in range(left, right + 1):
            characters[column] = "┿" if column in reference_lines else "━"
        characters[column_of(bar.middle)] = "●"

        is_cut_left, is_cut_right = bar.goes_on
        if is_cut_left:
            characters[left] = "◀"
        if is_cut_right:
            characters[right] = "▶"
    yield Text("".join(characters), _VERDICT_STYLES.get(row.verdict, "dim"))
