"""Decides how far a partition may close while other partitions may still have misplaced records of its units.

Pure. Times are event times in µs, except for `mono`, which is monotonic.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Self

from contracts.durations import DAY, Duration, Instant
from contracts.records import TopicOffsets
from runtime.end_marks import EndMarks, has_reached
from sinks.committing.manifest import Manifest

COPY_MEMORY: Final = DAY
"""For this long after the last copy, a lake expects further misplaced records."""


@dataclass(frozen=True, slots=True)
class ReadProgress:
    """How far a partition has been read. Kafka has all copies of these records, and no restart repeats a copy."""

    next_offsets: Mapping[str, int]
    watermark: Instant
    manifest: Manifest

    @classmethod
    def of(cls, manifest: Manifest) -> Self:
        return cls(manifest.next_offsets, manifest.watermark or 0, manifest)


@dataclass(frozen=True, slots=True)
class ClosePermit:
    """Lets a partition close windows up to the time `through`, once it has read its topics up to `copy_ends`."""

    through: Instant = 0
    copy_ends: Mapping[str, int] = field(default_factory=dict)
    """By topic: the offset after the copies. Empty if the partition has read all copies long ago."""
    slowest: int | None = None
    """The partition that limits `through`, if any."""


@dataclass(slots=True)
class _Source:
    """A partition as a source of copies."""

    progress: ReadProgress | None = None
    """None before its first checkpoint."""
    next_offsets: Mapping[str, int] = field(default_factory=dict)
    marks: EndMarks = field(default_factory=EndMarks)
    passed: int = 0
    """The time up to which its misplaced records are copied."""
    moved_at: Instant | None = None
    """When `passed` last advanced, by the monotonic clock; None while the partition is not behind."""

    @property
    def is_known(self) -> bool:
        """Whether it has been read for long enough to show how producers place records: for a whole fact window."""
        return self.progress is not None and "facts" in self.progress.manifest.totals


class CopyBarrier:
    """Keeps a partition from closing a window before the copies of that window's misplaced records have arrived.

    A worker copies a misplaced record to the end of its unit's partition. So a partition closes through a time only
    after all other partitions have passed that time, and after it has read the copies that they made until then.

    For example, partition 0 has read Tuesday, but partition 1 is still at Sunday. Partition 1 may have an outcome for a
    window of partition 0 that ended on Monday, so that window stays open.

    A partition that is stuck for `patience` µs is ignored if the lake has copied nothing for `COPY_MEMORY`.
    """

    def __init__(self, *, reroute: bool, patience: Duration) -> None:
        self._reroute = reroute
        self._patience = patience
        self._sources = defaultdict[int, _Source](_Source)
        self._topics: Mapping[str, TopicOffsets] = {}
        self._newest = 0
        self._last_copy_time: Instant | None = None
        self._observed_at = 0

    def observe(self, progress: Mapping[int, ReadProgress], topics: Mapping[str, TopicOffsets], mono: Instant) -> None:
        """Note the progress of all partitions. Read `topics` after `progress`, so that the ends include the copies."""
        self._topics = topics
        self._observed_at = mono
        self._newest = max((source.watermark for source in progress.values()), default=0)
        copy_times = (source.manifest.last_copy_time for source in progress.values())
        self._last_copy_time = max((time for time in copy_times if time is not None), default=None)

        for number in range(min(topic.partitions for topic in topics.values())):
            self._update(number, progress.get(number))

    def permit(self, base: Manifest) -> ClosePermit:
        """Return how far the partition of a manifest may close, according to the last observation."""
        expects_copies = self._last_copy_time is not None
        if self._last_copy_time is not None and base.closed_through is not None:
            expects_copies = base.closed_through < self._last_copy_time + COPY_MEMORY

        passed = {
            number: source.passed
            for number, source in self._sources.items()
            if number != base.partition and self._may_copy(number, expects_copies=expects_copies)
        }
        through = min([self._newest, *passed.values()])
        slowest = min(passed, key=passed.__getitem__) if through < self._newest else None
        copy_ends = {name: topic.end[base.partition] for name, topic in self._topics.items()}
        return ClosePermit(through, copy_ends if expects_copies else {}, slowest)

    def unfinished(self, topics: Mapping[str, TopicOffsets]) -> list[int]:
        """Return the partitions that have not been read up to these ends of the topics."""
        sources = self._sources.items()
        return [number for number, source in sources if not has_reached(source.next_offsets, _ends(topics, number))]

    def is_stuck(self, partition: int) -> bool:
        moved_at = self._sources[partition].moved_at
        return moved_at is not None and self._observed_at - moved_at >= self._patience

    def _may_copy(self, partition: int, *, expects_copies: bool) -> bool:
        """Return whether other partitions must wait for this partition."""
        source = self._sources[partition]
        if source.progress and source.progress.manifest.has_backlog:
            return True
        can_be_ignored = self.is_stuck(partition) and source.is_known and not expects_copies
        return self._reroute and not can_be_ignored

    def _update(self, number: int, progress: ReadProgress | None) -> None:
        source = self._sources[number]
        source.progress = progress
        first_offsets = {name: topic.first[number] for name, topic in self._topics.items()}
        source.next_offsets = {**first_offsets, **progress.next_offsets} if progress else first_offsets

        # An idle partition has an old watermark. But once it is read to its end, it is as far as any other partition.
        source.marks.add(self._newest, _ends(self._topics, number))
        passed = max(source.marks.reach(source.next_offsets), progress.watermark if progress else 0)

        if has_reached(source.next_offsets, _ends(self._topics, number)):
            source.moved_at = None
        elif passed > source.passed or source.moved_at is None:
            source.moved_at = self._observed_at
        source.passed = passed


def _ends(topics: Mapping[str, TopicOffsets], partition: int) -> dict[str, int]:
    """Return the offset after a partition's last record in each topic, including records of open transactions."""
    return {name: topic.end.get(partition, 0) + topic.held(partition) for name, topic in topics.items()}
