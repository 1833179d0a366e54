"""The command `evidence status`: shows the pipeline's health, and each problem with the command that fixes it."""

import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Annotated, Final

import msgspec
import typer
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from cli.console import ExitCode, JsonOption, print_result, print_table
from contracts.errors import SettingsError
from contracts.text.formatting import count_of, duration
from contracts.text.one_line import safe_text, shorten
from contracts.times import format_minute, to_microseconds
from operations.status import PipelineStatus, read_status
from runtime.clock import Clock
from runtime.settings import Settings, load

_MAX_SIGNALS: Final = 3
_MAX_FLAGS: Final = 3
_MAX_RISKS: Final = 1
_MAX_EXPORTS: Final = 2

_MAX_REFUSED: Final = 8
"""The number of rows shown for refused records; `evidence dlq ls` shows all rows."""


def status(
    watch: Annotated[bool, typer.Option("--watch", help="Refresh in full screen until Ctrl-C.")] = False,
    seconds: Annotated[float, typer.Option(min=0.5, help="Seconds between refreshes.")] = 2.0,
    as_json: JsonOption = False,
) -> None:
    """Show consumer lag, rejected records, open signals, and through which time each flag is guarded.

    Exits 1 if the pipeline is blocked, a flag is not guarded, or a severe signal is open without a verified rollback.
    """
    if watch and (as_json or not sys.stdout.isatty()):
        raise SettingsError("--watch needs a terminal; leave it out to see the status once")
    settings = load()
    if watch:
        current = watch_status(settings, Console(), seconds)
    else:
        current = read_status(settings, Clock().now())
        if as_json:
            print_result(json.dumps({**msgspec.to_builtins(current), "fine": current.fine}))
        else:
            print_table(render_status(current))
    if not current.reachable:
        raise typer.Exit(ExitCode.UNREACHABLE)
    if not current.fine:
        raise typer.Exit(ExitCode.WRONG)


def watch_status(
    settings: Settings, console: Console, seconds: float, keep_running: Callable[[], bool] = lambda: True
) -> PipelineStatus:
    """Show the status on the whole terminal until Ctrl-C; return the last status."""
    current = read_status(settings, Clock().now())
    with suppress(KeyboardInterrupt), Live(console=console, screen=True, auto_refresh=False) as live:
        live.update(render_status(current), refresh=True)
        while keep_running():
            time.sleep(seconds)
            current = read_status(settings, Clock().now())
            live.update(render_status(current), refresh=True)
    return current


def render_status(status: PipelineStatus) -> RenderableType:
    """Return the status for a terminal, in less than 30 lines."""
    parts: list[RenderableType] = [
        *_open_signal_lines(status),
        *_rollback_lines(status),
        *_rejection_lines(status),
        _verdict(status),
    ]
    for problem in status.problems:
        parts += [Text(), Text(problem.text), _command_hint(problem.fix)]
    for risk in status.risks[:_MAX_RISKS]:
        parts += [Text(), Text(f"! {risk.text}", "yellow"), _command_hint(risk.fix)]
    if len(status.risks) > _MAX_RISKS:
        parts.append(Text.assemble(f"{len(status.risks) - _MAX_RISKS} more", _command_hint("evidence doctor")))
    parts += _guard_warnings(status)
    if status.refused:
        parts += [Text(), Text("Rejected in the last hour", "bold yellow"), _refusals_table(status)]
        parts.append(
            Text.assemble(_command_hint("evidence dlq ls --since 1h"), ", for the records that are not replayed yet")
        )
    return Group(*parts, Text(), _progress_table(status))


def _verdict(status: PipelineStatus) -> Text:
    if status.problems:
        return Text("✗ Needs attention", "bold red")
    if not any(partition.checkpoint for partition in status.partitions):
        message = "○ No checkpoint yet; workers save records within EVIDENCE_CHECKPOINT_INTERVAL\n"
        return Text.assemble((message, "bold"), _command_hint("evidence worker"), ", if no worker is running")
    if status.is_batch:
        return Text("○ The last worker has stopped at the end of its input, so nothing guards the flags", "bold")
    if status.health.status in {"unknown", "finished"}:
        message = "No worker has reported" if status.health.status == "unknown" else "The lake is complete"
        return Text(f"○ {message}, so no rollback rule is active", "bold")
    if not all(partition.worker for partition in status.health.partitions):
        message = "○ Waiting for a worker, which is normal during a restart\n"
        return Text.assemble((message, "bold"), _command_hint("evidence worker"), ", if none is starting")
    count = len(status.partitions)
    healthy = f"{count} of {count_of(count, 'partition', 'are')} healthy"
    has_other_news = status.harm or status.rejected_shares
    return Text(f"The pipeline works: {healthy}") if has_other_news else Text(f"✓ {healthy}", "bold green")


