"""Maps records, or rows of a file, to events according to a source file. Does no I/O.

Only scalar values are copied to events, so a path that leads to a whole object, such as a prompt, publishes nothing.
Error messages and counts name fields and paths, but never include a value.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from contracts.durations import HOUR, Instant
from contracts.events import ANONYMOUS_UNIT_PREFIX, UNASSIGNED_EVENT
from contracts.metrics.conditions import Condition
from contracts.times import MIN_TIME, to_datetime, to_microseconds
from contracts.wire.columns import Kind
from contracts.wire.forms import as_number
from contracts.wire.markers import DELETED_MARKER, SEQUENCE_MARKER, UNREADABLE_PREFIX, VERSION_MARKER
from contracts.wire.spellings import EVENT_FIELDS
from operations.source_files.conversions import (
    ABSENCES,
    IDENTIFIER_FIELDS,
    Absence,
    AbsentValue,
    Converter,
    IncompleteRecord,
    as_text,
    make_converter,
    make_field_finder,
)
from operations.source_files.fields import (
    ATTRIBUTE_PREFIX,
    MAP_PREFIXES,
    REQUIRED_FIELDS,
    Changes,
    EventEntry,
    FieldOrigin,
    paths_of,
)
from operations.source_files.record_paths import Fields, Finder, make_expander, make_finder
from operations.source_files.row_changes import PlaceholderCheck, TableIdentity
from sinks.relay_losses import LostEvent

_MAX_ID_LENGTH: Final = 256
_MAX_NAME_LENGTH: Final = 100  # in a dead letter

_Selector = Callable[[Fields], Sequence[tuple[str, Fields]]]
"""Returns the wanted elements of a record, each with its suffix for the record's ID. Without lists, the only element is
the record itself."""


class MappedEvent(NamedTuple):
    """An event with its fields as JSON names them. `unitId` and `eventId` are text, and `timestamp` is a datetime."""

    kind: Kind
    fields: dict[str, Any]
    given_id: str = ""
    """The event ID before any suffix is added."""
    unreadable: Sequence[tuple[MappedField, Absence]] = ()
    """The fields whose value in the record could not be converted, each with the reason. A default may replace it."""

    @property
    def name(self) -> str | None:
        """The name by which metrics select this event."""
        return self.fields.get("guardrail" if self.kind == "guardrail" else "event")

    @property
    def flag(self) -> str | None:
        return self.fields.get("flagKey") or self.fields.get("experimentKey")

    def as_lost(self) -> LostEvent:
        time = self.fields.get("timestamp")
        hour = to_microseconds(time) // HOUR * HOUR if time else None
        return LostEvent(self.kind, _printable_name(self.name), _printable_name(self.flag), hour)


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
        self.entries = [_compile_entry(number, entry, self.absent) for number, entry in enumerate(entries)]

    @property
    def possible_events(self) -> tuple[LostEvent, ...]:
        """All events that this source file can produce. If a record cannot be read, any of them may be lost."""
        return tuple(dict.fromkeys(entry.possible_event for entry in self.entries))

    def apply(
        self, record: Fields, record_id: str, record_time: Instant, sequence: int = 0, topic: str = ""
    ) -> MappedRecord:
        """Map a record to events. `record_id` and `record_time` are the defaults for their ID and time.

        The changes of a row are ordered by `record_time`, and then by `sequence`.
        """
        events = []
        problem = None
        lost: tuple[LostEvent, ...] = ()
        repeats: dict[object, int] = {}
        for entry in self.entries:
            for id_suffix, element in entry.select(record):
                event, fault = entry.build(element, record_id + id_suffix)
                if fault:
                    problem = problem or fault
                    lost += (event.as_lost(),)
                    continue

                fields = event.fields
                if "timestamp" not in fields:
                    fields["timestamp"] = to_datetime(record_time)
                if isinstance(entry, CompiledChanges):
                    fields.update(entry.markers(element, record_time, sequence, topic))
                else:
                    fields["eventId"] = _make_event_id(event, repeats)
                events.append(event)
        return MappedRecord(events, problem, lost)

    def deletions(self, tombstone: Fields, record_time: Instant, sequence: int, topic: str) -> list[MappedEvent]:
        """Return the deletions for a tombstone (a record without a value): the rows whose ID is in its key."""
        events = []
        for entry in self.entries:
            if isinstance(entry, CompiledChanges) and entry.is_of_table(tombstone):
                event, fault = entry.build_deletion(tombstone)
                if not fault:
                    event.fields["timestamp"] = to_datetime(record_time)
                    event.fields.update(entry.markers(tombstone, record_time, sequence, topic))
                    events.append(event)
        return events


class CompiledEntry:
    """One item of a source file's `events` list, compiled to functions that build the event from a record."""

    def __init__(self, number: int, entry: EventEntry, absent: Counter[tuple[MappedField, Absence]]) -> None:
        self.number = number
        self.kind = entry.kind
        self.elements = make_expander(entry.lists)
        """Expands a record into one record per list element, for paths with `*` such as `items.*.price`."""
        self.matches = _predicate(entry.where)
        self.select = _selector(entry.lists, self.matches)
        self._absent = absent
        self._required = REQUIRED_FIELDS[entry.kind] + (("eventId",) if entry.changes is not None else ())
        self._constants = {
            name: as_text(value) if name in IDENTIFIER_FIELDS else value for name, value in entry.set.items()
        }
        self._fields = [_compile_field(number, name, origin) for name, origin in entry.fields.items()]
        nested = [name for name in {**entry.set, **entry.fields} if name.startswith(MAP_PREFIXES[entry.kind])]
        self._nested = [(name, *name.split(".", 1)) for name in nested]

        # An entry that names all required fields gives a complete event whenever all its paths have a value.
        self._may_be_incomplete = self._explain_incomplete({**entry.set, **entry.fields}, []) is not None

        fixed = {name: value for name, value in self._constants.items() if name not in entry.fields}
        self.possible_event = MappedEvent(entry.kind, fixed).as_lost()

    def build(self, record: Fields, record_id: str) -> tuple[MappedEvent, str | None]:
        """Build the event of a selected record. Also return a problem if the event is incomplete."""
        fields, absences, fault = self._read(record)
        unreadable = []
        for field, why in absences:
            self._absent[field, why] += 1
            if why != "no_value":
                unreadable.append((field, why))
        if fields.get("event") == UNASSIGNED_EVENT and "unitId" not in fields:
            request_id = fields.get("userRequestId") or fields.get("traceId") or fields.get("eventId", record_id)
            fields["unitId"] = f"{ANONYMOUS_UNIT_PREFIX}{request_id}"
        if not fault and (absences or self._may_be_incomplete):
            fault = self._explain_incomplete(fields, absences)

        given_id = fields.setdefault("eventId", record_id)
        for name, parent, key in self._nested:
            if name in fields:
                fields.setdefault(parent, {})[key] = as_text(fields.pop(name))
        return MappedEvent(self.kind, fields, given_id, unreadable), fault

    def build_deletion(self, record: Fields) -> tuple[MappedEvent, str | None]:
        """Build the event that deletes the record's earlier event. Also return a problem if it has no ID."""
        fields, absences, _ = self._read(record)
        if "timestamp" in fields and to_microseconds(fields["timestamp"]) < MIN_TIME:
            del fields["timestamp"]  # the change record of a deleted row has 1970 as a placeholder time
        identity: Fields = {
            name: fields[name] for name in ("event", "eventId", "unitId", "timestamp") if name in fields
        }
        deletion = MappedEvent(self.kind, {"unitId": DELETED_MARKER, **identity, DELETED_MARKER: True})
        return deletion, self._explain_missing_field(["eventId"], fields, absences)

    def _read(self, record: Fields) -> tuple[dict[str, Any], list[tuple[MappedField, Absence]], str | None]:
        fields: dict[str, Any] = self._constants.copy()
        absences: list[tuple[MappedField, Absence]] = []
        fault = None
        for name, find, convert, field in self._fields:
            value = find(record)
            try:
                if value is None:
                    absences.append((field, "no_value"))
                elif type(value := convert(value)) is AbsentValue:
                    absences.append((field, value.why))
                else:
                    fields[name] = value
            except IncompleteRecord as incomplete:
                fault = str(incomplete)
        return fields, absences, fault

    def _explain_incomplete(self, fields: Fields, absences: Sequence[tuple[MappedField, Absence]]) -> str | None:
        required = self._required
        if ("flagKey" in fields or "experimentKey" in fields) != ("variation" in fields):
            required += ("variation", "flagKey")
        return self._explain_missing_field(required, fields, absences)

    def _explain_missing_field(
        self, required: Iterable[str], fields: Fields, absences: Sequence[tuple[MappedField, Absence]]
    ) -> str | None:
        for name in required:
            if name not in fields:
                causes = [f": {field.paths} {ABSENCES[why]}" for field, why in absences if field.name == name]
                return f"events.{self.number} has no {name}{''.join(causes)}"
        return None


