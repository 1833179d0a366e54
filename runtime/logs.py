"""Writes log lines to stderr, as text or as JSON, without passwords and with few tracebacks.

Tracebacks are reserved for bugs in this software. Faust and aiokafka also log a traceback for each lost connection,
which is shortened to one line, except at level DEBUG.
"""

import json
import logging
import re
import sys
import time
import traceback
from datetime import UTC, datetime
from typing import Final

from pydantic import SecretStr

from runtime.settings import Settings

_PREFIX: Final = __name__.rpartition("runtime.")[0]
"""What precedes the names of our modules: `evidence_pipeline.` in the wheel, and nothing in the repository."""

# At level INFO, these libraries log routine details, so they are limited to warnings.
VERBOSE_LOGGERS: Final = ("faust", "mode", "aiokafka", "asyncio", f"{_PREFIX}pipeline.read.consumer")

LIBRARIES: Final = ("faust", "mode", "aiokafka", "asyncio")
OWN_PACKAGES: Final = ("contracts", "sinks", "unit_metrics", "signals", "runtime", "pipeline")

_SASL_BYTES: Final = r"""(?<=sasl_auth_bytes=)b(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
"""Matches the SASL payload in aiokafka's DEBUG lines, which contains a password or allows guessing it."""

_RETRYING_LOGGERS: Final = (
    "aiokafka",
    "aiokafka.cluster",
    "aiokafka.consumer.fetcher",
    "aiokafka.consumer.group_coordinator",
)
"""These log an error for each attempt to reach a broker. Errors that retries cannot fix are also raised."""

CLIENT_LOG: Final = logging.getLogger("librdkafka")
"""The logger for the clients of confluent-kafka, which also retry by themselves."""

_REPEAT_S: Final = 60.0


class _RateLimitFilter(logging.Filter):
    """Passes one line of each kind per minute: while a broker is down, Kafka clients log twenty per second."""

    def __init__(self) -> None:
        super().__init__()
        self._next_at: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        kind = record.getMessage().partition(" ")[0] if record.name == CLIENT_LOG.name else str(record.msg)
        if time.monotonic() < self._next_at.get(kind, 0):
            return False
        self._next_at[kind] = time.monotonic() + _REPEAT_S
        return True


def configure(settings: Settings) -> None:
    """Send all log lines to stderr, in the format and from the level of the settings."""
    secret_pattern = _compile_secrets(
        settings.kafka_sasl_password, settings.kafka_ssl_key_password, settings.schema_registry_password
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(secret_pattern, as_json=settings.log_format == "json"))
    logging.basicConfig(level=settings.log_level, handlers=[handler], force=True)
    for name in VERBOSE_LOGGERS:
        logging.getLogger(name).setLevel(logging.WARNING if settings.log_level == "INFO" else logging.NOTSET)
    # Faust warns of each timer that a backlog delays. The worker has its own checks for an event loop that hangs.
    logging.getLogger("mode.timers").setLevel(logging.NOTSET if settings.log_level == "DEBUG" else logging.ERROR)
    for name in (*_RETRYING_LOGGERS, CLIENT_LOG.name):
        logging.getLogger(name).filters = [] if settings.log_level == "DEBUG" else [_demote_retry, _RateLimitFilter()]


def _demote_retry(record: logging.LogRecord) -> bool:
    """Turn an error without a traceback into a warning; return whether its level is still logged."""
    if record.levelno == logging.ERROR and not record.exc_info:
        record.levelno = logging.WARNING
        record.levelname = "WARNING"
    return logging.getLogger().isEnabledFor(record.levelno)


def _compile_secrets(*secrets: SecretStr | None) -> re.Pattern[str]:
    """Return a pattern of the secrets, as text and as Python prints text and bytes."""
    values = [secret.get_secret_value() for secret in secrets if secret is not None]
    forms = {form for value in values for form in (value, repr(value)[1:-1], repr(value.encode())[2:-1]) if form}
    return re.compile("|".join([_SASL_BYTES, *map(re.escape, sorted(forms, key=len, reverse=True))]))


class _Formatter(logging.Formatter):
    """Formats a log record as `time LEVEL message` followed by any error or traceback, or as one line of JSON."""

    def __init__(self, secret_pattern: re.Pattern[str], *, as_json: bool) -> None:
        super().__init__()
        self._secret_pattern = secret_pattern
        self._as_json = as_json

    def format(self, record: logging.LogRecord) -> str:
        created = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        message = self._secret_pattern.sub("***", record.getMessage())
        error = self._secret_pattern.sub("***", self._format_error(record))
        if self._as_json:
            logger = record.name.removeprefix(_PREFIX)
            body = {"time": created, "level": record.levelname.lower(), "logger": logger, "message": message}
            return json.dumps(body | ({"exception": error} if error else {}))
        line = f"{created} {record.levelname:<7} {message}"
        separator = "\n" if "\n" in error else ": "
        return f"{line}{separator}{error}" if error else line

    def _format_error(self, record: logging.LogRecord) -> str:
        """Return the exception in one line or with its traceback; empty if there is none."""
        if not record.exc_info or record.exc_info[1] is None:
            return ""
        error = record.exc_info[1]
        if not _is_lost_connection(record, error):
            return self.formatException(record.exc_info)
        name = type(error).__name__
        text = str(error)
        # Aiokafka's messages already begin with the exception's name.
        return text if text.startswith(name) else f"{name}: {text}".removesuffix(": ")


def _is_lost_connection(record: logging.LogRecord, error: BaseException) -> bool:
    """Return whether a library is logging a connection error, or another error that does not involve our code."""
    if record.name.split(".")[0] not in LIBRARIES or logging.getLogger().isEnabledFor(logging.DEBUG):
        return False
    if isinstance(error, OSError | TimeoutError) or type(error).__module__.split(".")[0] == "aiokafka":
        return True
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
    return not any(module.removeprefix(_PREFIX).split(".")[0] in OWN_PACKAGES for module in modules)
