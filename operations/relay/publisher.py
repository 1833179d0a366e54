"""Publishes the events of source records to our three topics, and a dead letter for each record that fails."""

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from confluent_kafka import KafkaError as Code
from confluent_kafka import KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from contracts.errors import KafkaError, KafkaUnavailable
from contracts.text.one_line import safe_text
from contracts.wire.columns import KINDS, Kind
from operations.relay.corrections import SOURCE_HEADER, RetryCorrections
from operations.relay.sources import record_id
from operations.source_files.mapping import MappedEvent, MappedRecord, mark_unreadable
from runtime.kafka.producer import POLL_S, RELIABLE_PRODUCER_OPTIONS, OutgoingRecord, deliver
from runtime.kafka.relay_memory import NOTE_KEY, RelayNote
from runtime.kafka.relay_progress import relay_dead_letter_topic
from runtime.kafka.topics import TIMEOUT_S, await_fault, offsets_of
from runtime.logs import CLIENT_LOG
from runtime.settings import Settings
from sinks.relay_losses import LostEvent, RelayLetter

log = logging.getLogger(__name__)

_MAX_EVENT_BYTES: Final = 900_000  # brokers accept about 1 MB by default
_LETTER_RETENTION_MS: Final = 30 * 24 * 3_600_000
_MAX_REASONS: Final = 100  # reasons quote schema IDs from records, so their number is unbounded
_MAX_LOST_EVENTS: Final = 500  # per dead letter, which must fit into a record
_POLLS_BEFORE_WARNING: Final = 100
_PARTITION_BY_KEY: Final = -1

encode_event: Final = msgspec.json.Encoder().encode


@dataclass(slots=True)
class TopicTally:
    """Counts the records of one source topic, and the events and dead letters that they produced."""

    records: int = 0
    skipped: int = 0
    """The number of records that match no entry of the source file."""
    events: dict[Kind, int] = field(default_factory=lambda: dict.fromkeys(KINDS, 0))
    dead_letters: Counter[str] = field(default_factory=Counter)
    """The number of dead letters, by reason."""


ReadRecord = tuple[Message, MappedRecord, TopicTally]
"""A source record, its events, and the counters of its topic."""

_Outgoing = tuple[str, bytes, str, Any]
"""The topic, value, key and headers of a Kafka record."""


