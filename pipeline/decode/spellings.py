"""Fast readers of events that are spelt otherwise than services should send them.

A producer spells all its events alike. So a spelling is learned from events that the model has accepted, and gets a
struct of its own. That has the producer's names, and takes any value where the producer's values differ. Only those go
through the rules of `contracts.wire_forms`: 1 to 4 µs for an event, instead of 40.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from math import isnan, nan
from typing import Any, Final, Self

import msgspec

from contracts.columns import Kind
from contracts.limits import RECORD_DEPTH
from contracts.wire_forms import (
    FIELD_READERS,
    NO_FALLBACK,
    FieldReader,
    Json,
    OddField,
    field_meant,
    is_other_kind,
    read_other,
    resembled,
    unix_time,
)
from pipeline.decode.fast_reader import FastReader, Struct, StructField, define_struct, is_plain

Spelled = tuple[Struct, tuple[OddField, ...]]
"""An event, and its odd fields."""

_MOST_SPELLINGS: Final = 4  # each one that does not fit takes 1 µs
_MOST_FIELDS: Final = 100  # of a spelling whose values need a look; each takes 0.1 µs, even where it is absent

_ABSENT: Final = object()
_NO_NUMBER: Final = str | list[Any] | dict[str, Any] | None


@dataclass(frozen=True, slots=True)
class Spelling:
    """How the events of some producers differ from what services should send."""

    names: Mapping[str, str] = field(default_factory=dict)
    """The name that they use for each of the contract's fields that they have."""
    loose: frozenset[str] = frozenset()
    """The fields whose values need a look: the contract's by its names, and others that are not plain metrics."""

    @classmethod
    def of(cls, kind: Kind, given: Mapping[str, Json]) -> Self | None:
        """Return the spelling of a valid event; None if it has two names for one field, or one that no struct can."""
        readers = FIELD_READERS[kind]
        names: dict[str, str] = {}
        loose: set[str] = set()
        for name, value in given.items():
            meant = name if name in readers else field_meant(kind, name, value)
            if meant in names or not is_plain(name):
                return None
            if meant is not None:
                names[meant] = name
                if not _is_same(readers[meant](value, []), value):
                    loose.add(meant)
            elif not _is_same(read_other(kind, name, value, []), value) or value is None:
                if field_meant(kind, name, None) is not None:  # with other values, it has another meaning
                    return None
                loose.add(name)
        if kind == "exposure" and given.get(names.get("fallbackUsed", "")) is None:
            loose.add("fallbackUsed")
        return cls(names, frozenset(loose))

    def merged(self, other: "Spelling") -> "Spelling | None":
        """Return the spelling that includes both; None if they name a field differently, or it would be too large."""
        names = {**self.names, **other.names}
        loose = self.loose | other.loose
        if not self.names.items() <= names.items() or len(loose) > _MOST_FIELDS:
            return None
        return Spelling(names, loose)


class Spellings:
    """The spellings that one kind of event comes in."""

    def __init__(self, kind: Kind, reader: FastReader) -> None:
        """Start without spellings; `reader` knows the names of metrics, and checks the results."""
        self._kind = kind
        self._reader = reader
        self._spellings: list[Spelling] = []
        self._readers: list[Callable[[bytes], Spelled]] = []
        self._compiled_for = reader.fields

    def read(self, text: bytes) -> Spelled | None:
        """Return the event in a JSON text; None if the model must judge it."""
        if len(text) > 2 * RECORD_DEPTH and text.count(b"{") + text.count(b"[") >= RECORD_DEPTH:
            return None  # it may be deeper than the model allows
        for read in self._readers:
            try:
                return read(text)
            except ValueError:  # msgspec's errors are among these
                continue
        return None

    def learn(self, given: Mapping[str, Json] | None) -> None:
        """Learn the spelling of an event that the model has accepted, and the names that the reader has learned."""
        before = [*self._spellings]
        if given is not None and (spelling := Spelling.of(self._kind, given)) is not None:
            self._add(spelling)
        if self._spellings != before or self._compiled_for is not self._reader.fields:
            self._compiled_for = self._reader.fields
            self._readers = [_compile(self._kind, spelling, self._reader) for spelling in self._spellings]

    def _add(self, new: Spelling) -> None:
        if not new.loose and all(meant == name for meant, name in new.names.items()):
            return  # as services should send it
        for place, known in enumerate(self._spellings):
            if (merged := known.merged(new)) is not None:
                self._spellings[place] = merged
                return
        if len(self._spellings) < _MOST_SPELLINGS and len(new.loose) <= _MOST_FIELDS:
            self._spellings.append(new)


