"""The readout on a terminal: short enough that the proposal stays on the screen. The page has the rest."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from rich import box
from rich.console import Console, Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from contracts.text import safe_text, shorten
from readout.decide.explain import explanation, gate_words, rollbacks, undecided
from readout.format import change, day, format_value, interval, label, moment, plain, trace_address
from readout.result import STOP_STEPS, BaseReadout, FullReadout, GateResult, MarginRow, MetricRow
from readout.show import lineup, live_words, metric_words, release_words, undecided_words, words
from readout.show.interval_bars import MarginScale

_STYLES: Final = {"better": "bold cyan", "as_good": "cyan", "worse": "bold red", "unfit": "bold red"}
_PROOF_STYLES: Final = {"shown": "cyan", "not_shown": "yellow", "broken": "bold red"}
_WIDTHS: Final = {
    False: ((31, 30), (23, 26), (13, 15), (0, 15)),
    True: ((31, 40), (23, 40), (13, 22), (0, 22)),
}
"""The layouts to try, as the width of the bars and the maximum width of the names.

The key is whether there are several candidates. Bars have an odd width, so that "no change" is in the middle.
"""
_UNLIMITED_WIDTH: Final = 10_000  # a width in which every table fits
_CASE_LENGTH: Final = 60


class _Line(NamedTuple):
    row: MarginRow
    note: str
    verdict: str


def render_readout(readout: BaseReadout, width: int, trace_url: str | None = None) -> RenderableType:
    """Return the readout for a rich console of this width; `trace_url` is the pattern for the address of a trace."""
    why, advice = words.advice(readout)
    parts: list[RenderableType] = []
    for description, signal in words.recent_signals(readout):
        details = f"{safe_text(description)}\nMore: evidence signals {signal.id[:8]}\n"
        parts.append(Text.assemble((f"Rollback signal, {moment(signal.time)} UTC\n", "bold red"), details))
    parts.append(Text.assemble((readout.flag_key, "bold"), f"  {words.extent(readout)}"))
    parts.append(Text(f"{readout.question}\n", "dim"))
    parts.append(Text(explanation.headline(readout), "bold underline"))
    if why:
        parts.append(Text(safe_text(why)))
    if rollback := rollbacks.leading_rollback(readout):
        how = safe_text(live_words.how_to_restart(readout))
        restart = "" if rollback.status == "still_exposed" else f"To restart: {how}\n"
        parts.append(Text(f"{restart}More: evidence signals {rollback.signal_id[:8]}"))
    if commands := words.commands(readout):
        lines = "".join(f"\n{safe_text(command)}" for command in commands)
        parts.append(Text(lines, no_wrap=True, overflow="ignore"))  # so that they can be copied
    if advice:
        table = Table.grid(padding=(0, 2))
        for name, step, reason in advice:
            style = "bold red" if step in STOP_STEPS else "bold"
            table.add_row(Text(name, "bold"), Text(plain(step), style), Text(safe_text(reason)))
        parts.append(Padding(table, (1, 0, 0, 0)))
    parts += [Padding(section, (1, 0, 0, 0)) for section in (*_right_now(readout), *_provisional_values(readout))]
    if isinstance(readout, FullReadout):
        parts += [Padding(section, (1, 0, 0, 0)) for section in (*_body(readout, width), *_traces(readout, trace_url))]
    else:
        current = [result for result in readout.gates if result.status != "outdated"]
        parts += [Padding(section, (1, 0, 0, 0)) for result in current for section in _scores(result, width)]
    if remarks := words.remarks(readout):
        parts.append(Padding(Text("\n".join(map(safe_text, remarks))), (1, 0, 0, 0)))
    return Group(*parts, Padding(_decision(readout), (1, 0)))


def render_gate(result: GateResult, width: int) -> RenderableType:
    """Return the result of an offline gate, in the same form."""
    title = Text.assemble((result.flag_key, "bold"), f"  {result.cases:,} cases\n")
    verdict = Text(gate_words.headline(result), "bold underline"), Text(safe_text(gate_words.summary(result)))
    tables = [Padding(table, (1, 0, 0, 0)) for table in (*_scores(result, width), *_worst_cases(result))]
    inputs = [Text(safe_text(line), "dim") for line in gate_words.describe_inputs(result)]
    return Group(title, *verdict, *inputs, *tables, Text())


def make_table(*columns: str) -> Table:
    """Return a table with a line below its header; all columns but the first are right-aligned."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    first, *others = columns
    table.add_column(Text(first), overflow="fold")
    for name in others:
        table.add_column(Text(name), justify="right", no_wrap=True)
    return table


def _right_now(readout: BaseReadout) -> Iterator[Table]:
    if readout.right_now and readout.right_now.variations:
        columns = live_words.activity_table(readout.right_now)
        table = make_table("Right now: the last hour", *columns)
        for name, *cells in zip(readout.right_now.variations, *columns.values(), strict=True):
            table.add_row(Text(name), *(_with_note(*cell) for cell in cells))
        yield table


