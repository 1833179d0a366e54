"""Sends dead letters and rerouted copies to Kafka, and keeps each until a broker has acknowledged it."""

import itertools
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from confluent_kafka import KafkaError as ClientError
from confluent_kafka import KafkaException, Message, Producer

from contracts.errors import KafkaUnavailable
from contracts.records import Headers
from runtime.logs import CLIENT_LOG

log = logging.getLogger(__name__)

RELIABLE_PRODUCER_OPTIONS: Final[Mapping[str, str | int | bool]] = {
    "enable.idempotence": True,
    "partitioner": "murmur2_random",  # as Java clients place keys
    # With several requests in flight, librdkafka (2.16) reports a refused batch as acknowledged once the next one is:
    # of 260 runs that wrote to new topics, 12 lost a record or two. See tests/runtime/kafka/test_acknowledged.py.
    "max.in.flight": 1,
}
"""Settings of librdkafka that store each acknowledged record exactly once, in the partition that Java would choose."""

RETRY_S: Final = 1.0
"""The pause before resending a refused record: its topic may be missing, or not writable yet."""

POLL_S: Final = 0.1
"""How often `flush` checks whether to give up."""

DISTRUST_S: Final = 60.0
"""How long records are sent with `fallback_timestamp` after a broker has refused this machine's time.

A broker refuses a whole batch for one wrong time, so new records could hold up older records again and again.
"""

SILENCE_S: Final = 10.0
"""After this time without an answer from a broker, a warning is logged."""

MAX_WAITING_BYTES: Final = 256 * 2**20
"""The memory of unacknowledged records at which a producer `is_full`."""

_RECORDS_PER_POLL: Final = 256  # a poll takes as long as sending a record
_RECORD_BYTES: Final = 2_000  # the memory of a waiting record, in addition to its value

_BATCH_SIZES: Final = (10_000, 100, 1)
"""The most records per batch, in successive attempts.

A topic's size limit applies to whole batches. So a record is known to be too large only when it is refused alone.
"""

_TOO_LARGE: Final = {ClientError.MSG_SIZE_TOO_LARGE, ClientError.RECORD_LIST_TOO_LARGE}
_NO_PARTITION: Final = ClientError._UNKNOWN_PARTITION  # noqa: SLF001 - documented

_CHECK_TOPICS: Final = "run: evidence topics check"
_FIXES: Final = {
    ClientError.UNKNOWN_TOPIC_OR_PART: "run: evidence topics create",
    ClientError._UNKNOWN_TOPIC: "run: evidence topics create",  # noqa: SLF001 - documented
    _NO_PARTITION: "run: evidence topics create",  # the topic was deleted
    ClientError.TOPIC_AUTHORIZATION_FAILED: "give this user Write on the topic",
    ClientError.MSG_SIZE_TOO_LARGE: "raise the topic's max.message.bytes",
    ClientError.RECORD_LIST_TOO_LARGE: "raise the topic's segment.bytes",
}

# The errors for a batch in which all records, or some records, have an invalid timestamp.
_WRONG_TIME: Final = {ClientError.INVALID_TIMESTAMP, ClientError.INVALID_RECORD}

_SEND_AGAIN: Final = {
    ClientError._INVALID_DIFFERENT_RECORD,  # noqa: SLF001 - another record of its batch was refused
    ClientError._PURGE_QUEUE,  # noqa: SLF001 - its producer was replaced
    ClientError._PURGE_INFLIGHT,  # noqa: SLF001 - likewise
    ClientError._DESTROY,  # noqa: SLF001 - its partition was deleted while it was queued
    ClientError._DESTROY_BROKER,  # noqa: SLF001 - its broker left the cluster
}


