"""The worker's Kafka consumer: Faust manages the group, and each of its messages is a list of whole fetches.

Faust's tables are not used. They store their state in a changelog topic, and no Kafka transaction includes a Parquet
file, so facts could be missing or doubled after a crash. They also cost a Python call and a Kafka record per update,
and a new owner must replay the changelog first.

Faust spends about 100 µs on each message. With whole fetches as messages, a core reads 1,000,000 records/s instead of
9,000. This module uses private members of Faust and aiokafka, and tests/pipeline/read/test_consumer.py fails when an
upgrade moves one:

- `faust.transport.drivers.aiokafka.Consumer`: `_new_consumer_thread`, `getmany`, `_wait_next_records`, `perform_seek`,
  `seek_to_committed`, `commit`, `verify_event_path`, `_thread`
- `faust.transport.drivers.aiokafka.AIOKafkaConsumerThread`: `_create_worker_consumer`, `_fetch_records`,
  `_ensure_consumer`, `call_thread`
- `faust.transport.drivers.aiokafka.Transport.Consumer`
- `aiokafka.AIOKafkaConsumer._subscription`: `reassignment_in_progress`, and of its partition states:
  `has_valid_position`, `position`, `highwater`, `lso`, `timestamp`
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import faust
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import (
    GroupAuthorizationFailedError,
    NoOffsetForPartitionError,
    OffsetOutOfRangeError,
    RebalanceInProgressError,
    TopicAuthorizationFailedError,
)
from aiokafka.structs import OffsetAndMetadata, TopicPartition
from faust.transport.drivers import aiokafka as driver
from faust.types import TP, ConsumerMessage, StreamT

from contracts.durations import Instant
from pipeline.read.background_tasks import explain_refusal
from runtime.kafka.connection import aiokafka_options
from runtime.kafka.failover import failover_consumer
from runtime.kafka.fetch import PartitionFetch, fetch_whole_batches
from runtime.settings import Settings

MESSAGE_BYTES: Final = 2**20
"""The fetches of several partitions share a message up to this size. So a live response is usually one message."""

STREAM_BUFFER: Final = 16
"""How many messages may wait to be read. A longer queue would only use more memory."""

FETCH_WAIT_MS: Final = 500
"""How long the broker may wait for new records before it responds. `at_end` and a stop can be delayed by this long."""

FETCH_BYTES: Final = 2**19
"""The bytes that the broker waits for in live traffic. A response costs about 3 ms, however few records it has."""

REQUEST_MS: Final = 90_000
"""The timeout of a fetch, and of a request to join the group, which waits for the rebalance: see `MAX_SESSION`."""

REBALANCE_MS: Final = 60_000
"""How long the group waits in a rebalance for members that have not joined again."""

COMMIT_S: Final = 10.0
"""How long a commit to the group may take. aiokafka retries a commit forever if its topic was deleted."""

END_REPORT_INTERVAL_MS: Final = 2000
"""How often the consumer tells the worker that an idle topic is still fully read.

