"""The command `evidence correct`, which repairs wrong numbers in outcomes that workers have accepted."""

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Final

import typer
from rich.table import Table
from rich.text import Text

from cli.console import ExitCode, JsonOption, print_result, print_table, progress_bar
from contracts.errors import SettingsError
from contracts.text.one_line import safe_text, shorten
from contracts.times import format_time, parse_time_range
from export.stored_calls import read_calls
from operations.correcting.changes import parse_changes, parse_model_changes
from operations.correcting.decisions import DECISION_MEANINGS, RESOLVED_CODES
from operations.correcting.selection import OutcomeSelection
from operations.correcting.session import CorrectionSession
from operations.memory import rare_gc
from operations.publishing import publish
from pipeline.flag_files.in_use import known_flags
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from runtime.settings import load
from sinks.storage import open_storage

_SHOWN_OUTCOMES: Final = 5  # for each reason why outcomes are not corrected
_MAX_TEXT_LENGTH: Final = 120


def correct(  # noqa: PLR0913, PLR0917 - the options of one command
    since: Annotated[
        str,
        typer.Option(
            help="Only outcomes dated from this time: 10:05 (UTC), 2026-06-07T10:05:00Z, or an age such as 2h."
        ),
    ],
    until: Annotated[
        str | None, typer.Option(help="Only outcomes dated before this time, written as for --since. Default: now.")
    ] = None,
    event: Annotated[list[str] | None, typer.Option(help="Only outcomes with this name; repeatable.")] = None,
    flag: Annotated[
        list[str] | None, typer.Option(help="Only outcomes of this flag, or with '' of no flag; repeatable.")
    ] = None,
    variation: Annotated[list[str] | None, typer.Option(help="Only outcomes of this variation; repeatable.")] = None,
    attribute: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="Only outcomes with this attribute, as in release=1.42; repeatable."),
    ] = None,
    scales: Annotated[
        list[str] | None,
        typer.Option(
            "--scale", metavar="FIELD=FACTOR", help="Multiply a number, as in estimatedCost=0.01; repeatable."
        ),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="FIELD=VALUE", help="Set a number or boolean; an empty value removes it; repeatable."
        ),
    ] = None,
    renames: Annotated[
        list[str] | None,
        typer.Option(
            "--rename", metavar="OLD=NEW", help="Rename a number or boolean, as in amount_usd=amount; repeatable."
        ),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Price or scale only the calls of this model, as model_calls.model names it."
        ),
    ] = None,
    price: Annotated[
        str | None,
        typer.Option(
            metavar="RATES",
            help="Fill in missing costs. Per million tokens, as in input=2,cached=0.5,cache_write=2.5,output=8.",
        ),
    ] = None,
    was: Annotated[
        str | None, typer.Option(metavar="RATES", help="With --price, also replace the costs that these rates give.")
    ] = None,
    why: Annotated[str, typer.Option(metavar="TEXT", help="Why the numbers were wrong, for the history.")] = "",
    undo: Annotated[bool, typer.Option("--undo", help="Take back these changes in the selected outcomes.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the count and the totals.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Publish corrections of stored outcomes, under all of their flags. If it is interrupted, run it again.

    No number is scaled twice. Exits 4 if some outcomes cannot be corrected.
    """
    if (model, price, was) == (None, None, None):
        changes = parse_changes(scales or (), assignments or (), renames or ())
    elif assignments or renames:
        raise SettingsError("--model works only with --price or --scale; run --set or --rename without it")
    else:
        changes = parse_model_changes(model, scales or (), price, was)
    if not event and any(change.action == "set" and change.number is not None for change in changes):
        raise SettingsError("--set would add its field to outcomes of every name; choose some with --event")
    why = safe_text(why.strip())
    if not (why or undo or dry_run):
        raise SettingsError('a correction needs a reason; add one, such as --why "costs were in cents"')

    now = Clock().now()
    start, end = parse_time_range(since, until, now)
    start, end = start or 0, now if end is None else end
    if start >= end:
        raise SettingsError(
            f"--since {format_time(start)} is not before {format_time(end)}; correct --since or --until"
        )
    selection = OutcomeSelection(
        start, end, event or (), flag or (), variation or (), _parse_attributes(attribute or ())
    )

    settings = load()
    book = known_flags(settings.flags, open_storage(settings.lake)).usable_contracts()
    session = CorrectionSession(
        settings,
        KafkaReader(settings),
        book,
        selection,
        changes,
        read_calls=partial(read_calls, settings.lake),
        why=why,
        is_undo=undo,
    )
    send = partial(publish, settings.librdkafka(), {"outcome": settings.outcomes_topic})
    with progress_bar("outcomes") as progress, rare_gc():
        summary = session.run(None if dry_run else send, progress)

    result = {"since": format_time(start), "until": format_time(end)} | summary.as_json(dry_run=dry_run)
    if as_json:
        print_result(json.dumps(result))
    else:
        _print_summary(result, "restored" if undo else "corrected")
    if summary.has_unresolved:
        raise typer.Exit(ExitCode.PARTLY)


def _parse_attributes(texts: Iterable[str]) -> dict[str, str]:
    attributes: dict[str, str] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not name or not equals:
            raise SettingsError(f"--attribute {text[:80]!r} has no value; write it as --attribute release=1.42")
        if attributes.setdefault(name, value) != value:
            raise SettingsError(f"--attribute {name[:80]} has two values; run the command once for each")
    return attributes


def _print_summary(result: Mapping[str, Any], verb: str) -> None:
    times = f"from {result['since'][:19]}Z until {result['until'][:19]}Z"
    if not result["decisions"]:
        print_result(f"no stored outcome {times} matches")
        return

    print_result(f"Outcomes {times}\n")
    if result["totals"]:
        print_table(_totals_table(result["totals"]))
        print_result("")
    print_table(_decisions_table(result["decisions"], f"would be {verb}" if result["dry_run"] else verb, verb))


def _totals_table(totals: Sequence[Mapping[str, Any]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    table.add_column("outcomes", justify="right", no_wrap=True)
    for title in ("event", "flag", "field"):
        table.add_column(title, overflow="fold")
    for title in ("sum before", "sum after"):
        table.add_column(title, justify="right", no_wrap=True)

    for total in totals:
        names = (total["event"], total["flag"] or "(none)", total["field"])
        sums = ("too large" if number is None else f"{number:,.10g}" for number in (total["before"], total["after"]))
        table.add_row(f"{total['outcomes']:,}", *map(_to_text, names), *sums)
    return table


def _decisions_table(decisions: Sequence[Mapping[str, Any]], sent: str, verb: str) -> Table:
    """Return a row for each decision, followed by the first outcomes that it leaves wrong."""
    table = Table.grid(padding=(0, 2, 0, 0))
    table.add_column(justify="right", no_wrap=True, min_width=len("outcomes"))
    table.add_column(overflow="fold")
    for group in decisions:
        code = group["decision"]
        action = "skipped" if code in RESOLVED_CODES else f"not {verb}"
        why = ": ".join(filter(None, (action, DECISION_MEANINGS[code], shorten(group["problem"], _MAX_TEXT_LENGTH))))
        style = "" if code in RESOLVED_CODES else "bold"
        table.add_row(f"{group['outcomes']:,}", Text(safe_text(sent if code == "send" else why)), style=style)

        for outcome in group["named"][:_SHOWN_OUTCOMES]:
            names = (outcome["record"], outcome["event"], outcome["event_id"], f"unit {outcome['unit_id']}")
            table.add_row("", _to_text("  " + "  ".join(filter(None, names))))
        if len(group["named"]) > _SHOWN_OUTCOMES:
            table.add_row("", "  --json names more of them", style="dim")
    return table


def _to_text(name: str) -> Text:
    return Text(safe_text(shorten(name, _MAX_TEXT_LENGTH)))
