"""`evidence forget`: removes units from the lake, and names the places that it does not reach."""

import hashlib
import hmac
import secrets
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, Final
from uuid import uuid4

import msgspec
import typer

from cli.console import Exit, JsonOption, print_table, say, shown_progress, typed
from contracts.dead_letters import DLQ_SUFFIX
from contracts.errors import Fenced, KafkaError, SettingsError
from contracts.records import TopicOffsets
from contracts.text import elapsed, safe
from operations.status import partition_states
from pipeline.clock import Clock
from pipeline.read.topic_checks import Topic
from pipeline.read.topics import describe_topics, topic_offsets
from pipeline.settings import Settings, load
from readout.format import listed
from sinks.committing.commit import fencing
from sinks.committing.lineage import lineages, newest_manifests, read_lake
from sinks.committing.manifest import Manifest
from sinks.maintenance.forgetting import Forgetter, RowsOfUnits
from sinks.storage import Storage, is_bucket, open_storage
from sinks.views import reading

_KEY: Final = "forgetting.key"
"""Makes the other IDs of units. It outlives only a command that was killed, so that the next one gives the same IDs."""

_PATIENCE_S: Final = 60.0  # without a new checkpoint; partitions may just go to another worker
_PAUSE_S: Final = 0.5
_TRIES: Final = 5  # to count the rows of a partition while workers replace its files

_UNITS: Final = """
SELECT unit_id FROM facts WHERE attributes[$name] = $value
UNION SELECT unit_id FROM source.segments WHERE source.value_of(attributes, $name) = $value
UNION SELECT unit_id FROM unit_events WHERE attributes[$name] = $value
"""
_TEXTS: Final = "SELECT unit_id, value FROM unjoined WHERE contains(value, $value)"


class Copies(msgspec.Struct, frozen=True):
    """A place outside of the lake's reach."""

    place: str
    what_to_do: str


class Forgotten(msgspec.Struct, frozen=True, kw_only=True):
    """What the command did; the fields are those of its JSON."""

    units: int
    """How many have rows."""
    dry_run: bool
    removed: Mapping[str, int]
    """The number of rows by fate: `facts`, and those of records."""
    renamed: Mapping[str, int]
    """The number of rows that stay under a random unit ID."""
    copies: Sequence[Copies]
    """Where there may be more."""
    trouble: str
    """Why the lake may get more rows of the units; mostly empty."""


