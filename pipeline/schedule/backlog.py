"""Delays the first close after a change of the partition count, until the backlog is in its new partitions.

The backlog is the records that were unread at the change. They are partitioned by the old count, so workers copy them
to the end of their new partitions. If a partition closed windows before reading these copies, the copies would be late.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from contracts.records import TopicOffsets
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.storage import Storage


@dataclass(slots=True)
class RepartitionBacklog:
    """Tracks whether all workers have copied the backlog to its new partitions."""

    storage: Storage
    topic_offsets: Callable[[], Mapping[str, TopicOffsets]]
    _ends: Mapping[str, TopicOffsets] | None = None  # the topics' end offsets, once rerouting has finished

    def refresh(self) -> None:
        """Check whether all workers have copied their part. Blocks, and raises the errors of the lake and of Kafka."""
        if self._ends is not None:
            return
        manifests = newest_manifests(self.storage)
        topics = [topic for manifest in manifests for topic in manifest.topics.values()]
        # A checkpoint waits until Kafka has stored its rerouted records. So if every manifest is past the end of the
        # backlog, the whole backlog has been copied.
        if all(topic.next_offset >= topic.backlog_end for topic in topics):
            self._ends = self.topic_offsets()

    def allows_close(self, base: Manifest, next_offsets: Mapping[str, int]) -> bool:
        """Return whether a partition that has read up to `next_offsets` may close windows."""
        if not base.awaits_backlog:
            return True
        if self._ends is None:
            return False
        return all(next_offsets[name] >= topic.end[base.partition] for name, topic in self._ends.items())
