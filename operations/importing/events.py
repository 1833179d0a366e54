"""Reads events from JSON files, or maps the records of any file to events with a source file.

The bytes of events stay as they are, so an event that was also published live counts once.
"""

import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from functools import lru_cache
from itertools import islice
from typing import Any, Final

import msgspec
from pydantic import ValidationError

from contracts.dead_letters import RecordNames
from contracts.events import MODELS, Event, Exposure, Outcome
from contracts.flags import ContractBook
from contracts.records import Record
from contracts.times import MIN_TIME, to_datetime
from contracts.wire.columns import Kind
from contracts.wire.forms import FIELDS_KEPT_AS_VALUES, standardize
from contracts.wire.markers import DELETED_MARKER, MARKER_PREFIX, SEQUENCE_MARKER
from contracts.wire.spellings import EVENT_FIELDS, canonical_field
from operations.importing.spool import EventSpool, SkippedRow, SpooledEvent
from operations.importing.starter import FieldProfile, FlagProfile
from operations.source_files.conversions import as_text
from operations.source_files.mapping import SourceMapping, mark_unreadable
from operations.source_files.record_paths import Fields
from pipeline.validate.validator import extract_names
from unit_metrics.files.delimited import BadRow
from unit_metrics.files.json_rows import is_json, read_objects
from unit_metrics.files.listing import DataFile

_SNIFFED_OBJECTS: Final = 100  # read to distinguish events from plain rows
_EXPOSURE_FIELDS: Final = frozenset(name.lower() for name in EVENT_FIELDS["exposure"])


def has_events(file: DataFile) -> bool:
    """Return whether a file holds events, and not plain rows."""
    if not is_json(file):
        return False
    with closing(read_objects(file, lambda _: None)) as rows:
        return any(_normalize_names(*row.fields) >= {"event", "unitid"} for row in islice(rows, _SNIFFED_OBJECTS))