def forget(  # noqa: PLR0913, PLR0917 - typer reads the options from here
    units: Annotated[list[str] | None, typer.Argument(metavar="UNIT", help="Units, such as conv_98271.")] = None,
    file: Annotated[
        Path | None, typer.Option("--from", metavar="FILE", help="Forget the units in a file, too: one a line.")
    ] = None,
    attribute: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="Forget all units with this attribute, and the unit VALUE."),
    ] = None,
    keep_facts: Annotated[
        bool, typer.Option("--keep-facts", help="Keep facts and decided records, under a random unit ID.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count what would be removed.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Remove units from the lake for good, while workers run, and name the places that have copies.

    Exits 4 if workers have not read all that was published before: run it again when they have.
    """
    settings = load()
    storage = open_storage(settings.lake)
    read_lake(storage)
    named, attributes = {*map(typed, units or ()), *_lines(file)}, [*map(_attribute, attribute or ())]
    if not (named or attributes):
        raise SettingsError("nothing to forget: name a unit, --from or --attribute; see: evidence forget --help")
    found, trouble, done = RowsOfUnits(), "", set[str]()
    with shown_progress("partitions read") as progress:
        # Workers may have read more units with the attribute meanwhile.
        while not trouble and (
            chosen := named.union(*(units_with(settings.lake, *each) for each in attributes)) - done
        ):
            with _forgetting(storage, chosen, rename=keep_facts) as forgetter:
                if dry_run:
                    found = _count(storage, forgetter)
                    break
                more, trouble = _remove(settings, storage, forgetter, progress)
            found.add(more)
            done |= chosen
    topics = dict[str, Topic]()
    if not (dry_run or trouble):
        with suppress(KafkaError):
            topics = describe_topics(settings)
    forgotten = Forgotten(
        units=len(found.units),
        dry_run=dry_run,
        removed=found.removed,
        renamed=found.renamed,
        copies=[*_copies_outside(settings, storage, topics)],
        trouble=trouble,
    )
    if as_json:
        say(msgspec.json.encode(forgotten).decode())
    else:
        _print(forgotten)
    if trouble:
        raise typer.Exit(Exit.PARTLY)


# Which units


def _lines(file: Path | None) -> Iterator[str]:
    """Yield the units in a file."""
    if file is None:
        return
    try:
        text = file.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or "it is not UTF-8"
        raise SettingsError(f"cannot read {file}: {why}; name a text file with a unit on each line") from None
    yield from filter(None, map(str.strip, text.splitlines()))


def _attribute(text: str) -> tuple[str, str]:
    name, _, value = typed(text).partition("=")
    if not (name and value):
        raise SettingsError(f"--attribute {text}: write name=value, such as customer_id=cust_42")
    return name, value


def units_with(lake: str, name: str, value: str) -> set[str]:
    """Return the units that have the attribute in any record of the lake, and the value: it may be a unit itself."""

    def read(connection: Any) -> set[str]:  # noqa: ANN401 - DuckDB's, which the command needs nowhere else
        found = {unit for (unit,) in connection.execute(_UNITS, {"name": name, "value": value}).fetchall()}
        texts = connection.execute(_TEXTS, {"value": value}).fetchall()
        return found | {unit for unit, text in texts if _has(text, name, value)}

    with reading(lake, read) as units:
        return units | {value}


def _has(text: str, name: str, value: str) -> bool:
    """Return whether the JSON of a record has the attribute; it may be in an envelope."""
    with suppress(ValueError, RecursionError):
        values = [msgspec.json.decode(text)]
        while values:
            if isinstance(body := values.pop(), dict):
                attributes = body.get("attributes")
                if isinstance(attributes, dict) and attributes.get(name) == value:
                    return True
                values += body.values()
    return False


# Removing them, together with records that workers have not read yet


@contextmanager
def _forgetting(storage: Storage, units: Collection[str], *, rename: bool) -> Iterator[Forgetter]:
    """Yield what removes the units. With `rename`, their facts stay under IDs that are random once the block ends."""
    key = b""
    if rename:
        storage.create_once(_KEY, secrets.token_bytes(32))
        key = storage.read(_KEY)

    def other_id(unit: str) -> str:
        return f"forgotten-{hmac.digest(key, unit.encode(), hashlib.sha256).hex()[:32]}"

    yield Forgetter(
        storage, units, clock=Clock().now, new_id=lambda: uuid4().hex[:12], rename=other_id if rename else None
    )
    if rename:
        storage.delete(_KEY)


def _count(storage: Storage, forgetter: Forgetter) -> RowsOfUnits:
    """Return what the lake has of the units."""
    found = RowsOfUnits()
    for lineage in lineages(storage):
        for tries in range(1, _TRIES + 1):
            manifest = lineage.newest()
            if manifest is None:
                break
            try:
                with fencing(storage, manifest):
                    found.add(forgetter.find(manifest))
                break
            except Fenced:
                if tries == _TRIES:
                    raise
    return found


def _remove(
    settings: Settings, storage: Storage, forgetter: Forgetter, progress: Callable[[int, int], None]
) -> tuple[RowsOfUnits, str]:
    """Remove the units; return what was removed, and why there may be more of them: mostly an empty text."""
    found, unread = RowsOfUnits(), None
    patience_s = _PATIENCE_S + 2 * settings.checkpoint_interval / 1_000_000
    while True:
        more = RowsOfUnits()
        for lineage in lineages(storage):
            more.add(forgetter.forget(lineage.partition))
        found.add(more)
        if unread:
            where = f"partition{'s' * (len(unread) > 1)} {listed(map(str, unread))}"
            return found, f"no worker reads {where}, which may have more of the units: start one, then run this again"
        # Workers have copied rerouted records to other partitions: wait until these are read, too.
        if unread is not None and not (more.removed + more.renamed)["refused.rerouted"]:
            return found, ""
        try:
            ends = topic_offsets(settings)
        except KafkaError as error:
            return found, f"{error}, and run this again: workers may still read records of the units"
        unread = _await_workers(storage, ends, patience_s, progress)


def _await_workers(
    storage: Storage, ends: Mapping[str, TopicOffsets], patience_s: float, progress: Callable[[int, int], None]
) -> list[int]:
    """Return the partitions that are not read up to `ends`, as soon as there are none or no worker has made progress.

    `ends` are those of the topics, by name. `progress` is called with the number of partitions that are read, and all.
    """
    partitions = max((topic.partitions for topic in ends.values()), default=0)
    manifests: list[Manifest] = []
    changed_at = time.monotonic()
    while True:
        before, manifests = manifests, newest_manifests(storage, manifests)
        unread = unread_partitions(manifests, ends)
        progress(partitions - len(unread), partitions)
        if manifests != before:
            changed_at = time.monotonic()
        if not unread or time.monotonic() - changed_at >= patience_s:
            return unread
        time.sleep(_PAUSE_S)


def unread_partitions(manifests: Iterable[Manifest], ends: Mapping[str, TopicOffsets]) -> list[int]:
    """Return the partitions whose manifests do not reach the ends of the topics."""
    partitions = partition_states({each.partition: each for each in manifests}, ends, now=0, checkpoint_interval=0)
    return [each.number for each in partitions if any(each.lag.values())]


# What the command says


def _copies_outside(settings: Settings, storage: Storage, topics: Mapping[str, Topic]) -> Iterator[Copies]:
    """Yield the places outside of the lake that may have copies; `topics` are those that could be read, by name."""
    letters = [topic + DLQ_SUFFIX for topic in settings.topics]
    for what, names, until_then in (
        ("records", settings.topics, "until then, a new lake reads them"),
        ("dead letters", letters, "do not replay them"),
    ):
        kept = [topics[name].retention_ms for name in names if name in topics]
        if len(kept) < len(names):
            remedy = "they expire as retention.ms says"
        elif None in kept:
            remedy = "some topics keep them for ever: run kafka-delete-records"
        else:
            remedy = f"they expire after {elapsed(1_000 * max(filter(None, kept), default=0))}"
        yield Copies(f"{what} in {', '.join(names)}", f"{remedy}; {until_then}")
    if any("/_delta_log/" in name for name in storage.list("tables")):
        yield Copies("the Delta log", "run: evidence export delta; delete the units where its tables were copied to")
    if is_bucket(settings.lake):
        yield Copies("old versions of objects", "if the bucket keeps them, let a lifecycle rule delete them")
    yield Copies("backups, exports and notebooks", "delete the units there, or let the copies expire")


def _print(forgotten: Forgotten) -> None:
    from rich import box  # noqa: PLC0415 - takes 40 ms
    from rich.table import Table  # noqa: PLC0415

    would = "would be " if forgotten.dry_run else ""
    counts = {f"{would}removed": forgotten.removed, f"{would}kept without the unit": forgotten.renamed}
    shown = {title: rows for title, rows in counts.items() if rows or rows is forgotten.removed}
    rows = Table("rows", box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for title in shown:
        rows.add_column(title, justify="right")
    for fate in sorted({*forgotten.removed, *forgotten.renamed}):
        numbers = (f"{counted.get(fate, 0):,}" for counted in shown.values())
        rows.add_row(fate.replace("_", " ").replace(".", ", "), *numbers)
    if forgotten.units:
        say(f"{forgotten.units:,} unit{'s' * (forgotten.units > 1)} {would}forgotten\n")
        print_table(rows)
    else:
        say("nothing to forget: the lake has no rows of such a unit")
    copies = Table("copies outside of the lake", "what to do", box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for copy in forgotten.copies:
        copies.add_row(safe(copy.place), safe(copy.what_to_do))
    say("")
    print_table(copies)
    if forgotten.trouble:
        print(f"\nevidence: {safe(forgotten.trouble)}", file=sys.stderr)  # noqa: T201
