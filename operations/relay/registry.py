"""Decodes Avro and Protobuf records by the schemas of a Confluent-compatible registry.

Each record is read with the schema that wrote it, so schemas may evolve. fastavro and protobuf are called directly:
Confluent's deserializers take three times as long, and its Protobuf deserializer needs generated classes.
A bearer token is set on the private `_rest_client` of Confluent's client.
"""

import logging
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from uuid import UUID

from confluent_kafka import Message
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.error import SchemaRegistryError

from contracts.errors import RegistryUnavailable, SettingsError
from contracts.source_files import Format
from operations.relay.avro import avro_reader
from operations.relay.framing import RecordPart, UnreadableRecord, split_frame
from operations.relay.protobuf import protobuf_reader
from pipeline.runtime.settings import Settings

RETRY_S: Final = 2.0
"""The pause between requests to a failing registry."""

_TIMEOUT_S: Final = 5
_UNUSABLE_RETRY_S: Final = 60.0  # between requests for a schema that the registry lacks
_MAX_UNUSABLE_SCHEMAS: Final = 1_000
_NOT_FOUND: Final = {40401, 40402, 40403}  # the registry's codes for a subject, a version and a schema
_FORMATS: Final[Mapping[str, Format]] = {"AVRO": "avro", "PROTOBUF": "protobuf", "JSON": "json"}

PayloadReader = Callable[[bytes], object]


class _SchemaId(NamedTuple):
    """A schema ID with its subject. IDs are unique only within a registry context, which the subject determines."""

    subject: str
    frame: bytes


