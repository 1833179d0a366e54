"""Maps records, or rows of a file, to events according to a source file. Does no I/O.

Only scalar values are copied to events, so a path that leads to a whole object, such as a prompt, publishes nothing.
Error messages and counts name fields and paths, but never include a value.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date
from typing import Any, Final, NamedTuple
from uuid import UUID

from contracts.columns import Kind
from contracts.conditions import Condition
from contracts.conversions import (
    ABSENCES,
    IDENTIFIER_FIELDS,
    Absence,
    AbsentValue,
    Converter,
    IncompleteRecord,
    as_text,
    make_converter,
)
from contracts.durations import HOUR
from contracts.record_paths import Fields, Finder, make_expander, make_finder
from contracts.relay_markers import DELETED_MARKER, SEQUENCE_MARKER, UNREADABLE_PREFIX, VERSION_MARKER
from contracts.row_changes import PlaceholderCheck, TableIdentity
from contracts.source_files import (
    ATTRIBUTE_PREFIX,
    EVENT_FIELDS,
    MAP_PREFIXES,
    REQUIRED_FIELDS,
    Changes,
    EventEntry,
    FieldOrigin,
    paths_of,
)
from contracts.times import MIN_TIME, to_datetime, to_microseconds
from contracts.wire_forms import as_number

_MAX_ID_LENGTH: Final = 256
_MAX_NAME_LENGTH: Final = 100  # in a dead letter


class MappedEvent(NamedTuple):
    """An event with its fields as JSON names them. `unitId` and `eventId` are text, and `timestamp` is a datetime."""

    kind: Kind
    fields: dict[str, Any]
    given_id: str = ""
    """The event ID before any suffix is added."""
    unreadable: Sequence[tuple["MappedField", Absence]] = ()
    """The fields whose value in the record could not be converted, each with the reason. A default may replace it."""

    @property
    def name(self) -> str | None:
        """The name by which metrics select this event."""
        return self.fields.get("guardrail" if self.kind == "guardrail" else "event")

    @property
    def flag(self) -> str | None:
        return self.fields.get("flagKey") or self.fields.get("experimentKey")

    def as_lost(self) -> "LostEvent":
        time = self.fields.get("timestamp")
        hour = to_microseconds(time) // HOUR * HOUR if time else None
        return LostEvent(self.kind, _printable_name(self.name), _printable_name(self.flag), hour)


class LostEvent(NamedTuple):
    """What is known about an event that was lost because its source record could not be mapped.

    A property that is None is unknown. For example, a loss without a flag may concern any flag.
    """

    kind: Kind | None = None
    name: str | None = None
    flag: str | None = None
    """The key of a flag or an experiment."""
    hour: int | None = None
    """The start of the hour of its event time, in µs."""
    is_published: bool = False
    """Whether the event was published, and only lacks a value."""


class MappedRecord(NamedTuple):
    """The result of mapping a record. It is empty if the source file defines no event for such a record."""

    events: list[MappedEvent]
    problem: str | None
    """Why a matching event definition of the source file produced no event. The record may still have other events."""
    lost: tuple[LostEvent, ...] = ()


class MappedField(NamedTuple):
    """One field of an event definition in a source file."""

    entry: int
    name: str
    paths: str

    def describe(self, absence: Absence) -> str:
        return f"events.{self.entry}.fields.{self.name}: {self.paths} {ABSENCES[absence]}"


class SourceMapping:
    """The event definitions of one source file, compiled to functions that map records."""

    def __init__(self, entries: Iterable[EventEntry]) -> None:
        self.absent = Counter[tuple[MappedField, Absence]]()
        """How often each field was left out, and why. The caller may clear it."""
        self.entries = [CompiledEntry(number, entry, self.absent) for number, entry in enumerate(entries)]

    @property
    def possible_events(self) -> tuple[LostEvent, ...]:
        """All events that this source file can produce. If a record cannot be read, any of them may be lost."""
        return tuple(dict.fromkeys(entry.possible_event for entry in self.entries))

    def apply(
        self, record: Fields, record_id: str, record_time: int, sequence: int = 0, topic: str = ""
    ) -> MappedRecord:
        """Map a record to events. `record_id` and `record_time` (µs) are the defaults for their ID and time.

        The changes of a row are ordered by `record_time`, and then by `sequence`.
        """
        events = []
        problem = None
        lost: tuple[LostEvent, ...] = ()
        repeats: dict[object, int] = {}
        for entry in self.entries:
            for index, element in enumerate(entry.elements(record)):
                is_match = entry.matches(element)
                if not is_match and not entry.is_change(element):
                    continue
                event, fault = entry.build(element, f"{record_id}*{index}" if index else record_id, is_match=is_match)
                if fault:
                    problem = problem or fault
                    lost += (event.as_lost(),)
                    continue

                if "timestamp" not in event.fields:
                    event.fields["timestamp"] = to_datetime(record_time)
                if entry.has_changes:
                    event.fields.update({VERSION_MARKER: record_time, SEQUENCE_MARKER: sequence})
                    event.fields.update(entry.table_markers(element, topic))
                else:
                    event.fields["eventId"] = _make_event_id(event, repeats)
                events.append(event)
        return MappedRecord(events, problem, lost)

    def deletions(self, tombstone: Fields, record_time: int, sequence: int, topic: str) -> list[MappedEvent]:
        """Return the deletions for a tombstone (a record without a value): the rows whose ID is in its key."""
        events = []
        for entry in self.entries:
            if entry.is_change(tombstone):
                event, fault = entry.build(tombstone, "", is_match=False)
                if not fault:
                    event.fields.update(
                        {"timestamp": to_datetime(record_time), VERSION_MARKER: record_time, SEQUENCE_MARKER: sequence}
                    )
                    event.fields.update(entry.table_markers(tombstone, topic))
                    events.append(event)
        return events


class CompiledEntry:
    """One item of a source file's `events` list, compiled to functions that build the event from a record."""

    def __init__(self, number: int, entry: EventEntry, absent: Counter[tuple[MappedField, Absence]]) -> None:
        changes = entry.changes or Changes.model_validate({})
        self.kind = entry.kind
        self.has_changes = entry.changes is not None
        self.elements = make_expander(entry.lists)
        """Expands a record into one record per list element, for paths with `*` such as `items.*.price`."""
        self._number = number
        self._absent = absent
        self._required = REQUIRED_FIELDS[entry.kind] + (("eventId",) if self.has_changes else ())
        self._is_wanted = _predicate(entry.where)
        self._is_of_table = _predicate(changes.of)
        self._is_deleted = _predicate(changes.deleted_when) if changes.deleted_when else lambda _: False
        self._constants = {
            name: as_text(value) if name in IDENTIFIER_FIELDS else value for name, value in entry.set.items()
        }
        self._fields = [_compile(number, name, origin) for name, origin in entry.fields.items()]
        self._nested = [name for name in {**entry.set, **entry.fields} if name.startswith(MAP_PREFIXES[entry.kind])]

        self._table = TableIdentity(entry) if self.has_changes and not changes.shared_ids else None
        self._conditions = [
            (_predicate({path: wanted}), PlaceholderCheck([path])) for path, wanted in entry.where.items()
        ]
        self._placeholders = [check for _, check in self._conditions]
        self._placeholders += [PlaceholderCheck(paths_of(origin)) for origin in entry.fields.values()]

        fixed = {name: value for name, value in self._constants.items() if name not in entry.fields}
        self.possible_event = MappedEvent(entry.kind, fixed).as_lost()

    def matches(self, record: Fields) -> bool:
        if not self.has_changes:
            return self._is_wanted(record)
        if self._is_deleted(record) or not self._is_of_table(record):
            return False
        # Change data capture may omit an unchanged column. Treat a condition on such a column as met, because a row
        # that fails a condition counts as deleted.
        return all(holds(record) or check.is_omitted(record) for holds, check in self._conditions)

    def table_markers(self, record: Fields, topic: str) -> dict[str, int]:
        return self._table.markers(record, topic) if self._table else {}

    def is_change(self, record: Fields) -> bool:
        return self.has_changes and self._is_of_table(record)

    def build(self, record: Fields, record_id: str, *, is_match: bool) -> tuple[MappedEvent, str | None]:
        """Build the event of a record.

        Also return a problem if the event is incomplete. In change data capture, a row that is deleted or fails the
        `where` filter (`is_match` is false) gives a deletion event.
        """
        fields, absences, fault = self._read(record)
        if not is_match:
            if "timestamp" in fields and to_microseconds(fields["timestamp"]) < MIN_TIME:
                del fields["timestamp"]  # the change record of a deleted row has 1970 as a placeholder time
            identity: Fields = {
                name: fields[name] for name in ("event", "eventId", "unitId", "timestamp") if name in fields
            }
            deletion = MappedEvent(self.kind, {"unitId": DELETED_MARKER, **identity, DELETED_MARKER: True})
            return deletion, self._explain_missing_field(["eventId"], fields, absences)

        for absence in absences:
            self._absent[absence] += 1
        required = self._required
        if ("flagKey" in fields or "experimentKey" in fields) != ("variation" in fields):
            required += ("variation", "flagKey")
        fault = self._explain_placeholder(record) or fault or self._explain_missing_field(required, fields, absences)

        given_id = fields.setdefault("eventId", record_id)
        for name in self._nested:
            if name in fields:
                parent, _, key = name.partition(".")
                fields.setdefault(parent, {})[key] = as_text(fields.pop(name))
        unreadable = [(field, why) for field, why in absences if why != "no_value"]
        return MappedEvent(self.kind, fields, given_id, unreadable), fault

    def _read(self, record: Fields) -> tuple[dict[str, Any], list[tuple[MappedField, Absence]], str | None]:
        fields: dict[str, Any] = self._constants.copy()
        absences: list[tuple[MappedField, Absence]] = []
        fault = None
        for find, convert, field in self._fields:
            value = find(record)
            try:
                if value is None:
                    absences.append((field, "no_value"))
                elif type(value := convert(value)) is AbsentValue:
                    absences.append((field, value.why))
                else:
                    fields[field.name] = value
            except IncompleteRecord as incomplete:
                fault = str(incomplete)
        return fields, absences, fault

    def _explain_placeholder(self, record: Fields) -> str | None:
        for check in self._placeholders if self.has_changes else ():
            if check.is_omitted(record):
                problem = f"events.{self._number}: Debezium left out the unchanged column of {check.paths}"
                return f"{problem}; set the table's REPLICA IDENTITY to FULL"
        return None

    def _explain_missing_field(
        self, required: Iterable[str], fields: Fields, absences: Sequence[tuple[MappedField, Absence]]
    ) -> str | None:
        for name in required:
            if name not in fields:
                causes = [f": {field.paths} {ABSENCES[why]}" for field, why in absences if field.name == name]
                return f"events.{self._number} has no {name}{''.join(causes)}"
        return None


