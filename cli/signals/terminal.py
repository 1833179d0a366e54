"""Incidents, rollback signals and backtests on a terminal."""

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from rich import box
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from contracts.durations import Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.text.formatting import amount, count_of
from contracts.text.one_line import safe_text
from contracts.times import format_time, to_datetime
from readout.format import moment, trace_address
from readout.show import incident_words, story_words
from readout.show import signal_words as words
from readout.show.signal_words import Json
from signals.backtest.result import Backtest, RuleBacktest
from signals.incident_status import IncidentStatus, by_attention
from signals.signal import Signal

_WIDTH: Final = 80  # columns of a chart
_NAME_WIDTH: Final = 40  # columns for the names of rules
_HEIGHT: Final = 6  # lines
_MAX_LISTED: Final = 30
_MIN_CHART_MARGIN: Final = 9  # columns for the labels on the left
_BLOCKS: Final = " ▁▂▃▄▅▆▇█"
_EIGHTHS: Final = 8


def render_incidents(statuses: Sequence[IncidentStatus], now: Instant) -> RenderableType:
    """Return a table of incidents, first those that need attention."""
    if not statuses:
        return Text("No signals. To see how close a flag's rules came to firing: evidence backtest FLAG")
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for name in ("incident", "since (UTC)", "status", "what happened"):
        table.add_column(name, no_wrap=name in {"incident", "since (UTC)"})
    for status in by_attention(statuses, now)[:_MAX_LISTED]:
        incident = status.incident
        style = "bold red" if incident.main_signal.severity == "severe" else "yellow"
        style = style if status.needs_attention(now) else "dim"
        signals = f"{incident_words.describe_extent(incident, now)}: {incident_words.describe_rules(incident)}"
        what_happened = Text.assemble(
            (safe_text(incident.subject), "bold"),
            f": {safe_text(incident.main_signal.summary)}\n",
            (safe_text(signals), "dim"),
        )
        since = moment(to_datetime(incident.time), to_datetime(now))
        table.add_row(
            Text(incident.id[:8], style), since, Text(incident_words.describe_status(status, now), style), what_happened
        )

    more = len(statuses) - _MAX_LISTED
    older = f"\n{count_of(more, 'older incident')}: evidence signals --json" if more > 0 else ""
    return Group(table, Text(f"{older}\nTo explain an incident or a signal: evidence signals ID", "dim"))


def render_incident(status: IncidentStatus, where: Json | None, now: Instant) -> RenderableType:
    """Return an incident's extent, where it is, its stops and relapses, and its newest signals."""
    incident = status.incident
    extent = incident_words.describe_extent(incident, now)
    text = Text.assemble(
        (f"Incident {incident.id[:8]}", "bold"), f"  {extent}, {incident_words.describe_status(status, now)}\n"
    )
    if where:
        text.append(f"{safe_text(''.join(incident_words.describe_place(where)))}\n", "bold")
    for event in story_words.list_events(status):
        time = f"  {moment(event.at)}:{event.at:%S}  "
        text.append(f"{time}{safe_text(event.text)}\n")
        if event.detail:
            text.append(f"{' ' * len(time)}{event.detail}\n", "dim")
    if gap := story_words.describe_gap(status):
        text.append(f"  {gap}\n", "dim")
    if len(incident.signals) == 1:
        return text

    if earlier := incident.signals[:-_MAX_LISTED]:
        text.append(f"  {count_of(len(earlier), 'earlier signal')}: evidence signals --json\n", "dim")
    for signal in incident.signals[-_MAX_LISTED:]:
        end = words.describe_end(signal.model_dump(mode="json", include={"time", "ended"}), now)
        text.append(
            f"  {signal.id[:8]}  {words.moment(format_time(signal.time))}, {end}  {safe_text(signal.rule)}\n", "dim"
        )
    return text


def render_explanation(
    explanation: Json,
    status: IncidentStatus,
    now: Instant,
    trace_url: str | None = None,
    plan: PlannedFlag | None = None,
) -> RenderableType:
    """Return what happened, a chart of it, what to do, traces of affected units, and how to see the events.

    `trace_url` is the pattern for the address of a trace.
    """
    signal = explanation["signal"]
    rule = explanation["rule"]
    headline = story_words.headline(status, now)
    header = Text.assemble(
        (safe_text(signal["flagKey"]), "bold"),
        f"  {safe_text(signal['rule'])}, {words.moment(signal['time'])} UTC, ",
        (words.describe_end(signal, now), "" if signal["ended"] or headline else "bold red"),
        "\n\n",
        (f"{safe_text(headline)}\n" if headline else "", "bold underline"),
        (safe_text(signal["summary"]), "" if headline else "bold underline"),
        "\n",
    )
    if "unread" in signal["evidence"]["numbers"]:  # the pipeline has stalled; the variation is not at fault
        return Group(header, Text("What is stuck, and how to fix it: evidence status"))
    parsed = Signal.model_validate(signal)
    rows = {
        "Other variations": words.describe_other_variations(rule, signal) if rule else None,
        "What was done": story_words.what_was_done(status),
        **incident_words.next_actions(parsed, status, plan),
        "For one segment": incident_words.action_for_segment(parsed, plan),
        "Afterwards": parsed.action.aftercare,
        "Who decides": explanation["owner"] or "nobody is named in the flag file",
    }
    table = Table.grid(padding=(0, 2))
    for name, text in rows.items():
        if text:
            table.add_row(Text(name, "dim"), Text(safe_text(text)))
    parts: list[RenderableType] = [header]
    if rule and rule["measure"] != "events":
        parts.append(_chart(rule, signal))
    parts.append(table)
    if explanation["incidents"]:
        parts += _severe_issues(explanation["incidents"], trace_url)
    for number, trace in enumerate(() if explanation["incidents"] else explanation["traces"]):
        head = "" if number else "\nAffected units\n"
        address = f"  {safe_text(trace_address(trace['trace_id'], trace_url))}" if trace["trace_id"] else ""
        parts.append(Text.assemble((head, "bold"), safe_text(trace["unit_id"]), (address, "dim"), no_wrap=True))
    if explanation["query"]:
        escaped = re.sub(r'([\\"$`])', r"\\\1", explanation["query"])  # for a shell
        parts.append(Text(f'\nSee it: evidence query "\n{escaped}"', "dim"))
    return Group(*parts)


