"""Follows the topic of signals, and keeps a copy of each stop there."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from pydantic import ValidationError

from contracts.durations import MINUTE, Instant
from contracts.errors import EvidenceError
from contracts.text.one_line import safe_text
from operations.lake_deadline import CallDeadline
from operations.publishing import ANY_PARTITION
from responder.rollbacks.state import STOP_RULE, Rollback, stop_payload
from runtime.kafka.producer import OutgoingRecord, deliver
from runtime.kafka.topic_reader import TopicReader, TopicTail
from runtime.settings import Settings
from signals.signal import Signal
from sinks.committing.lineage import read_lake_id, read_topic_history
from sinks.storage import Storage

log = logging.getLogger(__name__)

_LOOK_BACK: Final = 100_000  # how many past records of each partition are read at startup
_ACK_TIMEOUT_S: Final = 10


class SignalFilter:
    """Drops the signals of other lakes, such as staging's, which may share the topic and the flag keys.

    A signal is ours only if its lake and its topics both are, since a copy of our lake has our ID. Our topics are those
    of our settings and of our lake, which differ during a move. Topics that the lake has left are ours only for signals
    from before the move: a copy has left production's topics.

    What a signal or our lake does not tell counts as ours, so that no rollback is lost. For the copy of a stop, only
    the topics decide, since our lake may have replaced its lake. Only our lake can tell a move from a copy, so a signal
    with our ID and other topics waits while the lake does not answer.
    """

    def __init__(self, settings: Settings, storage: Storage) -> None:
        self._settings = settings
        self._storage = storage
        self._deadline = CallDeadline()
        self._logged: set[str] = set()
        self._history: dict[str, Instant | None] | None = None
        self._waiting: list[Signal] = []
        self.lake_id: str | None = None

    def keep_own(self, signals: list[Signal]) -> list[Signal]:
        """Return the signals of our lake, and log each other origin once."""
        signals, self._waiting = [*self._waiting, *signals], []
        try:
            if self.lake_id is None or any(map(self._other_origin, signals)):  # a new lake may have replaced ours
                self.lake_id = self._deadline.call(partial(read_lake_id, self._storage))
            if any(_topics_of(signal).difference(self._settings.topics) for signal in signals):
                self._history = self._deadline.call(partial(read_topic_history, self._storage))
        except EvidenceError:
            self._waiting = [signal for signal in signals if self._is_undecided(signal)]
            signals = [signal for signal in signals if not self._is_undecided(signal)]

        for origin in {*map(self._other_origin, signals)} - {"", *self._logged}:
            self._logged.add(origin)
            log.warning(
                "ignoring the signals of %s in %s; if they are this responder's, give it the workers' settings, "
                "and otherwise give each lake its own EVIDENCE_SIGNALS_TOPIC",
                safe_text(origin),
                self._settings.signals_topic,
            )
        return [signal for signal in signals if not self._other_origin(signal)]

    def _is_undecided(self, signal: Signal) -> bool:
        return self.lake_id is not None and signal.lake_id == self.lake_id and bool(self._other_origin(signal))

    def _other_origin(self, signal: Signal) -> str:
        """Describe where a signal comes from; return an empty string if it is ours."""
        if signal.lake_id and self.lake_id not in {None, signal.lake_id} and not _is_copy_of_stop(signal):
            return f"another lake ({signal.lake_id})"

        history = (self._history or {}) | dict.fromkeys(self._settings.topics)
        own = {topic for topic, left_at in history.items() if left_at is None or signal.time <= left_at}
        topics = _topics_of(signal)
        # Just after a move, a signal may also cite events of the former topics. Only the lake knows those.
        has_unknown_topic = self._history is not None and not topics <= history.keys()
        has_no_own_topic = bool(topics) and topics.isdisjoint(own)
        return "another lake's topics" if has_no_own_topic or has_unknown_topic else ""


class SignalFeed:
    """One thread calls `read`, and another takes the signals. So an outage of Kafka delays no stop and no retry."""

    def __init__(
        self, settings: Settings, storage: Storage, reader: TopicReader, publish: Callable[[Signal], None]
    ) -> None:
        self._tail = TopicTail(reader, settings.signals_topic, _LOOK_BACK)
        self._filter = SignalFilter(settings, storage)
        self._exposures_topic = settings.exposures_topic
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
        published = []
        for record in (record for _, records in self._tail.read() for record in records):
            try:
                published.append(Signal.model_validate_json(record.value or b"", extra="ignore"))
            except ValidationError:
                log.warning("skipped the record at offset %d: it is not a rollback signal", record.offset)

        signals = []
        for signal in self._filter.keep_own(published):
            if _is_copy_of_stop(signal):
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
                    "lake_id": self._filter.lake_id,
                    "exposures_topic": self._exposures_topic,
                    "ended": time,
                    "severity": "warning",
                    "summary": "A release was stopped",
                }
                self._publish(stop_payload(stop, rollback.variation, time).model_copy(update=fields))


def _topics_of(signal: Signal) -> set[str]:
    return {*filter(None, [signal.exposures_topic]), *(offsets.topic for offsets in signal.evidence.offsets)}


def _is_copy_of_stop(signal: Signal) -> bool:
    return signal.rule == STOP_RULE and bool(signal.ended)


def publish_copy(settings: Settings, signal: Signal) -> None:
    """Add the copy of a stop to the topic of signals. A failure is only logged, since the stop works without it."""
    topic = settings.signals_topic
    record = OutgoingRecord(topic, ANY_PARTITION, signal.flag_key.encode(), signal.to_bytes(), (), signal.time // 1_000)
    _, problem = deliver(settings.librdkafka(), [record], _ACK_TIMEOUT_S)
    if problem:
        log.warning("a restore of the lake could lose a stop: %s; let the responder write to %s", problem, topic)
