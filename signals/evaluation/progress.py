"""Finds out how far the workers have read all partitions. Pure."""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from contracts.records import TopicOffsets
from sinks.committing.manifest import Manifest

_KEPT: Final = 200
"""How many looks at the topics are kept. One every 20 s, they cover an hour."""


class Progress:
    """Compares the checkpoints in the lake with where the topics ended.

    A partition is read up to the last look whose offsets are all in the lake, or else up to its newest events. So a
    quiet partition does not delay the others, but one that no worker reads does. All times are µs.
    """

    def __init__(self, out_of_orderness: int) -> None:
        """`out_of_orderness` is by how much the watermark of a manifest is before its newest event."""
        self._out_of_orderness = out_of_orderness
        self._looks = deque[tuple[int, Mapping[str, TopicOffsets]]](maxlen=_KEPT)
        """When the topics were looked at, and their state, the newest first."""

    def look(self, at: int, topics: Mapping[str, TopicOffsets]) -> None:
        """Store the state of the topics at a time."""
        self._looks.appendleft((at, topics))

    def through(self, manifests: Mapping[int, Manifest]) -> int | None:
        """Return the time up to which all partitions are read; None if one has not begun.

        Only the newest manifest of each partition counts; one without any has no checkpoint yet.
        """
        found = []
        for number in self._partitions():
            manifest = manifests.get(number)
            read = [next((at for at, topics in self._looks if not _unread(topics, number, manifest)), 0)]
            if manifest is not None and manifest.watermark is not None:
                read.append(min(manifest.watermark + self._out_of_orderness, self._looks[0][0]))
            found.append(max(read))
        return min(found, default=0) or None

    def stopped(self, manifests: Mapping[int, Manifest], since: int) -> Mapping[int, int]:
        """Return how many records wait in each partition that has had some and no checkpoint since a time."""
        topics = next((topics for at, topics in self._looks if at <= since), None)
        if topics is None:
            return {}
        waiting = {}
        for number in self._partitions():
            manifest = manifests.get(number)
            unread = _unread(topics, number, manifest)
            if unread and (manifest is None or manifest.committed_at < since):
                waiting[number] = unread
        return waiting

    def _partitions(self) -> Sequence[int]:
        if not self._looks:
            return ()
        _, newest_topics = self._looks[0]
        return range(max(topic.partitions for topic in newest_topics.values()))


def _unread(topics: Mapping[str, TopicOffsets], number: int, manifest: Manifest | None) -> int:
    """Return how many records of a partition were not in the lake."""
    read = {topic.name: topic.next_offset for topic in manifest.topics.values()} if manifest else {}
    return sum(
        max(topic.end[number] - max(topic.first[number], read.get(name, 0)), 0) for name, topic in topics.items()
    )
