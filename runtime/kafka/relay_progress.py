"""Reads the progress of the relays, and limits watermarks to that progress.

Relays commit a `RelayMark` as the metadata of each offset in their consumer group. While records wait in a source
topic, events after its mark may still come, so no window closes beyond it. That holds for a stopped relay too,
also after Kafka has deleted its offsets: the lake remembers them.
"""

import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from confluent_kafka.admin import AdminClient

from contracts.dead_letters import DLQ_SUFFIX
from contracts.durations import MINUTE, Duration, Instant
from contracts.errors import KafkaError, LakeError, NotPermitted, StorageUnavailable
from contracts.records import TopicOffsets
from runtime.end_marks import EndMarks
from runtime.kafka.group_offsets import CommittedOffset, committed_offsets, subscribed_topics
from runtime.kafka.topics import await_brokers, offsets_of, topic_exists
from runtime.settings import Settings
from sinks.relay_losses import SourcePosition
from sinks.worker_reports import RelayReport

log = logging.getLogger(__name__)

_CHECK_INTERVAL: Final = MINUTE

MAX_RELAY_LAG: Final = 2 * MINUTE
"""The lag from which a relay counts as behind. A running relay commits every few seconds."""


class RelayMark(msgspec.Struct, frozen=True):
    """A relay's progress in one source partition, which it commits as the metadata of its offset."""

    through: Instant = 0
    """The event time up to which the partition is relayed; 0 if that is not known yet."""
    trouble: str = ""
    """Why the partition cannot be read; empty if it can."""
    invalid_files: Sequence[str] = ()
    """The source files that its relay cannot use. They have no marks of their own, since their topics are unknown."""
    invalid_since: Instant = 0
    destination: str = ""
    """A hash of the topics that the relay has filled. Versions up to 0.15.0 leave it out."""


@dataclass(frozen=True, slots=True)
class SourceProgress:
    """The state of one source topic."""

    topic: str
    waiting: int
    """Records that are not relayed yet."""
    through: Instant
    """The event time up to which the topic is relayed; 0 if that is not known yet."""
    trouble: str = ""

    def is_behind(self, now: Instant) -> bool:
        return now - self.through > MAX_RELAY_LAG


@dataclass(frozen=True, slots=True)
class RelayProgress:
    """The state of all source topics at one time."""

    sources: tuple[SourceProgress, ...]
    topics: Mapping[str, TopicOffsets]
    """The offsets of the three event topics.

    They are read after the relays' progress, so every event that counts as relayed is before these end offsets.
    """
    invalid_files: Sequence[str] = ()
    """The source files that a relay cannot use. They hold no watermark, so that one team's mistake stops no other."""
    invalid_since: Instant = 0

    @property
    def through(self) -> Instant:
        return min(source.through for source in self.sources)

    @property
    def report(self) -> RelayReport:
        """The source topic that is furthest behind, and the invalid source files."""
        source = min(self.sources, key=lambda source: source.through)
        return RelayReport(source.topic, source.through, source.trouble, self.invalid_files, self.invalid_since)

    def backlog(self, now: Instant) -> int:
        """Return the number of unrelayed records in the source topics where the relay is lagging."""
        return sum(source.waiting for source in self.sources if source.is_behind(now))


class RelayLimit:
    """Limits the watermark of one partition to the event time up to which it has read all relayed events. Pure."""

    def __init__(self, partition: int, out_of_orderness: Duration) -> None:
        self._partition = partition
        self._out_of_orderness = out_of_orderness
        self._marks: EndMarks | None = None
        """Relay progress takes effect once this partition has read up to the end offsets recorded with it."""

    def follow(self, progress: RelayProgress | None) -> None:
        """Use the newest progress; None means that there is no relay."""
        if progress is None:
            self._marks = None
            return
        self._marks = self._marks or EndMarks()
        ends = {name: topic.end.get(self._partition, 0) for name, topic in progress.topics.items()}
        self._marks.add(progress.through - self._out_of_orderness, ends)

    def apply(self, watermark: Instant | None, saved: int | None, next_offsets: Mapping[str, int]) -> int | None:
        """Return the limited watermark, which is never before `saved`, the watermark of the last checkpoint."""
        if self._marks is None or watermark is None:
            return watermark
        return max(min(watermark, self._marks.reach(next_offsets)), saved or 0, 0) or None