class CompiledChanges:
    """An entry with `changes`, for change data capture. Each change of a row replaces the row's earlier event.

    A row that is deleted, or that fails the `where` filter, gives a deletion event.
    """

    def __init__(self, plain: CompiledEntry, entry: EventEntry, changes: Changes) -> None:
        self.elements = plain.elements
        self.possible_event = plain.possible_event
        self.build_deletion = plain.build_deletion
        self.is_of_table = _predicate(changes.of)
        self.select = _selector(entry.lists, self.is_of_table)
        self._plain = plain
        self._is_deleted = _predicate(changes.deleted_when) if changes.deleted_when else lambda _: False
        self._table = None if changes.shared_ids else TableIdentity(entry)
        self._conditions = [
            (_predicate({path: wanted}), PlaceholderCheck([path])) for path, wanted in entry.where.items()
        ]
        self._placeholders = [check for _, check in self._conditions]
        self._placeholders += [PlaceholderCheck(paths_of(origin)) for origin in entry.fields.values()]

    def matches(self, record: Fields) -> bool:
        if self._is_deleted(record) or not self.is_of_table(record):
            return False
        # Change data capture may omit an unchanged column. Treat a condition on such a column as met, because a row
        # that fails a condition counts as deleted.
        return all(holds(record) or check.is_omitted(record) for holds, check in self._conditions)

    def build(self, record: Fields, record_id: str) -> tuple[MappedEvent, str | None]:
        """Build the event or the deletion of a changed row. Also return a problem if it is incomplete."""
        if not self.matches(record):
            return self.build_deletion(record)

        event, fault = self._plain.build(record, record_id)
        for check in self._placeholders:
            if check.is_omitted(record):
                problem = f"events.{self._plain.number}: Debezium left out the unchanged column of {check.paths}"
                return event, f"{problem}; set the table's REPLICA IDENTITY to FULL"
        return event, fault

    def markers(self, record: Fields, record_time: Instant, sequence: int, topic: str) -> dict[str, int]:
        """Return the fields that order the changes of a row, and that tell its table from others."""
        table_markers = self._table.markers(record, topic) if self._table else {}
        return {VERSION_MARKER: record_time, SEQUENCE_MARKER: sequence, **table_markers}


