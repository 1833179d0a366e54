"""The settings: `EVIDENCE_*` environment variables, with defaults and descriptions.

Programs call `load()`, which reports unknown names, wrong values and contradictions in one line. Durations such as
`90s`, `10m`, `24h`, `7d` or ISO 8601 become µs; sizes such as `65536`, `64KiB` or `1MB` become bytes. An empty variable
counts as not set.
"""

import difflib
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SecretStr,
    ValidationError,
    model_validator,
)

from contracts.durations import DAY, Duration, DurationText
from contracts.errors import SettingsError
from contracts.flags import Contract
from contracts.records import MAX_VALUE_BYTES
from contracts.text.sizes import parse_size
from runtime.tokens import TokenCache, TokenSource, tokens_for
from signals.signal import SIGNALS_TOPIC
from sinks.storage import is_bucket

PREFIX: Final = "EVIDENCE_"

_TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,245}", re.ASCII)  # Kafka's 249 less ".dlq"
_HOST_AND_PORT: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):(\d{1,5})", re.ASCII)
_MAX_PORT: Final = 65_535
_METADATA_MS: Final = 30_000  # librdkafka's defaults are five minutes

MAX_SESSION: Final[Duration] = 90_000_000
"""The longest session timeout.

It equals the request timeout, because a request to join the group may wait for dead members to time out.
"""


def _parse_size(value: object) -> object:
    return parse_size(value) if isinstance(value, str) else value


def _validate_topic(value: str) -> str:
    if _TOPIC.fullmatch(value) is None or value in {".", ".."}:
        raise ValueError("not a topic name; use at most 245 letters, digits, dots, underscores and hyphens")
    return value


def _validate_session(value: int) -> Duration:
    if value > MAX_SESSION:
        raise ValueError("too long, because a dead worker's partitions stay unread until it expires; set at most 90s")
    return value


def _parse_brokers(value: str) -> str:
    brokers = [part.strip() for part in value.split(",")]
    for broker in brokers:
        match = _HOST_AND_PORT.fullmatch(broker)
        if match is None or not 0 < int(match[2]) <= _MAX_PORT:
            raise ValueError("not a list of brokers; write host:port, or host:port,host:port")
    return ",".join(brokers)


def _validate_scheduler(value: str) -> str:
    scheme, _, place = value.rpartition("://")
    match = _HOST_AND_PORT.fullmatch(place)
    if scheme not in {"", "tcp", "tls"} or match is None or not 0 < int(match[2]) <= _MAX_PORT:
        raise ValueError("not the address of a Dask scheduler; write tcp://host:port or tls://host:port")
    return value


def _validate_trace_url(value: str) -> str:
    if not value.startswith(("https://", "http://")) or "{traceId}" not in value:
        raise ValueError("not a URL template for traces; write https://traces.example.com/trace/{traceId}")
    return value


def _validate_registry_url(value: str) -> str:
    if not value.startswith(("https://", "http://")) or "@" in value:
        raise ValueError(f"write https://host:port; credentials go into {PREFIX}SCHEMA_REGISTRY_USERNAME and _PASSWORD")
    return value


Size = Annotated[int, BeforeValidator(_parse_size), Field(gt=0)]
TopicName = Annotated[str, AfterValidator(_validate_topic)]
Session = Annotated[DurationText, Field(gt=0), AfterValidator(_validate_session)]
Lake = Annotated[str, BeforeValidator(os.fspath)]
PositiveDuration = Annotated[DurationText, Field(gt=0)]


def _setting(default: object, meaning: str, **limits: Any) -> Any:  # noqa: ANN401 - stands where a field's default does
    """Return a field; its default is written as in an environment variable."""
    return Field(default=default, description=meaning, **limits)


def _default_close_interval(others: dict[str, Any]) -> Any:  # noqa: ANN401 - text, which becomes a duration
    return "1h" if is_bucket(others.get("lake", "")) else "5m"


