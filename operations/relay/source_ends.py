"""Asks the leaders of the source topics where their partitions end.

A consumer hears nothing from a quiet partition, and nothing from a leader that it cannot reach. Only a fresh end offset
tells the two apart.
"""

import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

from confluent_kafka.admin import AdminClient

from contracts.durations import Instant
from contracts.errors import KafkaError
from contracts.records import TopicOffsets
from operations.retrying import repeat_in_background
from runtime.kafka.topics import await_brokers, offsets_of
from runtime.settings import Settings


class TopicEnds(NamedTuple):
    """The offsets of a topic. All records from before `asked_at` are below their ends."""

    asked_at: Instant
    offsets: TopicOffsets


class SourceEnds:
    """Keeps the newest answer for each topic. It asks in a thread, so that a broker that hangs delays no record."""

    def __init__(self, settings: Settings, clock: Callable[[], Instant]) -> None:
        self._settings = settings
        self._clock = clock
        self._client: AdminClient | None = None
        self._newest: dict[str, TopicEnds] = {}

    @contextmanager
    def following(self, topics: Callable[[], Collection[str]], interval_s: float) -> Iterator[None]:
        """Ask for the ends of `topics()` again and again, while the block runs."""
        stop = threading.Event()
        repeat_in_background("confirm the ends of the source topics", lambda: self._ask(topics()), interval_s, stop)
        try:
            yield
        finally:
            stop.set()

    def take(self) -> Mapping[str, TopicEnds]:
        """Return the answers that have come since the last call, by topic."""
        newest, self._newest = self._newest, {}
        return newest

    def _ask(self, topics: Collection[str]) -> None:
        """Ask about all topics at once, or else about each alone: one topic's fault must not delay the others."""
        if not topics:
            return
        if self._client is None:
            self._client = await_brokers(self._settings.librdkafka())
        client = self._client
        client.poll(0)  # renews the token of OAUTHBEARER
        try:
            self._request(client, topics)
        except KafkaError:
            self._client = None  # it would keep asking a broker that hangs
            for topic in topics:
                with suppress(KafkaError):
                    self._request(client, [topic])
            raise

    def _request(self, client: AdminClient, topics: Collection[str]) -> None:
        asked_at = self._clock()
        answers = {topic: TopicEnds(asked_at, offsets) for topic, offsets in offsets_of(client, topics).items()}
        self._newest.update(answers)
