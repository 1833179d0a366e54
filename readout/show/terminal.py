"""The readout on a terminal: short enough that the proposal stays on the screen. The page has the rest."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text, shorten
from readout.decide.explain import gate_words, questions, rollbacks, undecided
from readout.format import clock_time, day, format_value, metric_label, moment, plain, shortlist, trace_address
from readout.result import STOP_STEPS, BaseReadout, FullReadout, GateResult
from readout.show import lineup, live_words, metric_words, release_words, undecided_words, words
from readout.show.headline import headline, ongoing_harm, step_headline
from readout.show.health_words import health_verdict
from readout.show.terminal_tables import (
    make_table,
    metrics_table,
    scores_table,
)

_PROOF_STYLES: Final = {"shown": "cyan", "not_shown": "yellow", "broken": "bold red", "unchecked": "dim"}


_CASE_LENGTH: Final = 60


def render_readout(readout: BaseReadout, width: int, trace_url: str | None = None) -> RenderableType:
    """Return the readout for a rich console of this width; `trace_url` is the pattern for the address of a trace."""
    paragraph, advice = words.advice(readout)
    sections: list[RenderableType] = []
    if isinstance(readout, FullReadout) and (live_words.has_counted_values(readout) or not readout.provisional):
        sections += _comparison(readout, width)
    sections += [*_provisional_values(readout), *_right_now(readout)]
    if isinstance(readout, FullReadout):
        sections += [_proofs(readout), *_traces(readout, trace_url)]
    else:
        for gate in readout.gates:
            if gate.status != "outdated":
                sections += scores_table(gate, width)
    if remarks := [*words.model_changes(readout), *words.remarks(readout)]:
        sections.append(Text("\n".join(map(safe_text, remarks))))

    return Group(
        *_pipeline_alert(readout),
        *_signal_alerts(readout),
        *_heading(readout, paragraph),
        *map(_after_blank_line, _advice_table(advice)),
        *_questions(readout),
        *map(_after_blank_line, sections),
        Padding(_footer(readout), (1, 0)),
    )


def render_gate(result: GateResult, width: int) -> RenderableType:
    """Return the result of an offline gate for a rich console of this width: its verdict, scores and worst cases."""
    title = Text.assemble((result.flag_key, "bold"), f"  {count_of(result.cases, 'case')}\n")
    verdict = Text(gate_words.headline(result), "bold underline")
    summary = Text(safe_text(gate_words.summary(result)))
    inputs = [Text(safe_text(line), "dim") for line in gate_words.describe_inputs(result)]
    tables = [*scores_table(result, width), *_worst_cases(result)]
    return Group(title, verdict, summary, *inputs, *map(_after_blank_line, tables), Text())


def _pipeline_alert(readout: BaseReadout) -> Iterator[Text]:
    """Yield a red notice while the flag is not guarded, unless the headline says so."""
    if (problem := readout.pipeline_problem) and problem.title != headline(readout):
        yield Text.assemble((f"{problem.title}\n", "bold red"), f"{problem.impact} {safe_text(problem.fix)}\n")


def _signal_alerts(readout: BaseReadout) -> Iterator[Text]:
    """Yield a red notice for each signal that is open or awaits an acknowledgement."""
    for description, signal in words.recent_signals(readout):
        details = f"{safe_text(description)}\nMore: evidence signals {signal.id[:8]}\n"
        yield Text.assemble((f"Rollback signal, {moment(signal.time)} UTC\n", "bold red"), details)


def _heading(readout: BaseReadout, paragraph: str) -> Iterator[Text]:
    """Yield the flag's name, the headline, the next step with its paragraph, and any commands to run next."""
    yield Text.assemble((readout.flag_key, "bold"), f"  {words.extent(readout, readout.now)}")
    if readout.refreshed_at:
        yield Text(live_words.describe_age(readout), "dim")
    title, step, harm = headline(readout), step_headline(readout), ongoing_harm(readout)
    style = "bold underline red" if harm else "bold underline"
    if title == step:
        yield Text(f"{readout.question}\n", "dim")
        yield Text(safe_text(title), style)
    else:
        yield Text(safe_text(title), style)
        yield Text(f"{safe_text(harm.text)}\n" if harm and harm.text else "")
        yield Text(safe_text(step), "bold")
    if paragraph:
        yield Text(safe_text(paragraph))

    if rollback := rollbacks.leading_rollback(readout):
        instructions = safe_text(live_words.how_to_restart(readout.flag_key, has_plan=readout.release is not None))
        has_failed = rollback.status == "still_exposed"
        restart = "" if has_failed else f"To restart: {instructions}\n"
        yield Text(f"{restart}More: evidence signals {rollback.signal_id[:8]}")
    if commands := words.commands(readout):
        lines = "".join(f"\n{safe_text(command)}" for command in commands)
        yield Text(lines, no_wrap=True, overflow="ignore")  # so that they can be copied


