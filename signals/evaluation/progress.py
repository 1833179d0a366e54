"""Finds out how far the workers have read all partitions. Pure."""

from collections.abc import Mapping, Sequence
from typing import Final

from contracts.durations import Duration, Instant
from contracts.records import TopicOffsets
from sinks.committing.manifest import Manifest
from sinks.maintenance.future_times import is_future

_MAX_SNAPSHOTS: Final = 400
"""How many snapshots of the topics' offsets are kept. At one every 20 s, they cover two hours; less in an outage."""


class ReadProgress:
    """Compares the checkpoints in the lake with snapshots of the topics' end offsets.

    A partition is read up to the latest snapshot whose offsets are all in the lake, or up to its newest events if those
    are later. So a quiet partition does not delay the others, but a partition that no worker reads does.
    """

    def __init__(self, out_of_orderness: Duration) -> None:
        """`out_of_orderness` is how far a manifest's watermark lags behind its newest event."""
        self._out_of_orderness = out_of_orderness
        self._snapshots = list[tuple[int, Mapping[str, TopicOffsets]]]()
        """The time and offsets of each snapshot, newest first."""

    def record_offsets(self, at: Instant, topics: Mapping[str, TopicOffsets]) -> None:
        """Store the state of the topics at a time. The list is replaced, since another thread may be reading it."""
        earlier = [snapshot for snapshot in self._snapshots if not is_future(snapshot[0], at)]  # the clock was ahead
        self._snapshots = sorted([(at, topics), *earlier], key=lambda snapshot: -snapshot[0])[:_MAX_SNAPSHOTS]

    def read_through(self, manifests: Mapping[int, Manifest]) -> Instant | None:
        """Return the time up to which all partitions are read; None if any partition has not begun.

        `manifests` has the newest manifest of each partition that has a checkpoint.
        """
        partition_times = []
        for number in self._partitions():
            manifest = manifests.get(number)
            read_times = [
                next((at for at, topics in self._snapshots if not _count_unread(topics, number, manifest)), 0)
            ]
            if manifest is not None and manifest.watermark is not None:
                read_times.append(min(manifest.watermark + self._out_of_orderness, self._snapshots[0][0]))
            partition_times.append(max(read_times))
        return min(partition_times, default=0) or None

    def stalled_partitions(self, manifests: Mapping[int, Manifest], since: Instant) -> Mapping[int, int]:
        """Return the unread records of each partition that had a backlog at `since`, and no checkpoint after it."""
        topics = next((topics for at, topics in self._snapshots if at <= since), None)
        if topics is None:
            return {}
        waiting = {}
        for number in self._partitions():
            manifest = manifests.get(number)
            unread = _count_unread(topics, number, manifest)
            if unread and (manifest is None or manifest.committed_at < since):
                waiting[number] = unread
        return waiting

    def _partitions(self) -> Sequence[int]:
        if not self._snapshots:
            return ()
        _, newest_topics = self._snapshots[0]
        return range(max(topic.partitions for topic in newest_topics.values()))


def _count_unread(topics: Mapping[str, TopicOffsets], number: int, manifest: Manifest | None) -> int:
    """Return how many records of a partition were not in the lake."""
    next_offsets = manifest.next_offsets if manifest else {}
    return sum(
        max(topic.end[number] - max(topic.first[number], next_offsets.get(name, 0)), 0)
        for name, topic in topics.items()
    )
