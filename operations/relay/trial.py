"""Tries source files on the newest records of their topics, and publishes nothing."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import partial
from typing import Any, Final

import msgspec
from confluent_kafka import Message

from contracts.dead_letters import RecordRefusal
from contracts.errors import EvidenceError, SettingsError, TopicsUnfit
from contracts.flags import ContractBook, Metric
from contracts.records import Record
from contracts.wire.columns import Kind
from contracts.wire.markers import UNREADABLE_PREFIX
from contracts.wire.spellings import is_same_field
from operations.forget.records import ForgottenRecords
from operations.relay.connect import is_row_change
from operations.relay.formats import SourceDecoders
from operations.relay.framing import UnreadableRecord
from operations.relay.publisher import encode_event
from operations.relay.sources import RelaySource, load_sources, no_sources_error, with_envelope
from operations.source_directory import source_texts
from operations.source_files.fields import EventEntry, Format, paths_of
from operations.source_files.mapping import MappedEvent, mark_unreadable
from operations.source_files.record_paths import Fields, elements_of, list_paths, make_finder
from pipeline.flag_files.directory import read_flag_files
from pipeline.validate.validator import RecordValidator
from readout.observe.data_quality.relay import may_affect_flag
from runtime.clock import Clock
from runtime.kafka.ranges import read_ranges
from runtime.kafka.topics import await_brokers, offsets_of, read_metadata
from runtime.settings import Settings
from sinks.storage import open_storage

_MAX_PATHS: Final = 300
_OFFSETS_PER_RECORD: Final = 2  # a record may be followed by a transaction marker


@dataclass(frozen=True, slots=True)
class TriedEvent:
    """An event, and what a worker would do with it."""

    kind: Kind
    event: dict[str, Any]
    refusal: str | None
    """Why a worker would refuse it."""


@dataclass(frozen=True, slots=True)
class TriedRecord:
    """The result of mapping one record.

    If it has neither events nor a problem, the record matched no entry of the source file.
    """

    position: str
    events: Sequence[TriedEvent]
    problem: str | None
    """Why it would become a dead letter of the relay."""


@dataclass(frozen=True, slots=True)
class FoundPath:
    """A path that has a value in some records."""

    path: str
    types: Sequence[str]
    records: int


@dataclass(slots=True)
class SourceTrial:
    """The result of mapping the newest records of one topic."""

    topic: str
    file: str | None
    format: Format = "json"
    records: list[TriedRecord] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """Warnings about source file entries and field paths that match no record, and about values that are left out."""
    paths: list[FoundPath] = field(default_factory=list)
    """The paths found in the records. Filled only for a topic without a source file."""

    @property
    def is_fine(self) -> bool:
        """Whether nothing would be refused."""
        refusals = (event.refusal for record in self.records for event in record.events)
        return not any(refusals) and not any(record.problem for record in self.records)


def try_sources(settings: Settings, count: int, topics: Sequence[str]) -> list[SourceTrial]:
    """Try the newest `count` records of these topics; by default, of all topics that have a source file."""
    formats = SourceDecoders(settings)
    sources, _, errors = load_sources(source_texts(settings), settings, formats)
    tries_only_valid_files = topics and sources.keys() >= {*topics}
    if errors and not tries_only_valid_files:
        raise errors[0]
    if not sources and not topics:
        raise no_sources_error(settings)
    try:
        book = read_flag_files(settings.flags).contracts
    except SettingsError:
        book = ContractBook()
    validator = RecordValidator(book, settings.max_value_bytes, settings.max_future)

    forgotten = ForgottenRecords()
    with suppress(EvidenceError):  # a relay needs no access to the lake
        forgotten = ForgottenRecords(open_storage(settings.lake))

    trials = []
    for topic in topics or sources:
        source = sources.get(topic)
        newest = _read_newest(settings, topic, count)
        messages = [message for message in newest if not any(map(forgotten.mentions, _as_records(message, source)))]
        trials.append(
            _explore(topic, messages, formats) if source is None else _try_source(topic, messages, source, validator)
        )
    return trials


def _as_records(message: Message, source: RelaySource | None) -> Iterator[Record]:
    """Yield the record, and then its events: only the source file knows the record's format and its unit's field."""
    timestamp_type, timestamp = message.timestamp()
    record = partial(Record, message.offset() or 0, timestamp, timestamp_type, message.key())
    yield record(message.value())
    for event in source.read(message).events if source else ():
        with suppress(ArithmeticError, ValueError):  # the trial reports it
            yield record(encode_event(event.fields))


def _read_newest(settings: Settings, name: str, count: int) -> list[Message]:
    """Return the newest `count` records of a topic, across its partitions. Raises TopicsUnfit if it is missing."""
    admin = await_brokers(settings.librdkafka())
    topic = offsets_of(admin, [name]).get(name)
    if topic is None:
        similar_names = get_close_matches(name, read_metadata(admin).topics, n=1)
        fix = (
            f"did you mean {similar_names[0]}?"
            if similar_names
            else "check its name, and that it is on the workers' cluster"
        )
        raise TopicsUnfit(f"the topic {name} does not exist; {fix}")

    ranges = {
        (name, partition): range(max(topic.first[partition], end - _OFFSETS_PER_RECORD * count), end)
        for partition, end in topic.end.items()
    }
    return sorted(read_ranges(settings, ranges), key=lambda message: message.timestamp()[1])[-count:]


def _explore(topic: str, messages: Sequence[Message], formats: SourceDecoders) -> SourceTrial:
    """Describe a topic without a source file: its format, and the paths and types in its records.

    Values are never shown, since unmapped fields may be sensitive.
    """
    trial = SourceTrial(topic, None)
    records = []
    for message in messages:
        problem = None
        try:
            format_name = formats.detect(message)
            records += [
                with_envelope(record, message, formats.key_of(message))
                for record in formats.decoder(format_name, topic)(message)
            ]
            if message.value():  # a tombstone does not show the topic's format
                trial.format = format_name
        except UnreadableRecord as error:
            problem = str(error)
        trial.records.append(TriedRecord(_position(message), [], problem))
    trial.paths = _found_paths(records)[:_MAX_PATHS]
    return trial


def _found_paths(records: Sequence[Fields]) -> list[FoundPath]:
    """Return each path that has a value in these records, with its types and how often it occurs."""
    counts = Counter[str]()
    types: dict[str, set[str]] = {}
    for record in records:
        with suppress(ArithmeticError, ValueError):  # a time that is out of range
            for path, type_name in list_paths(record):
                counts[path] += 1
                types.setdefault(path, set()).add(type_name)
    return [FoundPath(path, sorted(types[path]), counts[path]) for path in sorted(counts)]


def _try_source(
    topic: str, messages: Sequence[Message], source: RelaySource, validator: RecordValidator
) -> SourceTrial:
    """Map the records with their source file, validate the events as a worker would, and collect warnings."""
    trial = SourceTrial(topic, source.file, source.definition.format)
    records = []
    unusable = Counter[str]()
    source.mapping.absent.clear()
    for message in messages:
        mapped = source.read(message)
        try:
            events = [_validate_event(event, validator) for event in mapped.events]
            faults = [*map(mark_unreadable, mapped.events)]
            unusable.update(text for event in mapped.events for text in _unusable_values(event, validator.book))
            problem = mapped.problem or next(filter(None, faults), None)
            trial.records.append(TriedRecord(_position(message), events, problem))
            records += source.records(message)
        except UnicodeError:
            trial.records.append(TriedRecord(_position(message), [], "a mapped text is not valid Unicode"))
        except UnreadableRecord, ArithmeticError, ValueError:
            continue  # `source.read` has already returned this error as the record's problem

    if records:
        trial.warnings += _entry_warnings(source, records)
    trial.warnings += [f"{text} ({count} of the events)" for text, count in unusable.items()]
    for (mapped_field, absence), count in source.mapping.absent.items():
        # A field may be empty in some records. `_entry_warnings` reports the paths that are empty in all.
        if absence != "no_value":
            trial.warnings.append(f"{mapped_field.describe(absence)}, in {count} of the records")
    return trial


def _entry_warnings(source: RelaySource, records: Sequence[Fields]) -> Iterator[str]:
    """Yield the warnings about each entry of a source file, prefixed with its place, such as `events.0`."""
    known_paths = [found_path.path for found_path in _found_paths(records)]
    for number, entry in enumerate(source.definition.events):
        compiled = source.mapping.entries[number]
        elements = [element for record in records for element in compiled.elements(record)]
        matching = [*filter(compiled.matches, elements)]
        for warning in (*_match_warnings(entry, elements, matching, known_paths), *_counting_warnings(entry, matching)):
            yield f"events.{number}{warning}"


def _match_warnings(
    entry: EventEntry, records: Sequence[Fields], matching: Sequence[Fields], known_paths: Sequence[str]
) -> Iterator[str]:
    """Yield a warning if a source file entry matches no record, or if one of its field paths finds no value.

    If the entry matches no record, its paths are looked up in all records.
    """
    if not matching:
        yield ": matches none of these records"
    paths_by_setting = {f".fields.{name}": paths_of(origin) for name, origin in entry.fields.items()}
    if not matching:
        paths_by_setting = {f".where.{path}": [path] for path in entry.where} | paths_by_setting

    for setting, paths in paths_by_setting.items():
        find = make_finder(paths)
        if all(find(record) is None for record in matching or records):
            similar_paths = get_close_matches(
                paths[0], [path for path in known_paths if path not in paths], n=1, cutoff=0.75
            )
            hint = f"; did you mean {similar_paths[0]}?" if similar_paths else ""
            yield f"{setting}: {' or '.join(paths)} matches nothing{hint}"


def _counting_warnings(entry: EventEntry, matching: Sequence[Fields]) -> Iterator[str]:
    """Yield a warning if a source file entry would count each update of a database row, or read only part of a list."""
    if entry.kind == "outcome" and entry.changes is None and any(map(is_row_change, matching)):
        yield ": these records are changes of rows; add changes, so that only the last version of a row counts"
    # A path with an index, such as `items.0.price`, reads from the list `items`.
    lists = {path[: index.start()] for path in entry.paths for index in re.finditer(r"\.\d+(?=\.|$)", path)}
    for path in sorted(lists):
        find = make_finder([path])
        longest = max((len(elements_of(find(record))) for record in matching), default=0)
        if longest > 1:
            yield f": {path} has up to {longest} elements, and an index reads only one; {path}.* reads them all"


def _unusable_values(event: MappedEvent, book: ContractBook) -> Iterator[str]:
    """Yield a warning for each metric that reads a field of this event whose value is not a number or a boolean."""
    for contract in book:
        if not may_affect_flag(event.as_lost(), contract):
            continue
        for metric in contract.all_metrics:
            if (
                isinstance(metric, Metric)
                and event.name in metric.events
                and any(is_same_field(name, f"{UNREADABLE_PREFIX}{metric.field}") for name in event.fields)
            ):
                yield (
                    f"the metric {metric.name} of {contract.flag_key} needs a number or a boolean in {metric.field}; "
                    "convert it with map or scale"
                )


def _validate_event(event: MappedEvent, validator: RecordValidator) -> TriedEvent:
    """Return an event as JSON, with the reason why a worker would refuse it, if any."""
    now = Clock().now()
    value = encode_event(event.fields)
    verdict = validator.validate(event.kind, Record(0, now // 1000, 0, event.fields["unitId"].encode(), value), now)
    refusal = f"{verdict.reason}: {verdict.message}" if isinstance(verdict, RecordRefusal) else None
    return TriedEvent(event.kind, msgspec.json.decode(value), refusal)


def _position(message: Message) -> str:
    return f"{message.topic()}/{message.partition()}/{message.offset()}"