@dataclass(slots=True)
class OutgoingRecord:
    """One record to send."""

    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int
    """Its record time, in milliseconds."""
    shrink: Callable[[], OutgoingRecord] | None = None
    """Returns the same record in fewer bytes, for a broker that refuses its size."""
    fallback_timestamp: int | None = None
    """Replaces a timestamp that the broker refuses because this machine's clock is wrong."""
    fallback_partition: int | None = None
    """Replaces a partition that the topic does not have."""

    def produce(
        self, producer: Producer, timestamp: int, on_delivery: Callable[[ClientError | None, Message], None]
    ) -> None:
        """Add the record to the producer's queue."""
        producer.produce(
            self.topic,
            value=self.value,
            key=self.key,
            partition=self.partition,
            headers=list(self.headers),
            timestamp=timestamp,
            on_delivery=on_delivery,
        )


DeliveryResult = tuple[list[OutgoingRecord], str]
"""The accepted records, and the last error, which is empty if all were accepted."""


@dataclass(slots=True)
class _Delivery:
    """A record that no broker has acknowledged yet."""

    original: OutgoingRecord
    record: OutgoingRecord
    """What the next attempt sends."""
    sent_at: float
    batch_size: int = _BATCH_SIZES[0]

    @property
    def memory(self) -> int:
        return _RECORD_BYTES + len(self.original.value or b"")

    def adapt(self, code: int) -> bool:
        """Prepare the next attempt after a refusal. Return whether it is worth trying at once."""
        record = self.record
        if code in _TOO_LARGE and self.batch_size > 1:
            self.batch_size = next(size for size in _BATCH_SIZES if size < self.batch_size)
        elif code in _TOO_LARGE and record.shrink is not None:
            self.record = record.shrink()
        elif code in _WRONG_TIME and record.fallback_timestamp is not None:
            self.record = replace(record, timestamp=record.fallback_timestamp, fallback_timestamp=None)
        elif code == _NO_PARTITION and record.fallback_partition is not None:
            self.record = replace(record, partition=record.fallback_partition, fallback_partition=None)
        elif code not in _SEND_AGAIN:
            self.record = self.original  # once a person has fixed the topic, it may accept the whole record
            return False
        return True


