"""The Kafka reader that commands use. It reads given offsets, without joining a group or committing."""

import logging
import time
import weakref
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, Protocol

from aiokafka import AIOKafkaConsumer
from aiokafka.errors import KafkaError as ClientError
from aiokafka.errors import OffsetOutOfRangeError, TopicAuthorizationFailedError
from aiokafka.structs import TopicPartition
from confluent_kafka.admin import AdminClient

from contracts.errors import KafkaError, KafkaUnavailable, NotPermitted, OffsetsLost, TopicsUnfit
from contracts.records import Record
from runtime.kafka.connection import aiokafka_options, tls_failure
from runtime.kafka.failover import failover_consumer
from runtime.kafka.fetch import PartitionFetch, fetch_whole_batches
from runtime.kafka.topics import await_brokers, live_brokers, offsets_of
from runtime.settings import Settings
from sinks.event_loop import EventLoopThread

_TIMEOUT_S: Final = 60.0  # the longest wait for a record or for the end of a partition
_WAIT_MS: Final = 200
_PARTITION_BYTES: Final = 4 * 2**20  # per partition and response; a whole response has at most 50 MiB


class OffsetSpan(NamedTuple):
    """Offsets `[first, end)` of a partition."""

    first: int
    end: int


class TopicReader(Protocol):
    """Reads the committed records of any topics."""

    def topic_id(self, topic: str) -> str | None:
        """Return the topic's ID; None if there is no such topic."""

    def spans(self, topic: str) -> Mapping[int, OffsetSpan]:
        """Return the offsets that each partition holds now; empty if there is no such topic."""

    def read(self, spans: Mapping[tuple[str, int], OffsetSpan]) -> Iterator[tuple[str, int, Sequence[Record]]]:
        """Yield topic, partition and some thousand records at a time; each partition in offset order.

        Raises OffsetsLost if records were deleted before they were read, KafkaUnavailable if no broker answers.
        """


class KafkaReader:
    """Reads from a cluster, with the worker's code; not for use inside of an event loop."""

    def __init__(self, settings: Settings, *, stays_connected: bool = False) -> None:
        """Connect to the brokers of the settings. Raises KafkaUnavailable if none answers.

        With `stays_connected`, all reads share one login, so they also work while the cluster refuses new logins. The
        connections then stay open until a read fails, the brokers change, or the reader is dropped.
        """
        self._settings = settings
        self._stays_connected = stays_connected
        self._idle_fetchers: list[_Fetcher] = []  # at most one
        weakref.finalize(self, _close_all, self._idle_fetchers)
        self._admin: AdminClient | None = await_brokers(settings.librdkafka())
        logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # its errors are raised here, or retried

    def topic_id(self, topic: str) -> str | None:
        with self._connected() as admin:
            state = offsets_of(admin, [topic]).get(topic)
        return None if state is None else state.topic_id

    def spans(self, topic: str) -> Mapping[int, OffsetSpan]:
        with self._connected() as admin:
            state = offsets_of(admin, [topic]).get(topic)
        return {} if state is None else {n: OffsetSpan(first, state.end[n]) for n, first in sorted(state.first.items())}

    def read(self, spans: Mapping[tuple[str, int], OffsetSpan]) -> Iterator[tuple[str, int, Sequence[Record]]]:
        remaining = {TopicPartition(*partition): span for partition, span in spans.items() if span.first < span.end}
        if not remaining:
            if self._stays_connected and not self._idle_fetchers:
                with suppress(KafkaError), self._fetching() as fetcher:  # before the first record arrives
                    fetcher.log_in([TopicPartition(*partition) for partition in spans])
            return

        with self._fetching() as fetcher:
            for fetch in fetcher.fetches(remaining):
                for part in fetch.parts():
                    records = part.records
                    end = spans[fetch.topic_partition].end
                    if part.next_offset > end:
                        records = [record for record in records if record.offset < end]
                    if records:
                        yield *fetch.topic_partition, records

    @contextmanager
    def _connected(self) -> Iterator[AdminClient]:
        """Give the admin client. It is replaced after a timeout, because it would keep asking a broker that hangs."""
        if self._admin is None:
            self._admin = await_brokers(self._settings.librdkafka())
        try:
            yield self._admin
        except KafkaUnavailable:
            self._admin = None
            _close_all(self._idle_fetchers)  # their certificates may be outdated too
            raise

    @contextmanager
    def _fetching(self) -> Iterator[_Fetcher]:
        """Give a fetcher, and translate its errors. Only a fetcher that has finished its read is used again."""
        with self._connected() as admin:
            brokers = live_brokers(admin)  # a bootstrap server that hangs would delay every read
        if any(set(idle.brokers) != set(brokers) for idle in self._idle_fetchers):
            _close_all(self._idle_fetchers)

        fetcher = self._idle_fetchers.pop() if self._idle_fetchers else None
        try:
            if fetcher is None:
                fetcher = _Fetcher(brokers)
                fetcher.start(self._settings)
            yield fetcher
            if self._stays_connected:
                self._idle_fetchers.append(fetcher)
                fetcher = None
        except OffsetOutOfRangeError as error:
            lost = ", ".join(map(_format_partition, error.args[0]))
            raise OffsetsLost(f"{lost}: unread records were deleted; run the command again") from None
        except ClientError as error:
            raise tls_failure(self._settings) or _explain(error) from None
        finally:
            if fetcher:
                fetcher.close()


