"""The relay's loop: reads the source topics in a consumer group, and commits offsets once their events are published.

After a crash, records since the last commit are published again. Their events have the same IDs and times as before,
so the join counts each event once. Times are in µs, unless their name ends in `_s`.
"""

import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec
from confluent_kafka import Consumer, KafkaException, Message, TopicPartition
from confluent_kafka import KafkaError as Code

from contracts.durations import Duration, Instant
from contracts.errors import EvidenceError, KafkaError, KafkaUnavailable, RegistryUnavailable, TopicsUnfit
from contracts.records import TopicOffsets
from contracts.text.one_line import safe_text
from contracts.times import to_microseconds
from contracts.wire.markers import DELETED_MARKER
from operations.relay.continuity import check_destination, destination_of, other_topics_error
from operations.relay.formats import SourceDecoders
from operations.relay.publisher import ReadRecord, RelayPublisher, TopicTally
from operations.relay.source_ends import SourceEnds, TopicEnds
from operations.relay.sources import load_sources, no_sources_error
from operations.source_directory import source_texts
from runtime.clock import Clock
from runtime.end_marks import EndMarks
from runtime.kafka.group_offsets import CommittedOffset, committed_offsets
from runtime.kafka.producer import POLL_S
from runtime.kafka.ranges import BATCH, END_OF_PARTITION, WAIT_S, PartitionKey, new_consumer
from runtime.kafka.relay_memory import Skipped, Stopped
from runtime.kafka.relay_progress import RelayMark, oldest_mark, read_mark, relay_group
from runtime.kafka.topics import TIMEOUT_S, await_brokers, offsets_of, topic_offsets
from runtime.settings import Settings
from sinks.relay_losses import RelayLetter, SourcePosition

log = logging.getLogger(__name__)

COMMIT_INTERVAL_S: Final = 2.0
"""The interval for committing, reloading the source files, and retrying a failed registry."""

REGISTRY_TIMEOUT_S: Final = 60.0
"""How long `--stop-at-end` waits for the registry."""

_MAX_NAMED_FILES: Final = 5  # brokers accept 4 KB of metadata per offset
_OUT_OF_RANGE: Final = Code._AUTO_OFFSET_RESET  # noqa: SLF001 - its public name


@dataclass(slots=True)
class SourcePartition:
    """A partition that this relay owns."""

    next_offset: int
    relayed_through: Instant
    """The event time up to which the partition has been relayed; 0 if that is not known yet."""
    stop_offset: int
    """The offset at which to stop."""
    tally: TopicTally
    ends: EndMarks = field(default_factory=EndMarks)
    """Where the partition has ended at different times, according to its leader."""
    confirmed_through: Instant = 0
    """The time of the last of these ends that the relay has reached."""
    pause_reason: str = ""
    """Why the partition is paused; empty if it is not paused."""
    failed_offset: int = -1
    """The last record for which the schema registry has failed. The outage lasts until this record is relayed."""
    committed: tuple[int, Instant] | None = None
    """`next_offset` and `confirmed_through` at the last commit."""
    progressed_at: Instant = 0
    """When `committed` last changed, by the monotonic clock."""

    def advance(self, event_time: datetime, message: Message) -> None:
        """Advance the partition's progress to an event's time.

        The record's Kafka timestamp is used if it is earlier, since the event time may come from a clock that is ahead.
        """
        self.relayed_through = max(
            self.relayed_through, min(to_microseconds(event_time), message.timestamp()[1] * 1000)
        )

    def confirm(self, partition_key: PartitionKey, answer: TopicEnds | None, now: Instant) -> None:
        """Note a new answer of the leader, if any, and advance the progress to the last end that has been reached.

        Records in or behind an open transaction count as unread.
        """
        topic, number = partition_key
        if answer and number in answer.offsets.end:
            end = answer.offsets.end[number] + answer.offsets.held(number)
            if self.next_offset >= end:  # earlier ends may be higher, if the topic was recreated
                self.ends = EndMarks()
            self.ends.add(answer.asked_at, {topic: end})
        self.confirmed_through = self.ends.reach({topic: self.next_offset})
        self.relayed_through = min(max(self.relayed_through, self.confirmed_through), now)