class RetryingProducer:
    """An idempotent producer that never gives up on a record. Threads may share it.

    `send` never blocks; `flush` waits for acknowledgements. A record that a broker refuses is sent again until it is
    accepted, so no checkpoint passes it. If only a person can help, the refusal is logged with its fix.
    """

    def __init__(
        self,
        configuration: Mapping[str, str | int],
        acknowledged: Callable[[OutgoingRecord, int], None] = lambda _letter, _offset: None,
    ) -> None:
        """Create the producer, which connects in the background; `configuration` is that of librdkafka.

        `acknowledged` is called with each record that a broker has, and with its offset.
        """
        self._on_acknowledged = acknowledged
        self._configuration = {
            **configuration,
            **RELIABLE_PRODUCER_OPTIONS,
            "linger.ms": 20,
            "compression.type": "zstd",
            # the broker, not the client, decides what is too large
            "message.max.bytes": 1_000_000_000,
            # never give up
            "message.timeout.ms": 0,
            # report a missing topic after 5 s instead of 30 s
            "topic.metadata.propagation.max.ms": 5_000,
            "topic.metadata.refresh.interval.ms": 10_000,  # finds the new leader if a broker hangs
        }
        self._lock = threading.Lock()
        self._producers: dict[int, Producer] = {}  # by batch size
        self._numbers = itertools.count(1)
        self._waiting: dict[int, _Delivery] = {}  # by number, so the first one is the oldest
        self._waiting_bytes = 0
        self._retry_at: dict[int, float] = {}  # by number, monotonic
        self._refusals: dict[str, str] = {}  # by topic, until the topic accepts a record
        self._logged_fixes: defaultdict[str, set[str]] = defaultdict(set)  # likewise
        self._is_silent = False
        self._answered_at = 0.0  # monotonic
        self._clock_trusted_at = 0.0  # monotonic
        self._producer_for(_BATCH_SIZES[0])

    def send(self, record: OutgoingRecord) -> None:
        """Queue a record; `flush` waits for it."""
        delivery = _Delivery(record, record, time.monotonic())
        with self._lock:
            number = next(self._numbers)
            self._waiting[number] = delivery
            self._waiting_bytes += delivery.memory
        self._produce(number)
        if number % _RECORDS_PER_POLL == 0:
            self._poll(0)

    def is_full(self) -> bool:
        """Return whether so many records are waiting that the caller should pause."""
        return self._waiting_bytes >= MAX_WAITING_BYTES

    def waiting_s(self) -> float:
        """Return the age of the oldest record that is not acknowledged, in seconds; 0 if there is none."""
        self._poll(0)
        with self._lock:
            oldest = next(iter(self._waiting.values()), None)
            return 0.0 if oldest is None else time.monotonic() - oldest.sent_at

    @property
    def waiting_reason(self) -> str:
        """Why records are not acknowledged, with the fix; empty if all are."""
        with self._lock:
            waiting = len(self._waiting)
            reason = next(iter(self._refusals.values()), f"no answer from their brokers; {_CHECK_TOPICS}")
        return f"{waiting} dead letters or copies are not acknowledged: {reason}" if waiting else ""

    def retry(self) -> None:
        """Handle the brokers' answers, send refused records again, and warn if the brokers are silent."""
        waiting_s = self.waiting_s()
        now = time.monotonic()
        with self._lock:
            due = [number for number, retry_at in self._retry_at.items() if retry_at <= now]
            for number in due:
                del self._retry_at[number]
            was_silent = self._is_silent
            is_silent = self._is_silent = min(waiting_s, now - self._answered_at) >= SILENCE_S

        if is_silent and not was_silent:
            log.warning("checkpoints wait, because %s", self.waiting_reason)
        for number in due:
            self._produce(number)

    def flush(self, give_up: Callable[[], bool]) -> None:
        """Wait until everything sent before this call is acknowledged.

        Raises KafkaUnavailable once `give_up()` is true; records that are not acknowledged may be in their topics.
        """
        last = next(self._numbers)
        while self._oldest_waiting(last) < last:
            self.retry()
            self._poll(POLL_S)
            if give_up() and (reason := self.waiting_reason):
                raise KafkaUnavailable(f"{reason}; nothing is lost, the next run sends them")

    def close(self) -> None:
        """Drop records that are not acknowledged, and end the producers' threads."""
        for producer in [*self._producers.values()]:
            producer.purge()
            producer.flush(1)
        self._producers.clear()  # unlike `Producer.close`, this is safe while another thread polls

    def _oldest_waiting(self, default: int) -> int:
        with self._lock:
            return next(iter(self._waiting), default)

    def _producer_for(self, batch_size: int) -> Producer:
        with self._lock:
            if batch_size not in self._producers:
                configuration = {**self._configuration, "batch.num.messages": batch_size}
                self._producers[batch_size] = Producer(configuration, logger=CLIENT_LOG)
            return self._producers[batch_size]

    def _produce(self, number: int) -> None:
        delivery = self._waiting[number]
        record = delivery.record
        timestamp = record.timestamp
        if record.fallback_timestamp is not None and time.monotonic() < self._clock_trusted_at:
            timestamp = record.fallback_timestamp

        producer = self._producer_for(delivery.batch_size)
        try:
            record.produce(producer, timestamp, partial(self._on_delivery, number))
        except BufferError:  # the queue is full
            self._retry_after(number, RETRY_S)
        except KafkaException as refusal:
            error = refusal.args[0]
            if error.fatal():
                self._discard_producer(delivery.batch_size, producer, error)
                self._retry_after(number, 0)
            else:
                self._on_refusal(number, error)

    def _retry_after(self, number: int, pause_s: float) -> None:
        with self._lock:
            self._retry_at[number] = time.monotonic() + pause_s

    def _poll(self, timeout_s: float) -> None:
        """Handle the brokers' answers. Waits only while a record is not acknowledged."""
        producers = self._producers.copy()
        for batch_size, producer in producers.items():
            try:
                producer.poll(timeout_s / len(producers) if self._waiting else 0)
            except KafkaException as failure:  # raised once, by any poll
                self._discard_producer(batch_size, producer, failure.args[0])

    def _discard_producer(self, batch_size: int, failed: Producer, error: ClientError) -> None:
        """Discard a producer after a fatal error. A new producer resends the unacknowledged records."""
        with self._lock:
            if failed not in self._producers.values():  # another thread has discarded it already
                return
            del self._producers[batch_size]
        log.error("the producer of dead letters has failed and is replaced: %s", error.str())
        failed.purge()
        with suppress(KafkaException):  # `poll` raises the fatal error again if `produce` reported it first
            failed.poll(0)
        failed.flush(1)

    def _on_delivery(self, number: int, error: ClientError | None, message: Message) -> None:
        if error is not None:
            self._on_refusal(number, error)
            return
        delivery = self._waiting[number]
        self._on_acknowledged(delivery.record, message.offset())  # before a flush in another thread can return
        with self._lock:
            del self._waiting[number]
            self._waiting_bytes -= delivery.memory
            self._refusals.pop(delivery.record.topic, None)
            self._logged_fixes.pop(delivery.record.topic, None)
            self._answered_at = time.monotonic()

    def _on_refusal(self, number: int, error: ClientError) -> None:
        self._answered_at = time.monotonic()
        if error.code() in _WRONG_TIME:
            self._clock_trusted_at = time.monotonic() + DISTRUST_S
        delivery = self._waiting[number]
        if delivery.adapt(error.code()):
            self._retry_after(number, 0)
            return

        self._report_refusal(delivery.record.topic, error)
        self._retry_after(number, RETRY_S)

    def _report_refusal(self, topic: str, error: ClientError) -> None:
        """Keep the refusal for `waiting_reason`, and log each fix once until the topic accepts a record.

        For example, a missing topic is created, and then lacks a permission. The log names both fixes.
        """
        fix = _FIXES.get(error.code(), _CHECK_TOPICS)
        reason = f"{topic} rejects a record ({error.str()}); {fix}"
        with self._lock:
            self._refusals[topic] = reason
            is_logged = fix in self._logged_fixes[topic]
            self._logged_fixes[topic].add(fix)

        if not is_logged:
            log.error("checkpoints wait until the record is accepted: %s", reason)