class RelayWatch:
    """A worker's view of the relays."""

    def __init__(
        self,
        settings: Settings,
        clock: Callable[[], Instant],
        mono: Callable[[], Instant],
        remembered: Callable[[], Sequence[SourcePosition]] = tuple,
    ) -> None:
        """Read the progress once. Raises KafkaUnavailable if no broker answers.

        `remembered` is as in `read_relay_progress`. It is called at most once a minute, since it reads the lake.
        """
        self._remembered = remembered
        self._positions: Sequence[SourcePosition] | None = None
        self.has_letter_topic = False
        """Whether a relay has ever started, even if it is retired."""
        self._settings = settings
        self._clock = clock
        self._mono = mono
        self._client: AdminClient | None = await_brokers(settings.librdkafka())
        self.progress: RelayProgress | None = None
        self.failing_since: Instant | None = None
        """Since when the progress cannot be read, by `mono`. Each read of a relay's offsets needs a new login."""
        self._checked_at = 0
        self._refusal = ""
        self.refresh()

    def refresh(self) -> RelayProgress | None:
        """Read the progress again. If the brokers do not answer, keep the previous progress."""
        began = self._mono()
        try:
            if self._client is None:
                self._client = await_brokers(self._settings.librdkafka())
            self._client.poll(0)  # renews the token of OAUTHBEARER
            now = self._clock()
            self.progress = read_relay_progress(self._client, self._settings, now, self._remembered_positions)
            if now - self._checked_at >= _CHECK_INTERVAL:
                self._checked_at = now
                self._positions = None
                self.has_letter_topic = topic_exists(self._client, relay_dead_letter_topic(self._settings))
                check_sources_visible(self._client, self._settings, self.progress)
                self._refusal = ""
        except NotPermitted as error:
            if str(error) != self._refusal:
                log.warning(
                    "if you run a relay, workers cannot read its progress and may close windows early: %s", error
                )
            self._refusal = str(error)
        except KafkaError:
            self._client = None  # connect anew, since the brokers may have restarted
            self.failing_since = self.failing_since or began
            return self.progress
        except LakeError, StorageUnavailable:  # checkpoints report what is wrong with the lake
            return self.progress
        self.failing_since = None
        return self.progress

    def _remembered_positions(self) -> Sequence[SourcePosition]:
        if self._positions is None:
            self._positions = self._remembered()
        return self._positions

    def backlog(self) -> int:
        """Return the number of unrelayed records in the source topics where the relay is lagging."""
        return self.progress.backlog(self._clock()) if self.progress else 0


def relay_group(settings: Settings) -> str:
    return f"{settings.group}-relay"


def retry_group(settings: Settings) -> str:
    """Return the group in whose name retries and workers read single records."""
    return f"{relay_group(settings)}-retry"


def relay_dead_letter_topic(settings: Settings) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "_", relay_group(settings)) + DLQ_SUFFIX


def read_relay_progress(
    client: AdminClient, settings: Settings, now: Instant, remembered: Callable[[], Sequence[SourcePosition]] = tuple
) -> RelayProgress | None:
    """Return the progress; None if no relay has run. Raises NotPermitted, or another KafkaError.

    If the relays' group has no offsets, the `remembered` positions replace them.
    """
    if not topic_exists(client, relay_dead_letter_topic(settings)):  # every relay creates this topic when it starts
        return None

    commits = [commit for commit in committed_offsets(settings, relay_group(settings)) if commit.metadata]
    commits = commits or [_as_commit(position) for position in remembered() if position.through is not None]
    topics = offsets_of(client, {commit.topic for commit in commits}) if commits else {}

    if not topics:
        return None

    sources = tuple(_source_progress(name, topic, commits, now) for name, topic in sorted(topics.items()))
    marks = [read_mark(commit.metadata) for commit in commits if commit.topic in topics]
    invalid_files = sorted({file for mark in marks for file in mark.invalid_files})
    invalid_since = min((mark.invalid_since for mark in marks if mark.invalid_files), default=0)
    return RelayProgress(sources, offsets_of(client, settings.topics), invalid_files, invalid_since)


def _as_commit(position: SourcePosition) -> CommittedOffset:
    mark = msgspec.json.encode(RelayMark(position.through or 0)).decode()
    return CommittedOffset(position.topic, position.partition, position.offset, mark)


def _source_progress(
    name: str, topic: TopicOffsets, commits: Sequence[CommittedOffset], now: Instant
) -> SourceProgress:
    """Return the progress in a topic. Only partitions in which records wait can be behind."""
    by_partition = {commit.partition: commit for commit in commits if commit.topic == name}
    waiting = 0
    marks = [RelayMark(now)]
    for number, end in topic.end.items():
        commit = by_partition.get(number)
        unread = end + topic.held(number) - max(commit.offset if commit else 0, topic.first[number])
        if unread > 0:
            waiting += unread
            marks.append(read_mark(commit.metadata) if commit else oldest_mark(commits, name))
    return SourceProgress(name, waiting, min(mark.through for mark in marks), max(mark.trouble for mark in marks))


def check_sources_visible(client: AdminClient, settings: Settings, progress: RelayProgress | None) -> None:
    """Raise NotPermitted if this user may not describe a source topic. Kafka omits its offsets without an error."""
    if not topic_exists(client, relay_dead_letter_topic(settings)):
        return
    group = relay_group(settings)
    topics = subscribed_topics(settings, group)
    for topic in topics or ():
        topic_exists(client, topic)
    is_stopped = topics == set()
    if is_stopped and progress is None and not committed_offsets(settings, group):
        raise NotPermitted(f"the group {group} shows no offsets; give this user Describe on its source topics")


def read_mark(metadata: str | None) -> RelayMark:
    try:
        return msgspec.json.decode(metadata or "", type=RelayMark)
    except ValueError:
        return RelayMark()


def oldest_mark(commits: Iterable[CommittedOffset], topic: str) -> RelayMark:
    """Return the oldest mark of a topic. It stands in for a partition that was added, and has no mark yet."""
    marks = (read_mark(commit.metadata) for commit in commits if commit.topic == topic)
    return min(marks, key=lambda mark: mark.through, default=RelayMark())
