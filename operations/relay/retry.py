"""Relays records again after a fix, dismisses dead letters, and retires the relay. A retry stops no relay."""

import logging
from collections import Counter
from contextlib import closing
from itertools import chain, islice
from typing import Final

import msgspec
from confluent_kafka import KafkaError as Code
from confluent_kafka import KafkaException, Message, TopicPartition

from contracts.durations import HOUR, Instant
from contracts.errors import KafkaError, NotPermitted
from operations.relay.continuity import destination_of
from operations.relay.corrections import RetryCorrections
from operations.relay.formats import SourceDecoders
from operations.relay.publisher import RelayPublisher
from operations.relay.sources import load_sources, no_sources_error
from operations.source_directory import source_texts
from runtime.clock import Clock
from runtime.kafka.group_offsets import committed_offsets
from runtime.kafka.ranges import PartitionKey, new_consumer, read_ranges
from runtime.kafka.relay_memory import (
    Dismissed,
    RelayNote,
    Retired,
    Retried,
    letter_topic,
    read_letters,
    read_notes,
    settled_offsets,
)
from runtime.kafka.relay_progress import read_mark, relay_group
from runtime.kafka.topics import (
    TIMEOUT_S,
    await_brokers,
    await_fault,
    offsets_of,
    offsets_since,
    topic_offsets,
)
from runtime.settings import Settings
from sinks.relay_losses import RelayLetter, RelayMemory

log = logging.getLogger(__name__)

_CLOCK_SKEW: Final = HOUR  # how far a source's clock may be ahead of the relay's clock
_MAX_BATCH_LETTERS: Final = 200_000  # limits memory