class SchemaRegistry:
    """Decodes records with the schemas of one registry. Fetches each schema once."""

    def __init__(self, settings: Settings) -> None:
        """Configure the client without connecting. Raises SettingsError for certificates that cannot be used."""
        self._url = settings.schema_registry_url
        try:
            self._client = SchemaRegistryClient(_configuration(settings))
        except (OSError, ValueError) as error:
            raise SettingsError(f"cannot use the registry ({error}); correct EVIDENCE_SCHEMA_REGISTRY_*") from None
        if settings.schema_registry_password and not settings.schema_registry_username:
            # The client's own bearer settings require a Confluent Cloud cluster.
            token = settings.schema_registry_password.get_secret_value()
            self._client._rest_client.session.headers["Authorization"] = f"Bearer {token}"  # noqa: SLF001
        for name in ("httpx", "httpx2", "confluent_kafka.schema_registry"):
            logging.getLogger(name).setLevel(logging.ERROR)

        self._readers: dict[tuple[Format, _SchemaId], PayloadReader] = {}
        self._unusable: dict[tuple[Format, _SchemaId], tuple[float, str]] = {}
        """For each unusable schema: when to request it again, and why it cannot be used."""
        self._formats: dict[_SchemaId, Format] = {}
        self._outage = (0.0, "")

    def decode(self, name: Format, message: Message, part: RecordPart = "value") -> object:
        """Return the content of a record. Raises UnreadableRecord or RegistryUnavailable."""
        schema_id, payload = _split(message, part)
        read = self._readers.get((name, schema_id)) or self._load(name, schema_id)
        try:
            return read(payload)
        except Exception as error:  # noqa: BLE001 - many types, whose texts may quote the record
            raise UnreadableRecord(
                f"the value does not fit its schema {_id_text(schema_id)} ({type(error).__name__})"
            ) from None

    def format_of(self, message: Message, part: RecordPart = "value") -> Format:
        """Return the format of a record's schema. Raises UnreadableRecord or RegistryUnavailable."""
        schema_id, _ = _split(message, part)
        if schema_id not in self._formats:
            self._formats[schema_id] = _format(self._fetch_schema(schema_id, "json"))
        return self._formats[schema_id]

    def _load(self, name: Format, schema_id: _SchemaId) -> PayloadReader:
        until, problem = self._unusable.get((name, schema_id), (0.0, ""))
        if time.monotonic() < until:
            raise UnreadableRecord(problem)
        try:
            reader = self._compile(name, schema_id)
        except UnreadableRecord as error:
            if len(self._unusable) >= _MAX_UNUSABLE_SCHEMAS:
                self._unusable.clear()
            self._unusable[name, schema_id] = (time.monotonic() + _UNUSABLE_RETRY_S, str(error))
            raise
        self._readers[name, schema_id] = reader
        return reader

    def _compile(self, name: Format, schema_id: _SchemaId) -> PayloadReader:
        schema = self._fetch_schema(schema_id, name)
        if _format(schema) != name:
            raise UnreadableRecord(f"the schema {_id_text(schema_id)} is not {name}; set format: {_format(schema)}")
        imports = self._fetch_imports(schema, name)
        try:
            return (avro_reader if name == "avro" else protobuf_reader)(schema.schema_str, imports)
        except UnreadableRecord:
            raise
        except Exception as error:  # noqa: BLE001 - many types
            raise UnreadableRecord(f"the schema {_id_text(schema_id)} cannot be used: {error}") from None

    def _fetch_schema(self, schema_id: _SchemaId, name: Format) -> Schema:
        description = f"schema {_id_text(schema_id)}"

        def request(form: str | None) -> Schema:
            self._client.clear_caches()  # the caches confuse a schema's text with its compiled form
            if schema_id.frame[0] == 0:
                try:
                    return self._client.get_schema(int(_id_text(schema_id)), schema_id.subject, fmt=form)
                except SchemaRegistryError as error:
                    if error.error_code not in _NOT_FOUND:
                        raise
                return self._client.get_schema(int(_id_text(schema_id)), fmt=form)  # it may have another subject
            return self._client.get_schema_by_guid(_id_text(schema_id), fmt=form)

        def request_compiled() -> Schema:
            try:
                return request(_wire_form(name))
            except SchemaRegistryError as error:
                is_internal = error.http_status_code == HTTPStatus.INTERNAL_SERVER_ERROR
                if name == "protobuf" and is_internal and request(None).references:
                    problem = f"the registry cannot compile the Protobuf {description}, which has references"
                    raise UnreadableRecord(f"{problem}; with Karapace, put all messages into one file") from None
                raise

        return self._request(description, request_compiled)

    def _fetch_imports(self, schema: Schema, name: Format) -> dict[str, str]:
        """Return by name the texts of all schemas that a schema refers to, in dependency order."""
        imports: dict[str, str] = {}
        for reference in schema.references or ():
            imported = self._fetch_version(reference.subject, reference.version, name)
            imports |= self._fetch_imports(imported, name)
            imports[reference.name] = imported.schema_str
        return imports

    def _fetch_version(self, subject: str, version: int, name: Format) -> Schema:
        return self._request(
            f"version {version} of {subject}",
            lambda: self._client.get_version(subject, version, deleted=True, fmt=_wire_form(name)).schema,
        )

    def _request(self, description: str, request: Callable[[], Schema]) -> Schema:
        until, problem = self._outage
        if time.monotonic() < until:
            raise RegistryUnavailable(problem)
        try:
            return request()
        except UnreadableRecord:
            raise
        except SchemaRegistryError as error:
            if error.error_code in _NOT_FOUND:
                raise UnreadableRecord(f"the registry has no {description}") from None
            cause = f"HTTP status {error.http_status_code}"
        except Exception as error:  # noqa: BLE001 - errors of the HTTP client, and answers that are not JSON
            cause = str(error) or type(error).__name__
        problem = (
            f"the schema registry {self._url} cannot be used ({cause}); start it, or correct EVIDENCE_SCHEMA_REGISTRY_*"
        )
        self._outage = (time.monotonic() + RETRY_S, problem)
        raise RegistryUnavailable(problem)


def _configuration(settings: Settings) -> dict[str, Any]:
    password = settings.schema_registry_password.get_secret_value() if settings.schema_registry_password else ""
    key_password = settings.schema_registry_ssl_key_password
    options = {
        "url": settings.schema_registry_url,
        "basic.auth.user.info": settings.schema_registry_username and f"{settings.schema_registry_username}:{password}",
        "ssl.ca.location": settings.schema_registry_ssl_ca,
        "ssl.certificate.location": settings.schema_registry_ssl_cert,
        "ssl.key.location": settings.schema_registry_ssl_key,
        "ssl.key.password": key_password and key_password.get_secret_value(),
    }
    return {name: str(value) for name, value in options.items() if value} | {"timeout": _TIMEOUT_S, "max.retries": 0}


def _split(message: Message, part: RecordPart) -> tuple[_SchemaId, bytes]:
    frame, payload = split_frame(message, part)
    return _SchemaId(f"{message.topic()}-{part}", frame), payload


def _id_text(schema_id: _SchemaId) -> str:
    frame = schema_id.frame
    return str(int.from_bytes(frame[1:])) if frame[0] == 0 else str(UUID(bytes=frame[1:]))


def _format(schema: Schema) -> Format:
    return _FORMATS.get(schema.schema_type or "AVRO", "json")


def _wire_form(name: Format) -> str | None:
    """Ask for compiled Protobuf descriptors; the text of a .proto file would need a compiler."""
    return "serialized" if name == "protobuf" else None