class Settings(BaseModel):
    """All settings of a process; `load()` reads them from the environment."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True, validate_default=True)

    bootstrap_servers: Annotated[str, AfterValidator(_parse_brokers)] = _setting(
        "localhost:9092", "Bootstrap brokers, as host:port,host:port"
    )
    lake: Lake = _setting(
        "./lake",
        "Location of the lake: a directory, or a bucket as `s3://bucket/prefix`, `gs://`, `az://`",
        min_length=1,
    )
    flags: Path = _setting("./flags", "Directory of flag files (*.yaml, *.yml)")
    sources: Path = _setting("./sources", "Directory of the source files of `evidence relay` (*.yaml, *.yml)")
    group: str = _setting("evidence", "Consumer group of the workers", min_length=1, max_length=249)
    exposures_topic: TopicName = _setting("exposures", "Topic of exposures")
    outcomes_topic: TopicName = _setting("outcomes", "Topic of outcomes")
    guardrails_topic: TopicName = _setting("guardrails", "Topic of guardrail events")
    signals_topic: TopicName = _setting(SIGNALS_TOPIC, "Topic that rollback signals are published to")

    session_timeout: Session = _setting("15s", "How long a worker without heartbeats keeps its partitions")
    checkpoint_interval: PositiveDuration = _setting("60s", "How long an event may wait in memory for a checkpoint")
    close_interval: PositiveDuration = Field(
        default_factory=_default_close_interval,
        description="How often windows are closed; the default is `1h` for a bucket, and grows with a partition's size",
    )
    compact_interval: DurationText = _setting(
        "1h", "How often small files of past days are compacted; 0s disables compaction"
    )
    keep_events: PositiveDuration | None = _setting(
        None, "Retention period of events and other records, such as `180d`; unlimited if not set"
    )
    keep_facts: PositiveDuration | None = _setting(None, "Retention period of facts; unlimited if not set")
    out_of_orderness: DurationText = _setting("1m", "How far the watermark is behind the latest event time")
    allowed_lateness: DurationText = _setting("1h", "How long after its end a window still accepts events")
    idle_timeout: PositiveDuration = _setting(
        "5m", "How long all topics must be idle before the watermark follows the clock"
    )
    max_future: DurationText = _setting("10m", "How far ahead of the clock an event time may be")
    max_value_bytes: Size = _setting("1MiB", "Size limit of a record's value", le=MAX_VALUE_BYTES)
    max_buffered_rows: int = _setting(1_000_000, "Events in memory before reading pauses for a checkpoint", gt=0)
    max_buffered_bytes: Size = _setting(
        "1GiB", "Bytes of events in memory before reading pauses for a checkpoint; at most 48 MiB per partition"
    )
    close_rows: int = _setting(
        500_000, "Close windows early once this many events, and at least half of all open events, are due", gt=0
    )
    memory_limit: Size = _setting(
        "1GB", "Memory limit of one close or compaction; a close rarely takes more than 200 MB"
    )

    reroute: bool = _setting(
        "true", "Copy misplaced records to their right partition; if false, they become dead letters"
    )

    dask_scheduler: Annotated[str, AfterValidator(_validate_scheduler)] | None = _setting(
        None, "Address of a Dask scheduler, such as `tcp://dask:8786`; if set, its workers compute the readouts"
    )
    trace_url: Annotated[str, AfterValidator(_validate_trace_url)] | None = _setting(
        None, "URL template for links to traces, such as `https://traces.example.com/trace/{traceId}`"
    )

    readout_disk_limit: Size | None = _setting(
        None, "Size of the temporary files of all readouts, such as `3GB`; a lower limit makes large readouts slower"
    )

    serve_password: SecretStr | None = _setting(None, "Password that `evidence serve` asks for, with any user name")
    serve_user_header: Annotated[str, Field(pattern=r"^[A-Za-z0-9-]+$")] | None = _setting(
        None, "Header in which a login proxy names the user; `evidence serve` rejects requests without it"
    )
    serve_hosts: Annotated[str, Field(pattern=r"^[\w., -]+$")] | None = _setting(
        None, "Host names under which the pages are served besides loopback names, as name,name"
    )

    web_host: str = _setting("127.0.0.1", "Address of the worker's web server", min_length=1)
    web_port: int = _setting(
        6066,
        "Port of the worker's web server; 0 disables it. The relay has 6065, the responder 6064, the export 6063",
        ge=0,
        le=_MAX_PORT,
    )
    log_level: Annotated[Literal["DEBUG", "INFO", "WARNING", "ERROR"], BeforeValidator(str.upper)] = _setting(
        "INFO", "Minimum log level"
    )
    log_format: Annotated[Literal["text", "json"], BeforeValidator(str.lower)] = _setting(
        "text", "Format of log lines: text or json"
    )

    kafka_security_protocol: Annotated[
        Literal["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"], BeforeValidator(str.upper)
    ] = _setting("PLAINTEXT", "PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL")
    kafka_sasl_mechanism: (
        Annotated[Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"], BeforeValidator(str.upper)] | None
    ) = _setting(None, "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER")
    kafka_sasl_username: str | None = _setting(None, "User name, or ID of an OpenID client")
    kafka_sasl_password: SecretStr | None = _setting(None, "Password, or secret of an OpenID client")
    kafka_msk_region: str | None = _setting(
        None, "For OAUTHBEARER: AWS region of an Amazon MSK cluster with IAM authentication"
    )
    kafka_token_url: Annotated[str, Field(pattern=r"^https?://\S+$")] | None = _setting(
        None, "For OAUTHBEARER: token endpoint of an OpenID provider"
    )
    kafka_token_scope: str | None = _setting(None, "OAuth scope to request from the OpenID provider")
    kafka_token_command: str | None = _setting(
        None, "For OAUTHBEARER: command that prints a token, or the JSON response of a token endpoint"
    )
    kafka_token_extensions: str | None = _setting(None, "For OAUTHBEARER: SASL extensions, as name=value,name=value")
    kafka_ssl_ca: Path | None = _setting(
        None, "PEM file with the certificate authorities to trust; default: the system's"
    )
    kafka_ssl_cert: Path | None = _setting(None, "PEM file with the client's certificate")
    kafka_ssl_key: Path | None = _setting(None, "PEM file with the client's private key")
    kafka_ssl_key_password: SecretStr | None = _setting(None, "Password of the client's private key")

    schema_registry_url: Annotated[str, AfterValidator(_validate_registry_url)] | None = _setting(
        None, "URL of the schema registry of Avro and Protobuf sources, without credentials"
    )
    schema_registry_username: str | None = _setting(None, "User name or API key for the registry")
    schema_registry_password: SecretStr | None = _setting(
        None, "Password or API secret for the registry; a token if no user name is set"
    )
    schema_registry_ssl_ca: Path | None = _setting(None, "PEM file with the certificate authorities of the registry")
    schema_registry_ssl_cert: Path | None = _setting(None, "PEM file with the client's certificate for the registry")
    schema_registry_ssl_key: Path | None = _setting(None, "PEM file with the client's private key for the registry")
    schema_registry_ssl_key_password: SecretStr | None = _setting(None, "Password of the private key for the registry")

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if len(set(self.topics)) < len(self.topics):
            raise ValueError(f"{PREFIX}EXPOSURES_TOPIC, _OUTCOMES_TOPIC and _GUARDRAILS_TOPIC must all differ")
        uses_tokens = self.kafka_sasl_mechanism == "OAUTHBEARER"
        sources = sum(map(bool, (self.kafka_msk_region, self.kafka_token_url, self.kafka_token_command)))
        if uses_tokens and sources != 1:
            raise ValueError(
                "EVIDENCE_KAFKA_SASL_MECHANISM=OAUTHBEARER needs exactly one source of tokens; "
                "set EVIDENCE_KAFKA_MSK_REGION, EVIDENCE_KAFKA_TOKEN_URL or EVIDENCE_KAFKA_TOKEN_COMMAND"
            )
        if not uses_tokens and (sources or self.kafka_token_scope or self.kafka_token_extensions):
            raise ValueError(
                "tokens need EVIDENCE_KAFKA_SASL_MECHANISM=OAUTHBEARER; set it, or remove the token settings"
            )
        protocol = f"{PREFIX}KAFKA_SECURITY_PROTOCOL={self.kafka_security_protocol}"
        for name in ("kafka_sasl_mechanism", "kafka_sasl_username", "kafka_sasl_password"):
            if getattr(self, name) is None and self.uses_sasl and (not uses_tokens or self.kafka_token_url):
                raise ValueError(f"{protocol} needs {PREFIX}{name.upper()}; set it")
            if getattr(self, name) is not None and not self.uses_sasl:
                raise ValueError(f"{protocol} does not use {PREFIX}{name.upper()}; set SASL_SSL or remove it")
        for name in ("kafka_ssl_ca", "kafka_ssl_cert", "kafka_ssl_key", "kafka_ssl_key_password"):
            if getattr(self, name) is not None and not self.encrypted:
                raise ValueError(f"{protocol} does not use {PREFIX}{name.upper()}; set SSL or SASL_SSL, or remove it")
        if (self.kafka_ssl_cert is None) != (self.kafka_ssl_key is None):
            raise ValueError(f"{PREFIX}KAFKA_SSL_CERT and {PREFIX}KAFKA_SSL_KEY go together; set both or neither")
        return self

    def retention_needed_by(self, contract: Contract) -> int:
        """Return for how many µs a flag's rows must stay. It adds a day, because retention deletes whole days."""
        return contract.window_us + self.allowed_lateness + DAY

    def retention_problem(self, contracts: Iterable[Contract]) -> str | None:
        """Return what is wrong if rows would be deleted before the windows of these contracts have closed."""
        longest = max(contracts, key=lambda contract: contract.window_us, default=None)
        for name in ("keep_events", "keep_facts"):
            retention = getattr(self, name)
            if retention is not None and longest and retention < (needed := self.retention_needed_by(longest)):
                return (
                    f"{PREFIX}{name.upper()} is too short for the flag {longest.flag_key}: rows would be deleted "
                    f"before its fact windows have closed; shorten them, or set at least {-(-needed // DAY)}d"
                )
        return None

    @property
    def forgotten_topic(self) -> str:
        """The topic to which `evidence forget` copies its tombstones."""
        return f"{self.exposures_topic}.forgotten"

    @property
    def topics(self) -> tuple[str, str, str]:
        """The three copartitioned topics: exposures, outcomes, guardrails."""
        return self.exposures_topic, self.outcomes_topic, self.guardrails_topic

    @property
    def watermark_lead(self) -> Duration:
        """How far a watermark may lead a worker's clock: by an early event, or to close a window that has ended."""
        return max(self.max_future, self.allowed_lateness)

    @property
    def encrypted(self) -> bool:
        """Whether connections to the brokers are TLS."""
        return self.kafka_security_protocol in {"SSL", "SASL_SSL"}

    @property
    def uses_sasl(self) -> bool:
        """Whether Kafka's clients log in."""
        return self.kafka_security_protocol.startswith("SASL_")

    def tokens(self) -> TokenCache:
        """Return the tokens for OAUTHBEARER, which all clients of this process share."""
        source = TokenSource(
            msk_region=self.kafka_msk_region,
            command=self.kafka_token_command,
            url=self.kafka_token_url,
            scope=self.kafka_token_scope,
            client_id=self.kafka_sasl_username or "",
            client_secret=self.kafka_sasl_password.get_secret_value() if self.kafka_sasl_password else "",
            extensions=self.kafka_token_extensions or "",
        )
        return tokens_for(source)

    def librdkafka(self) -> dict[str, Any]:
        """Return the connection settings for confluent-kafka, with passwords in clear text.

        Raises KafkaUnavailable if the brokers want a token, and there is none.
        """
        options: dict[str, Any] = {
            "bootstrap.servers": self.bootstrap_servers,
            "allow.auto.create.topics": "false",  # an auto-created topic would have only one partition
            # Find new partitions and leaders in time. If no known broker answers, ask the bootstrap servers again.
            "topic.metadata.refresh.interval.ms": _METADATA_MS,
            "metadata.recovery.rebootstrap.trigger.ms": _METADATA_MS,
            "security.protocol": self.kafka_security_protocol,
            "sasl.mechanisms": self.kafka_sasl_mechanism,
            "sasl.username": self.kafka_sasl_username,
            "sasl.password": self.kafka_sasl_password and self.kafka_sasl_password.get_secret_value(),
            "ssl.ca.location": self.kafka_ssl_ca and str(self.kafka_ssl_ca),
            "ssl.certificate.location": self.kafka_ssl_cert and str(self.kafka_ssl_cert),
            "ssl.key.location": self.kafka_ssl_key and str(self.kafka_ssl_key),
            "ssl.key.password": self.kafka_ssl_key_password and self.kafka_ssl_key_password.get_secret_value(),
        }
        if self.kafka_sasl_mechanism == "OAUTHBEARER":
            tokens = self.tokens()
            tokens.current()  # fail early with the cause; the Kafka client would time out after 10 s without a reason
            options |= {"sasl.username": None, "sasl.password": None, "oauth_cb": tokens.for_librdkafka}
        return {name: value for name, value in options.items() if value is not None}


