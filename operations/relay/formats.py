"""Decodes the values of source records: JSON here, Avro and Protobuf through `registry`."""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import msgspec
from confluent_kafka import Message

from contracts.errors import SettingsError
from contracts.records import strip_registry_framing
from contracts.wire.surrogates import replace_half_pairs
from operations.relay.connect import with_logical_types
from operations.relay.framing import UnreadableRecord, refuse_other_framings, split_frame, with_schema_id
from operations.source_files.fields import Format
from operations.source_files.record_paths import Fields, elements_of
from runtime.settings import Settings
from sinks.extras import install_hint

if TYPE_CHECKING:
    from operations.relay.registry import SchemaRegistry

_decode_json: Final = msgspec.json.Decoder().decode


class SourceDecoders:
    """The decoders of one process, which share the registry's schemas."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def decoder(self, format_name: Format, needed_by: str) -> Callable[[Message], list[Fields]]:
        """Return a function that decodes a record. Raises SettingsError if it needs a registry and none is set."""
        if format_name == "json":
            return decode_json
        if self._settings.schema_registry_url is None:
            raise SettingsError(f"{needed_by} needs a schema registry; set EVIDENCE_SCHEMA_REGISTRY_URL")
        registry = self._registry

        def decode(message: Message) -> list[Fields]:
            if message.value() is None:  # a tombstone
                return []
            return _objects(registry.decode(format_name, message))

        return decode

    def detect(self, message: Message) -> Format:
        """Return the format of a record: JSON if it has no schema ID or parses as JSON, and else its schema's format.

        Raises SettingsError if that needs a schema registry and none is set.
        """
        if strip_registry_framing(with_schema_id(message, "value")) is None:
            return "json"
        try:
            decode_json(message)
        except UnreadableRecord:
            split_frame(message, "value")  # raises for an unsupported framing
            self.decoder("avro", f"the topic {message.topic()}")  # raises if no registry is set
            return self._registry.format_of(message)
        return "json"

    def key_of(self, message: Message) -> object:
        """Return a record's key: decoded if it has a schema ID, and otherwise as text. None if it is unreadable.

        A JSON string loses its quotes. Raises RegistryUnavailable.
        """
        key = with_schema_id(message, "key")
        payload = strip_registry_framing(key)
        with suppress(UnreadableRecord):
            if payload is not None and self._settings.schema_registry_url is not None:
                format_name = self._registry.format_of(message, "key")
                if format_name != "json":
                    return self._registry.decode(format_name, message, "key")
        if payload is not None:
            # Without its schema, a key that has a schema ID is readable only if it is a JSON object.
            return printable(payload) if payload.startswith(b"{") else None
        text = printable(key)
        if text and text.startswith('"'):
            with suppress(ValueError):
                return _decode_json(replace_half_pairs(text.encode()))
        return text

    @cached_property
    def _registry(self) -> SchemaRegistry:
        try:
            from operations.relay.registry import SchemaRegistry  # noqa: PLC0415 - an extra
        except ImportError:
            raise SettingsError(f"support for Avro and Protobuf is not installed; {install_hint('registry')}") from None
        return SchemaRegistry(self._settings)


def decode_json(message: Message) -> list[Fields]:
    """Return a record's object, or the objects in its array; nothing for a tombstone. Raises UnreadableRecord."""
    value = message.value()
    if value is None:
        return []
    try:
        content = _decode_json(value)
    except ValueError, RecursionError:
        try:
            content = _decode_leniently(value)
        except UnreadableRecord:
            refuse_other_framings(message)
            raise
    return [with_logical_types(content)] if type(content) is dict else _objects(content)


def printable(data: Any) -> str | None:  # noqa: ANN401 - the client is untyped
    """Return bytes as text, or None if they are binary: a damaged key must not become a unit."""
    try:
        text: str | None = data.decode() if data else None
    except UnicodeDecodeError:
        return None
    return text if text and text.isprintable() else None


def _decode_leniently(value: bytes) -> object:
    """Parse JSON that may have a schema ID, a byte order mark, NaN, half an emoji or invalid UTF-8."""
    value = replace_half_pairs(value)
    payload = strip_registry_framing(value)
    if payload is not None:
        try:
            return _decode_json(payload)
        except ValueError, RecursionError:
            value = payload
    try:
        return json.loads(value.decode("utf-8-sig", errors="replace"), parse_constant=lambda _: None)
    except ValueError, RecursionError:
        hint = "" if payload is None else "; it has a schema ID, so set format: avro or format: protobuf"
        raise UnreadableRecord(f"the value is not JSON{hint}") from None


def _objects(content: Any) -> list[Fields]:  # noqa: ANN401 - whatever a record holds
    """Return decoded content as a list of objects. Raises UnreadableRecord if it has anything else."""
    # `elements_of` also parses JSON text, which is how an outbox table stores its payload.
    objects: list[Any] = [None] if content is None else elements_of(content)  # `[None]` fails the check below
    if not all(hasattr(element, "keys") for element in objects):
        raise UnreadableRecord("the value is neither an object nor an array of objects")
    return objects
