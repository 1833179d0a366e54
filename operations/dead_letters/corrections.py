"""Corrects a producer's mistakes in the records of dead letters, before the records are published again."""

import json
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, tzinfo
from difflib import get_close_matches
from functools import cached_property
from typing import Any, Final, Self
from zoneinfo import ZoneInfo

from msgspec.structs import replace
from pydantic_core import from_json, to_json

from contracts.dead_letters import CHANGED_HEADER, TIMESTAMP_HEADER, DeadLetter
from contracts.durations import Duration, parse_duration
from contracts.errors import SettingsError
from contracts.events import MODELS
from contracts.flags import ContractBook
from contracts.records import Header
from contracts.times import format_time, parse_time
from contracts.wire.forms import standardize
from contracts.wire.kinds import Kind
from contracts.wire.spellings import canonical_field
from pipeline.validate.envelopes import NO_FLAGS, EnvelopeContent, InvalidRecord, open_envelope

_EVENT_FIELDS: Final = {str(info.alias) for model in MODELS.values() for info in model.model_fields.values()}
_ENVELOPE_HEADERS: Final = ("ce_", "content-type")  # CloudEvents prefixes; a corrected record has no envelope

OldValues = dict[str, Counter[str]]
"""For each field that a correction sets: how many records have each old value, as JSON."""


@dataclass(frozen=True)
class RecordCorrection:
    """Changes to make to records: new field names, new field values, and a shift of the event time."""

    fields: Mapping[str, str] = field(default_factory=dict)
    """New values by field, as typed. The worker converts them as needed. An empty value removes the field."""
    shift: Duration | None = None
    """Added to the event time. 0 confirms that the time is right."""
    book: ContractBook = NO_FLAGS
    renames: Mapping[str, str] = field(default_factory=dict)
    """Maps old field names to new names."""
    zone: tzinfo | None = None
    """The time zone of timestamps that name none."""

    @classmethod
    def parse(
        cls,
        assignments: Iterable[str],
        shift: str | None,
        book: ContractBook,
        renames: Iterable[str] = (),
        zone: str | None = None,
    ) -> Self:
        """Parse --set, --shift, --rename and --zone. Raises SettingsError for an unknown field or invalid syntax."""
        known_fields = _EVENT_FIELDS | {
            metric.field for contract in book for metric in contract.fact_metrics if metric.field
        }
        fields = {}
        for assignment in assignments:
            name, equals, value = assignment.partition("=")
            if not equals:
                raise SettingsError(f"--set {assignment[:80]!r} has no value; write it as --set flagKey=route")
            fields[_validate_field("--set", name, known_fields)] = value

        new_names = {}
        for rename in renames:
            old, _, new = rename.rpartition("=")
            if not old or not new:
                raise SettingsError(f"--rename {rename[:80]!r} needs two names; write --rename conversationId=unitId")
            new_names[old] = _validate_field("--rename", new, known_fields)
        return cls(fields, None if shift is None else _parse_shift(shift), book, new_names, _parse_zone(zone))

    @cached_property
    def has_changes(self) -> bool:
        """Whether the correction changes anything."""
        return bool(self.fields or self.shift or self.renames or self.zone)

    def as_json(self) -> dict[str, Any]:
        """Return the changes in the form that headers and the ledger store."""
        shift = {"shift": f"{self.shift / 1_000_000:+g}s"} if self.shift else {}
        zone = str(self.zone) if self.zone else None
        changes = {"rename": dict(self.renames), "set": dict(self.fields), "zone": zone}
        return {name: change for name, change in changes.items() if change} | shift

    def fields_of(self, letter: DeadLetter, kind: Kind) -> dict[str, Any]:
        """Return the fields of a record as it was sent; none if it is not a JSON object."""
        opened = self._unwrap(letter, kind)
        return opened[0] if opened else {}

    def apply(self, letter: DeadLetter, kind: Kind) -> DeadLetter:
        """Return the letter with a corrected record: without its envelope, and with the new names, values and time.

        A header records the changes. The letter is unchanged if there is nothing to correct, or no JSON object.
        With renames, it is also unchanged if it has no field to rename.
        """
        opened = self._unwrap(letter, kind) if self.has_changes else None
        if opened is None:
            return letter

        event, envelope = opened
        if self.renames and self.renames.keys().isdisjoint(event):
            return letter

        # The envelope is dropped, so its ID (here) and its time (below) move into the event.
        if envelope.event_id is not None and not _standard_fields(kind, event).get("eventId"):
            event["eventId"] = envelope.event_id

        renamed = {new: event.pop(old) for old, new in self.renames.items() if old in event}
        changes = renamed | dict(self.fields)
        # Drop an alias such as `flag_key`, which would compete with a corrected `flagKey`.
        for name in event.keys() - _EVENT_FIELDS:
            if canonical_field(kind, name) in changes:
                del event[name]
        event |= changes
        if self.zone:
            event |= _with_zone(event, self.zone)

        headers = [header for header in letter.original_headers if not header[0].startswith(_ENVELOPE_HEADERS)]
        if envelope.time is not None or (self.shift and _standard_fields(kind, event).get("timestamp")):
            event["timestamp"] = self._shifted_time(event, kind, letter, envelope)
        elif self.shift:  # with a timestamp, equal events would become copies of each other
            time = self._shifted_time(event, kind, letter, envelope)
            headers = [header for header in headers if header[0] != TIMESTAMP_HEADER]
            headers.append((TIMESTAMP_HEADER, str(time).encode()))

        # `--set FIELD=`, with an empty value, is how users remove a field.
        kept_fields = {name: value for name, value in event.items() if value != ""}
        return replace(
            letter,
            value=to_json(kept_fields, inf_nan_mode="constants"),
            original_headers=(*headers, self._header),
        )

    def old_values(self, letter: DeadLetter, kind: Kind) -> dict[str, str]:
        """Return the current value of each field that would be set, as JSON; `null` if the record lacks it."""
        opened = self._unwrap(letter, kind)
        if opened is None:
            return {}
        event, _ = opened
        # Converting all fields would take ten times as long.
        relevant = {name: value for name, value in event.items() if name in self.fields or name not in _EVENT_FIELDS}
        fields = relevant | _standard_fields(kind, relevant)
        return {name: to_json(fields.get(name), inf_nan_mode="strings").decode() for name in self.fields}

    @cached_property
    def _header(self) -> Header:
        return CHANGED_HEADER, json.dumps(self.as_json(), ensure_ascii=False).encode()

    def _unwrap(self, letter: DeadLetter, kind: Kind) -> tuple[dict[str, Any], EnvelopeContent] | None:
        """Return the fields of a record and its envelope; None if it is not a JSON object."""
        if letter.value is None or letter.cut is not None:  # a cut letter has only the beginning of its record
            return None
        with suppress(InvalidRecord, ValueError):
            envelope = open_envelope(kind, letter.value, letter.original_headers, self.book)
            envelope = envelope or EnvelopeContent(letter.value)
            event = from_json(envelope.text)
            if isinstance(event, dict):
                return event, envelope
        return None

    def _shifted_time(
        self, event: Mapping[str, Any], kind: Kind, letter: DeadLetter, envelope: EnvelopeContent
    ) -> object:
        """Return the record's event time plus the shift. A value that is not a time is returned unchanged."""
        header_times = [
            (value or b"").decode(errors="replace")
            for name, value in letter.original_headers
            if name == TIMESTAMP_HEADER
        ]
        body_time = _standard_fields(kind, event).get("timestamp")
        record_time = header_times[-1] if header_times else format_time(letter.timestamp_us)
        # The event's own timestamp comes first, then the envelope's time, then the Kafka record's time.
        time = body_time or envelope.time or record_time
        try:
            return format_time(parse_time(str(time)) + (self.shift or 0), "microseconds")
        except ValueError:
            return time


