"""Fast readers of events with non-standard field names or types, such as `unit_id` for `unitId`, or "3" for 3.

A producer spells all its events alike. So its *spelling* is learned from events that passed full validation, and
compiled to a struct. The struct has the producer's field names, and accepts any value in the fields that need
conversion. Only these fields go through `contracts.wire.forms`: 1 to 4 µs per event, instead of 40.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from math import isnan, nan
from typing import Any, Final, Self

import msgspec

from contracts.durations import Instant
from contracts.wire.columns import Kind
from contracts.wire.forms import (
    FIELD_READERS,
    FIELDS_KEPT_AS_VALUES,
    NO_FALLBACK,
    FieldReader,
    Json,
    OddField,
    as_text,
    fields_of_similar_kinds,
    is_number,
    is_other_kind,
    read_extra_field,
    unix_time,
)
from contracts.wire.limits import MAX_RECORD_DEPTH
from contracts.wire.numeric_ids import guess_event_id
from contracts.wire.spellings import canonical_field
from pipeline.validate.fast_reader import FastReader, Struct, StructField, define_struct, is_plain_name

SpelledEvent = tuple[Struct, tuple[OddField, ...]]
"""An event, and the fields that were ignored or defaulted while reading it."""

_MAX_SPELLINGS: Final = 4  # trying a spelling that does not match takes 1 µs
_MAX_FIELDS: Final = 100  # converted fields per spelling; each takes 0.1 µs, even if an event lacks it

_ABSENT: Final = object()
_NO_NUMBER: Final = str | list[Any] | dict[str, Any] | None
_NUMBERED_FIELDS: Final = FIELDS_KEPT_AS_VALUES | {"event", "unitId"}
"""A number in another spelling of these fields has one meaning. In other fields of outcomes, it may be a metric."""


@dataclass(frozen=True, slots=True)
class ProducerSpelling:
    """How a producer's events differ from the standard form."""

    names: Mapping[str, str] = field(default_factory=dict)
    """The producer's name for each standard field that it sends."""
    converted_fields: frozenset[str] = frozenset()
    """The fields whose values need conversion.

    These are standard fields, under their standard names, and extra fields that are not plain numbers.
    """

    @classmethod
    def from_event(cls, kind: Kind, sent: Mapping[str, Json]) -> Self | None:
        """Return how a valid event's field names and types differ from the standard form.

        Returns None if the event has two names for one field, or a name that needs JSON escapes.
        """
        readers = FIELD_READERS[kind]
        names: dict[str, str] = {}
        converted_fields: set[str] = set()
        for name, value in sent.items():
            standard_name = canonical_field(kind, name)
            if standard_name in names or not is_plain_name(name):
                return None
            if standard_name is not None:
                names[standard_name] = name
                if not _is_same(readers[standard_name](value, []), value):
                    converted_fields.add(standard_name)
            elif not _is_same(read_extra_field(kind, name, value, []), value) or value is None:
                converted_fields.add(name)
        if kind == "exposure" and sent.get(names.get("fallbackUsed", "")) is None:
            converted_fields.add("fallbackUsed")
        return cls(names, frozenset(converted_fields))

    def merge(self, other: ProducerSpelling) -> ProducerSpelling | None:
        """Combine two producers' spellings, so that one parser reads both.

        Returns None if they use different names for the same field, or the result would have too many fields.
        """
        names = {**self.names, **other.names}
        converted_fields = self.converted_fields | other.converted_fields
        if not self.names.items() <= names.items() or len(converted_fields) > _MAX_FIELDS:
            return None
        return ProducerSpelling(names, converted_fields)


class SpellingReader:
    """Quickly reads events with non-standard field names or types, once a similar event has passed full validation."""

    def __init__(self, kind: Kind, reader: FastReader) -> None:
        """Start without spellings; `reader` knows the names of metrics, and checks the results."""
        self._kind = kind
        self._reader = reader
        self._spellings: list[ProducerSpelling] = []
        self._readers: list[Callable[[bytes], SpelledEvent]] = []
        self._compiled_for = reader.fields

    def read(self, text: bytes) -> SpelledEvent | None:
        """Return the event in a JSON text, or None if the text needs full validation."""
        if len(text) > 2 * MAX_RECORD_DEPTH and text.count(b"{") + text.count(b"[") >= MAX_RECORD_DEPTH:
            return None  # it may be deeper than the model allows
        for read in self._readers:
            try:
                return read(text)
            except ValueError:  # msgspec's errors are among these
                continue
        return None

    def learn(self, sent: Mapping[str, Json] | None) -> None:
        """Remember the field names and types of a validated event, so that similar events are parsed quickly.

        The parsers are also recompiled if the fast reader's fields have changed.
        """
        before = [*self._spellings]
        if sent is not None and (spelling := ProducerSpelling.from_event(self._kind, sent)) is not None:
            self._add(spelling)
        if self._spellings != before or self._compiled_for is not self._reader.fields:
            self._compiled_for = self._reader.fields
            self._readers = [_compile(self._kind, spelling, self._reader) for spelling in self._spellings]

    def _add(self, new: ProducerSpelling) -> None:
        if not new.converted_fields and all(standard_name == name for standard_name, name in new.names.items()):
            return  # the standard form needs no spelling
        for index, known in enumerate(self._spellings):
            if (merged := known.merge(new)) is not None:
                self._spellings[index] = merged
                return
        if len(self._spellings) < _MAX_SPELLINGS and len(new.converted_fields) <= _MAX_FIELDS:
            self._spellings.append(new)


def _is_same(standard: Json, sent: Json) -> bool:
    """Return whether a sent value equals its standard form without conversion. 1 equals 1.0, but not `true`."""
    if isinstance(standard, tuple):
        standard = [*standard]
    return standard == sent and isinstance(standard, bool) == isinstance(sent, bool)