def mark_unreadable(event: MappedEvent) -> str | None:
    """Mark an outcome's values that are not numbers. Return a problem if a value has an unusable type.

    A text value is not an error, because conditions can read it. Only the flag file says whether a metric needs a
    number.
    """
    if event.kind != "outcome":
        return None
    fields = event.fields
    standard_fields = EVENT_FIELDS["outcome"]
    names = []
    for name, value in fields.items():
        if type(value) is str and name not in standard_fields and type(as_number(value)) is str:
            names.append(name)
    fault = None
    for mapped, why in event.unreadable:
        if mapped.name in standard_fields or mapped.name.startswith(ATTRIBUTE_PREFIX):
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
    kind, fields, event_id, _ = event
    flag = event.flag
    name = None if kind == "exposure" else event.name
    if flag and name:
        event_id += f"#{name}"

    key = (kind, flag, name, fields["unitId"], event_id)
    repeats[key] = count = repeats.get(key, 0) + 1
    if count > 1:
        event_id += f"#{count}"
    if len(event_id) > _MAX_ID_LENGTH:
        return hashlib.sha256(event_id.encode(errors="replace")).hexdigest()
    return event_id


def _printable_name(name: object) -> str | None:
    return name if isinstance(name, str) and name.isprintable() and len(name) <= _MAX_NAME_LENGTH else None


def _predicate(where: Mapping[str, object]) -> Callable[[Fields], bool]:
    conditions = [Condition.of(path, wanted) for path, wanted in where.items()]
    checks = [(make_finder([condition.field]), condition.passing_texts, condition.matches) for condition in conditions]

    def holds(record: Fields) -> bool:
        for find, passing_texts, matches in checks:
            value = find(record)
            if value not in passing_texts and not matches(value):
                return False
        return True

    return holds


def _selector(lists: Sequence[str], is_wanted: Callable[[Fields], bool]) -> _Selector:
    if not lists:
        return lambda record: (("", record),) if is_wanted(record) else ()

    expand = make_expander(lists)
    return lambda record: [
        (f"*{index}" if index else "", element) for index, element in enumerate(expand(record)) if is_wanted(element)
    ]


def _compile_entry(
    number: int, entry: EventEntry, absent: Counter[tuple[MappedField, Absence]]
) -> CompiledEntry | CompiledChanges:
    plain = CompiledEntry(number, entry, absent)
    return plain if entry.changes is None else CompiledChanges(plain, entry, entry.changes)


def _compile_field(number: int, name: str, origin: FieldOrigin) -> tuple[str, Finder, Converter, MappedField]:
    field = MappedField(number, name, " or ".join(paths_of(origin)))
    return name, make_field_finder(origin), make_converter(name, origin), field