def _provisional_values(readout: BaseReadout) -> Iterator[RenderableType]:
    """Yield the table of provisional values, unless all values already count for the verdicts."""
    has_more = any(metric.counts_from or not metric.variations for metric in readout.provisional)
    if any(readout.units.values()) and readout.provisional and (has_more or not live_words.has_counted_values(readout)):
        table = make_table("Provisional values (units)", *readout.units, "count (UTC)", "last event")
        for metric in readout.provisional:
            cells = {name: _with_note(*live_words.provisional_cell(metric, name)) for name in readout.units}
            for name, cell in cells.items():
                if (metric.name, name) in undecided.far_worse(readout):
                    cell.append(" far worse").stylize("bold red")
            table.add_row(
                Text(label(metric.name, metric.quantile)),
                *cells.values(),
                live_words.when_counted(metric, readout.as_of),
                ", ".join(live_words.last_seen(metric, readout.as_of).values()),
            )
        yield table
    if hints := live_words.source_hints(readout):
        yield Text("\n".join(map(safe_text, hints)))


def _body(readout: FullReadout, width: int) -> Iterator[RenderableType]:
    if live_words.has_counted_values(readout) or not readout.provisional:
        yield from _comparison(readout, width)
    yield _proofs(readout)


def _comparison(readout: FullReadout, width: int) -> Iterator[RenderableType]:
    has_several = len(readout.proposals) > 1
    if unknowns := [*undecided_words.unknowns(readout)]:
        table = make_table(undecided_words.unknowns_title(readout), readout.control, "could still be", "allowed")
        table.add_column("expected", no_wrap=True)
        for row, could_be, allowed, known in unknowns:
            name = label(row.name, row.quantile) + (f", {row.variation}" if has_several else "")
            table.add_row(Text(name), format_value(row.control_value, row), could_be, allowed, known)
        yield table
    if notes := undecided_words.remedies(readout) + undecided_words.margins(readout):
        yield Text(" ".join(notes), "dim")
    scale = MarginScale(readout.metrics, readout.metrics)
    if has_several:
        build = partial(_multi_candidate_table, readout, scale)
    else:
        lines = [_Line(row, metric_words.notes(row), metric_words.verdict(readout, row)) for row in readout.metrics]
        build = partial(_single_candidate_table, readout.control, lines, scale)
    yield from _fit_to_width(
        build, _WIDTHS[has_several][-1:] if explanation.is_guessed(readout) else _WIDTHS[has_several], width
    )


def _fit_to_width(
    build: Callable[[int], Table], widths: Sequence[tuple[int, int]], width: int
) -> Iterator[RenderableType]:
    """Yield the table with the longest bars that fit, and its legend."""
    for length, names in widths:
        table = build(length)
        table.columns[0].max_width = names
        if length < _WIDTHS[False][0][0]:
            table.padding = (0, 1, 0, 0)  # closer columns
        if Console(width=_UNLIMITED_WIDTH).measure(table).maximum <= width:
            break
    yield table
    if length:
        yield Text("│ is no change, ╎ the worst that is allowed.", "dim")


def _scores(result: GateResult, width: int) -> Iterator[RenderableType]:
    lines = [_Line(row, f"margin {row.margin}", metric_words.VERDICTS[row.verdict]) for row in result.scores]
    build = partial(_single_candidate_table, result.control, lines, MarginScale(result.scores, result.scores))
    return _fit_to_width(build, _WIDTHS[False], width)


def _worst_cases(result: GateResult) -> Iterator[Table]:
    for row in result.scores:
        table = make_table(f"Worst cases: {plain(row.name)}", result.control, result.variation)
        for case in result.worst_cases:
            if case.name == row.name:
                values = (
                    "no result" if value is None else format_value(value, row)
                    for value in (case.control_value, case.value)
                )
                table.add_row(Text(shorten(safe_text(case.case), _CASE_LENGTH)), *values)
        if table.rows:
            yield table


def _proofs(readout: FullReadout) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True)
    for proof in readout.proofs:
        name = words.PROOF_NAMES[proof.name] + (f", {proof.variation}" if len(readout.proposals) > 1 else "")
        status = Text(words.PROOFS[proof.status], _PROOF_STYLES[proof.status])
        table.add_row(Text(name), status, Text(safe_text(proof.text), "dim" if proof.status == "shown" else ""))
    return table


def _traces(readout: FullReadout, trace_url: str | None) -> Iterator[Text]:
    """Yield the traces of each metric that is worse, on lines that are not wrapped, so that they can be copied."""
    for row, traces in metric_words.traces(readout):
        lines = [Text(f"Traces for {plain(row.name)}", "bold"), Text(metric_words.how_chosen(readout, row), "dim")]
        width = max(len(trace.variation) for trace in traces)
        for trace in traces:
            address = safe_text(trace_address(trace.trace_id, trace_url))
            lines.append(
                Text.assemble(f"{trace.variation:<{width}}  {address}  ", (metric_words.of_trace(trace, row), "dim"))
            )
        yield Text("\n", no_wrap=True, overflow="ignore").join(lines)