def _is_same(standard: Json, given: Json) -> bool:
    """Return whether a struct reads the given value as the standard one: 1 is 1.0, but not `true`."""
    if isinstance(standard, tuple):
        standard = [*standard]
    return standard == given and isinstance(standard, bool) == isinstance(given, bool)


def _compile(kind: Kind, spelling: Spelling, reader: FastReader) -> Callable[[bytes], Spelled]:
    """Return a function that reads JSON texts in a spelling, and raises ValueError for those that it cannot."""
    readers = FIELD_READERS[kind]
    renamed = set(spelling.names.values()).difference(readers)
    fields: dict[str, StructField] = {}
    steps: list[tuple[str, FieldReader]] = []

    for standard, known in reader.fields.items():
        name = spelling.names.get(standard, standard)
        if standard in renamed:  # a metric with this name is left to the model
            continue
        if standard not in spelling.loose:
            fields[name] = known
        elif standard in readers:
            is_metric_if_number = field_meant(kind, name, 0) is None and name != standard
            fields[name] = StructField(known.attribute, _NO_NUMBER if is_metric_if_number else Any, None)
            steps.append((known.attribute, _OWN_STEPS.get(standard, readers[standard])))
        else:
            fields[name] = StructField(known.attribute, Any, None)
            steps.append((known.attribute, partial(_metric, name)))
    # The readers of the contract's fields return what they cannot read as it is.
    is_checked = spelling.loose.isdisjoint(readers.keys() - _OWN_STEPS.keys()) and renamed.isdisjoint(reader.metrics)

    for number, name in enumerate(sorted(spelling.loose.difference(reader.fields))):
        fields[name] = StructField(f"other_{number}", Any, _ABSENT)
        steps.append((f"other_{number}", _ignoring(kind, name)))

    decode = msgspec.json.Decoder(define_struct(fields)).decode
    if foreign := resembled(kind, fields.keys()):
        own = [fields[name].attribute for name in reader.metrics if name not in foreign | renamed]
        decode = partial(_without_other_kinds, decode, own)

    def read(text: bytes) -> Spelled:
        event = decode(text)
        odd: list[OddField] = []
        for attribute, read_field in steps:
            setattr(event, attribute, read_field(getattr(event, attribute), odd))
        return event if is_checked else reader.checked(event), tuple(odd)

    return read


def _timestamp(value: Json, _odd: list[OddField]) -> str | int | None:
    """Return a time as text, or in µs: to write a number as text and parse it again would take 3 µs."""
    if value is None or isinstance(value, str):
        return value
    if (time := unix_time(value)) is not None:
        return time
    raise ValueError("no time")


def _fallback(value: Json, odd: list[OddField]) -> bool:
    answer = FIELD_READERS["exposure"]["fallbackUsed"](value, odd)
    if answer is None:
        odd.append(NO_FALLBACK)
        return False
    if isinstance(answer, bool):
        return answer
    raise ValueError("no boolean")


_OWN_STEPS: Final[Mapping[str, FieldReader]] = {"timestamp": _timestamp, "fallbackUsed": _fallback}


def _metric(name: str, value: Json, odd: list[OddField]) -> float:
    number = read_other("outcome", name, value, odd)
    return nan if number is None else number


def _ignoring(kind: Kind, name: str) -> FieldReader:
    """Return the step for a field that is no part of the event. It often has the same text as in the event before."""
    last_text: str | None = None
    last_odd: list[OddField] = []

    def ignore(value: Json, odd: list[OddField]) -> None:
        nonlocal last_text, last_odd
        if value is _ABSENT:
            return
        if last_text is None or value != last_text:
            found: list[OddField] = []
            if read_other(kind, name, value, found) is not None:
                raise ValueError("a metric that the reader has not learned")
            last_text = value if isinstance(value, str) else None
            last_odd = found
        odd += last_odd

    return ignore


def _without_other_kinds(decode: Callable[[bytes], Struct], metrics: Iterable[str], text: bytes) -> Struct:
    """Decode an outcome that resembles another kind of event. It is none if it has one of these metrics of its own."""
    event = decode(text)
    for attribute in metrics:
        value = getattr(event, attribute)
        if isinstance(value, int) or (isinstance(value, float) and not isnan(value)):
            return event
    if is_other_kind("outcome", msgspec.json.decode(text)):
        raise ValueError("an event of another kind")
    return event