def _severe_issues(issues: Json, trace_url: str | None) -> Iterator[RenderableType]:
    yield Text(f"\n{words.count_severe_issues(issues)}", "bold red")
    shown = issues["first"][:_MAX_LISTED]
    width = max(len(safe_text(report["unit_id"])) for report in shown)
    for report in shown:
        trace = trace_address(report["trace_id"], trace_url) if report["trace_id"] else ""
        line = (
            f"  {safe_text(report['unit_id']):<{width}}  {safe_text(report['guardrail'])}  {safe_text(trace)}".rstrip()
        )
        yield Text.assemble((words.moment(report["time"]), "dim"), line, no_wrap=True)
    if more := issues["reports"] - len(shown):
        yield Text(f"{more:,} more: see the query", "dim")


def render_backtest(backtest: Backtest) -> RenderableType:
    """Show what each rule would have done, with a chart for each rule that would have fired."""
    span = f"{words.moment(backtest['from'])} to {words.moment(backtest['until'])} UTC"
    head = Text.assemble(
        (backtest["flag_key"], "bold"),
        f"  {count_of(backtest['events'], 'event')}, {span}\n\n",
        (words.headline(backtest), "bold underline"),
    )
    if backtest["incidents"]:
        head.append(f"\n\n{words.count_incidents(backtest)}", "bold")
        head.append("".join(f"\n  {line}" for line in words.list_incidents(backtest)))
    for warning in backtest["changed_data"]:
        head.append("\n\nChanged data: ", "bold")
        head.append(f"{safe_text(warning['summary'])}")
    return Group(head, *_body(backtest["rules"]))


def _body(rules: Sequence[RuleBacktest]) -> Iterator[RenderableType]:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column(max_width=_NAME_WIDTH)
    for name in ("would have fired", "reached", "strictest quiet threshold"):
        table.add_column(name)
    for rule in rules:
        table.add_row(
            Text.assemble(rule["name"], (f"\n{rule['title']}", "dim")),
            Text(words.describe_firings(rule), "bold red" if rule["fired"] else "dim"),
            words.describe_worst_value(rule),
            words.strictest_quiet_threshold(rule, "\n"),
        )
    yield Padding(table, (1, 0))
    for rule in rules:
        if rule["fired"]:
            variation = rule["reached"]["variation"]
            signal = next((fired for fired in rule["fired"] if fired["variation"] == variation), rule["fired"][0])
            yield Text(signal["summary"])
            yield _chart(rule, signal)
        elif not words.could_fire(rule):
            yield Text.assemble((rule["name"], "bold"), f"  {words.verdict(rule)}\n")


def _chart(rule: RuleBacktest, signal: Json) -> Text:
    """Draw the rule's values for the signal's variation. Bars beyond the threshold are red; arrows mark signals."""
    scope = signal["variation"], signal["segment"]
    curves = [curve["points"] for curve in rule["curves"] if (curve["variation"], curve["segment"]) == scope]
    if not curves:  # the flag file has changed since the signal was raised
        return Text()
    points = curves[0]
    edges = [column * len(points) // _WIDTH for column in range(_WIDTH + 1)]
    worst = min if rule["worse"] == "below" else max
    values = [point["value"] or 0 for point in points]
    columns = [worst(values[begin : max(end, begin + 1)]) for begin, end in pairwise(edges)]

    limit = rule["limit"]
    measure = rule["measure"]
    scale = _HEIGHT * _EIGHTHS / (max(limit * 1.5, *columns) or 1)
    threshold_line = int(limit * scale) // _EIGHTHS
    labels = {_HEIGHT - 1: amount(_HEIGHT * _EIGHTHS / scale, measure), threshold_line: amount(limit, measure)}
    margin = max(_MIN_CHART_MARGIN, *map(len, labels.values()))

    chart = Text(f"{words.chart_title(rule)}\n", "bold")
    for line in reversed(range(_HEIGHT)):
        chart.append(f"{labels.get(line, ''):>{margin}} ", "dim")
        for value in columns:
            block = _BLOCKS[min(max(round(value * scale) - line * _EIGHTHS, 0), _EIGHTHS)]
            if block == " " and line == threshold_line:
                chart.append("┄", "dim")
            else:
                is_beyond_limit = worst(value, limit) != limit
                chart.append(block, "red" if is_beyond_limit else "cyan")
        chart.append("\n")

    times = [fired["time"] for fired in rule["fired"] if (fired["variation"], fired["segment"]) == scope]
    ends = [points[max(end, 1) - 1]["at"] for end in edges[1:]]
    arrows = {next((column for column, end in enumerate(ends) if end >= time), _WIDTH - 1) for time in times}
    chart.append(f"{'':{margin}} {''.join('▲' if column in arrows else ' ' for column in range(_WIDTH))}\n", "red")
    begin = words.moment(points[0]["at"])
    end = words.moment(points[-1]["at"])
    chart.append(f"{'':{margin}} {begin}{end:>{_WIDTH - len(begin)}}\n", "dim")
    return chart