def _advice_table(advice: Sequence[words.AdviceRow]) -> Iterator[RenderableType]:
    """Yield a table with each candidate's step and reasons, if there are such rows."""
    if advice:
        table = Table.grid(padding=(0, 2))
        for name, step, reason in advice:
            style = "bold red" if step in STOP_STEPS else "bold"
            table.add_row(Text(name, "bold"), Text(plain(step), style), Text(safe_text(reason)))
        yield table


def _questions(readout: BaseReadout) -> Iterator[Text]:
    """Yield each open question with its answers, on lines that are not wrapped, so that they can be copied."""
    for question in readout.questions:
        yield Text(f"\nQuestion: {question.text}", "bold yellow")
        yield Text("\n".join(map(safe_text, question.findings)))
        yes, no = map(safe_text, question.answers)
        yield Text.assemble(("  Yes  ", "bold"), yes, ("\n  No   ", "bold"), no, no_wrap=True, overflow="ignore")
    if readout.questions:
        yield Text(safe_text(questions.describe_what_follows(readout)), no_wrap=True, overflow="ignore")


def _right_now(readout: BaseReadout) -> Iterator[Table]:
    """Yield the table of the present requests, if there were any."""
    if readout.right_now and readout.right_now.variations:
        columns = live_words.activity_table(readout.right_now.variations)
        since = readout.right_now.since
        span = f"since {clock_time(since, readout.now)} UTC" if since else "the last hour"
        table = make_table(f"Right now: {span}", *columns)
        for name, *cells in zip(readout.right_now.variations, *columns.values(), strict=True):
            table.add_row(Text(name), *(_with_note(cell.text, cell.share) for cell in cells))
        yield table


def _provisional_values(readout: BaseReadout) -> Iterator[RenderableType]:
    """Yield the table of the provisional values of metrics without a result, and hints about missing events."""
    if live_words.has_provisional_values(readout):
        yield _provisional_table(readout)
    elif live_words.lacks_all_values(readout):
        yield Text(safe_text(live_words.describe_missing_values(readout)))
    if hints := live_words.source_hints(readout):
        yield Text("\n".join(map(safe_text, hints)))


def _provisional_table(readout: BaseReadout) -> Table:
    """Return each metric's provisional value by variation, when the values will count, and its last event."""
    table = make_table("Provisional values (units)", *readout.units, "count (UTC)", "last event")
    for metric in live_words.provisional_metrics(readout):
        cells = []
        for variation in readout.units:
            cell = _with_note(*live_words.provisional_cell(metric, variation))
            if (metric.name, variation) in undecided.far_worse(readout):
                cell.append(" far worse").stylize("bold red")
            cells.append(cell)
        table.add_row(
            Text(metric_label(metric)),
            *cells,
            live_words.when_counted(metric, readout.as_of),
            ", ".join(live_words.last_seen(metric, readout.as_of).values()),
        )
    return table


def _comparison(readout: FullReadout, width: int) -> Iterator[RenderableType]:
    """Yield the undecided metrics with advice on them, and then the table of all metrics."""
    yield from _undecided_table(readout)
    notes = undecided_words.forecasts(readout) + undecided_words.worst_cases(readout)
    notes += undecided_words.remedies(readout) + undecided_words.margins(readout)
    if notes:
        yield Text(" ".join(notes), "dim")
    yield from metrics_table(readout, width)