def deliver(
    configuration: Mapping[str, str | int], records: Iterable[OutgoingRecord], timeout_s: float
) -> DeliveryResult:
    """Send records once, with a new producer."""
    producer = Producer({**configuration, **single_attempt_options(timeout_s)}, logger=CLIENT_LOG)
    return deliver_with(producer, records, timeout_s)


def single_attempt_options(timeout_s: float) -> dict[str, str | int | bool]:
    """Return the settings of a producer that gives up on a record after a timeout."""
    return {
        **RELIABLE_PRODUCER_OPTIONS,
        "message.timeout.ms": round(timeout_s * 1_000),
        "topic.metadata.refresh.interval.ms": 1_000,  # finds the new leader if a broker hangs
    }


def deliver_with(producer: Producer, records: Iterable[OutgoingRecord], timeout_s: float) -> DeliveryResult:
    """Like `deliver`, with a producer that has the `single_attempt_options`."""
    accepted = []
    problems = [""]

    def on_delivery(record: OutgoingRecord, error: ClientError | None, _: Message) -> None:
        if error is None:
            accepted.append(record)
        else:
            problems.append(error.str())

    try:
        for record in records:
            record.produce(producer, record.timestamp, partial(on_delivery, record))
        producer.flush(timeout_s + 1)
    except (KafkaException, SystemError) as failure:
        # After a fatal error, the client still calls `on_delivery`. Python then wraps that error in a SystemError.
        fatal = failure.__cause__ if isinstance(failure, SystemError) else failure
        if not isinstance(fatal, KafkaException):
            raise
        problems.append(fatal.args[0].str())
        failure.__traceback__ = None  # the client never frees the SystemError, which would keep the producer connected
    return accepted, problems[-1]