class EventReader:
    """Adds events to the spool, and collects their variations and fields for generating a flag file."""

    def __init__(self, spool: EventSpool, book: ContractBook, skip: Callable[[SkippedRow, str | None], None]) -> None:
        """`skip` is called with each row that produces no event, and with the row's flag if that is known."""
        self._spool = spool
        self._skip = skip
        self._flag_of = {experiment: contract.flag_key for experiment, contract in book.experiments.items()}
        self._profiles: dict[tuple[str | None, str | None], FlagProfile] = defaultdict(FlagProfile)

    def read(self, file: DataFile) -> None:
        """Add the events of a JSON file to the spool. Invalid rows are passed to `skip`."""
        rows = read_objects(file, lambda row: self._skip(SkippedRow(row), None))
        events = (
            self._accept(file.name, line, _kind_of(*fields), fields, text.encode()) for line, fields, text in rows
        )
        self._spool.add(filter(None, events))

    def map(self, file: str, records: Iterable[tuple[int, Fields]], mapping: SourceMapping, prefix: str) -> None:
        """Map (line number, record) pairs to events. An event without an ID gets one from `prefix` and its line."""
        self._spool.add(filter(None, self._map_records(file, records, mapping, prefix)))

    def profiles(self) -> dict[str, FlagProfile]:
        """Return the profile of each flag that events name: its variations, outcome fields and time span.

        Events that name only an experiment count for its flag. Outcomes without a flag count for every flag.
        """
        flag_of = {experiment: flag for flag, experiment in self._profiles if flag and experiment} | self._flag_of
        merged: dict[str, FlagProfile] = defaultdict(FlagProfile)
        unflagged = self._profiles.get((None, None), FlagProfile())
        repeated = self._spool.repeated_events()
        for (flag, experiment), partial_profile in self._profiles.items():
            # An experiment whose flag is unknown lends its key to the flag.
            if flag_key := flag or flag_of.get(experiment or "", experiment):
                profile = merged[flag_key]
                profile.variations += partial_profile.variations
                profile.experiment_key = experiment or profile.experiment_key
                profile.span = self._spool.longest_span()
                for (event, name), field_profile in (*partial_profile.fields.items(), *unflagged.fields.items()):
                    repeats = event in repeated
                    merged_field = profile.fields.setdefault(
                        (event, name), FieldProfile(repeats=repeats, varies=repeats)
                    )
                    merged_field.is_binary &= field_profile.is_binary
                    merged_field.visits = [self._spool.visits(flag_key, event, name)]
        return merged

    def _map_records(
        self, file: str, records: Iterable[tuple[int, Fields]], mapping: SourceMapping, prefix: str
    ) -> Iterator[SpooledEvent | None]:
        """Yield the events that a source file makes of the records, and None for each event that is invalid."""
        latest = to_datetime(MIN_TIME)
        for line, record in records:
            events, problem, _ = mapping.apply(record, f"{prefix}/{line}", 0, line)
            if problem:
                self._skip(SkippedRow(BadRow(file, line, problem)), None)
            for event in events:
                mark_unreadable(event)
                kind = event.kind
                fields = event.fields
                if DELETED_MARKER in fields:  # the time of a deletion does not matter, and is often unknown
                    fields["timestamp"] = latest
                latest = max(latest, fields["timestamp"])
                # A row without a time got the record time 0 above. Remove it, so that the event is reported as invalid.
                if fields["timestamp"].timestamp() == 0:
                    del fields["timestamp"]
                value = msgspec.json.encode(fields)
                yield self._accept(file, line, kind, msgspec.json.decode(value), value, is_mapped=True)

    def _accept(  # noqa: PLR0913 - the row's place and content
        self, file: str, line: int, kind: Kind, fields: Mapping[str, Any], value: bytes, *, is_mapped: bool = False
    ) -> SpooledEvent | None:
        """Validate an event, add it to its flag's profile, and return it for the spool; None if it is skipped."""
        try:
            event = _validate(kind, fields)
        except ValueError as error:
            texts = {name: as_text(text) for name, text in standardize(kind, fields)[0].items()}
            flag = texts.get("flagKey") or self._flag_of.get(texts.get("experimentKey") or "")
            names = extract_names(Record(0, 0, 0, None, value))
            skipped = SkippedRow(BadRow(file, line, str(error)), kind, texts.get("variation"), event=names.event)
            # The ID of a mapped record may come from its file's content, which a correction changes.
            self._skip(skipped if is_mapped else _with_identity(skipped, names), flag)
            return None

        self._add_to_profile(event)
        flag = event.flag_key or self._flag_of.get(event.experiment_key or "")
        # As in the join, events without an ID are duplicates if their bytes and times are equal.
        identity = event.event_id or f"{zlib.crc32(value)}@{event.timestamp}"
        # The changes of a database row share an ID, but are not duplicates.
        if SEQUENCE_MARKER in fields:
            identity += f"@{fields[SEQUENCE_MARKER]}"
        return SpooledEvent(file, line, kind, flag, event.event, event.unit_id, event.timestamp, identity, value)

    def _add_to_profile(self, event: Event) -> None:
        """Count an exposure's variation, or note an outcome's numeric fields and whether they are only 0 and 1."""
        profile = self._profiles[event.flag_key, event.experiment_key]
        if type(event) is Exposure:
            profile.variations[event.variation] += 1
        elif type(event) is Outcome:
            for name, number in event.metrics.items():
                if not name.startswith(MARKER_PREFIX) and canonical_field("outcome", name) not in FIELDS_KEPT_AS_VALUES:
                    field_profile = profile.fields.setdefault((event.event, name), FieldProfile())
                    field_profile.is_binary &= number in {0, 1}


def _with_identity(skipped: SkippedRow, names: RecordNames) -> SkippedRow:
    """Add an event's unit and ID, if it has an ID. With the unit alone, any later import could clear it."""
    if names.event_id is None:
        return skipped
    return skipped._replace(unit_id=names.unit, event_id=names.event_id, event_version=names.event_version)


def _validate(kind: Kind, fields: Mapping[str, Any]) -> Event:
    """Parse the fields as an event, as they are or else in their standard form. Raises ValueError with the reason."""
    event = None
    with suppress(ValidationError):
        event = MODELS[kind].model_validate(fields)
    # An outcome with `"event_id": 7` is valid as it is, but has its ID only in the standard form.
    if event is None or any(canonical_field(kind, name) for name in event.model_extra or ()):
        try:
            event = MODELS[kind].model_validate(standardize(kind, fields)[0])
        except ValidationError as invalid:
            problem = invalid.errors()[0]
            raise ValueError(f"invalid {kind}: {'.'.join(map(str, problem['loc']))}: {problem['msg']}") from None
    if event.timestamp is None:
        raise ValueError("the event has no timestamp; add when it happened")
    return event


def _normalize_names(*fields: str) -> set[str]:
    return {name.replace("_", "").lower() for name in fields}


@lru_cache(maxsize=1024)
def _kind_of(*fields: str) -> Kind:
    """Infer the kind of an event from the names of its fields. The default is an outcome."""
    names = _normalize_names(*fields)
    if "guardrail" in names:
        return "guardrail"
    # An outcome may also name a model or an assignment unit, so one such field does not make an exposure.
    if "modelroute" in names and ("assignmentunit" in names or "promptversion" in names):
        return "exposure"
    return "exposure" if "assignmentunit" in names and names <= _EXPOSURE_FIELDS else "outcome"