class RelayPublisher:
    """Publishes the relay's events with an idempotent producer.

    Their Kafka timestamp is the current time, because retention could delete a record with an old timestamp at once.
    """

    def __init__(self, settings: Settings, admin: AdminClient, give_up: Callable[[], bool]) -> None:
        """Create the topic of dead letters if it is missing. Waiting for brokers ends once `give_up()` is true."""
        self.tallies: dict[str, TopicTally] = {}
        self._topics = dict(zip(KINDS, settings.topics, strict=True))
        self._letter_topic = relay_dead_letter_topic(settings)
        self._max_event_bytes = min(settings.max_value_bytes, _MAX_EVENT_BYTES)
        self._give_up = give_up
        self._refusal: str | None = None
        _create_letter_topic(admin, self._letter_topic)
        self._connection = {**settings.librdkafka(), "client.id": "evidence-relay"}
        configuration = {
            **self._connection,
            **RELIABLE_PRODUCER_OPTIONS,
            "linger.ms": 50,
            "compression.type": "lz4",
            "message.timeout.ms": 0,
            "queue.buffering.max.kbytes": 32 * 1024,
            "delivery.report.only.error": True,
            "on_delivery": self._note_refusal,
        }
        self._producer = Producer(configuration, logger=CLIENT_LOG)
        self._producer.poll(0)  # fetches the token of OAUTHBEARER

    def tally(self, topic: str) -> TopicTally:
        """Return the counters of a source topic, and create them on first use."""
        return self.tallies.setdefault(topic, TopicTally())

    def relay(self, records: Iterable[ReadRecord], corrections: RetryCorrections | None = None) -> None:
        """Queue the events of source records, and a dead letter for each record of which any part fails.

        During a retry, `corrections` matches the events with those published before.
        """
        outgoing: list[_Outgoing] = []
        for message, mapped, tally in records:
            problem = mapped.problem
            lost = mapped.lost
            for event in mapped.events:
                # An outcome with an unreadable value is still published, but its record also gets a dead letter.
                if event.kind == "outcome" and (fault := mark_unreadable(event)):
                    problem = problem or fault
                    lost += (event.as_lost()._replace(is_published=True),)
            if corrections:
                corrections.revise(mapped.events)
                if problem is None:
                    corrections.note_complete(record_id(message))

            for event in mapped.events:
                if fault := self._encode(event, record_id(message), outgoing):
                    problem = fault
                    lost += (event.as_lost(),)
                else:
                    tally.events[event.kind] += 1

            tally.records += 1
            if problem is not None:
                self._refuse_record(message, problem, lost)
            elif not mapped.events:
                tally.skipped += 1
        self._produce(outgoing)

    def retract(self, deletion: MappedEvent) -> None:
        """Queue the deletion of an outcome that an earlier relay has published."""
        outgoing: list[_Outgoing] = []
        self._encode(deletion, "retry", outgoing)
        self._produce(outgoing)

    def _encode(self, event: MappedEvent, source: str, outgoing: list[_Outgoing]) -> str | None:
        """Add an event to `outgoing`, or return why that is not possible.

        `source` is the ID of the event's source record. By this ID, a retry finds the events that a record gave before.
        """
        fields = event.fields
        try:
            value = encode_event(fields)
        except ValueError:
            return "a mapped text is not valid Unicode"
        if len(value) > self._max_event_bytes:
            return f"an event has more than {self._max_event_bytes:,} bytes; map fewer fields"
        outgoing.append((self._topics[event.kind], value, fields["unitId"], [(SOURCE_HEADER, source)]))
        return None

    def _refuse_record(self, message: Message, problem: str, lost: Iterable[LostEvent]) -> None:
        position = (message.topic(), message.partition(), message.offset())
        distinct_lost = tuple(dict.fromkeys(lost))[:_MAX_LOST_EVENTS]
        self.refuse(RelayLetter(*position, message.timestamp()[1], problem, distinct_lost))

    def refuse(self, letter: RelayLetter) -> None:
        """Queue a dead letter, and log the first dead letter for each reason."""
        reasons = self.tally(letter.topic).dead_letters
        # Reasons may quote records, so limit how many distinct reasons are counted.
        reason = letter.reason if letter.reason in reasons or len(reasons) < _MAX_REASONS else "other reasons"
        if reason not in reasons:
            log.warning(
                "%s is not relayed: %s; further such records are counted", letter.position, safe_text(letter.reason)
            )
        reasons[reason] += letter.records
        self.requeue_letter(letter)

    def requeue_letter(self, letter: RelayLetter) -> None:
        """Queue a dead letter without counting it."""
        self._produce([(self._letter_topic, encode_event(letter), letter.position, None)])

    def note(self, note: RelayNote) -> None:
        """Queue a note for the lake."""
        self._produce([(self._letter_topic, encode_event(note), NOTE_KEY, None)])

    def try_to_note(self, notes: Iterable[RelayNote], timeout_s: float) -> None:
        """Publish notes for the lake in time, or log why that has failed.

        They have a producer of their own, so that one that is stuck or refused holds up no event.
        """
        key, now = NOTE_KEY.encode(), time.time_ns() // 1_000_000
        records = [
            OutgoingRecord(self._letter_topic, _PARTITION_BY_KEY, key, encode_event(note), (), now) for note in notes
        ]
        accepted, error = deliver(self._connection, records, timeout_s)
        if len(accepted) < len(records):
            log.warning("cannot write a note to %s: %s; no event is affected", self._letter_topic, error or "timeout")

    def flush(self) -> None:
        """Wait until brokers have everything. Raises KafkaError if they refuse a record, or on giving up."""
        polls = 0
        while self._count_unacknowledged():
            polls += 1
            if polls == _POLLS_BEFORE_WARNING:
                log.warning("no broker accepts the relayed events; waiting")

    def close(self) -> None:
        """Discard the records that are still queued, and disconnect. Call `flush` first to deliver them."""
        self._producer.purge()
        self._producer.flush(1)
        self._producer.close()

    def _produce(self, outgoing: Iterable[_Outgoing]) -> None:
        """Queue Kafka records. If the producer's queue is full, wait until it is empty, and try again."""
        for topic, value, key, headers in outgoing:
            while True:
                try:
                    self._producer.produce(topic, value, key, headers=headers)
                    break
                except BufferError:
                    self.flush()
                except KafkaException as error:
                    raise _publish_error(f"{topic}: {error.args[0].str()}") from None

    def _count_unacknowledged(self) -> int:
        """Wait briefly, and return the number of records that are not acknowledged."""
        try:
            waiting: int = self._producer.flush(POLL_S)
        except KafkaException as error:
            raise _publish_error(error.args[0].str()) from None
        if self._refusal is not None:
            raise _publish_error(self._refusal)
        if waiting and self._give_up():
            raise KafkaUnavailable("no broker has accepted the last events; the next relay publishes them again")
        return waiting

    def _note_refusal(self, error: Code | None, message: Message) -> None:
        """Remember the first delivery error, which the next `flush` raises."""
        if error is not None and self._refusal is None:
            self._refusal = f"{message.topic()}: {error.str()}"


def _publish_error(cause: str) -> KafkaError:
    return KafkaError(f"cannot publish ({cause}); check the topic and the permission to write to it, and start again")


def _create_letter_topic(admin: AdminClient, name: str) -> None:
    """Create the relay's dead-letter topic, with one partition and 30 days of retention, unless it exists."""
    if offsets_of(admin, [name]):
        return
    topic = NewTopic(name, 1, -1, config={"cleanup.policy": "delete", "retention.ms": str(_LETTER_RETENTION_MS)})
    fault = await_fault(admin.create_topics([topic], request_timeout=TIMEOUT_S)[name])
    if fault is not None and fault.code() != Code.TOPIC_ALREADY_EXISTS:
        problem = f"cannot create the topic {name} for dead letters: {fault.str()}"
        raise KafkaError(f"{problem}; ask the administrators of the cluster to create it with one partition")
