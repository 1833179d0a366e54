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
from pipeline.telemetry.relay_loss_recorder import read_letters, waiting_offsets
from runtime.clock import Clock
from runtime.kafka.group_offsets import committed_offsets
from runtime.kafka.ranges import PartitionKey, new_consumer, read_ranges
from runtime.kafka.relay_progress import read_mark, relay_dead_letter_topic, relay_group, retry_group
from runtime.kafka.topics import (
    TIMEOUT_S,
    await_brokers,
    await_fault,
    offsets_of,
    offsets_since,
    topic_offsets,
)
from runtime.settings import Settings
from sinks.relay_losses import RelayLetter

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
        name = relay_dead_letter_topic(self._settings)
        _commit(self._settings, [TopicPartition(name, number, end) for number, end in ends.items()])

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
    retried, ends = waiting_offsets(settings)
    name = relay_dead_letter_topic(settings)
    _commit(settings, [TopicPartition(name, number, retried.get(number, 0), str(end)) for number, end in ends.items()])


def retire_relay(settings: Settings) -> None:
    """Delete the relays' consumer group, so that workers no longer wait for them."""
    group = relay_group(settings)
    admin = await_brokers(settings.librdkafka())
    fault = await_fault(admin.delete_consumer_groups([group], request_timeout=TIMEOUT_S)[group])
    if fault is not None and fault.code() != Code.GROUP_ID_NOT_FOUND:
        raise KafkaError(f"cannot delete the group {group}: {fault.str()}; stop all relays first")


def adopt_topics(settings: Settings) -> None:
    """Let the relays continue at their offsets, although the event topics have changed."""
    group = relay_group(settings)
    destination = destination_of(topic_offsets(settings))
    offsets = []
    for topic, partition, offset, metadata in committed_offsets(settings, group):
        if metadata:
            mark = msgspec.structs.replace(read_mark(metadata), destination=destination)
            offsets.append(TopicPartition(topic, partition, offset, msgspec.json.encode(mark).decode()))
    _commit_to(settings, group, offsets, "stop all relays first")


def _commit(settings: Settings, offsets: list[TopicPartition]) -> None:
    """Commit the retry group's offsets in the dead-letter topic: see `SettledOffsets`."""
    _commit_to(
        settings, retry_group(settings), offsets, "nothing is lost, but the count of dead letters stays too high"
    )


def _commit_to(settings: Settings, group: str, offsets: list[TopicPartition], on_failure: str) -> None:
    with closing(new_consumer(settings, group)) as consumer:
        try:
            consumer.poll(0)  # fetches the token of OAUTHBEARER
            if offsets:
                consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            raise KafkaError(f"cannot commit to the group {group}: {error.args[0].str()}; {on_failure}") from None
