"""Sends dead letters and rerouted copies to Kafka, and keeps each until a broker has acknowledged it."""

import itertools
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from confluent_kafka import KafkaError as ClientError
from confluent_kafka import KafkaException, Message, Producer

from contracts.errors import KafkaUnavailable
from contracts.records import Headers
from pipeline.runtime.logs import CLIENT_LOG

log = logging.getLogger(__name__)

RELIABLE_PRODUCER_OPTIONS: Final[Mapping[str, str | int | bool]] = {
    "enable.idempotence": True,
    "partitioner": "murmur2_random",  # as Java clients place keys
    # With several requests in flight, librdkafka (2.16) reports a refused batch as acknowledged once the next one is:
    # of 260 runs that wrote to new topics, 12 lost a record or two. See tests/test_acknowledged.py.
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

# The errors for a batch in which all records, or some records, have an invalid timestamp.
_WRONG_TIME: Final = {ClientError.INVALID_TIMESTAMP, ClientError.INVALID_RECORD}

_SEND_AGAIN: Final = {
    ClientError._INVALID_DIFFERENT_RECORD,  # noqa: SLF001 - another record of its batch was refused
    ClientError._PURGE_QUEUE,  # noqa: SLF001 - its producer was replaced
    ClientError._PURGE_INFLIGHT,  # noqa: SLF001 - likewise
}


@dataclass(frozen=True, slots=True)
class OutgoingRecord:
    """One record to send."""

    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int
    """Its record time, in milliseconds."""
    shrink: Callable[[], "OutgoingRecord"] | None = None
    """Returns the same record in fewer bytes, for a broker that refuses its size."""
    fallback_timestamp: int | None = None
    """Replaces a timestamp that the broker refuses because this machine's clock is wrong."""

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


class RetryingProducer:
    """An idempotent producer that never gives up on a record. Threads may share it.

    `send` blocks only while the queue is full; `flush` waits for acknowledgements. A record that a broker refuses is
    sent again until it is accepted, so no checkpoint passes it.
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
        self._producer = Producer(self._configuration, logger=CLIENT_LOG)
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, OutgoingRecord] = {}  # by number, so the first one is the oldest
        self._sent_at: dict[int, float] = {}  # by number, monotonic
        # Why a broker refused each record, by number. The reason is empty if the record can be retried at once.
        self._refused: dict[int, str] = {}
        self._clock_trusted_at = 0.0  # monotonic

    def send(self, record: OutgoingRecord) -> None:
        """Queue a record; `flush` waits for it."""
        with self._lock:
            number = next(self._numbers)
            self._waiting[number] = record
            self._sent_at[number] = time.monotonic()
        self._produce(number)
        self._poll(0)

    def waiting_s(self) -> float:
        """Return the age of the oldest record that is not acknowledged, in seconds; 0 if there is none."""
        self._poll(0)
        with self._lock:
            since = next(iter(self._sent_at.values()), None)
            return 0.0 if since is None else time.monotonic() - since

    @property
    def waiting_reason(self) -> str:
        """Why records are not acknowledged; empty if all are."""
        with self._lock:
            waiting = len(self._waiting)
            reason = self._refusal_reason() or "no answer from their brokers"
        return f"{waiting} dead letters or copies are not acknowledged: {reason}" if waiting else ""

    def flush(self, give_up: Callable[[], bool]) -> None:
        """Wait until everything sent before this call is acknowledged.

        Raises KafkaUnavailable once `give_up()` is true; records that are not acknowledged may be in their topics.
        """
        last = next(self._numbers)
        last_reported = ""
        silent_at = time.monotonic() + SILENCE_S
        while self._oldest_waiting(last) < last:
            if self._poll(POLL_S):
                silent_at = time.monotonic() + SILENCE_S
            elif time.monotonic() >= silent_at:
                silent_at = math.inf
                log.warning(
                    "no broker answers: %d dead letters or copies wait, and so do checkpoints", len(self._waiting)
                )
            with self._lock:
                refused = [*self._refused]
                reason = self._refusal_reason()
            if reason and reason != last_reported:
                last_reported = reason
                log.error("%s; checkpoints wait until the record is accepted", reason)
            if give_up():
                raise KafkaUnavailable(
                    f"{len(self._waiting)} dead letters or copies are not acknowledged "
                    f"({last_reported or 'no answer'}); bring the brokers or topics back and start again"
                )
            if reason:
                time.sleep(RETRY_S)
            with self._lock:  # another thread that flushes may have sent some again
                refused = [number for number in refused if self._refused.pop(number, None) is not None]
            for number in refused:
                self._produce(number)

    def close(self) -> None:
        """Drop records that are not acknowledged, and end the producer's threads."""
        self._producer.purge()
        self._producer.flush(1)

    def _oldest_waiting(self, default: int) -> int:
        with self._lock:
            return next(iter(self._waiting), default)

    def _refusal_reason(self) -> str:
        return next(filter(None, self._refused.values()), "")

    def _produce(self, number: int) -> None:
        record = self._waiting[number]
        timestamp = record.timestamp
        if record.fallback_timestamp is not None and time.monotonic() < self._clock_trusted_at:
            timestamp = record.fallback_timestamp
        while True:
            producer = self._producer
            try:
                record.produce(producer, timestamp, partial(self._on_delivery, number))
            except BufferError:  # the queue is full
                self._poll(POLL_S)
            except KafkaException as refusal:
                error = refusal.args[0]
                if not error.fatal():
                    self._on_refusal(number, error)
                    return
                self._replace_producer(producer, error)
            else:
                return

    def _poll(self, timeout_s: float) -> int:
        """Handle acknowledgements; return how many there were."""
        producer = self._producer
        try:
            return int(producer.poll(timeout_s))
        except KafkaException as failure:  # raised once, by any poll
            self._replace_producer(producer, failure.args[0])
            return 1

    def _replace_producer(self, failed: Producer, error: ClientError) -> None:
        """Replace a producer after a fatal error. The new producer resends the unacknowledged records."""
        with self._lock:
            if self._producer is not failed:  # another thread has replaced it already
                return
            self._producer = Producer(self._configuration, logger=CLIENT_LOG)
        log.error("the producer of dead letters has failed and is replaced: %s", error.str())
        failed.purge()
        with suppress(KafkaException):  # `poll` raises the fatal error again if `produce` reported it first
            failed.poll(0)
        failed.flush(1)

    def _on_delivery(self, number: int, error: ClientError | None, message: Message) -> None:
        if error is not None:
            self._on_refusal(number, error)
            return
        with self._lock:
            record = self._waiting.pop(number)
            del self._sent_at[number]
        self._on_acknowledged(record, message.offset())

    def _on_refusal(self, number: int, error: ClientError) -> None:
        if error.code() in _WRONG_TIME:
            self._clock_trusted_at = time.monotonic() + DISTRUST_S
        record, can_retry_now = _adapt_to_error(self._waiting[number], error.code())
        with self._lock:
            self._waiting[number] = record
            reason = f"{record.topic} [{record.partition}] refuses a record: {error.str()}"
            self._refused[number] = "" if can_retry_now else reason


def deliver(
    configuration: Mapping[str, str | int], records: Iterable[OutgoingRecord], timeout_s: float
) -> tuple[list[OutgoingRecord], str]:
    """Send records once. Return the accepted records, and the last error, which is empty if all were accepted."""
    options = {
        "message.timeout.ms": round(timeout_s * 1_000),
        "topic.metadata.refresh.interval.ms": 1_000,  # finds the new leader if a broker hangs
    }
    producer = Producer({**configuration, **RELIABLE_PRODUCER_OPTIONS, **options}, logger=CLIENT_LOG)
    accepted = []
    problems = [""]

    def on_delivery(record: OutgoingRecord, error: ClientError | None, _: Message) -> None:
        if error is None:
            accepted.append(record)
        else:
            problems.append(error.str())

    for record in records:
        record.produce(producer, record.timestamp, partial(on_delivery, record))
    try:
        producer.flush(timeout_s + 1)
    except KafkaException as failure:  # a fatal error of the producer
        problems.append(failure.args[0].str())
    return accepted, problems[-1]


def _adapt_to_error(record: OutgoingRecord, code: int) -> tuple[OutgoingRecord, bool]:
    """Return what to send instead of a refused record, and whether that is worth trying at once."""
    match code:
        case ClientError.MSG_SIZE_TOO_LARGE if record.shrink is not None:
            smaller = record.shrink()
            return smaller, len(smaller.value or b"") < len(record.value or b"")
        case wrong if wrong in _WRONG_TIME and record.fallback_timestamp is not None:
            return replace(record, timestamp=record.fallback_timestamp, fallback_timestamp=None), True
        case other if other in _SEND_AGAIN:
            return record, True
        case _:
            return record, False