NO_CORRECTION: Final = RecordCorrection()


def _validate_field(option: str, name: str, known: Collection[str]) -> str:
    """Return the name unchanged. Raises SettingsError if events have no such field."""
    if name not in known:
        similar = get_close_matches(name, known, n=1, cutoff=0.5)
        hint = f"did you mean {similar[0]}?" if similar else "docs/publishing.md lists them"
        raise SettingsError(f"{option} {name[:80]!r} is not a field of events; {hint}")
    return name


def _standard_fields(kind: Kind, event: Mapping[str, Any]) -> dict[str, Any]:
    """Return an event's fields under their standard names, as the worker reads them."""
    return standardize(kind, event)[0]


def _with_zone(event: Mapping[str, Any], zone: tzinfo) -> dict[str, str]:
    """Return `{field name: timestamp with the zone}` for a timestamp without a zone; otherwise an empty dict."""
    for name, value in event.items():
        with suppress(TypeError, ValueError):
            if name.lower() == "timestamp" and (time := datetime.fromisoformat(value)).tzinfo is None:
                return {name: time.replace(tzinfo=zone).isoformat()}
    return {}


def _parse_zone(name: str | None) -> tzinfo | None:
    try:
        if name and name.startswith(("UTC+", "UTC-")):
            return datetime.strptime(name, "UTC%z").tzinfo
        return None if name is None else ZoneInfo(name)
    except KeyError, OSError, ValueError:
        problem = f"--zone {str(name)[:80]!r} is not a time zone"
        raise SettingsError(f"{problem}; write it as UTC, UTC+02:00 or Europe/Berlin") from None


def _parse_shift(text: str) -> Duration:
    """Return a duration with or without a sign; SettingsError for other text."""
    sign = -1 if text.startswith(("-", "−")) else 1
    try:
        return sign * parse_duration(text.lstrip("+-−"))
    except ValueError:
        raise SettingsError(f"--shift {text[:80]!r} is not a duration; write it as -1h or 90s") from None
