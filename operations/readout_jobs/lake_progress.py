"""Finds out how up to date the lake is, by comparing its offsets with the ends of the topics."""

from collections.abc import Mapping, Sequence
from typing import Final

from contracts.durations import MINUTE, Instant
from runtime.kafka.topic_reader import TopicReader
from signals.failures import Failures
from sinks.committing.lineage import newest_manifests
from sinks.storage import Storage

_MAX_MARK_AGE: Final = 60 * MINUTE

_Offsets = Mapping[tuple[str, int], int]
"""By topic and partition."""


class LakeProgress:
    """Marks the ends of the topics, and notices when the lake has passed a mark. That needs no clock of a worker."""

    def __init__(self, reader: TopicReader, topics: Sequence[str], storage: Storage) -> None:
        self._reader = reader
        self._topics = topics
        self._storage = storage
        self._marks: dict[int, _Offsets] = {}
        self._next_poll_at = 0
        self._failures = Failures()
        self.read_through = 0
        """A time before which all published records are in the lake; 0 if none is known yet."""

    def has_reached(self, time: Instant, now: Instant) -> bool:
        """Return whether the lake has all records that were published before a time. Call it until it has."""
        if self.read_through < time and now >= self._next_poll_at:
            self._next_poll_at = now + min((now - time) // 10, MINUTE)  # workers may be down for days
            with self._failures.attempt("read the offsets of the topics and the lake"):
                self._poll(now)
        return self.read_through >= time

    def _poll(self, now: Instant) -> None:
        """Note the end offsets of the topics as a mark, and find the newest mark that the lake has passed."""
        spans = {(topic, number): span for topic in self._topics for number, span in self._reader.spans(topic).items()}
        self._marks[now] = {partition: span.end for partition, span in spans.items() if span.first < span.end}

        lake_offsets = {
            (topic.name, manifest.partition): topic.next_offset
            for manifest in newest_manifests(self._storage)
            for topic in manifest.topics.values()
        }
        for time, end_offsets in self._marks.items():
            if all(lake_offsets.get(partition, 0) >= end for partition, end in end_offsets.items()):
                self.read_through = max(self.read_through, time)
        # Drop the marks that the lake has passed, and those that are too old.
        oldest = max(self.read_through, now - _MAX_MARK_AGE)
        self._marks = {time: end_offsets for time, end_offsets in self._marks.items() if time > oldest}