The watermark relies on each report for 10 s.
"""

_DAY_S: Final = 86_400.0


def make_app(
    settings: Settings,
    next_offsets: Callable[[set[TP]], Awaitable[Mapping[TP, int]]],
    on_fetch: Callable[[str, int, PartitionFetch], Awaitable[None]],
    on_error: Callable[[Exception], None],
    *,
    is_live: bool = False,
) -> faust.App:
    """Return the app of one worker. It calls the functions in its event loop.

    `next_offsets` returns the next offset of each assigned partition. `on_fetch` gets each fetch, with its topic and
    partition. `on_error` gets the error if reading is no longer permitted. A live worker lets brokers collect records
    for up to `FETCH_WAIT_MS`.
    """
    app = faust.App(
        settings.group,
        broker_request_timeout=_DAY_S,  # Faust does not retry a takeover of partitions that times out
        broker_commit_livelock_soft_timeout=_DAY_S,  # Faust commits no offsets, and would warn about that
        stream_buffer_maxsize=STREAM_BUFFER,
        stream_wait_empty=False,
        stream_recovery_delay=0.0,
        topic_allow_declare=False,
        topic_disable_leader=True,
        value_serializer="raw",
        key_serializer="raw",
        store="memory://",
        logging_config=None,
        web_enabled=False,  # its server takes any number of connections: see `runtime.web_server`
        autodiscover=False,
    )
    connection_options = aiokafka_options(settings)

    def new_consumer() -> AIOKafkaConsumer:
        return failover_consumer(
            **connection_options,
            client_id="evidence-worker",
            group_id=settings.group,
            partition_assignment_strategy=[app.assignor],  # gives a worker the same partitions of all topics
            enable_auto_commit=False,
            auto_offset_reset="none",
            isolation_level="read_committed",
            fetch_max_wait_ms=FETCH_WAIT_MS,
            fetch_min_bytes=FETCH_BYTES if is_live else 1,
            request_timeout_ms=REQUEST_MS,
            session_timeout_ms=settings.session_timeout // 1_000,
            heartbeat_interval_ms=settings.session_timeout // 5_000,
            rebalance_timeout_ms=REBALANCE_MS,
            max_poll_interval_ms=round(_DAY_S * 1_000),  # reading waits for the lake or for dead letters, if needed
        )

    app.transport = WholeFetchTransport(app.conf.broker_consumer, app)
    app.boot_strategy.enable_kafka_producer = False  # it would connect to the default address
    app._create_directories = lambda: None  # noqa: SLF001 - they are for tables, which this app does not have
    app.new_consumer = new_consumer
    app.next_offsets = next_offsets
    app.failed = on_error

    async def read_all(stream: StreamT[Any]) -> None:
        async for event in stream.events():
            for fetch in event.message.value:
                topic, partition = fetch.topic_partition
                await on_fetch(topic, partition, fetch)

    async def rebalanced(*_: object, **__: object) -> None:
        if not app.consumer.assignment():  # then Faust seeks nothing, and asks for no offsets
            await next_offsets(set())

    app.agent(app.topic(*settings.topics, acks=False), name="evidence.read")(read_all)
    app.on_rebalance_complete.connect(rebalanced, weak=False)
    return app


@dataclass(frozen=True, slots=True)
class _Report:
    """The last fetch of a partition that was passed to the worker: its next offset, and when Kafka responded (ms).

    `state` is aiokafka's state of the partition. Each assignment creates a new state, which starts at the group's
    committed offset.
    """

    next_offset: int
    responded_at: Instant
    at_end: bool
    state: Any


class _ConsumerThread(driver.AIOKafkaConsumerThread):  # type: ignore[misc]
    """The thread of the aiokafka consumer; positions are read and set in its event loop only."""

    def _create_worker_consumer(self, _transport: WholeFetchTransport) -> AIOKafkaConsumer:
        fetch_whole_batches()
        self._reported: dict[TP, _Report] = {}
        return self.app.new_consumer()

    async def seek_all(self, offsets: Mapping[TP, int]) -> None:
        """Seek to `offsets`, and drop fetched records that have not been passed to the worker yet."""
        consumer = self._ensure_consumer()
        for tp, offset in offsets.items():
            if tp in consumer.assignment():
                self._seek(consumer, tp, offset)

    def _seek(self, consumer: Any, tp: TP, offset: int) -> None:  # noqa: ANN401
        consumer.seek(tp, offset)
        state = consumer._subscription.subscription.assignment.state_value(tp)  # noqa: SLF001
        self._reported[tp] = _Report(offset, 0, at_end=False, state=state)

    async def commit_with_metadata(self, offsets: Mapping[TP, int], metadata: str) -> None:
        """Commit the offsets to the group, each with `metadata`. Raises RebalanceInProgressError during a rebalance.

        A commit would wait behind the request to join, and then be rejected for its outdated generation. aiokafka would
        react by joining again, so each partition's checkpoint could cause a further rebalance.
        """
        consumer = self._ensure_consumer()
        if consumer._subscription.reassignment_in_progress:  # noqa: SLF001
            raise RebalanceInProgressError

        owned = consumer.assignment()
        owned_offsets = {
            TopicPartition(tp.topic, tp.partition): OffsetAndMetadata(offset, metadata)
            for tp, offset in offsets.items()
            if tp in owned
        }
        if owned_offsets:
            async with asyncio.timeout(COMMIT_S):
                await consumer.commit(owned_offsets)

    async def _fetch_records(
        self,
        consumer: Any,  # noqa: ANN401 - aiokafka is untyped
        active_partitions: set[TP],
        timeout: float | None = None,  # noqa: ASYNC109 - Faust's signature
        max_records: int | None = None,
    ) -> dict[TP, PartitionFetch]:
        try:
            drained = await super()._fetch_records(consumer, active_partitions, timeout, max_records)
        except OffsetOutOfRangeError as error:
            lost = error.args[0].items()
            return {tp: PartitionFetch(tp, offset, offset, (), offset, at_end=False, lost=True) for tp, offset in lost}
        except NoOffsetForPartitionError:  # aiokafka looked for a committed offset before the seek
            return {}
        partitions = active_partitions.copy()  # Faust's other thread changes the set when it pauses partitions
        fetches = {tp: self._report(consumer, tp, drained.get(tp, ())) for tp in partitions}
        # Drop the fetches while Faust is paused. `_report` has already advanced the offsets, so the worker will notice
        # the missing records and fetch them again.
        if not self.consumer.flow_active:
            return {}
        return {tp: fetch for tp, fetch in fetches.items() if fetch is not None}

    def _report(self, consumer: Any, tp: TP, batches: Sequence[memoryview | range]) -> PartitionFetch | None:  # noqa: ANN401
        """Return a partition's new batches and offsets for the worker, or None if there is nothing to tell it.

        There is no `await` between the fetch and this call, so the consumer's position is directly after `batches`.
        """
        assignment = consumer._subscription.subscription.assignment  # noqa: SLF001
        if assignment is None or tp not in assignment.tps or tp not in self._reported:
            return None
        state = assignment.state_value(tp)
        last = self._reported[tp]
        if state is not last.state:  # reassigned without a seek yet, so the batches may overlap or leave a gap
            self._seek(consumer, tp, last.next_offset)
            return None
        if not state.has_valid_position:
            return None
        responded_at = state.timestamp or 0
        written = state.highwater or 0
        end = max(state.position, written if state.lso in {None, -1} else state.lso)
        is_drained = not batches and responded_at != last.responded_at and state.position >= end
        at_end = is_drained and end >= written  # otherwise an open transaction holds further records back
        if state.position == last.next_offset and not batches:
            is_stale = abs(responded_at - last.responded_at) >= END_REPORT_INTERVAL_MS
            has_reached_end = at_end and not last.at_end
            if not (has_reached_end or (is_drained and is_stale)):
                return None
        self._reported[tp] = _Report(state.position, responded_at, at_end=at_end, state=state)
        held = max(written - end, 0)
        return PartitionFetch(tp, last.next_offset, state.position, batches, end, at_end=at_end, held=held)


class WholeFetchConsumer(driver.Consumer):  # type: ignore[misc]
    """A Faust consumer whose messages are whole fetches, and whose offsets come from the lake.

    `app.next_offsets` must be an async function that takes the assigned partitions and returns the next offset of each.
    `app.failed` is called with the error that ends the consumer.
    Offsets are committed by `commit_for_tools` alone, not by Faust's timer.
    """

    def _new_consumer_thread(self) -> _ConsumerThread:
        return _ConsumerThread(self, loop=self.loop, beacon=self.beacon)

    async def seek_to_committed(self) -> Mapping[TP, int]:
        """Seek every assigned partition to its next offset according to the lake."""
        next_offsets: Callable[[set[TP]], Awaitable[Mapping[TP, int]]] = self.app.next_offsets
        offsets = await next_offsets(self.assignment())
        await self._thread.call_thread(self._thread.seek_all, offsets)
        return offsets

    async def rewind(self, offsets: Mapping[TP, int]) -> None:
        """Read again from `offsets`, after the partition was fenced or Faust dropped a message."""
        for tp, offset in offsets.items():
            self._read_offset[tp] = offset
        await self._thread.call_thread(self._thread.seek_all, offsets)

    async def commit_for_tools(self, offsets: Mapping[TP, int], metadata: str) -> None:
        """Commit `offsets` to the group, for tools that show lag; the lake has the offsets that count."""
        await self._thread.call_thread(self._thread.commit_with_metadata, offsets, metadata)

    async def commit(self, topics: Any = None, start_new_transaction: bool = True) -> bool:  # noqa: ANN401, ARG002, FBT001, FBT002
        """Do nothing: the worker calls `commit_for_tools` after each checkpoint."""
        return False

    def verify_event_path(self, now: float, tp: TP) -> None:
        """Do nothing: the worker watches its own fetches, and Faust would log false errors in a rebalance."""

    async def getmany(self, timeout: float) -> AsyncIterator[tuple[TP, ConsumerMessage]]:  # noqa: ASYNC109
        """Yield the fetches of the next response as messages, until a rebalance begins."""
        try:
            fetches, active = await self._wait_next_records(timeout)
        except (GroupAuthorizationFailedError, TopicAuthorizationFailedError) as error:  # Faust would log a traceback
            self.app.failed(explain_refusal(error))
            await self.wait_until_stopped()
            return
        generation = self.app.consumer_generation_id
        if fetches is None or self.should_stop:
            return
        if not self.flow_active:
            try:
                await self.perform_seek()
            except Exception as error:  # noqa: BLE001 - a seek that fails in a rebalance is repeated after it
                self.log.info("seek while the flow is stopped: %s", error)
            return
        wanted = [tp for tp in fetches if active is None or tp in active or tp in self._buffered_partitions]
        for group in group_fetches(fetches[tp] for tp in wanted):
            if not self.flow_active or self.app.consumer_generation_id != generation:
                return
            message = _to_message(group, generation)
            yield message.tp, message


class WholeFetchTransport(driver.Transport):  # type: ignore[misc]
    """Faust's aiokafka transport with `WholeFetchConsumer`."""

    Consumer = WholeFetchConsumer


def group_fetches(fetches: Iterable[PartitionFetch]) -> Iterator[list[PartitionFetch]]:
    """Yield the fetches in groups of at most `MESSAGE_BYTES`. A larger fetch is a group of its own."""
    group: list[PartitionFetch] = []
    group_bytes = 0
    for fetch in fetches:
        size = sum(len(batch) for batch in fetch.batches if isinstance(batch, memoryview))
        if group and group_bytes + size > MESSAGE_BYTES:
            yield group
            group = []
            group_bytes = 0
        group.append(fetch)
        group_bytes += size
    if group:
        yield group


def _to_message(fetches: Sequence[PartitionFetch], generation: int) -> ConsumerMessage:
    """Return a message of the first fetch's partition. If Faust drops it, each partition sees a gap and refetches."""
    return ConsumerMessage(
        *fetches[0].topic_partition,
        offset=fetches[0].next_offset,  # Faust drops a message whose offset is below the previous one's
        generation_id=generation,  # Faust drops messages of another group generation
        value=fetches,
        timestamp=0.0,
        timestamp_type=0,
        headers=(),
        key=None,
        checksum=None,
        serialized_value_size=0,
    )