def _single_candidate_table(control: str, lines: Sequence[_Line], scale: MarginScale, length: int) -> Table:
    """Return the metrics beside control. Each metric has a line of values, and a line with units and the interval."""
    table = make_table("", control, lines[0].row.variation)
    _add_bars(table, length)
    for row, note, verdict in lines:
        table.add_row(
            _two_line_cell(label(row.name, row.quantile), note),
            _two_line_cell(
                format_value(row.control_value, row), metric_words.units(row.control_units, row.control_known)
            ),
            _two_line_cell(format_value(row.value, row), metric_words.units(row.units, row.known)),
            *_draw_interval(row, scale, length),
            _two_line_cell(change(row), interval(row)),
            Text(verdict, _STYLES.get(row.verdict, "dim")),
        )
    return table


def _multi_candidate_table(readout: FullReadout, scale: MarginScale, length: int) -> Table:
    """Return the metrics one below the other, with a line for control and each variation."""
    table = make_table("", "", "units")
    _add_bars(table, length)
    for _, group in groupby(readout.metrics, key=lambda row: row.name):
        rows = [*group]
        first = rows[0]
        name = Text.assemble((label(first.name, first.quantile), "bold"), (f": {readout.control}", "dim"))
        table.add_row(
            name, format_value(first.control_value, first), metric_words.units(first.control_units, first.control_known)
        )
        for row in rows:
            figures = format_value(row.value, row), metric_words.units(row.units, row.known)
            name = Text.assemble(f"  {row.variation} ", (metric_words.own_control(row, first), "dim"))
            table.add_row(name, *figures, *_draw_interval(row, scale, length), change(row), _verdict(readout, row))
    return table


def _add_bars(table: Table, length: int) -> None:
    if length:
        table.add_column(f"{'worse':<{length // 2}}│{'better':>{length // 2}}", no_wrap=True)
    table.add_column("change", justify="right", no_wrap=True)
    table.add_column("", no_wrap=True)


def _with_note(figure: str, note: str) -> Text:
    return Text.assemble(figure, (f" ({note})" if note else "", "dim"))


def _two_line_cell(first: str, second: str) -> Text:
    return Text.assemble(first, "\n", (second, "dim"))


def _verdict(readout: FullReadout, row: MetricRow) -> Text:
    return Text(metric_words.verdict(readout, row), _STYLES.get(row.verdict, "dim"))


def _draw_interval(row: MarginRow, scale: MarginScale, length: int) -> Iterator[Text]:
    """Draw an interval over the lines of no change and of the margin; yield nothing if there is no space for it."""
    if not length:
        return
    cells = [" "] * length
    marks = {length // 2: "│"} | ({round(scale.margin * (length - 1)): "╎"} if row.allowed.amount else {})
    for place, mark in marks.items():
        cells[place] = mark
    if bar := scale.bar(row):
        low, middle, high = (round(place * (length - 1)) for place in bar[:3])
        cells[low : high + 1] = ["┿" if place in marks else "━" for place in range(low, high + 1)]
        cells[middle] = "●"
        for is_cut, place, mark in zip(bar.goes_on, (low, high), "◀▶", strict=True):
            cells[place] = mark if is_cut else cells[place]
    yield Text("".join(cells), _STYLES.get(row.verdict, "dim"))


def _decision(readout: BaseReadout) -> Table:
    """Return who is harmed, where the experiment is, who decides, and how to stop it."""
    decision = readout.decision
    steps = [
        Text(f"{step.state} (now)", "bold") if step.current else Text(step.state, "dim") for step in readout.ladder
    ]
    rows: dict[str, str | Text] = {}
    if isinstance(readout, FullReadout) and words.has_segments(readout):
        rows["Segments"] = safe_text(words.segments(readout))

    rows["Split"] = safe_text(lineup.in_one_line(readout))

    deadline = f", by {day(decision.date)}" if decision.date else ""
    rows["State"] = Text(" → ", "dim").join(steps) if steps else Text("the flag file has no states")
    if readout.release:
        rows["Release"] = safe_text(release_words.describe_next(readout.release))
    rows["Decides"] = (decision.owner or "nobody named") + deadline
    rows["To stop"] = decision.stop or "not written in the flag file (rollbackAction.immediate)"
    if readout.protection:
        rows["Watched"] = safe_text(live_words.describe_protection(readout.protection, readout.as_of))
    if readout.gates:
        rows["Offline gate"] = "; ".join(f"{gate.variation}: {gate.status}, {day(gate.at)}" for gate in readout.gates)
    if others := [experiment.key for experiment in readout.experiments if experiment.key != readout.experiment_key]:
        rows["Other experiments"] = f"{', '.join(others)} (--experiment KEY)"
    if isinstance(readout, FullReadout):
        rows["More"] = f"evidence readout {readout.flag_key} --html readout.html"
    table = Table.grid(padding=(0, 2))
    for name, text in rows.items():
        table.add_row(Text(name, "dim"), text if isinstance(text, Text) else Text(text))
    return table
