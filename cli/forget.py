"""`evidence forget`: removes units from the lake, and lists the copies that it cannot remove."""

import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Final
from uuid import uuid4

import msgspec
import typer
from rich import box
from rich.table import Table
from rich.text import Text

from cli.console import ExitCode, JsonOption, print_result, print_table
from cli.progress import delayed_progress
from contracts.errors import KafkaError, LakeError, NotPermitted, SettingsError, UnreadableTable
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from operations.forget import restoring
from operations.forget.external_data import ExternalCopy, await_workers, copies_outside, source_topics
from operations.forget.request import ErasureRequest
from runtime.clock import Clock
from runtime.kafka.topic_checks import TopicDescription
from runtime.kafka.topics import check_forgotten_topic, describe_topics
from runtime.settings import Settings, load
from sinks.committing.lineage import newest_manifests
from sinks.forget_journals import unfinished_requests
from sinks.maintenance.tombstones import TombstoneCutoff
from sinks.storage import open_storage
from unit_metrics.files.ids import read_ids

_MAX_SHOWN: Final = 20  # items printed per list; --json prints all items


class ForgetResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the command, as --json prints it."""

    units: int
    """How many of the units to forget had rows in the lake."""
    dry_run: bool
    removed: Mapping[str, int]
    """The number of removed rows by the fate of their record. The key `facts` counts the removed facts."""
    renamed: Mapping[str, int]
    """The number of rows that stay under a random unit ID."""
    copies: Sequence[ExternalCopy]
    """Places outside the lake that may have copies."""
    trouble: str
    """Why the lake may still receive rows of the forgotten units; usually empty."""
    replaced: Mapping[str, int]
    """How often a pseudonym has replaced an ID in other units' rows, by column."""
    not_found: Sequence[str]
    remaining: Sequence[str]
    """Messages that say where the lake may still contain a forgotten ID, and how to remove it."""
    notes: Sequence[str]