def _open_signal_lines(status: PipelineStatus) -> Iterator[RenderableType]:
    for harm in status.harm[:_MAX_SIGNALS]:
        is_severe = harm.severity == "severe"
        title = ("✗ Harm continues  ", "bold red") if is_severe else ("! Warning  ", "bold yellow")
        yield Text.assemble(title, safe_text(harm.flag))
        yield Text(safe_text(harm.summary))
        yield Text.assemble(
            _command_hint(f"evidence signals {harm.signal[:8]}"), f", for {duration(status.now - harm.since)}\n"
        )
    if len(status.harm) > _MAX_SIGNALS:
        yield Text.assemble(f"{len(status.harm) - _MAX_SIGNALS} more", _command_hint("evidence signals"), "\n")


def _rollback_lines(status: PipelineStatus) -> Iterator[RenderableType]:
    by_variation = {(harm.flag, harm.variation): harm for harm in status.rolled_back}
    for harm in [*by_variation.values()][:_MAX_SIGNALS]:
        title = f"✓ Rolled back {duration(status.now - harm.rolled_back_at)} ago, verified  "
        yield Text.assemble((title, "bold green"), safe_text(harm.flag))
        yield Text(safe_text(harm.summary))
        yield Text.assemble(_command_hint(f"evidence signals {harm.signal[:8]}"), "\n")


def _rejection_lines(status: PipelineStatus) -> Iterator[RenderableType]:
    for rejected in status.rejected_shares:
        title = f"! {rejected.share:.0%} of {safe_text(rejected.topic)} are rejected  "
        yield Text.assemble((title, "bold yellow"), safe_text(rejected.flag), f", {rejected.records:,} in 10 minutes")


def _guard_warnings(status: PipelineStatus) -> Iterator[RenderableType]:
    """Yield the silences that are only guessed, and the first error of a rule that is too recent to be a problem."""
    for warning in status.health.warnings[:_MAX_FLAGS]:
        yield Text()
        yield Text(f"! {warning.title}", "bold yellow")
        yield Text(warning.fix)

    errors = {key: guard.rule_error for key, guard in status.health.flags.items() if not guard.problem}
    if failing := [*filter(errors.get, errors)]:
        yield Text()
        yield Text.assemble(("! A rollback rule fails  ", "bold yellow"), _name_flags(failing))
        yield Text(safe_text(errors[failing[0]]))


def _describe_guards(status: PipelineStatus) -> str:
    """Describe through which time flags are guarded, the oldest first. Flags with the same age share a line."""
    flags: dict[str, list[str]] = {}
    times = {key: guard.guarded_through for key, guard in status.health.flags.items()}
    for flag_key, through in sorted(times.items(), key=lambda entry: entry[1].timestamp() if entry[1] else 0):
        when = f"{duration(status.now - to_microseconds(through))} ago" if through else "not known yet"
        if status.health.flags[flag_key].is_loading:
            when += ", loading history"
        flags.setdefault(when, []).append(flag_key)
    return "\n".join(f"{when}: {_name_flags(names)}" for when, names in [*flags.items()][:_MAX_FLAGS])


def _describe_links(status: PipelineStatus) -> str:
    """Describe how far each link of the chain is behind the clock."""
    ages = {link.link: duration(status.now - to_microseconds(link.through)) for link in status.health.links}
    return ", ".join(f"{name} {age}" for name, age in ages.items())


