"""The commands of `evidence dlq`, which count, show, replay, dismiss and waive dead letters."""

# ruff: noqa: PLC0415 - `ls` starts sooner without the decoder, and `history` without DuckDB

import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Annotated, Final
from uuid import uuid4

import typer
from rich.table import Table

from cli.console import ExitCode, JsonOption, confirm, print_result, print_table, progress_bar
from cli.dlq import output
from contracts.dead_letters import DLQ_SUFFIX, DeadLetter
from contracts.errors import EvidenceError, SettingsError
from contracts.flags import ContractBook
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from contracts.times import parse_time_range
from contracts.wire.positions import PositionSet
from operations.dead_letters.corrections import OldValues, RecordCorrection
from operations.dead_letters.reading import DeadLetterFilter, letter_kinds
from operations.dead_letters.settled import SettledLetters
from operations.forget.records import ForgottenRecords, record_of
from operations.memory import rare_gc
from pipeline.flag_files.in_use import known_flags
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader, TopicReader
from runtime.kafka.topics import offsets_since
from runtime.settings import Settings, load
from sinks.replay_ledger import ReplayLedger, read_history
from sinks.storage import open_storage
from sinks.waivers import Waiver, write_waiver

if TYPE_CHECKING:
    from operations.dead_letters.advice import DeadLetterAdviser

dlq_app = typer.Typer(
    help="Inspect, correct and replay rejected records in the dead-letter queue.",
    no_args_is_help=True,
    add_completion=False,
)

_NO_MATCH: Final = "no dead letter matches; see all of them: evidence dlq ls"

Reasons = Annotated[
    list[str] | None, typer.Option("--reason", help="Only records rejected for this reason; repeatable.")
]
Flags = Annotated[list[str] | None, typer.Option("--flag", help="Only records of this flag; repeatable.")]
Fields = Annotated[
    list[str] | None, typer.Option("--field", help="Only records whose first wrong field is this one; repeatable.")
]
At = Annotated[
    list[str] | None,
    typer.Option("--at", "--offset", help="Only the record at this position, such as outcomes/5/17; repeatable."),
]
Like = Annotated[
    str | None,
    typer.Option(
        metavar="POSITION", help="Only records with the same flag, fault and fix as the record at this position."
    ),
]
Since = Annotated[
    str | None,
    typer.Option(
        help="Only records rejected since this time: 10:15 (UTC), 2026-06-07T10:15:30Z, or an age such as 2h."
    ),
]
Until = Annotated[str | None, typer.Option(help="Only records rejected before this time, written as for --since.")]


@dlq_app.command("ls")
def ls(  # noqa: PLR0913, PLR0917 - the options of one command
    reason: Reasons = None,
    flag: Flags = None,
    at: At = None,
    since: Since = None,
    until: Until = None,
    field: Fields = None,
    as_json: JsonOption = False,
) -> None:
    """Count unresolved dead letters by topic, reason, flag, variation and invalid field."""
    now = Clock().now()
    letter_filter = _build_filter(reason, flag, at, since, until, field)
    settings = load()
    settled = SettledLetters(settings.lake)
    reader = KafkaReader(settings)
    letters = (letter for letter in _read_matching(settings, reader, letter_filter) if letter not in settled)
    groups = output.count_letters(letters, now)
    table = output.groups_table(groups, now) if groups else None
    _show(
        as_json,
        output.groups_json(groups),
        table,
        "no dead letters" if letter_filter == DeadLetterFilter() else _NO_MATCH,
    )
    if not as_json and any(group.reason == "late" for group in groups):
        print_result("\nLate records need no replay: readouts count them.")


@dlq_app.command("show")
def show(
    at: Annotated[
        str,
        typer.Argument(metavar="TOPIC/PARTITION/OFFSET", help="Topic, partition and offset of the rejected record."),
    ],
    as_json: JsonOption = False,
) -> None:
    """Show one dead letter: its field errors, headers and value, and the command that resolves it."""
    from operations.dead_letters.exposures import find_exposure_gap

    settings = load()
    letter = _read_letter(settings, at)
    gap = None
    if letter.reason == "no_exposure":
        with suppress(EvidenceError):  # this machine may have no lake
            gap = find_exposure_gap(settings.lake, letter)
    exposure = gap.describe() if gap else None
    advice = _load_adviser(settings).advise(letter, gap)
    fixes = [each._asdict() for each in advice]

    _show(as_json, output.letter_json(letter) | {"fixes": fixes, "exposure": exposure}, output.letter_table(letter))
    if exposure and not as_json:
        print_result(f"\n{exposure}")
    for when, command in () if as_json else advice:  # outside the table, which would break a long command
        print_result(f"\n{safe_text(when)}:\n  {safe_text(command)}")