def mark_unreadable(event: MappedEvent) -> str | None:
    """Mark an outcome's values that are not numbers. Return a problem if a value has an unusable type.

    A text value is not an error, because conditions can read it. Only the flag file says whether a metric needs a
    number.
    """
    if event.kind != "outcome":
        return None
    fields = event.fields
    names = [name for name in fields if name not in EVENT_FIELDS["outcome"] and type(as_number(fields[name])) is str]
    fault = None
    for mapped, why in event.unreadable:
        if mapped.name in EVENT_FIELDS["outcome"] or mapped.name.startswith(ATTRIBUTE_PREFIX):
            continue
        if why == "wrong_type":
            fault = mapped.describe(why)
        # A value that `map` does not list is acceptable if the field has a default.
        if why == "wrong_type" or mapped.name not in fields:
            names.append(mapped.name)
    for name in names:
        fields[UNREADABLE_PREFIX + name] = True
    return fault


def _make_event_id(event: MappedEvent, repeats: dict[object, int]) -> str:
    """Return an event ID that stays the same when other event definitions are added to the source file.

    If one record gives several events with the same identity, the repeats are numbered, as in `7#2`.

    The join identifies a flag's outcomes and guardrails by their ID alone, so their ID includes the event's name.
    """
    event_id = event.given_id
    flag = event.flag
    name = None if event.kind == "exposure" else event.name
    if flag and name:
        event_id += f"#{name}"

    key = (event.kind, flag, name, event.fields["unitId"], event_id)
    repeats[key] = repeats.get(key, 0) + 1
    if repeats[key] > 1:
        event_id += f"#{repeats[key]}"
    if len(event_id) > _MAX_ID_LENGTH:
        return hashlib.sha256(event_id.encode(errors="replace")).hexdigest()
    return event_id


def _printable_name(name: object) -> str | None:
    return name if isinstance(name, str) and name.isprintable() and len(name) <= _MAX_NAME_LENGTH else None


def _predicate(where: Mapping[str, object]) -> Callable[[Fields], bool]:
    conditions = [(make_finder([path]), Condition.of(path, wanted)) for path, wanted in where.items()]

    def holds(record: Fields) -> bool:
        for find, condition in conditions:
            value = find(record)
            if not condition.matches(as_text(value) if isinstance(value, (UUID, date)) else value):
                return False
        return True

    return holds


def _compile(number: int, name: str, origin: FieldOrigin) -> tuple[Finder, Converter, MappedField]:
    paths = paths_of(origin)
    return make_finder(paths), make_converter(name, origin), MappedField(number, name, " or ".join(paths))