class _Fetcher:
    """A consumer with its own event loop. The loop runs while the caller works on records, so no request times out."""

    def __init__(self, brokers: list[str]) -> None:
        self.brokers = brokers
        self._loop = EventLoopThread()

    def start(self, settings: Settings) -> None:
        self._lifetime = _open_consumer(settings, self.brokers)
        self._consumer: AIOKafkaConsumer = self._loop.run(_next_of(self._lifetime))

    def log_in(self, partitions: list[TopicPartition]) -> None:
        """Open a connection to the leader of each partition, which a consumer otherwise does at its first fetch."""
        self._loop.run(self._consumer.end_offsets(partitions))

    def fetches(self, remaining: dict[TopicPartition, OffsetSpan]) -> Iterator[PartitionFetch]:
        fetches = _fetch_spans(self._consumer, remaining)
        while fetch := self._loop.run(_next_of(fetches)):
            yield fetch

    def close(self) -> None:
        """Close the loop. That closes its generators, and so stops the consumer."""
        self._loop.close()


class TopicTail:
    """Reads what was added to a topic since the last call."""

    def __init__(self, reader: TopicReader, topic: str, look_back: int) -> None:
        self._reader = reader
        self._topic = topic
        self._look_back = look_back
        self._next_offsets: dict[int, int] = {}

    def read(self, *, may_skip: bool = False) -> Iterator[tuple[int, Sequence[Record]]]:
        """Yield the new records with their partition. After an error, the next call yields them again.

        With `may_skip`, it reads at most the last `look_back` records of each partition, as in the first call.
        """
        spans = self._reader.spans(self._topic)
        if not spans:
            raise TopicsUnfit(f"there is no topic {self._topic}; run: evidence topics create")

        unread = {}
        for partition, (first, end) in spans.items():
            start = self._next_offsets.get(partition, end - self._look_back)
            if may_skip:
                start = max(start, end - self._look_back)
            if not first <= start <= end:  # expired, or the topic was recreated
                start = first
            unread[self._topic, partition] = OffsetSpan(start, end)

        for _, partition, records in self._reader.read(unread):
            yield partition, records
        self._next_offsets = {partition: span.end for partition, span in spans.items()}


def _close_all(fetchers: list[_Fetcher]) -> None:
    while fetchers:
        fetchers.pop().close()


async def _open_consumer(settings: Settings, brokers: list[str]) -> AsyncGenerator[AIOKafkaConsumer]:
    """Yield one started consumer, and stop it when the generator is closed."""
    fetch_whole_batches()
    consumer = failover_consumer(
        **aiokafka_options(settings) | {"bootstrap_servers": brokers},
        client_id="evidence-reader",
        enable_auto_commit=False,
        auto_offset_reset="none",
        isolation_level="read_committed",
        max_partition_fetch_bytes=_PARTITION_BYTES,
        fetch_max_wait_ms=_WAIT_MS,
    )
    try:
        await consumer.start()
        yield consumer
    finally:
        await consumer.stop()


async def _fetch_spans(
    consumer: AIOKafkaConsumer, remaining: dict[TopicPartition, OffsetSpan]
) -> AsyncGenerator[PartitionFetch]:
    """Yield fetches until all spans are read. An empty fetch skips offsets that have no records."""
    consumer.assign([*remaining])
    for partition, span in remaining.items():
        consumer.seek(partition, span.first)
    deadline = time.monotonic() + _TIMEOUT_S
    while remaining:
        batches = await consumer.getmany(*remaining, timeout_ms=_WAIT_MS)
        for partition, (first, end) in [*remaining.items()]:
            position = await consumer.position(partition)
            if position > first:
                yield PartitionFetch(partition, first, position, batches.pop(partition, ()), position, at_end=False)
                remaining[partition] = OffsetSpan(position, end)
                deadline = time.monotonic() + _TIMEOUT_S
            if position >= end:
                del remaining[partition]
                consumer.pause(partition)
        if time.monotonic() >= deadline:
            silent = _format_partition(next(iter(remaining)))
            raise KafkaUnavailable(f"no more records of {silent} within {_TIMEOUT_S:.0f} s; check the brokers")


async def _next_of[Item](generator: AsyncGenerator[Item]) -> Item | None:
    return await anext(generator, None)


def _explain(error: ClientError) -> KafkaError:
    if error.retriable:
        return KafkaUnavailable(f"cannot read from Kafka: {error}; check that the brokers are up")
    kind = NotPermitted if isinstance(error, TopicAuthorizationFailedError) else KafkaError
    return kind(f"cannot read from Kafka: {error}; ask the cluster's administrator for permission")


def _format_partition(partition: TopicPartition) -> str:
    return f"{partition.topic}/{partition.partition}"
