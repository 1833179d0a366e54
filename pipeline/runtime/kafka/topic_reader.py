"""The Kafka reader that commands use. It reads given offsets, without joining a group or committing."""

import logging
import time
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Final, NamedTuple, Protocol

from aiokafka.errors import KafkaError as ClientError
from aiokafka.errors import OffsetOutOfRangeError
from aiokafka.structs import TopicPartition
from confluent_kafka.admin import AdminClient

from contracts.errors import KafkaError, KafkaUnavailable, OffsetsLost, TopicsUnfit
from contracts.records import Record
from pipeline.runtime.kafka.connection import aiokafka_options, tls_failure
from pipeline.runtime.kafka.failover import failover_consumer
from pipeline.runtime.kafka.fetch import PartitionFetch, fetch_whole_batches
from pipeline.runtime.kafka.topics import await_brokers, live_brokers, offsets_of
from pipeline.runtime.settings import Settings
from unit_metrics.tasks.event_loop import EventLoopThread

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

    def __init__(self, settings: Settings) -> None:
        """Connect to the brokers of the settings. Raises KafkaUnavailable if none answers."""
        self._settings = settings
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
            return
        with self._connected() as admin:
            brokers = live_brokers(admin)  # a bootstrap server that hangs would delay every read
        fetches = self._fetches(brokers, remaining)

        async def next_fetch() -> PartitionFetch | None:
            return await anext(fetches, None)

        # The loop keeps running while the caller works on records. Otherwise pending requests would time out.
        # Closing the loop also closes `fetches`, and so the consumer.
        with closing(EventLoopThread()) as loop:
            try:
                while fetch := loop.run(next_fetch()):
                    for part in fetch.parts():
                        records = part.records
                        end = spans[fetch.topic_partition].end
                        if part.next_offset > end:
                            records = [record for record in records if record.offset < end]
                        if records:
                            yield *fetch.topic_partition, records
            except OffsetOutOfRangeError as error:
                lost = ", ".join(map(_format_partition, error.args[0]))
                raise OffsetsLost(f"{lost}: unread records were deleted; run the command again") from None
            except ClientError as error:
                raise tls_failure(self._settings) or _explain(error) from None

    @contextmanager
    def _connected(self) -> Iterator[AdminClient]:
        """Give the admin client. It is replaced after a timeout, because it would keep asking a broker that hangs."""
        if self._admin is None:
            self._admin = await_brokers(self._settings.librdkafka())
        try:
            yield self._admin
        except KafkaUnavailable:
            self._admin = None
            raise

    async def _fetches(
        self, brokers: list[str], remaining: dict[TopicPartition, OffsetSpan]
    ) -> AsyncGenerator[PartitionFetch, None]:
        """Yield fetches until all spans are read. An empty fetch skips offsets that have no records."""
        fetch_whole_batches()
        consumer = failover_consumer(
            **aiokafka_options(self._settings) | {"bootstrap_servers": brokers},
            client_id="evidence-reader",
            enable_auto_commit=False,
            auto_offset_reset="none",
            isolation_level="read_committed",
            max_partition_fetch_bytes=_PARTITION_BYTES,
            fetch_max_wait_ms=_WAIT_MS,
        )
        try:
            await consumer.start()
            consumer.assign([*remaining])
            for partition, span in remaining.items():
                consumer.seek(partition, span.first)
            deadline = time.monotonic() + _TIMEOUT_S
            while remaining:
                batches = await consumer.getmany(*remaining, timeout_ms=_WAIT_MS)
                for partition, (first, end) in [*remaining.items()]:
                    position = await consumer.position(partition)
                    if position > first:
                        yield PartitionFetch(
                            partition, first, position, batches.pop(partition, ()), position, at_end=False
                        )
                        remaining[partition] = OffsetSpan(position, end)
                        deadline = time.monotonic() + _TIMEOUT_S
                    if position >= end:
                        del remaining[partition]
                        consumer.pause(partition)
                if time.monotonic() >= deadline:
                    silent = _format_partition(next(iter(remaining)))
                    raise KafkaUnavailable(f"no more records of {silent} within {_TIMEOUT_S:.0f} s; check the brokers")
        finally:
            await consumer.stop()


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


def _explain(error: ClientError) -> KafkaError:
    if error.retriable:
        return KafkaUnavailable(f"cannot read from Kafka: {error}; check that the brokers are up")
    return KafkaError(f"cannot read from Kafka: {error}; ask the cluster's administrator for permission")


def _format_partition(partition: TopicPartition) -> str:
    return f"{partition.topic}/{partition.partition}"