@dlq_app.command("replay")
def replay(  # noqa: PLR0913, PLR0917
    reason: Reasons = None,
    flag: Flags = None,
    at: At = None,
    since: Since = None,
    until: Until = None,
    field: Fields = None,
    like: Like = None,
    variation: Annotated[
        list[str] | None, typer.Option("--variation", help="Only records that name this variation; repeatable.")
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="FIELD=VALUE", help="Set a field in all selected records, as in flagKey=route; repeatable."
        ),
    ] = None,
    renames: Annotated[
        list[str] | None,
        typer.Option(
            "--rename",
            metavar="OLD=NEW",
            help="Select the records with the field OLD and rename it, as in conversationId=unitId; repeatable.",
        ),
    ] = None,
    shift: Annotated[
        str | None,
        typer.Option(help="Shift the event times by a duration such as -1h; 0s confirms that the times are correct."),
    ] = None,
    zone: Annotated[
        str | None, typer.Option(help="The time zone of timestamps that name none, such as UTC or Europe/Berlin.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be sent.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Republish dead letters, each exactly once. If it is interrupted, run it again.

    Skips records that are still invalid, already in the lake, or deleted from it. Late records count without a replay.
    Exits 4 if some records still need a fix.
    """
    from operations.dead_letters.decisions import TOO_LATE_FOR_FACTS
    from operations.dead_letters.session import ReplaySession

    letter_filter = replace(_build_filter(reason, flag, at, since, until, field, like), variations=variation or ())
    settings = load()
    contracts = known_flags(settings.flags, open_storage(settings.lake)).usable_contracts()
    correction = RecordCorrection.parse(assignments or (), shift, contracts, renames or (), zone)
    reader = KafkaReader(settings)
    session = ReplaySession(settings, reader, partial(_read_matching, settings, reader, letter_filter), correction)

    @cache  # so that it prints once
    def announce_late_records() -> None:
        typer.echo(f"note: sending records that are {TOO_LATE_FOR_FACTS}", err=True)

    # A person can still be asked about overwritten values. A script cannot, so it needs only one pass.
    asks_first = bool(correction.fields) and sys.stdin.isatty() and sys.stderr.isatty() and not dry_run
    summary = session.preview() if dry_run or asks_first else session.send(announce_late_records)
    old_values = session.old_values
    warnings = _show_old_values(old_values, correction, as_json=as_json)
    if asks_first:
        if warnings:
            confirm("Send them anyway?", "choose fewer letters")
        summary = session.send(announce_late_records)

    table = summary.as_table(dry_run=dry_run) if summary.letters else None
    overwritten = {"old_values": output.old_values_json(old_values), "warnings": warnings} if correction.fields else {}
    _show(as_json, summary.as_json(dry_run=dry_run) | overwritten, table, _NO_MATCH)
    if summary.has_unresolved:
        typer.echo("For a command that corrects the rest, run evidence dlq show with an example's position.", err=True)
        raise typer.Exit(ExitCode.PARTLY)


@dlq_app.command("dismiss")
def dismiss(  # noqa: PLR0913, PLR0917
    reason: Reasons = None,
    flag: Flags = None,
    at: At = None,
    since: Since = None,
    until: Until = None,
    field: Fields = None,
    like: Like = None,
    undo: Annotated[bool, typer.Option("--undo", help="Restore dismissed dead letters.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the matching dead letters.")] = False,
) -> None:
    """Hide dead letters that you do not plan to fix. Their records are not deleted."""
    from operations.dead_letters.replay import find_replayed

    letter_filter = _build_filter(reason, flag, at, since, until, field, like)
    if letter_filter == DeadLetterFilter():
        raise SettingsError("choose dead letters with --reason, --flag, --field, --at, --like, --since or --until")
    settings = load()
    ledger = ReplayLedger(open_storage(settings.lake), uuid4().hex)
    reader = KafkaReader(settings)
    sent = ledger.read_sent(lambda since: find_replayed(reader, since), settle=not dry_run)
    matching = (letter.position for letter in _read_matching(settings, reader, replace(letter_filter, is_undo=undo)))
    if undo:
        letters = PositionSet(position for position in matching if position in ledger.dismissed)
    else:
        letters = PositionSet(position for position in matching if position not in sent)
        letters.remove_blocks(ledger.dismissed.blocks())
    if letters and not dry_run:
        ledger.dismiss(letters, Clock().now(), undo=undo)
    result = f"{'would be ' if dry_run else ''}{'listed again' if undo else 'dismissed'}"
    print_result(f"{count_of(len(letters), 'dead letter')} {result}")


@dlq_app.command("waive")
def waive(  # noqa: PLR0913, PLR0917
    why: Annotated[str, typer.Option(metavar="TEXT", help="Why the records are not missing. Readouts show it.")] = "",
    reason: Reasons = None,
    flag: Flags = None,
    at: At = None,
    since: Since = None,
    until: Until = None,
    field: Fields = None,
    like: Like = None,
    all_flags: Annotated[bool, typer.Option("--all-flags", help="Allow a waiver that concerns several flags.")] = False,
    undo: Annotated[bool, typer.Option("--undo", help="Count waived records as missing again.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the matching dead letters.")] = False,
) -> None:
    """State that rejected records were published again, or do not matter. Readouts stop counting them as missing.

    Covers the records that the lake has now. Needs no Kafka.
    """
    from operations.dead_letters.selection import require_one_flag, select_for_waiver

    why = safe_text(why.strip())
    if not (why or undo or dry_run):
        raise SettingsError('a waiver needs a reason; add one, such as --why "published again"')
    lake = load().lake
    letter_filter = replace(_build_filter(reason, flag, at, since, until, field, like, in_lake=True), is_undo=undo)
    positions = PositionSet()
    now = Clock().now()
    with rare_gc():
        letters = (letter for letter in select_for_waiver(lake, letter_filter) if positions.add(letter.position))
        groups = output.count_letters(letters, now)

    if positions and dry_run:
        print_table(output.groups_table(groups, now))
    elif positions:
        if not (flag or at or all_flags or undo):
            require_one_flag(lake, {group.flag for group in groups})
        write_waiver(open_storage(lake), Waiver(now, why, positions, is_undo=undo))
    result = f"{'would be ' if dry_run else ''}{'counted as missing again' if undo else 'waived'}"
    print_result(f"{count_of(len(positions), 'dead letter')} {result}")


@dlq_app.command("history")
def history(as_json: JsonOption = False) -> None:
    """List what was replayed, dismissed, waived and corrected, and which fields were changed."""
    entries = read_history(open_storage(load().lake))
    table = output.history_table(entries) if entries else None
    _show(as_json, output.history_json(entries), table, "nothing was replayed or dismissed")


def _show(as_json: bool, data: object, table: Table | None, empty_message: str = "") -> None:  # noqa: FBT001 - the option
    if as_json:
        print_result(json.dumps(data))
    elif table is not None:
        print_table(table)
    else:
        print_result(empty_message)


def _show_old_values(old_values: OldValues, correction: RecordCorrection, *, as_json: bool) -> list[str]:
    """Print the values that `--set` overwrites. Print and return the warnings about them."""
    if old_values and not as_json:
        print_table(output.old_values_table(old_values, correction.fields))
        print_result("")

    warnings = output.merge_warnings(old_values, correction.fields)
    for warning in warnings:
        typer.echo(f"warning: {safe_text(warning)}", err=True)
    return warnings


def _build_filter(  # noqa: PLR0913, PLR0917 - the options that select dead letters
    reasons: list[str] | None,
    flags: list[str] | None,
    at: list[str] | None,
    since: str | None,
    until: str | None,
    fields: list[str] | None,
    like: str | None = None,
    *,
    in_lake: bool = False,
) -> DeadLetterFilter:
    """Return the filter of the options. With `in_lake`, the example of `--like` is not read from Kafka."""
    is_like_example = None
    if like is not None:
        settings = load()
        example = _read_letter(settings, like, in_lake=in_lake)
        is_like_example = _load_adviser(settings).like(example)
        reasons = reasons or [example.reason]

    return DeadLetterFilter(
        reasons or (),
        flags or (),
        at or (),
        *parse_time_range(since, until, Clock().now()),
        fields=fields or (),
        is_like_example=is_like_example,
    )


def _read_letter(settings: Settings, position: str, *, in_lake: bool = False) -> DeadLetter:
    from operations.dead_letters.lake_letters import LakeLetters

    chosen = DeadLetterFilter(origins=(position,))
    letters = LakeLetters(settings.lake, chosen) if in_lake else _read_matching(settings, KafkaReader(settings), chosen)
    letter = next(iter(letters), None)
    if letter is None:
        listing = "waive --dry-run" if in_lake else "ls"
        raise EvidenceError(f"there is no dead letter of {position}; list them with: evidence dlq {listing}")
    if not letter.is_from_lake and ForgottenRecords(open_storage(settings.lake)).mentions(record_of(letter)):
        raise EvidenceError(f"the record {position} names a forgotten unit, so it is not shown; it needs no replay")
    return letter


def _load_adviser(settings: Settings) -> DeadLetterAdviser:
    from operations.dead_letters.advice import DeadLetterAdviser

    try:
        contracts = known_flags(settings.flags, open_storage(settings.lake)).contracts
    except SettingsError:  # this machine may have no flag files
        contracts = ContractBook()
    return DeadLetterAdviser(settings, contracts, letter_kinds(settings))


def _read_matching(settings: Settings, reader: TopicReader, letter_filter: DeadLetterFilter) -> Iterator[DeadLetter]:
    from operations.dead_letters.selection import select_letters

    starts = None
    # A dead letter is published when its record is refused, so --since can be looked up by Kafka timestamp.
    if letter_filter.since is not None:
        queues = {topic + DLQ_SUFFIX for topic in letter_kinds(settings)}
        starts = offsets_since(settings, queues, letter_filter.since)
    with progress_bar("letters") as progress, rare_gc():
        yield from select_letters(settings, reader, letter_filter, starts, progress)