class RelayRetry:
    """Reads records from the source topics again. Events that were published before count once."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.sources = load_sources(source_texts(settings), settings, SourceDecoders(settings)).usable_sources()
        if not self.sources:
            raise no_sources_error(settings)
        topic_offsets(settings)  # raises if one of our own topics is missing
        self._admin = await_brokers(settings.librdkafka())
        self.publisher = RelayPublisher(settings, self._admin, give_up=lambda: False)
        self.expired_letters = Counter[str]()
        """Dead letters whose record has expired, by topic."""

        self.corrections = RetryCorrections(Clock().now())

    def run(self, since: Instant | None = None) -> None:
        """Relay the records of all waiting dead letters, and all records since a time. Mark the letters as retried.

        First it reads the events that were published since the earliest letter or that time, so that they are
        corrected instead of counted twice. A record that fails again gets a new dead letter.
        """
        topics = {} if since is None else offsets_of(self._admin, self.sources)
        starts = offsets_since(self._settings, [*topics], since or 0) if topics else {}
        ranges = {(name, number): range(start, topics[name].end[number]) for (name, number), start in starts.items()}

        retried, ends = waiting_offsets(self._settings)
        letter_times = (letter.timestamp * 1000 for letter in read_letters(self._settings, retried, ends))
        earliest = min(chain([] if since is None else [since], letter_times), default=None)

        with closing(self.publisher), closing(self.corrections):
            if earliest is not None:
                try:
                    self.corrections.read(self._settings, max(earliest - _CLOCK_SKEW, 0))
                except NotPermitted as error:
                    if ranges:  # these records were relayed before, and could count twice
                        raise
                    log.warning("events that were published earlier for these records are not corrected: %s", error)
            # A letter whose record lies in `ranges` is relayed with those records below.
            letters = (
                letter
                for letter in read_letters(self._settings, retried, ends)
                if letter.offset not in ranges.get((letter.topic, letter.partition), ())
            )
            while batch := {letter.position: letter for letter in islice(letters, _MAX_BATCH_LETTERS)}:
                self._relay_letters(batch)
            for message in read_ranges(self._settings, ranges):
                self._relay(message)
            for deletion in self.corrections.retractions():
                self.publisher.retract(deletion)
            self.publisher.flush()
            self.publisher.note(Retried(ends))  # only now that the brokers have all events
            self.publisher.flush()

    def _relay(self, message: Message) -> None:
        topic = message.topic()
        mapped = self.sources[topic].read(message)
        self.publisher.relay([(message, mapped, self.publisher.tally(topic))], self.corrections)

    def _relay_letters(self, letters: dict[str, RelayLetter]) -> None:
        """Read the records of these dead letters again and relay them. `letters` is by position, and is changed.

        A letter whose record has expired, or whose topic has no source file, is published again.
        """
        topics = offsets_of(self._admin, self.sources)
        # In each partition, read one range of offsets, from the first letter to the last.
        ranges: dict[PartitionKey, range] = {}
        for letter in letters.values():
            if letter.topic in topics and letter.offset < topics[letter.topic].end.get(letter.partition, 0):
                place = (letter.topic, letter.partition)
                span = ranges.get(place, range(letter.offset, letter.offset))
                ranges[place] = range(min(span.start, letter.offset), max(span.stop, letter.offset + 1))

        for message in read_ranges(self._settings, ranges):
            position = f"{message.topic()}/{message.partition()}/{message.offset()}"
            # A recreated topic reuses offsets, so the timestamp must match too.
            if position in letters and letters[position].timestamp == message.timestamp()[1]:
                self._relay(message)
                del letters[position]
        for letter in letters.values():
            if letter.topic in self.sources:
                self.expired_letters[letter.topic] += letter.records
                self.publisher.requeue_letter(letter)  # keep the dead letter, so that its record still counts as lost
            else:  # another relay may have the topic's source file
                self.publisher.refuse(msgspec.structs.replace(letter, reason="its topic has no source file here"))


def dismiss_relay_letters(settings: Settings) -> None:
    """Hide all present dead letters from the status and the pages. Their records still count as lost."""
    if topic := letter_topic(settings):
        _publish_note(settings, Dismissed(dict(topic.end)))


def retire_relay(settings: Settings) -> None:
    """Delete the relays' consumer group, and let the lake forget its offsets, so that workers no longer wait."""
    group = relay_group(settings)
    admin = await_brokers(settings.librdkafka())
    fault = await_fault(admin.delete_consumer_groups([group], request_timeout=TIMEOUT_S)[group])
    if fault is not None and fault.code() != Code.GROUP_ID_NOT_FOUND:
        raise KafkaError(f"cannot delete the group {group}: {fault.str()}; stop all relays first")
    if letter_topic(settings):
        _publish_note(settings, Retired())


def adopt_topics(settings: Settings) -> None:
    """Let the relays continue at their offsets, although the event topics have changed."""
    group = relay_group(settings)
    destination = destination_of(topic_offsets(settings))
    offsets = []
    for topic, partition, offset, metadata in committed_offsets(settings, group):
        if metadata:
            mark = msgspec.structs.replace(read_mark(metadata), destination=destination)
            offsets.append(TopicPartition(topic, partition, offset, msgspec.json.encode(mark).decode()))

    with closing(new_consumer(settings, group)) as consumer:
        try:
            consumer.poll(0)  # fetches the token of OAUTHBEARER
            if offsets:
                consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            problem = f"cannot commit to the group {group}: {error.args[0].str()}"
            raise KafkaError(f"{problem}; stop all relays first") from None


def waiting_offsets(settings: Settings) -> tuple[dict[int, int], dict[int, int]]:
    """Return the start offsets and end offsets, by partition, of the relay's dead letters that await a retry."""
    topic = letter_topic(settings)
    ends = dict(topic.end) if topic else {}
    retried, _ = settled_offsets(settings, [*read_notes(settings, {}, ends)], RelayMemory())
    return retried, ends


def _publish_note(settings: Settings, note: RelayNote) -> None:
    with closing(RelayPublisher(settings, await_brokers(settings.librdkafka()), give_up=lambda: False)) as publisher:
        publisher.note(note)
        publisher.flush()