class Relay:
    """Relays the source topics until it is stopped. With `stop_at_end`, it stops at their initial end offsets."""

    def __init__(self, settings: Settings, stop: threading.Event, *, stop_at_end: bool = False) -> None:
        """Read the source files, check the topics, and create the consumer. Raises an error if no file is usable."""
        self._settings = settings
        self._stop = stop
        self._stop_at_end = stop_at_end
        self._clock = Clock()
        self._formats = SourceDecoders(settings)
        self._texts = source_texts(settings)
        self.files = load_sources(self._texts, settings, self._formats)
        self.sources = self.files.usable_sources()
        if not self.sources:
            raise no_sources_error(settings)

        own_topics = topic_offsets(settings)  # raises if one is missing
        self._destination = destination_of(own_topics)
        admin = await_brokers(settings.librdkafka())
        self.started_at = self._clock.now()
        self._offsets_at_start = offsets_of(admin, self.sources)
        for topic in self.sources.keys() - self._offsets_at_start.keys():
            problem = f"the topic {topic} does not exist; correct {self.sources[topic].file}"
            if stop_at_end:
                raise TopicsUnfit(problem)
            log.warning("%s, or wait for the topic", problem)

        self.publisher = RelayPublisher(settings, admin, self._should_give_up)
        self.partitions: dict[PartitionKey, SourcePartition] = {}
        self._ends = SourceEnds(settings, self._clock.now)
        self._own_topics = SourceEnds(settings, self._clock.now)
        self._invalid_since = 0
        self._is_assigned = False
        self._committed_at = self._clock.mono()
        self._give_up_at_s = math.inf
        self._outage_since_s: float | None = None
        self._logged: set[str] = set()
        session_ms = settings.session_timeout // 1000
        timeouts = {"session.timeout.ms": session_ms, "heartbeat.interval.ms": min(session_ms // 3, 3_000)}
        self._consumer = new_consumer(settings, relay_group(settings), **timeouts, **{"auto.offset.reset": "error"})

    def run(self, progress: Callable[[int, int], None] = lambda _done, _all: None) -> None:
        """Relay records until stopped or done. Every two seconds, commit offsets and reload the source files.

        With `stop_at_end`, `progress` gets the number of offsets read, and their total.
        """
        ends = self._ends.following(lambda: {topic for topic, _ in [*self.partitions]}, COMMIT_INTERVAL_S)
        own_topics = self._own_topics.following(lambda: self._settings.topics, COMMIT_INTERVAL_S)
        # The publisher is closed last: closing the consumer may still call `_on_assign`, which flushes the publisher.
        with closing(self.publisher), closing(self._consumer), ends, own_topics:
            try:
                self._subscribe()
                due_s = time.monotonic() + COMMIT_INTERVAL_S
                while not self._is_stopping() and not self._is_done():
                    self._relay_batch(self._consumer.consume(BATCH, WAIT_S))
                    if time.monotonic() >= due_s:
                        self._commit()
                        self._resume()
                        self._reload()
                        self._report(progress)
                        due_s = time.monotonic() + COMMIT_INTERVAL_S
                self._leave_partitions()
            finally:
                self.partitions = {}  # after an error, closing the consumer must not commit offsets

    def _relay_batch(self, messages: Sequence[Message]) -> None:
        """Publish the events of a batch of source records, and advance each partition's offset and event time.

        If the schema registry is down, the record's partition is paused at that record. All records are mapped before
        any is published, because alternating between the two steps takes a third more CPU time.
        """
        records: list[ReadRecord] = []
        newest: dict[PartitionKey, tuple[datetime, Message]] = {}
        for message in messages:
            topic = message.topic()
            partition_key = (topic, message.partition())
            partition = self.partitions.get(partition_key)
            if message.error() is not None:
                self._handle_error(message, partition)
                continue
            source = self.sources.get(topic)
            if partition is None or source is None or partition.pause_reason:
                continue
            if (offset := message.offset()) >= partition.stop_offset:
                partition.next_offset = max(partition.next_offset, partition.stop_offset)
                continue

            try:
                mapped = source.read(message)
            except RegistryUnavailable as error:
                self._pause(partition_key, offset, error)
                continue
            records.append((message, mapped, partition.tally))
            partition.next_offset = offset + 1
            events = mapped.events
            # The time of a deletion is often unknown, so it does not advance the partition.
            if events and DELETED_MARKER not in events[-1].fields:
                newest[partition_key] = (events[-1].fields["timestamp"], message)

        self.publisher.relay(records)
        for partition_key, (event_time, message) in newest.items():
            self.partitions[partition_key].advance(event_time, message)

    def _handle_error(self, message: Message, partition: SourcePartition | None) -> None:
        """Handle a consumer's error message: the end of a partition, expired offsets, a fatal error, or a warning."""
        error = message.error()
        if error.code() == END_OF_PARTITION:
            if partition is not None and not partition.pause_reason:  # the last offset may be a transaction marker
                partition.next_offset = min(message.offset(), partition.stop_offset)
        elif error.code() == _OUT_OF_RANGE and partition is not None:
            self._skip_expired((message.topic(), message.partition()), partition)
        elif error.fatal() or (self._stop_at_end and "AUTHORIZATION" in error.name()):
            raise KafkaError(f"cannot read the sources: {error.str()}; check the permissions, and start again")
        else:
            self._warn_once(f"cannot read {message.topic() or 'the sources'}: {error.str()}")

    def _skip_expired(self, partition_key: PartitionKey, partition: SourcePartition) -> None:
        """Continue at the oldest record, after unread records have expired or the topic was recreated."""
        topic, number = partition_key
        _, topics = self._fetch_offsets([topic])
        first = topics[topic].first.get(number, 0) if topic in topics else 0
        self._report_expired(partition_key, range(partition.next_offset, first))
        partition.next_offset = first
        self._consumer.assign(
            [TopicPartition(*owned_key, owned.next_offset) for owned_key, owned in self.partitions.items()]
        )

    def _report_expired(self, partition_key: PartitionKey, offsets: range) -> None:
        """Publish one dead letter for a range of records that expired before they were relayed."""
        topic, _ = partition_key
        if offsets and (source := self.sources.get(topic)):
            reason = "records expired before they were relayed"
            lost = source.mapping.possible_events
            self.publisher.refuse(
                RelayLetter(*partition_key, offsets.start, self._clock.now() // 1000, reason, lost, len(offsets))
            )

    def _note_skip(self, partition_key: PartitionKey, first: int) -> None:
        """Note a start without an offset, after deleted records. Only the lake knows whether those were relayed."""
        topic, number = partition_key
        if source := self.sources.get(topic):
            log.info("%s/%d has no offset of a relay; starting at its oldest record, %d", topic, number, first)
            lost = source.mapping.possible_events
            self.publisher.note(Skipped(topic, number, first, self._clock.now() // 1000, lost))

    def _leave_partitions(self) -> None:
        """Commit the offsets for the last time, and note them for the lake. A failure of either is only logged."""
        self._commit()
        notes = []
        for (topic, number), partition in self.partitions.items():
            through = partition.relayed_through if topic in self.sources else None
            notes.append(Stopped(SourcePosition(topic, number, partition.next_offset, through)))
        remaining_s = max(self._give_up_at_s - time.monotonic(), POLL_S)
        self.publisher.try_to_note(notes, min(remaining_s, TIMEOUT_S))

    def _warn_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.warning("%s", safe_text(text))

    def _pause(self, partition_key: PartitionKey, offset: int, error: RegistryUnavailable) -> None:
        """Pause a partition, and rewind it to this offset. Other partitions continue."""
        self.partitions[partition_key].pause_reason = str(error)
        self.partitions[partition_key].failed_offset = offset
        self._consumer.pause([TopicPartition(*partition_key)])
        self._consumer.seek(TopicPartition(*partition_key, offset))
        if self._outage_since_s is None:
            self._outage_since_s = time.monotonic()
            log.error("%s; retrying", safe_text(str(error)))

    def _resume(self) -> None:
        """Resume all paused partitions, so that they try the registry again. Log when an outage has ended.

        With `stop_at_end`, raises RegistryUnavailable once an outage has lasted for `REGISTRY_TIMEOUT_S`.
        """
        paused = [partition_key for partition_key, partition in self.partitions.items() if partition.pause_reason]
        outage_s = 0.0 if self._outage_since_s is None else time.monotonic() - self._outage_since_s
        if paused and self._stop_at_end and outage_s > REGISTRY_TIMEOUT_S:
            raise RegistryUnavailable(self.partitions[paused[0]].pause_reason)

        for partition_key in paused:
            self.partitions[partition_key].pause_reason = ""
            self._consumer.resume([TopicPartition(*partition_key)])

        # The outage ends only when each record for which the registry failed has been relayed.
        is_waiting = any(partition.next_offset <= partition.failed_offset for partition in self.partitions.values())
        if not is_waiting and self._outage_since_s is not None:
            self._outage_since_s = None
            log.info("the schema registry answers again")

    def _commit(self) -> None:
        """Wait until brokers have acknowledged all events, then commit the offsets.

        Each offset's metadata tells workers up to which event time the partition has been relayed, and which source
        files are not in use.
        """
        self.publisher.flush()
        own_topics = {name: answer.offsets for name, answer in self._own_topics.take().items()}
        if len(own_topics) == len(self._settings.topics) and destination_of(own_topics) != self._destination:
            raise other_topics_error(self._settings)

        answers = self._ends.take()
        now = self._clock.now()
        invalid_files = self._unusable_files()
        self._invalid_since = (self._invalid_since or now) if invalid_files else 0

        offsets = []
        for partition_key, partition in self.partitions.items():
            topic, _ = partition_key
            partition.confirm(partition_key, answers.get(topic), now)
            trouble = partition.pause_reason[:500]
            mark = RelayMark(partition.relayed_through, trouble, invalid_files, self._invalid_since, self._destination)
            offsets.append(TopicPartition(*partition_key, partition.next_offset, msgspec.json.encode(mark).decode()))
        if self._send_offsets(offsets) and self._is_assigned:
            self._note_progress()

    def _note_progress(self) -> None:
        """Note a commit. A partition works if it has got further, is confirmed as idle, or waits for the registry."""
        self._committed_at = self._clock.mono()
        for partition in self.partitions.values():
            position = partition.next_offset, partition.confirmed_through
            if position != partition.committed or partition.pause_reason:
                partition.committed = position
                partition.progressed_at = self._committed_at

    def has_failed_for(self, duration: Duration) -> bool:
        """Return whether the relay has been outside its group, or without progress in a partition, for so long."""
        times = [partition.progressed_at for partition in [*self.partitions.values()] if partition.committed]
        return self._clock.mono() - min(times, default=self._committed_at) >= duration

    def _unusable_files(self) -> list[str]:
        """Return the names of the invalid source files of which this relay has no valid version."""
        files = self.files.invalid_files - {source.file for source in self.sources.values()}
        return sorted(Path(file).name for file in files)[:_MAX_NAMED_FILES]

    def _send_offsets(self, offsets: list[TopicPartition]) -> bool:
        """Commit offsets, and return whether that worked. A failure is only logged: repeated events count once."""
        try:
            if offsets:
                self._consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            log.warning("cannot commit: %s; some records may be published twice, and count once", error.args[0].str())
            return False
        return True

    def _subscribe(self) -> None:
        self._consumer.subscribe(
            [*self.sources], on_assign=self._on_assign, on_revoke=self._on_revoke, on_lost=self._on_lost
        )

    def _on_assign(self, consumer: Consumer, assigned: list[TopicPartition]) -> None:
        """Continue where the group has committed. Commit at once, so that workers know of new partitions."""
        commits, topics = self._fetch_offsets({assignment.topic for assignment in assigned})
        self.partitions = {}
        check_destination(self._settings, commits.values(), self._destination)

        for assignment in assigned:
            topic = assignment.topic
            number = assignment.partition
            commit = commits.get((topic, number)) or CommittedOffset(topic, number, -1, "")
            first = topics[topic].first.get(number, 0) if topic in topics else 0
            have_unread_records_expired = 0 <= commit.offset < first
            if have_unread_records_expired:
                self._report_expired((topic, number), range(commit.offset, first))
            elif commit.offset < 0 < first:
                self._note_skip((topic, number), first)
            end = self._offsets_at_start[topic].end.get(number, 0) if self._stop_at_end else sys.maxsize
            at_start = self._offsets_at_start.get(topic)
            is_added = commit.offset < 0 and at_start is not None and number >= at_start.partitions
            mark = oldest_mark(commits.values(), topic) if is_added else read_mark(commit.metadata)
            partition = SourcePartition(max(commit.offset, first), mark.through, end, self.publisher.tally(topic))
            if at_start:
                partition.confirm((topic, number), TopicEnds(self.started_at, at_start), self._clock.now())
            self.partitions[topic, number] = partition

        consumer.assign(
            [
                TopicPartition(*partition_key, partition.next_offset)
                for partition_key, partition in self.partitions.items()
            ]
        )
        consumer.resume(assigned)
        self._is_assigned = True
        self._commit()

        # If a topic's source file is gone or invalid, clear the metadata of its offsets, so that workers stop waiting
        # for the topic. Otherwise it would delay all flags. The other topics' marks name an invalid file.
        removed = [commit for commit in commits.values() if commit.metadata and commit.topic not in self.sources]
        self._send_offsets([TopicPartition(commit.topic, commit.partition, commit.offset) for commit in removed])
        log.info("relaying %d partitions of %s", len(assigned), ", ".join(sorted(self.sources)))

    def _on_revoke(self, consumer: Consumer, revoked: list[TopicPartition]) -> None:
        """Commit the progress, and give up all partitions, when the group rebalances."""
        if self.partitions:
            self._leave_partitions()
        self._on_lost(consumer, revoked)

    def _on_lost(self, _consumer: Consumer, _lost: list[TopicPartition]) -> None:
        """Forget all partitions without committing, since another relay may own them already."""
        self.partitions = {}
        self._is_assigned = False

    def _fetch_offsets(
        self, topics: Collection[str]
    ) -> tuple[dict[PartitionKey, CommittedOffset], dict[str, TopicOffsets]]:
        """Return the group's offsets and the state of topics, once the brokers answer."""
        while True:
            try:
                admin = await_brokers(self._settings.librdkafka())
                commits = committed_offsets(self._settings, relay_group(self._settings))
                return {(commit.topic, commit.partition): commit for commit in commits}, offsets_of(admin, topics)
            except KafkaUnavailable as error:
                if self._stop.wait(1):
                    raise
                log.warning("cannot take over partitions yet: %s", error)

    def _reload(self) -> None:
        """Load the source files if they have changed. An invalid file keeps its last valid version."""
        if self._stop_at_end:
            return
        try:
            texts = source_texts(self._settings)
            if str(texts) == str(self._texts):  # an unreadable file is an error object, which has no equality
                return
            self._texts = texts
            self.files = load_sources(texts, self._settings, self._formats)
        except EvidenceError as error:
            log.error("%s; the last valid source files stay in use", safe_text(str(error)))  # noqa: TRY400
            return

        for problem in self.files.errors:
            log.error("%s; its last valid version, if any, stays in use", safe_text(str(problem)))
        kept = {topic: source for topic, source in self.sources.items() if source.file in self.files.invalid_files}
        sources = kept | self.files.by_topic
        if not sources:
            log.error("%s has no source files; the last valid source files stay in use", self._settings.sources)
            return

        old_topics = self.sources.keys()
        self.sources = sources
        log.info("the source files have changed")
        if sources.keys() != old_topics:
            self._subscribe()

    def _report(self, progress: Callable[[int, int], None]) -> None:
        """With `stop_at_end`, report the progress. Otherwise warn once about each field that records lack."""
        if self._stop_at_end:
            remaining = sum(
                max(partition.stop_offset - partition.next_offset, 0) for partition in self.partitions.values()
            )
            done = sum(tally.records for tally in self.publisher.tallies.values())
            progress(done, done + remaining)
            return
        for source in self.sources.values():  # missing values are often the first sign of a renamed field
            for mapped_field, absence in source.mapping.absent:
                self._warn_once(f"{source.file}: {mapped_field.describe(absence)} in some records; they are counted")

    def _is_done(self) -> bool:
        """Return whether `stop_at_end` is set, and all assigned partitions have reached their end offsets."""
        if not self._stop_at_end or not self._is_assigned:
            return False
        return all(partition.next_offset >= partition.stop_offset for partition in self.partitions.values())

    def _is_stopping(self) -> bool:
        """Return whether the relay has been asked to stop. The first such answer starts the time for giving up."""
        if is_asked := self._stop.is_set():
            self._give_up_at_s = min(self._give_up_at_s, time.monotonic() + TIMEOUT_S)
        return is_asked

    def _should_give_up(self) -> bool:
        """Return whether to stop waiting for the brokers, which is `TIMEOUT_S` after the request to stop."""
        return self._is_stopping() and time.monotonic() > self._give_up_at_s