def _compile(kind: Kind, spelling: ProducerSpelling, reader: FastReader) -> Callable[[bytes], SpelledEvent]:
    """Return a function that reads JSON texts in this spelling, and raises ValueError for other texts."""
    readers = FIELD_READERS[kind]
    renamed = {standard for standard, name in spelling.names.items() if kind == "outcome" and name != standard}
    fields: dict[str, StructField] = {}
    steps: list[tuple[str, FieldReader]] = []

    for standard, known in reader.fields.items():
        name = spelling.names.get(standard, standard)
        if standard not in spelling.converted_fields:
            fields[name] = known
        elif standard in readers:
            is_metric_if_number = standard in renamed - _NUMBERED_FIELDS
            fields[name] = StructField(known.attribute, _NO_NUMBER if is_metric_if_number else Any, None)
            steps.append((known.attribute, _FAST_FIELD_READERS.get(standard, readers[standard])))
        else:
            fields[name] = StructField(known.attribute, Any, None)
            steps.append((known.attribute, partial(_read_metric, name)))
    # The readers of standard fields pass unreadable values through, so their results must be validated afterwards.
    unchecked_fields = readers.keys() - _FAST_FIELD_READERS.keys()
    is_checked = spelling.converted_fields.isdisjoint(unchecked_fields)

    for number, name in enumerate(sorted(spelling.converted_fields.difference(reader.fields))):
        fields[name] = StructField(f"other_{number}", Any, _ABSENT)
        steps.append((f"other_{number}", _ignored_field_reader(kind, name)))

    decode = msgspec.json.Decoder(define_struct(fields)).decode
    if ambiguous_names := fields_of_similar_kinds(kind, fields.keys()):
        distinctive_metrics = [fields[name].attribute for name in reader.metrics if name not in ambiguous_names]
        decode = partial(_decode_ambiguous_outcome, decode, distinctive_metrics)

    kept_fields = renamed & spelling.converted_fields & FIELDS_KEPT_AS_VALUES
    kept_attributes = {spelling.names[standard]: reader.fields[standard].attribute for standard in kept_fields}
    is_id_renamed = spelling.names.get("eventId", "eventId") != "eventId"

    def read(text: bytes) -> SpelledEvent:
        event = decode(text)
        values = _read_kept_values(event, kept_attributes) if kept_attributes else None
        has_numeric_id = is_id_renamed and is_number(event.event_id)

        odd: list[OddField] = []
        for attribute, read_field in steps:
            setattr(event, attribute, read_field(getattr(event, attribute), odd))
        if has_numeric_id and isinstance(event.event_id, str):
            event.event_id = guess_event_id(event.event_id, msgspec.json.decode(text))
        if values or not is_checked:
            event = reader.validate(event)
        return reader.with_values(event, values) if values else event, tuple(odd)

    return read


def _read_kept_values(event: Struct, attributes: Mapping[str, str]) -> dict[str, float]:
    """Return the numbers that were sent in `FIELDS_KEPT_AS_VALUES`, given the struct's attribute for each name."""
    values = {}
    for name, attribute in attributes.items():
        if is_number(value := getattr(event, attribute)):
            if not isinstance(as_text(value), str):
                raise ValueError("the number is no ID, so the event needs full validation")
            values[name] = float(value)
    return values


def _read_timestamp(value: Json, _odd: list[OddField]) -> str | Instant | None:
    """Return a text timestamp unchanged, and a Unix time.

    Converting a Unix time to text and parsing it again would take 3 µs.
    """
    if value is None or isinstance(value, str):
        return value
    if (time := unix_time(value)) is not None:
        return time
    raise ValueError("no time")


def _read_fallback(value: Json, odd: list[OddField]) -> bool:
    answer = FIELD_READERS["exposure"]["fallbackUsed"](value, odd)
    if answer is None:
        odd.append(NO_FALLBACK)
        return False
    if isinstance(answer, bool):
        return answer
    raise ValueError("no boolean")


_FAST_FIELD_READERS: Final[Mapping[str, FieldReader]] = {"timestamp": _read_timestamp, "fallbackUsed": _read_fallback}


def _read_metric(name: str, value: Json, odd: list[OddField]) -> float:
    number = read_extra_field("outcome", name, value, odd)
    return nan if number is None else number


def _ignored_field_reader(kind: Kind, name: str) -> FieldReader:
    """Return the reader of an ignored field. It caches its last result, since the text often repeats."""
    last_text: str | None = None
    last_odd: list[OddField] = []

    def ignore(value: Json, odd: list[OddField]) -> None:
        nonlocal last_text, last_odd
        if value is _ABSENT:
            return
        if last_text is None or value != last_text:
            odd_fields: list[OddField] = []
            if read_extra_field(kind, name, value, odd_fields) is not None:
                raise ValueError("the event has a new metric name, so it needs full validation")
            last_text = value if isinstance(value, str) else None
            last_odd = odd_fields
        odd += last_odd

    return ignore


def _decode_ambiguous_outcome(decode: Callable[[bytes], Struct], metrics: Iterable[str], text: bytes) -> Struct:
    """Decode an outcome whose field names resemble another kind of event.

    A value in any of `metrics` proves that it is an outcome. Raises ValueError if it is of another kind.
    """
    event = decode(text)
    for attribute in metrics:
        value = getattr(event, attribute)
        if isinstance(value, int) or (isinstance(value, float) and not isnan(value)):
            return event
    if is_other_kind("outcome", msgspec.json.decode(text)):
        raise ValueError("an event of another kind")
    return event
