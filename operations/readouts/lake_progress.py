"""Finds out how up to date the lake is, by comparing its offsets with the ends of the topics. Times are µs."""

from collections.abc import Mapping, Sequence
from typing import Final

from contracts.durations import MINUTE
from pipeline.runtime.kafka.topic_reader import TopicReader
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
        self._read_through = 0

    def read_through(self, now: int) -> int:
        """Return a time before which all published records are in the lake; 0 if none is known yet.

        Each call notes the current end offsets of the topics as a mark. The result is the time of the newest mark that
        the lake has passed, so call it until that is late enough. Raises KafkaError or StorageUnavailable.
        """
        spans = {(topic, number): span for topic in self._topics for number, span in self._reader.spans(topic).items()}
        self._marks[now] = {partition: span.end for partition, span in spans.items() if span.first < span.end}

        lake_offsets = {
            (topic.name, manifest.partition): topic.next_offset
            for manifest in newest_manifests(self._storage)
            for topic in manifest.topics.values()
        }
        for time, end_offsets in self._marks.items():
            if all(lake_offsets.get(partition, 0) >= end for partition, end in end_offsets.items()):
                self._read_through = max(self._read_through, time)
        # Drop the marks that the lake has passed, and those that are too old.
        oldest = max(self._read_through, now - _MAX_MARK_AGE)
        self._marks = {time: end_offsets for time, end_offsets in self._marks.items() if time > oldest}
        return self._read_through