def load(**overrides: object) -> Settings:
    """Read the settings from the environment; `overrides`, by field name, take precedence unless they are None.

    Raises SettingsError for unknown names and wrong values.
    """
    known = [PREFIX + name.upper() for name in Settings.model_fields]
    variables = {name: value for name, value in os.environ.items() if name.startswith(PREFIX)}
    for name in sorted(variables.keys() - known):
        suggestions = difflib.get_close_matches(name, known, n=1)
        hint = f"did you mean {suggestions[0]}?" if suggestions else f"the settings are {', '.join(known)}"
        raise SettingsError(f"{name} is not a setting; {hint}")
    arguments: dict[str, object] = {
        name.removeprefix(PREFIX).lower(): value for name, value in variables.items() if value
    }
    return _validate(arguments | {name: value for name, value in overrides.items() if value is not None})


def load_dask_scheduler(address: str | None = None) -> str | None:
    """Return `address`, or else EVIDENCE_DASK_SCHEDULER; ignore all other variables. Raises SettingsError."""
    address = os.environ.get(f"{PREFIX}DASK_SCHEDULER") if address is None else address
    return _validate({"dask_scheduler": address or None}).dask_scheduler


def _validate(arguments: dict[str, object]) -> Settings:
    try:
        return Settings.model_validate(arguments)
    except ValidationError as error:
        # pydantic also reports each default that depends on an invalid value, which adds no information.
        faults = [fault for fault in error.errors() if fault["type"] != "default_factory_not_called"]
        raise SettingsError("; ".join(_format_error(fault, arguments) for fault in faults)) from None


def _format_error(fault: Any, arguments: dict[str, object]) -> str:  # noqa: ANN401  # pydantic's ErrorDetails
    problem = str(fault["msg"]).removeprefix("Value error, ")
    if not fault["loc"]:
        return problem
    field = str(fault["loc"][0])
    name = PREFIX + field.upper()
    secret = field.endswith(("password", "registry_url"))  # an invalid URL may contain a password
    value = "…" if secret else arguments.get(field, "")
    return f"{name}={value}: {problem[0].lower()}{problem[1:]}"