def _describe_waits(status: PipelineStatus) -> str:
    """Describe which partitions wait for another partition before they close windows."""
    waiting = [partition for partition in status.partitions if partition.waits_for is not None]
    if not waiting:
        return ""
    subject = f"partition {waiting[0].number} waits" if len(waiting) == 1 else f"{len(waiting)} partitions wait"
    awaited = ", ".join(map(str, sorted({partition.waits_for or 0 for partition in waiting})))
    return f"{subject} for partition {awaited}, which may have misplaced records"


def _describe_unconfirmed_time(status: PipelineStatus) -> str:
    if not status.unconfirmed_time:
        return ""
    return f"{duration(status.unconfirmed_time)} of a pause or a fast clock; retention and idle windows wait"


def _describe_relay(status: PipelineStatus) -> str:
    lines = [f"{source.waiting:,} waiting in {safe_text(source.topic)}" for source in status.sources]
    lines += [f"paused: {safe_text(source.trouble)}" for source in status.sources if source.trouble][:1]
    if status.relay_dead_letters:
        lines.append(f"dead letters: {status.relay_dead_letters:,}; evidence relay --retry after a fix, or --dismiss")
    if status.relay_unknown:
        lines.append(f"unknown: {safe_text(status.relay_unknown)}")
    return "\n".join(lines)


def _describe_exports(status: PipelineStatus) -> str:
    lines = []
    for export in status.exports[:_MAX_EXPORTS]:
        through = export.current_through
        age = "age unknown" if through is None else f"events up to {duration(status.now - through)} ago"
        activity = "" if export.is_running(status.now) else ", no export runs"
        lines.append(f"{safe_text(export.place)}: {age}{activity}")
        if export.problem:
            lines.append(f"failed: {safe_text(export.problem)}")
    return "\n".join(lines)


def _name_flags(flags: list[str]) -> str:
    named = ", ".join(map(safe_text, flags[:_MAX_FLAGS]))
    return f"{named} and {len(flags) - _MAX_FLAGS} more" if len(flags) > _MAX_FLAGS else named


def _command_hint(command: str) -> Text:
    return Text.assemble(("  → ", "dim"), (command, "bold"))


def _refusals_table(status: PipelineStatus) -> Table:
    table = Table.grid(padding=(0, 3, 0, 0))
    table.add_column(justify="right")
    table.add_column(overflow="fold")
    for refusal in status.refused[:_MAX_REFUSED]:
        flag = Text("no flag named", "dim") if refusal.flag is None else Text(safe_text(shorten(refusal.flag, 50)))
        owner = Text("" if refusal.owner is None else f"owner {safe_text(refusal.owner)}", "dim")
        table.add_row(f"  {refusal.records:,}", flag, refusal.reason, owner)
    return table


def _progress_table(status: PipelineStatus) -> Table:
    """Return a table of the pipeline's progress. "windows closed" shows the partition that is furthest behind."""
    partitions = status.partitions
    waiting = Counter[str]()
    for partition in partitions:
        waiting.update(partition.lag)
    held = sum(sum(partition.held.values()) for partition in partitions)
    committed = max(
        (partition.committed_at for partition in partitions if partition.committed_at is not None), default=None
    )
    closed = min(
        (partition.closed_through for partition in partitions if partition.closed_through is not None), default=None
    )
    rows = {
        "consumer lag": ", ".join(f"{count:,} in {safe_text(topic)}" for topic, count in waiting.items()),
        "": f"{held:,} of them in or behind an open transaction" if held else "",
        "relay": _describe_relay(status),
        "last checkpoint": "" if committed is None else f"{duration(status.now - committed)} ago",
        "windows closed": "" if closed is None else f"up to {format_minute(closed)} UTC",
        "next close": _describe_waits(status),
        "unconfirmed time": _describe_unconfirmed_time(status),
        "flags guarded through": "nothing guards the flags" if status.is_batch else _describe_guards(status),
        "delays": _describe_links(status),
        "facts": f"{status.totals.get('facts', 0):,}",
        "open events": f"{sum(partition.open_events for partition in partitions):,}",
        "tables": _describe_exports(status),
        "lake": f"{safe_text(status.lake)}, group {safe_text(status.group)}, brokers {safe_text(status.brokers)}",
    }
    table = Table.grid(padding=(0, 3, 0, 0))
    table.add_column(style="dim")
    for name, value in rows.items():
        if value:
            table.add_row(name, Text(value))
    return table
