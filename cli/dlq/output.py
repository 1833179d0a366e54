"""Formats dead letters as tables and JSON: counts by group, a single letter, and the history of replays."""

import base64
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from rich.table import Table
from rich.text import Text

from contracts.dead_letters import REASONS, DeadLetter, read_problems, wrong_field
from contracts.durations import MINUTE, Instant
from contracts.text.formatting import duration
from contracts.text.one_line import safe_bytes, safe_text, shorten
from contracts.times import format_time
from contracts.wire.positions import Position, format_position
from operations.correcting.prices import format_rates
from operations.dead_letters.corrections import OldValues
from readout.format import with_visible_spaces
from sinks.correction_ledger import CorrectionEntry
from sinks.replay_ledger import PastCommand
from sinks.waivers import Waiver

SHOWN_CHARACTERS: Final = 4_000
"""The limit for showing a value, key or header. `--json` prints them in full."""

# Refused records can have arbitrary flag keys and variations. Groups beyond this limit are counted together.
_MAX_GROUPS: Final = 1_000
_MAX_VALUES: Final = 10  # the number of old values shown per field
_UNKNOWN: Final = "unknown"
_OTHERS: Final = "(others)"
_IDS: Final = {"unitId": "unit ID", "eventId": "event ID"}
_NO_ID: Final = frozenset({"null", '""'})  # as JSON
_ACTION_LABELS: Final[Mapping[str, str]] = {
    "replay": "replayed",
    "dismiss": "dismissed",
    "restore": "listed again",
    "waive": "waived",
    "unwaive": "no longer waived",
    "correct": "corrected",
    "uncorrect": "restored",
}
_LISTED_LAST: Final = {"no_exposure": 1, "late": 2}  # the exposure may still arrive, and readouts count late records
_REASON_WIDTH: Final = max(map(len, REASONS))  # characters


@dataclass(slots=True)
class LetterGroup:
    """Dead letters with the same topic, reason, flag, variation and wrong field."""

    topic: str
    reason: str
    flag: str | None
    variation: str | None
    field: str | None = None
    letters: int = 0
    recent: int = 0
    """The number of dead letters in the last ten minutes. If it is above 0, records are still being refused."""
    first: Instant = 2**62
    last: Instant = 0
    position: Position = (1, "", 0, 0)
    """The position of the newest record."""
    message: str = ""
    """The error message of the newest record."""

    @property
    def example(self) -> str:
        return format_position(self.position)


def count_letters(letters: Iterable[DeadLetter], now: Instant) -> list[LetterGroup]:
    """Return the groups, largest first. Those that may need no person come last."""
    groups: dict[tuple[str, str, str | None, str | None, str | None], LetterGroup] = {}
    for letter in letters:
        key = letter.topic, letter.reason, letter.flag, letter.variation, wrong_field(letter.details)
        if key not in groups and len(groups) >= _MAX_GROUPS:
            key = letter.topic, letter.reason, _OTHERS, _OTHERS, None
        if key not in groups:
            groups[key] = LetterGroup(*key)

        group = groups[key]
        group.letters += 1
        group.recent += letter.failed_at_us > now - 10 * MINUTE
        group.first = min(group.first, letter.failed_at_us)
        if letter.failed_at_us >= group.last:
            group.last = letter.failed_at_us
            group.position = letter.position
            group.message = letter.message
    return sorted(
        groups.values(),
        key=lambda group: (_LISTED_LAST.get(group.reason, 0), -group.letters, group.topic, group.reason),
    )


def groups_table(groups: Sequence[LetterGroup], now: Instant) -> Table:
    """Return two or three lines for each group, which fit into 80 columns unless a name is long."""
    table = Table.grid(padding=(0, 2, 0, 0))
    table.add_column(justify="right", no_wrap=True)
    table.add_column(overflow="fold")
    for group in groups:
        sent_names = map(with_visible_spaces, (group.flag or "no flag named", group.variation or ""))
        names = (f"{group.reason:<{_REASON_WIDTH}}", *sent_names)
        field = f"\nfield {safe_text(shorten(group.field, 40))}" if group.field else ""
        details = (
            f"newest {safe_text(group.example)} {duration(now - group.last, short=True)} ago, "
            f"first {duration(now - group.first, short=True)} ago; last 10m: {group.recent:,}"
        )
        text = Text.assemble("  ".join(safe_text(shorten(name, 40)) for name in names), field, (f"\n{details}", "dim"))
        table.add_row(f"{group.letters:,}", text, style="" if group.recent else "dim")
    return table


