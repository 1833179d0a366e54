"""Follows the topic of signals, and keeps a copy of each stop there."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from pydantic import ValidationError

from contracts.durations import MINUTE, Instant
from operations.publishing import ANY_PARTITION
from responder.rollbacks.state import STOP_RULE, Rollback, stop_payload
from runtime.kafka.producer import OutgoingRecord, deliver
from runtime.kafka.topic_reader import TopicReader, TopicTail
from runtime.settings import Settings
from signals.signal import Signal

log = logging.getLogger(__name__)

_LOOK_BACK: Final = 100_000  # how many past records of each partition are read at startup
_ACK_TIMEOUT_S: Final = 10


class SignalFeed:
    """One thread calls `read`, and another takes the signals. So an outage of Kafka delays no stop and no retry."""

    def __init__(self, reader: TopicReader, topic: str, publish: Callable[[Signal], None]) -> None:
        self._tail = TopicTail(reader, topic, _LOOK_BACK)
        self._publish = publish
        self._batches = deque[list[Signal]]()
        self._copied_at: dict[tuple[str, int], int] = {}
        self.has_news = threading.Event()
        self.stopped_at: dict[str, Instant] = {}
        """By flag: when the newest stop in the topic was approved."""
        self.attempted_at = 0
        self.read_at = 0

    def read(self, now: Instant) -> None:
        """Read the new records, which report that a signal has begun or ended. Raises KafkaError."""
        self.attempted_at = now
        signals = []
        for record in (record for _, records in self._tail.read() for record in records):
            try:
                signal = Signal.model_validate_json(record.value or b"", extra="ignore")
            except ValidationError:
                log.warning("skipped the record at offset %d: it is not a rollback signal", record.offset)
                continue
            if signal.rule == STOP_RULE and signal.ended:
                self.stopped_at[signal.flag_key] = max(signal.time, self.stopped_at.get(signal.flag_key, 0))
            else:
                signals.append(signal)

        self.read_at = now
        if signals:
            self._batches.append(signals)  # all at once, so that a signal is not taken without its end
            self.has_news.set()

    def take(self) -> list[Signal]:
        """Return the signals that were read since the last call."""
        self.has_news.clear()
        signals = []
        while self._batches:
            signals += self._batches.popleft()
        return signals

    def copy_stops(self, rollbacks: Iterable[Rollback], now: Instant) -> None:
        """Publish each stop that neither the flag nor a rule's signal shows, so that it outlasts a restore.

        The copy is a warning that has already ended, so no consumer acts on it. A failure is retried after a minute.
        """
        for rollback in rollbacks:
            stop = rollback.stop
            is_evident = rollback.is_served is False or (rollback.state.is_written and rollback.signals)
            if stop is None or is_evident or not rollback.retry_at:
                continue

            time = stop.approved_us - stop.approved_us % 1_000  # signals have milliseconds
            is_paused = now < self._copied_at.get((stop.flag_key, time), 0) + MINUTE
            if time > self.stopped_at.get(stop.flag_key, 0) and not is_paused:
                self._copied_at[stop.flag_key, time] = now
                fields = {
                    "id": f"stop-{time}",
                    "ended": time,
                    "severity": "warning",
                    "summary": "A release was stopped",
                }
                self._publish(stop_payload(stop, rollback.variation, time).model_copy(update=fields))


def publish_copy(settings: Settings, signal: Signal) -> None:
    """Add the copy of a stop to the topic of signals. A failure is only logged, since the stop works without it."""
    topic = settings.signals_topic
    record = OutgoingRecord(topic, ANY_PARTITION, signal.flag_key.encode(), signal.to_bytes(), (), signal.time // 1_000)
    _, problem = deliver(settings.librdkafka(), [record], _ACK_TIMEOUT_S)
    if problem:
        log.warning("a restore of the lake could lose a stop: %s; let the responder write to %s", problem, topic)
