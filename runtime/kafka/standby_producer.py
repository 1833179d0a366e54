"""Keeps a way to publish signals while Kafka refuses new logins."""

import json
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from confluent_kafka import Producer

from contracts.durations import Instant
from runtime.kafka.producer import DeliveryResult, OutgoingRecord, deliver_with, single_attempt_options
from runtime.settings import Settings

SIGNAL_TIMEOUT_S: Final = 10.0
"""How long one attempt to publish signals may take, with the standby producer or a new producer."""

_STATISTICS_INTERVAL_MS: Final = 5_000


class StandbyProducer:
    """A producer that logs in to all brokers at the start, and then waits.

    Each signal normally gets a new producer, which knows nothing of hung brokers or deleted topics. But after a change
    of the password, or while the cluster throttles logins, only open connections work.
    """

    def __init__(self, mono: Callable[[], Instant], is_login_refused: Callable[[], bool]) -> None:
        self._mono = mono
        self._is_login_refused = is_login_refused
        self._producer: Producer | None = None
        self.failing_since: Instant | None = None
        """Since when a broker has not been connected. Brokers end idle connections, by default after ten minutes."""

    @contextmanager
    def connected(self, settings: Settings) -> Iterator[None]:
        """Stay connected while the block runs, if the cluster requires logins."""
        if not settings.uses_sasl:
            yield
            return

        options = {
            "enable.idempotence": False,  # so no error is fatal; consumers of signals expect duplicates
            "enable.sparse.connections": False,
            "statistics.interval.ms": _STATISTICS_INTERVAL_MS,
            "stats_cb": self._note_connections,
            "error_cb": lambda _error: None,  # the other clients report the same errors
            "log_level": 0,
        }
        self._producer = Producer({**settings.librdkafka(), **single_attempt_options(SIGNAL_TIMEOUT_S), **options})
        thread = threading.Thread(target=self._serve_callbacks, name="standby producer", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._producer = None
            thread.join(SIGNAL_TIMEOUT_S)

    def deliver(self, records: Iterable[OutgoingRecord]) -> DeliveryResult | None:
        """Send records once while new logins are refused. Otherwise return None, since a new producer is better."""
        producer = self._producer
        if producer is None or not self._is_login_refused():
            return None
        return deliver_with(producer, records, SIGNAL_TIMEOUT_S)

    def _serve_callbacks(self) -> None:
        """Poll until `connected` ends. That also renews the token of OAUTHBEARER."""
        while (producer := self._producer) is not None:
            producer.poll(0.2)

    def _note_connections(self, statistics: str) -> None:
        brokers = json.loads(statistics)["brokers"].values()
        states = {broker["state"] for broker in brokers if broker["source"] == "learned"}
        self.failing_since = None if states == {"UP"} else self.failing_since or self._mono()