def groups_json(groups: Sequence[LetterGroup]) -> list[dict[str, Any]]:
    return [
        {
            "topic": group.topic,
            "reason": group.reason,
            "flag": group.flag,
            "variation": group.variation,
            "field": group.field,
            "letters": group.letters,
            "last_10_minutes": group.recent,
            "first": format_time(group.first),
            "last": format_time(group.last),
            "newest": group.example,
            "message": group.message,
        }
        for group in groups
    ]


def letter_table(letter: DeadLetter) -> Table:
    """Format one dead letter for a terminal, with the record's control characters escaped."""
    problem_rows = []
    for problem in read_problems(letter.details):
        path = ".".join(map(str, problem["loc"])) or "(value)"
        problem_rows.append((f"  {path}", problem["msg"]))

    history = _history_json(letter)
    rejection = f"{history['refused_at']} by consumer group {letter.group}, version {letter.version}"
    rows = [
        ("record", letter.origin),
        ("reason", letter.reason if problem_rows else f"{letter.reason}: {letter.message}"),
        *problem_rows,
        ("flag", with_visible_spaces(letter.flag or "-")),
        ("variation", with_visible_spaces(letter.variation or "-")),
        ("published", history["published_at"] or _UNKNOWN),
        ("rejected", _UNKNOWN if letter.is_from_lake else rejection),
        ("replays", _UNKNOWN if letter.is_from_lake else str(letter.replay_count)),
    ]
    table = Table.grid(padding=(0, 2, 0, 0))
    table.add_column(style="dim", no_wrap=True)
    table.add_column(overflow="fold")
    for name, text in rows:
        table.add_row(Text(safe_text(name)), Text(shorten(safe_text(text), SHOWN_CHARACTERS)))
    if letter.is_expired:
        table.add_row("value", _UNKNOWN)
        return table

    record = [("header", safe_text(name) + ": ", value) for name, value in letter.original_headers]
    for name, prefix, data in (("key", "", letter.key), *record, ("value", "", letter.value)):
        table.add_row(name, Text(prefix + shorten(safe_bytes(data), SHOWN_CHARACTERS)))
    if letter.cut is not None:
        table.add_row("", f"the rest of its {letter.cut[0]:,} bytes was cut off", style="bold")
    return table


def letter_json(letter: DeadLetter) -> dict[str, Any]:
    """Return one letter for programs; bytes are text if they are UTF-8, else `{"base64": …}`."""
    return {
        "record": letter.origin,
        "reason": letter.reason,
        "stage": letter.stage,
        "message": letter.message,
        "errors": read_problems(letter.details),
        "flag": letter.flag,
        "variation": letter.variation,
        **_history_json(letter),
        "from_lake": letter.is_from_lake,
        "truncated": letter.cut is not None,
        "key": _bytes_to_json(letter.key),
        "value": _bytes_to_json(letter.value),
        "headers": [[name, _bytes_to_json(value)] for name, value in letter.original_headers],
    }


def old_values_table(old_values: OldValues, fields: Mapping[str, str]) -> Table:
    """Return a line for each value that `--set` overwrites, the most frequent first."""
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    table.add_column("letters", justify="right")
    for title in ("field", "old value", "new value"):
        table.add_column(title)
    for name, counts in old_values.items():
        rows = counts.most_common(_MAX_VALUES)
        if len(counts) > len(rows):
            rows.append((_OTHERS, counts.total() - sum(count for _, count in rows)))
        for value, count in rows:
            cells = (name, "(absent)" if value == "null" else value, fields[name] or "(absent)")
            table.add_row(f"{count:,}", *(Text(safe_text(shorten(cell, 60))) for cell in cells))
    return table


def old_values_json(old_values: OldValues) -> list[dict[str, Any]]:
    return [
        {"field": name, "value": msgspec.json.decode(value), "letters": count}
        for name, counts in old_values.items()
        for value, count in counts.most_common(_MAX_GROUPS)
    ]


