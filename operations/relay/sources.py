"""Reads the source files of a directory, and turns a source's Kafka records into events."""

import logging
from collections import ChainMap
from typing import Any, Final, NamedTuple

from confluent_kafka import Message

from contracts.errors import EvidenceError, SettingsError
from contracts.text.one_line import safe_text
from operations.relay.formats import SourceDecoders, printable
from operations.relay.framing import UnreadableRecord
from operations.source_files.fields import SourceFile, Texts, check_sources
from operations.source_files.mapping import MappedRecord, SourceMapping
from operations.source_files.record_paths import Fields
from runtime.settings import Settings

log = logging.getLogger(__name__)

_NOTHING: Final = MappedRecord([], None)
_MAX_TOPIC_LENGTH: Final = 180  # topic names are cut to this length in event IDs, which are limited to 256 characters


class RelaySource:
    """One source file, ready to read records."""

    def __init__(self, file: str, definition: SourceFile, formats: SourceDecoders) -> None:
        """Raise SettingsError if the format needs a registry, and there is none."""
        self.file = file
        self.definition = definition
        self.mapping = SourceMapping(definition.events)
        self._decode = formats.decoder(definition.format, file)
        self._formats = formats
        paths = [path for entry in definition.events for path in entry.paths]
        self._reads_key = any(path.startswith("$key") for path in paths)
        self._reads_headers = any(path.startswith("$headers") for path in paths)

    def records(self, message: Message) -> list[Fields]:
        """Return the decoded record, or the elements of an array. Raises UnreadableRecord or RegistryUnavailable."""
        records = self._decode(message)
        if self._reads_key or self._reads_headers:
            return [self._with_envelope(record, message) for record in records]
        return records

    def read(self, message: Message) -> MappedRecord:
        """Map a record to events. A tombstone gives deletions, and an array gives the events of all its elements.

        An unreadable record gives a result with a problem. Only RegistryUnavailable is raised.
        """
        topic = message.topic()
        offset = message.offset()
        timestamp_ms = message.timestamp()[1]
        record_time = timestamp_ms * 1000
        default_id = _format_id(topic, message.partition(), offset, timestamp_ms)
        try:
            if message.value() is None:
                tombstone = self._with_envelope({}, message)
                return MappedRecord(self.mapping.deletions(tombstone, record_time, offset, topic), None)
            records = self.records(message)
            if len(records) == 1:
                return self.mapping.apply(records[0], default_id, record_time, offset, topic)

            mapped = _NOTHING
            for index, record in enumerate(records):
                part = self.mapping.apply(record, f"{default_id}.{index}", record_time, offset, topic)
                mapped = MappedRecord(
                    mapped.events + part.events, mapped.problem or part.problem, mapped.lost + part.lost
                )
        except UnreadableRecord as error:
            return MappedRecord([], str(error), self.mapping.possible_events)
        except (ArithmeticError, RecursionError, ValueError) as error:  # its text may quote the record
            return MappedRecord([], f"a value is out of range ({type(error).__name__})", self.mapping.possible_events)
        return mapped

    def _with_envelope(self, record: Fields, message: Message) -> Fields:
        return with_envelope(record, message, self._formats.key_of(message) if self._reads_key else None)


def record_id(message: Message) -> str:
    """Return an ID made of a record's position and timestamp.

    The timestamp keeps IDs unique if a recreated topic reuses offsets.
    """
    return _format_id(message.topic(), message.partition(), message.offset(), message.timestamp()[1])


def _format_id(topic: str, partition: int, offset: int, timestamp_ms: int) -> str:
    return f"{topic[-_MAX_TOPIC_LENGTH:]}/{partition}/{offset}@{timestamp_ms}"


def with_envelope(record: Any, message: Message, key: object) -> Fields:  # noqa: ANN401 - ChainMap wants a mutable one
    """Return the record with its key at the path `$key`, and its headers below `$headers`."""
    headers = {name: printable(value) for name, value in message.headers() or ()}
    return ChainMap({"$key": key, "$headers": headers or None}, record)


class LoadedSources(NamedTuple):
    """The source files of a directory. An invalid file does not prevent the use of the others."""

    by_topic: dict[str, RelaySource]
    invalid_files: set[str]
    errors: list[EvidenceError]

    def usable_sources(self) -> dict[str, RelaySource]:
        """Return the sources by topic, and log what is wrong with other files. Raises that if no file is valid."""
        if self.errors and not self.by_topic:
            raise self.errors[0]
        for error in self.errors:
            log.error("%s; its records wait in their topic", safe_text(str(error)))
        return self.by_topic


def load_sources(texts: Texts, settings: Settings, formats: SourceDecoders) -> LoadedSources:
    definitions, contract_errors = check_sources(texts, settings.topics)
    errors: list[EvidenceError] = [*contract_errors]
    by_topic: dict[str, RelaySource] = {}
    for file, definition in definitions.items():
        try:
            by_topic |= dict.fromkeys(definition.topics, RelaySource(file, definition, formats))
        except SettingsError as error:
            errors.append(error)
    return LoadedSources(by_topic, texts.keys() - {source.file for source in by_topic.values()}, errors)


def no_sources_error(settings: Settings) -> SettingsError:
    return SettingsError(
        f"EVIDENCE_SOURCES={settings.sources} has no source file (*.yaml); add one as docs/relay.md shows, "
        "or look at a topic first: evidence relay --try 20 --topic NAME"
    )
