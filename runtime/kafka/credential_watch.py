"""Ends a process whose credentials for Kafka are outdated, so that its supervisor restarts it with the new ones.

A Kafka client reads its certificates once, and a process reads its environment once. Open connections outlive both, so
a process may still read while it can no longer publish a signal. The watch therefore tries connections of its own:

| a new connection | result |
|---|---|
| works, also with the TLS files as they were at the start | the process goes on |
| works only with the TLS files that are on disk now | it ends |
| has its login refused, and a client of the process fails too | it ends, since only a new process gets a new password |
| has its login refused, but all clients of the process work | it goes on, since the cluster may only throttle logins |
| fails otherwise, as while Kafka is down | it goes on, since a restart would not help; `problem` has the cause |
"""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from contracts.durations import Duration
from contracts.errors import EvidenceError, KafkaUnavailable, LoginRefused
from runtime.kafka.topic_checks import MAX_FETCH_SILENCE
from runtime.kafka.topics import await_brokers, offsets_of
from runtime.settings import Settings

log = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 15.0

_STOP_TIMEOUT_S: Final = 15.0
"""How long a process may take to end. Its clients may wait for ever to commit or to leave their group."""


class CredentialWatch:
    """Checks the credentials of one process. Create it before the process's clients, which read the same files."""

    def __init__(self, settings: Settings, *, keeps_clients: bool = True) -> None:
        """Read the TLS files. A process that replaces each failed client needs no restart to read them again."""
        self._settings = settings
        self._files_in_use = _read_tls_files(settings) if keeps_clients else {}
        self._was_outdated = False
        self.problem = ""
        """Why the last new connection has failed, with the fix; empty if it has worked."""
        self.is_login_refused = False

    @contextmanager
    def watching(
        self, stop: Callable[[KafkaUnavailable], object], has_failed_for: Callable[[Duration], bool]
    ) -> Iterator[None]:
        """Check in a thread while the block runs. If the process must end, call `stop`, and then raise the cause.

        That thread calls `has_failed_for` while logins are refused. It returns whether any client that the process
        needs has failed for a duration, or cannot wait that long.
        """
        is_over = threading.Event()
        causes: list[KafkaUnavailable] = []

        def watch() -> None:
            while not is_over.wait(CHECK_INTERVAL_S):
                cause = self.check()
                if isinstance(cause, LoginRefused) and not has_failed_for(MAX_FETCH_SILENCE):
                    continue
                if cause and not is_over.is_set():
                    causes.append(cause)
                    stop(cause)
                    if not is_over.wait(_STOP_TIMEOUT_S):
                        log.error("exiting now: %s", cause)
                        os._exit(3)  # the exit code for unreachable Kafka

        if self._settings.kafka_security_protocol != "PLAINTEXT":
            threading.Thread(target=watch, name="credentials", daemon=True).start()
        try:
            yield
        except EvidenceError:
            if not causes:  # otherwise, this error only follows from the cause
                raise
        finally:
            is_over.set()
        if causes:
            raise causes[0]

    def check(self) -> KafkaUnavailable | None:
        """Return why the credentials seem outdated, once two checks agree: a broker that starts may refuse logins."""
        cause = self._find_outdated()
        is_confirmed = self._was_outdated
        self._was_outdated = cause is not None
        return cause if is_confirmed else None

    def _find_outdated(self) -> KafkaUnavailable | None:
        error = self._try_connection({})
        if error and not self.problem:
            log.warning("new connections to Kafka fail: %s", error)
        self.problem = str(error or "")
        self.is_login_refused = isinstance(error, LoginRefused)
        if error:
            return error if isinstance(error, LoginRefused) else None

        in_use = self._files_in_use
        if in_use and in_use != _read_tls_files(self._settings) and self._try_connection(in_use):
            return KafkaUnavailable(
                "Kafka works only with the renewed files of EVIDENCE_KAFKA_SSL_*; start again, which reads them"
            )
        return None

    def _try_connection(self, tls_files: Mapping[str, str]) -> EvidenceError | None:
        """Ask the leader of each partition for its offsets, as a new process does. Return the error, if any."""
        try:
            config: dict[str, Any] = self._settings.librdkafka()
            for name, content in tls_files.items():
                del config[f"{name}.location"]
                config[f"{name}.pem"] = content
            offsets_of(await_brokers(config), self._settings.topics)
        except EvidenceError as error:
            return error
        return None


def _read_tls_files(settings: Settings) -> dict[str, str]:
    """Return the content of the TLS files, by librdkafka's names for them. The clients report unreadable files."""
    paths = {
        "ssl.ca": settings.kafka_ssl_ca,
        "ssl.certificate": settings.kafka_ssl_cert,
        "ssl.key": settings.kafka_ssl_key,
    }
    contents = {}
    for name, path in paths.items():
        if path:
            with suppress(OSError):
                contents[name] = path.read_text("ascii", errors="ignore")
    return contents
