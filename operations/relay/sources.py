"""Reads the source files of a directory, and turns a source's Kafka records into events."""

from typing import Any, Final

from confluent_kafka import Message

from contracts.errors import SettingsError
from contracts.mapping import Mapped, SourceMapping, paths_of
from contracts.record_paths import Fields
from contracts.source_files import SourceFile, Texts, check_sources
from operations.relay.formats import Formats, Unreadable
from pipeline.flag_directory import texts_at
from pipeline.settings import Settings

_ENVELOPE: Final = ("$key", "$headers")
_NOTHING: Final = Mapped([], None)
_LONGEST_TOPIC: Final = 180  # characters of it in an event ID, which may have 256


class Source:
    """One source file, ready to read records."""

    def __init__(self, file: str, definition: SourceFile, formats: Formats) -> None:
        """Raise SettingsError if the format needs a registry, and there is none."""
        self.file = file
        self.definition = definition
        self.mapping = SourceMapping(definition.events)
        self._decode = formats.decoder(definition.format, file)
        self._reads_envelope = any(path.startswith(_ENVELOPE) for path in self.paths())

    def paths(self) -> list[str]:
        """Return all paths that the file names."""
        paths: list[str] = []
        for entry in self.definition.events:
            paths += entry.where
            for origin in entry.fields.values():
                paths += paths_of(origin)
        return [*dict.fromkeys(paths)]

    def records(self, message: Message) -> list[Fields]:
        """Return the decoded record, or the elements of an array. Raises Unreadable or RegistryUnavailable."""
        records = self._decode(message)
        return [with_envelope(record, message) for record in records] if self._reads_envelope else records

    def read(self, message: Message) -> Mapped:
        """Return the events of a record. Raises RegistryUnavailable, and nothing else."""
        try:
            records = self.records(message)
            # With the time, so that the records of a recreated topic get new IDs.
            milliseconds = message.timestamp()[1]
            record_id = f"{message.topic()[-_LONGEST_TOPIC:]}/{message.partition()}/{message.offset()}@{milliseconds}"
            if len(records) == 1:
                return self.mapping.apply(records[0], record_id, milliseconds * 1000)

            mapped = _NOTHING
            for index, record in enumerate(records):
                part = self.mapping.apply(record, f"{record_id}.{index}", milliseconds * 1000)
                mapped = Mapped(mapped.events + part.events, mapped.problem or part.problem)
        except Unreadable as error:
            return Mapped([], str(error))
        except (ArithmeticError, RecursionError, ValueError) as error:  # its text may quote the record
            return Mapped([], f"a value is out of range ({type(error).__name__})")
        return mapped


def with_envelope(record: Fields, message: Message) -> Fields:
    """Return the record with its key at the path `$key`, and its headers below `$headers`."""
    headers = {name: _text(value) for name, value in message.headers() or ()}
    return {**record, "$key": _text(message.key()), "$headers": headers or None}


def source_texts(settings: Settings) -> Texts:
    """Return the files in `EVIDENCE_SOURCES`; none if there is no such directory."""
    return texts_at([settings.sources], may_be_empty=True) if settings.sources.exists() else {}


def load_sources(texts: Texts, settings: Settings, formats: Formats) -> dict[str, Source]:
    """Return the sources by topic. Raises the first ContractError, or SettingsError."""
    definitions, errors = check_sources(texts, settings.topics)
    if errors:
        raise errors[0]
    sources = [Source(file, definition, formats) for file, definition in definitions.items()]
    return {topic: source for source in sources for topic in source.definition.topics}


def no_sources(settings: Settings) -> SettingsError:
    return SettingsError(
        f"EVIDENCE_SOURCES={settings.sources} has no source file (*.yaml); add one as docs/relay.md shows, "
        "or look at a topic first: evidence relay --try 20 --topic NAME"
    )


def _text(data: Any) -> str | None:  # noqa: ANN401 - the client is untyped
    """Return bytes as text, or None if they are binary: a damaged key must not become a unit."""
    try:
        text: str | None = data.decode() if data else None
    except UnicodeDecodeError:
        return None
    return text if text and text.isprintable() else None
