"""Decodes Avro and Protobuf records by the schemas of a Confluent-compatible registry.

Each record is read with the schema that wrote it, so schemas may evolve. fastavro and protobuf are called directly:
Confluent's deserializers take three times as long, and its Protobuf deserializer needs generated classes.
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
from operations.relay.avro import avro_reader
from operations.relay.framing import RecordPart, UnreadableRecord, split_frame
from operations.relay.protobuf import protobuf_reader
from operations.source_files.fields import Format
from runtime.settings import Settings
from runtime.tls import allow_private_authorities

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
        allow_private_authorities(self._client._rest_client.verify)  # noqa: SLF001 - it takes no context
        for name in ("httpx", "httpx2", "confluent_kafka.schema_registry"):
            logging.getLogger(name).setLevel(logging.ERROR)

        self._readers: dict[tuple[Format, _SchemaId], PayloadReader] = {}
        self._unusable: dict[tuple[Format, _SchemaId], tuple[float, str]] = {}
        """For each unusable schema: when to request it again, and why it cannot be used."""
        self._formats: dict[_SchemaId, Format] = {}
        self._outage = (0.0, "")

    def decode(self, format_name: Format, message: Message, part: RecordPart = "value") -> object:
        """Return the content of a record. Raises UnreadableRecord or RegistryUnavailable."""
        schema_id, payload = _split(message, part)
        read = self._readers.get((format_name, schema_id)) or self._load(format_name, schema_id)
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

    def _load(self, format_name: Format, schema_id: _SchemaId) -> PayloadReader:
        """Build and cache the reader for a schema. An unusable schema is not requested again for a minute."""
        retry_at, problem = self._unusable.get((format_name, schema_id), (0.0, ""))
        if time.monotonic() < retry_at:
            raise UnreadableRecord(problem)
        try:
            reader = self._compile(format_name, schema_id)
        except UnreadableRecord as error:
            if len(self._unusable) >= _MAX_UNUSABLE_SCHEMAS:
                self._unusable.clear()
            self._unusable[format_name, schema_id] = (time.monotonic() + _UNUSABLE_RETRY_S, str(error))
            raise
        self._readers[format_name, schema_id] = reader
        return reader

    def _compile(self, format_name: Format, schema_id: _SchemaId) -> PayloadReader:
        """Fetch a schema with its imports, and return a function that decodes its payloads."""
        schema = self._fetch_schema(schema_id, format_name)
        if _format(schema) != format_name:
            raise UnreadableRecord(
                f"the schema {_id_text(schema_id)} is not {format_name}; set format: {_format(schema)}"
            )
        imports = self._fetch_imports(schema, format_name)
        try:
            make_reader = avro_reader if format_name == "avro" else protobuf_reader
            return make_reader(schema.schema_str, imports)
        except UnreadableRecord:
            raise
        except Exception as error:  # noqa: BLE001 - many types
            raise UnreadableRecord(f"the schema {_id_text(schema_id)} cannot be used: {error}") from None

    def _fetch_schema(self, schema_id: _SchemaId, format_name: Format) -> Schema:
        """Fetch a schema by its numeric ID or its GUID; for Protobuf, in compiled form."""
        description = f"schema {_id_text(schema_id)}"

        def request(form: str | None) -> Schema:
            self._client.clear_caches()  # the caches confuse a schema's text with its compiled form
            if schema_id.frame[0] == 0:  # the magic byte of a numeric ID
                try:
                    return self._client.get_schema(int(_id_text(schema_id)), schema_id.subject, fmt=form)
                except SchemaRegistryError as error:
                    if error.error_code not in _NOT_FOUND:
                        raise
                return self._client.get_schema(int(_id_text(schema_id)), fmt=form)  # it may have another subject
            return self._client.get_schema_by_guid(_id_text(schema_id), fmt=form)

        def request_compiled() -> Schema:
            try:
                return request(_wire_form(format_name))
            except SchemaRegistryError as error:
                is_internal = error.http_status_code == HTTPStatus.INTERNAL_SERVER_ERROR
                # Fetch the schema as text, to see whether its references explain the error.
                if format_name == "protobuf" and is_internal and request(None).references:
                    problem = f"the registry cannot compile the Protobuf {description}, which has references"
                    raise UnreadableRecord(f"{problem}; with Karapace, put all messages into one file") from None
                raise

        return self._request(description, request_compiled)

    def _fetch_imports(self, schema: Schema, format_name: Format) -> dict[str, str]:
        """Return by name the texts of all schemas that a schema refers to, in dependency order."""
        imports: dict[str, str] = {}
        for reference in schema.references or ():
            imported = self._fetch_version(reference.subject, reference.version, format_name)
            imports |= self._fetch_imports(imported, format_name)
            imports[reference.name] = imported.schema_str
        return imports

    def _fetch_version(self, subject: str, version: int, format_name: Format) -> Schema:
        return self._request(
            f"version {version} of {subject}",
            lambda: self._client.get_version(subject, version, deleted=True, fmt=_wire_form(format_name)).schema,
        )

    def _request(self, description: str, request: Callable[[], Schema]) -> Schema:
        """Run a request to the registry.

        Raises UnreadableRecord for a missing schema, and RegistryUnavailable otherwise.

        After an outage, further requests fail at once for two seconds.
        """
        retry_at, problem = self._outage
        if time.monotonic() < retry_at:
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
    """Return the configuration of Confluent's registry client, without the settings that are unset."""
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
    configuration = {name: str(value) for name, value in options.items() if value}

    if password and not settings.schema_registry_username:
        configuration["bearer.auth.credentials.source"] = "STATIC_TOKEN"
        configuration["bearer.auth.token"] = password
        configuration["bearer.auth.logical.cluster"] = ""  # required, but only Confluent Cloud has such clusters

    return configuration | {"timeout": _TIMEOUT_S, "max.retries": 0}


def _split(message: Message, part: RecordPart) -> tuple[_SchemaId, bytes]:
    """Return the schema ID and the payload of a record's key or value. The subject is `TOPIC-key` or `TOPIC-value`."""
    frame, payload = split_frame(message, part)
    return _SchemaId(f"{message.topic()}-{part}", frame), payload


def _id_text(schema_id: _SchemaId) -> str:
    """Return a schema's ID as text: a number if the magic byte is 0, and otherwise a GUID."""
    frame = schema_id.frame
    return str(int.from_bytes(frame[1:])) if frame[0] == 0 else str(UUID(bytes=frame[1:]))


def _format(schema: Schema) -> Format:
    """Return a schema's format. The registry leaves out the type for Avro."""
    return _FORMATS.get(schema.schema_type or "AVRO", "json")


def _wire_form(format_name: Format) -> str | None:
    """Return the registry's `format` parameter. Protobuf schemas are requested compiled, as we have no compiler."""
    return "serialized" if format_name == "protobuf" else None