def merge_warnings(old_values: OldValues, fields: Mapping[str, str]) -> list[str]:
    """Return a warning for each field in which `--set` would make distinct records look alike.

    That happens if it overwrites several different values, or gives one ID to several records that had no ID.
    """
    warnings = []
    for name, counts in old_values.items():
        if not fields[name]:
            continue
        if name in _IDS and counts.total() > 1 and (len(counts) > 1 or not _NO_ID.isdisjoint(counts)):
            warnings.append(
                f"--set {name}={fields[name]} gives {counts.total():,} records one {_IDS[name]}; "
                f"if another field has their IDs, use --rename FIELD={name}, or choose one record with --at"
            )
        elif len(counts) > 1:
            warnings.append(
                f"--set {name}={fields[name]} merges {len(counts):,} different values into one; "
                "to keep them apart, choose fewer letters with --variation, --flag or --at"
            )
    return warnings


def history_table(entries: Iterable[PastCommand]) -> Table:
    """Return a row for each command, with its time, action, number of dead letters, and corrections or reason."""
    table = Table.grid(padding=(0, 2, 0, 0))
    for entry in history_json(entries):
        time = entry["at"][:19].replace("T", " ") if entry["at"] else "-"
        changed = entry["changed"]
        changes = [f"{old} renamed to {new}" for old, new in changed.get("rename", {}).items()]
        changes += [f"{name}={value}" for name, value in changed.get("set", {}).items()]
        changes += [f"zone {changed['zone']}"] if "zone" in changed else []
        changes += [f"time {changed['shift']}"] if "shift" in changed else []
        details = entry.get("why") or ", ".join(changes)
        if "options" in entry:
            remark = "(interrupted)" if entry["interrupted"] else None
            details = "  ".join(filter(None, (entry["why"], remark, shlex.join(entry["options"]))))
        table.add_row(time, _ACTION_LABELS[entry["action"]], f"{entry['letters']:,}", Text(safe_text(details)))
    return table


def history_json(entries: Iterable[PastCommand]) -> list[dict[str, Any]]:
    commands = []
    for entry in entries:
        fields = entry._asdict()
        if isinstance(entry, Waiver):
            action = "unwaive" if entry.is_undo else "waive"
            fields = {"action": action, "letters": len(entry.letters), "changed": {}, "why": entry.why or None}
        elif isinstance(entry, CorrectionEntry):
            fields = _correction_json(entry)
        commands.append(fields | {"at": format_time(entry.at) if entry.at else None})
    return commands


def _correction_json(entry: CorrectionEntry) -> dict[str, Any]:
    """Return a run of `evidence correct`, with the options that repeat it. `letters` counts its outcomes."""
    command = entry.command
    changed: dict[str, Any] = {}
    for change in command.changes:
        if change.model:
            changed["model"] = change.model
        if change.action == "price":
            rates = {"price": change.rates, "was": change.former_rates}
            changed |= {option: format_rates(rates[option]) for option in rates if rates[option]}
            continue
        number = "" if change.number is None else repr(change.number).removesuffix(".0")
        changed.setdefault(change.action, {})[change.field] = change.new_name or number

    options = []
    for name, criterion in (command.selection | changed).items():
        values = [f"{key}={value}" for key, value in criterion.items()] if isinstance(criterion, dict) else criterion
        for value in [values.replace(".000000Z", "Z")] if isinstance(values, str) else values:
            options += ["--attribute" if name == "where" else f"--{name}", value]
    return {
        "action": "uncorrect" if command.is_undo else "correct",
        "letters": entry.outcomes,
        "changed": changed,
        "why": command.why or None,
        "options": options,
        "interrupted": entry.is_interrupted,
    }


def _history_json(letter: DeadLetter) -> dict[str, Any]:
    """Return when a record was published and rejected, and by whom. What the lake has not stored is None."""
    history = {
        "group": letter.group,
        "pipeline_version": letter.version,
        "refused_at": format_time(letter.failed_at_us),
        "published_at": format_time(letter.timestamp_us),
        "replay_count": letter.replay_count,
    }
    if not letter.is_from_lake:
        return history

    is_in_refused = letter.stage != "close"  # only that table has the record's Kafka timestamp
    return dict.fromkeys(history) | {"published_at": history["published_at"] if is_in_refused else None}


def _bytes_to_json(data: bytes | None) -> object:
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data or b"").decode("ascii")}