def forget(  # noqa: PLR0913, PLR0917 - typer reads the options from here
    units: Annotated[list[str] | None, typer.Argument(metavar="UNIT", help="Unit IDs, such as conv_98271.")] = None,
    file: Annotated[
        Path | None, typer.Option("--from", metavar="FILE", help="Read IDs from a file, one per line.")
    ] = None,
    column: Annotated[
        str | None, typer.Option(metavar="NAME", help="Read the IDs from this column of a CSV or Parquet file.")
    ] = None,
    attribute: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE", help="Forget all units with this attribute, and the unit with the ID VALUE."
        ),
    ] = None,
    keep_facts: Annotated[
        bool,
        typer.Option(
            "--keep-facts",
            help="Keep the data of closed windows under a random unit ID. Metrics from external tables still change.",
        ),
    ] = False,
    restored: Annotated[
        bool, typer.Option("--restored", help="After a restore: repeat the deletions that the backup lacks.")
    ] = False,
    damaged_lake: Annotated[
        str | None, typer.Option(metavar="LAKE", help="With --restored: read these deletions from the old lake too.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be removed.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Permanently remove units from the lake while workers run, and list the other places that have copies.

    Also finishes deletions that were interrupted.
    Exits 4 if an ID may still be in the lake; the output says where, and what to do.
    """
    settings = load()
    file_ids = _read_list(file, column)
    ids = {*(units or ()), *file_ids} - {""}
    attributes = {*map(_parse_attribute, attribute or ())}
    repeats = dict[str, TombstoneCutoff]()
    uses_kafka = not any(manifest.is_local for manifest in newest_manifests(open_storage(settings.lake)))
    if restored or damaged_lake:
        if ids or attributes or not restored:
            raise SettingsError("--restored takes no IDs, and --damaged-lake requires it; see: evidence forget --help")
        if not (uses_kafka or damaged_lake):
            raise SettingsError(
                "a lake of local imports has no copy of its deletions; add --damaged-lake, or forget the IDs again"
            )
        ids, repeats = _find_returned_ids(settings, damaged_lake, uses_kafka=uses_kafka)
    elif not (ids or attributes or unfinished_requests(open_storage(settings.lake))):
        raise SettingsError("nothing to forget: name a unit, --from or --attribute; see: evidence forget --help")

    erasure = ErasureRequest(
        settings.lake,
        ids,
        attributes,
        keep_facts=keep_facts,
        has_sources=bool(source_topics(settings)),
        repeats=repeats,
        clock=Clock().now,
        new_id=lambda: uuid4().hex[:12],
    )
    with delayed_progress() as erasure.progress:
        wait = partial(await_workers, settings, erasure.progress) if uses_kafka else lambda: ""
        erased = erasure.preview() if dry_run else erasure.run(wait)
    if rows := [
        line for line in erased.not_found if line in file_ids and column is None and re.search("[,;\t|]", line)
    ]:
        erased.remaining.append(
            f"{file} has lines with several columns, such as {rows[0]}; give it a header and add --column NAME"
        )

    topics = dict[str, TopicDescription]()
    if uses_kafka and not (dry_run or erased.incomplete_reason):
        erased.notes += _copy_tombstones(settings)
        with suppress(KafkaError):
            topics = describe_topics(settings)
    forgotten = ForgetResult(
        units=len(erased.rows.units),
        dry_run=dry_run,
        removed=erased.rows.removed,
        renamed=erased.rows.renamed,
        copies=[*copies_outside(settings, erasure.metrics, topics)],
        trouble=erased.incomplete_reason,
        replaced=erased.replaced,
        not_found=erased.not_found,
        remaining=erased.remaining,
        notes=erased.notes,
    )
    if as_json:
        print_result(msgspec.json.encode(forgotten).decode())
    else:
        _print_report(forgotten, requested=len(ids | {value for _, value in attributes}))
    if erased.incomplete_reason or (erased.remaining and not dry_run):
        raise typer.Exit(ExitCode.PARTLY)


def _find_returned_ids(
    settings: Settings, damaged_lake: str | None, *, uses_kafka: bool
) -> tuple[set[str], dict[str, TombstoneCutoff]]:
    """Return the forgotten IDs that a restore has brought back, and the tombstones that it has lost."""
    storage = open_storage(settings.lake)
    copies = [restoring.read_tombstones(damaged_lake)] if damaged_lake else []
    with delayed_progress() as progress:
        if uses_kafka:
            if reason := await_workers(settings, progress):  # an ID may come back with any unread record
                raise LakeError(reason)
            try:
                copies += restoring.read_copies(settings)
            except NotPermitted:
                if not damaged_lake:
                    raise
        lost = restoring.lost_tombstones(restoring.read_tombstones(settings.lake), copies)
        ids = restoring.recover_ids(storage, lost, progress)
    return ids, {digest: cutoff for _, cutoffs in lost for digest, cutoff in cutoffs.items()}


def _copy_tombstones(settings: Settings) -> list[str]:
    """Copy the tombstones to Kafka. Return notes if it may not keep them: the units are forgotten all the same."""
    try:
        restoring.copy_tombstones(settings)
        problems = check_forgotten_topic(settings)
    except KafkaError as error:
        fix = f"give this user Create, Read and Write on {settings.forgotten_topic}"
        cause = fix if isinstance(error, NotPermitted) else error
        return [f"Kafka has no copy of this deletion, so a restore needs --damaged-lake to repeat it: {cause}."]
    return [f"{problem.topic} {problem.message}; {problem.remedy}." for problem in problems if problem.setting]


def _read_list(file: Path | None, column: str | None) -> set[str]:
    if file is None:
        if column is not None:
            raise SettingsError("--column names a column of a file; add --from FILE")
        return set()
    try:
        return set(read_ids(file, column))
    except UnreadableTable as error:
        raise SettingsError(str(error)) from None


def _parse_attribute(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not (name and value):
        raise SettingsError(f"--attribute {text}: write name=value, such as customer_id=cust_42")
    return name, value


def _print_report(forgotten: ForgetResult, requested: int) -> None:
    would = "would be " if forgotten.dry_run else ""
    problems = [*filter(None, [forgotten.trouble]), *forgotten.remaining]
    if forgotten.units:
        outcome = "removed, but the request is incomplete" if problems else "forgotten"
        print_result(f"{count_of(forgotten.units, 'unit')} {would}{outcome}\n")
        print_table(_rows_table(forgotten, would))
    elif forgotten.replaced or problems:
        print_result("no rows of such a unit were found")
    else:
        print_result("nothing to forget: the lake has no rows of such a unit")

    if forgotten.replaced:
        counts = ", ".join(f"{count:,} in {column}" for column, count in sorted(forgotten.replaced.items()))
        print_result(f"\nMentions elsewhere {would or 'were '}replaced with a pseudonym: {counts}.")
    if forgotten.not_found:
        print_result(f"\nNot found ({len(forgotten.not_found):,} of {requested:,}):")
        print_result("\n".join(f"  {line}" for line in _abridge(forgotten.not_found)))
    for note in forgotten.notes:
        print_result(f"\n{safe_text(note)}")

    copies = Table("copies outside of the lake", "what to do", box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for copy in forgotten.copies:
        copies.add_row(Text(safe_text(copy.place)), Text(safe_text(copy.what_to_do)))
    print_result("")
    print_table(copies)

    sys.stdout.flush()
    for problem in _abridge(problems):
        print(f"\nevidence: {problem}", file=sys.stderr)  # noqa: T201


def _rows_table(forgotten: ForgetResult, would: str) -> Table:
    columns = {f"{would}removed": forgotten.removed}
    if forgotten.renamed:
        columns[f"{would}kept without the unit"] = forgotten.renamed

    table = Table("rows", box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for title in columns:
        table.add_column(title, justify="right")
    for fate in sorted({*forgotten.removed, *forgotten.renamed}):
        counts = (f"{by_fate.get(fate, 0):,}" for by_fate in columns.values())
        table.add_row(fate.replace("_", " ").replace(".", ", "), *counts)
    return table


def _abridge(lines: Sequence[str]) -> list[str]:
    shown = [safe_text(line) for line in lines[:_MAX_SHOWN]]
    if len(lines) > _MAX_SHOWN:
        shown.append(f"and {len(lines) - _MAX_SHOWN:,} more; --json lists all")
    return shown