def _undecided_table(readout: FullReadout) -> Iterator[Table]:
    """Yield the table of the metrics that a decision waits for, if there are any."""
    table = make_table(undecided_words.undecided_title(readout), readout.control, "worst case", "limit")
    table.add_column("verdict expected", no_wrap=True)
    for row, could_be, allowed, expected in undecided_words.undecided_metrics(readout):
        name = metric_label(row) + (f", {row.variation}" if readout.has_several_candidates else "")
        table.add_row(Text(name), format_value(row.control_value, row), could_be, allowed, expected)
    if table.rows:
        yield table


def _worst_cases(result: GateResult) -> Iterator[Table]:
    """Yield for each score of a gate a table of the cases in which the candidate has lost most."""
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
    """Return a table with the status and the text of each proof."""
    table = Table.grid(padding=(0, 2))
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True)
    for proof in readout.proofs:
        name = words.PROOF_NAMES[proof.name] + (f", {proof.variation}" if readout.has_several_candidates else "")
        status = words.proof_status(readout, proof)
        text = Text(safe_text(proof.text), "dim" if status in {"shown", "unchecked"} else "")
        table.add_row(Text(name), Text(words.PROOFS[status], _PROOF_STYLES[status]), text)
    return table


def _traces(readout: FullReadout, trace_url: str | None) -> Iterator[Text]:
    """Yield the traces of each metric that is worse, on lines that are not wrapped, so that they can be copied."""
    for row, traces in metric_words.traces(readout):
        lines = [
            Text(f"Traces for {plain(row.name)}", "bold"),
            Text(metric_words.describe_trace_selection(readout, row), "dim"),
        ]
        width = max(len(trace.variation) for trace in traces)
        for trace in traces:
            address = safe_text(trace_address(trace.trace_id, trace_url))
            value = metric_words.format_trace_value(trace, row)
            lines.append(Text.assemble(f"{trace.variation:<{width}}  {address}  ", (value, "dim")))
        yield Text("\n", no_wrap=True, overflow="ignore").join(lines)


def _after_blank_line(section: RenderableType) -> Padding:
    return Padding(section, (1, 0, 0, 0))


def _with_note(figure: str, note: str) -> Text:
    return Text.assemble(figure, (f" ({note})" if note else "", "dim"))


def _state_label(state: str, *, is_current: bool) -> Text:
    if not is_current:
        return Text(state, "dim")
    return Text("offline (now: no live test)" if state == "offline" else f"{state} (now)", "bold")


def _footer(readout: BaseReadout) -> Table:
    """Return the last lines of a readout: harmed segments, the split, the state, who decides, and how to stop."""
    decision = readout.decision
    states = [_state_label(row.state, is_current=row.current) for row in readout.states]
    rows: dict[str, str | Text] = {}
    if isinstance(readout, FullReadout) and words.has_segments(readout):
        rows["Segments"] = safe_text(words.describe_segments(readout))

    rows["Split"] = safe_text(lineup.in_one_line(readout))

    deadline = f", decides by {day(decision.date)}" if decision.date else ""
    rows["State"] = Text(" → ", "dim").join(states) if states else Text("the flag file has no states")
    if readout.release:
        rows["Release"] = safe_text(release_words.describe_next(readout.release))
    rows["Owner"] = (decision.owner or "nobody named") + deadline
    rows["To stop"] = decision.stop or "not written in the flag file (rollbackAction.immediate)"
    if verdict := health_verdict(readout):
        rows["Health"] = safe_text(f"{verdict.headline}. {verdict.reason}")
    if readout.protection:
        rows["Rules"] = safe_text(
            live_words.describe_protection(readout.protection, readout.now, readout.pipeline_problem)
        )
    if readout.gates:
        rows["Offline gate"] = "; ".join(f"{gate.variation}: {gate.status}, {day(gate.at)}" for gate in readout.gates)
    if others := [experiment.key for experiment in readout.experiments if experiment.key != readout.experiment_key]:
        rows["Other experiments"] = f"{shortlist(others[::-1])} (--experiment KEY)"
    if isinstance(readout, FullReadout):
        rows["More"] = f"evidence readout {shlex.quote(readout.flag_key)} --html readout.html"
    table = Table.grid(padding=(0, 2))
    for name, text in rows.items():
        table.add_row(Text(name, "dim"), text if isinstance(text, Text) else Text(text))
    return table
