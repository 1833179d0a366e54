"""Decides when full buffers require a checkpoint, and when a checkpoint should close windows. Does no I/O.

Times are monotonic µs unless stated otherwise.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from contracts.times import MAX_TIME
from sinks.committing.manifest import Manifest

if TYPE_CHECKING:
    from pipeline.partitions.owned import OwnedPartition

PAUSE_FACTOR: Final = 10
"""After a close or a compaction, wait ten times its duration, so that such work takes under 10% of the time."""

CHECKPOINT_BYTES: Final = 24 * 2**20
"""The maximum bytes per checkpoint. Larger checkpoints save no CPU time, and each new page of memory costs 3 µs."""

_BUFFERS: Final = 2  # of each partition: one being filled, and one in the running checkpoint


@dataclass(frozen=True, slots=True)
class BufferLimits:
    """How many events a worker's partitions may hold in memory, together."""

    rows: int
    size: int
    """The limit in bytes. Each buffer is also limited to `CHECKPOINT_BYTES`."""

    def are_reached(self, partitions: Collection["OwnedPartition"]) -> bool:
        """Return whether reading must wait for a checkpoint."""
        buffers = [partition.buffered for partition in partitions]
        total_rows = sum(rows for rows, _ in buffers)
        total_bytes = sum(size for _, size in buffers)
        max_bytes = min(self.size, _BUFFERS * max(len(partitions), 1) * CHECKPOINT_BYTES)
        return total_rows >= self.rows or total_bytes >= max_bytes

    def buffer_is_full(self, rows: int, size: int, partitions: int) -> bool:
        """Return whether one partition's buffer has reached its share of the limits, so that a checkpoint is due."""
        buffers = _BUFFERS * partitions
        return rows * buffers >= self.rows or size >= min(self.size // buffers, CHECKPOINT_BYTES)


def close_is_due(  # noqa: PLR0913 - everything the decision depends on
    base: Manifest,
    watermark: int | None,
    *,
    buffered: int,
    waited: int,
    took: int,
    interval: int,
    due_rows: int,
    lateness: int,
) -> bool:
    """Return whether the next checkpoint of a partition should close.

    `waited` is the time since its last close, and `took` how long that took. `buffered` is the number of events read
    since the last checkpoint. A close is due every `interval`, and as soon as `due_rows` events can be decided.

    An early close reads all open events, so it also waits until half of them can be decided. Otherwise the cost per
    event of a backlog would grow with its size.
    """
    if watermark is None or waited < took * PAUSE_FACTOR:
        return False
    if not buffered:  # then a close may have nothing to decide
        has_judged_all = all(topic.closed_offset >= topic.next_offset for topic in base.topics.values())
        has_judged_all &= not any(segment.awaits_close for segment in base.segments)
        if not base.segments or (watermark == base.closed_through and has_judged_all):
            return False
    if waited >= interval:
        return True
    open_rows = rows_due(base, MAX_TIME, lateness)
    return rows_due(base, watermark, lateness) >= max(due_rows, open_rows // 2)


def rows_due(base: Manifest, watermark: int, lateness: int) -> int:
    """Estimate how many events in the segments can be decided since the last close.

    Assumes that the events of a segment are evenly spread in time. `watermark` and `lateness` are µs of event time.
    """
    longest = max((horizon.longest_window for horizon in base.horizons.values()), default=0)
    through = watermark - longest - lateness
    decided = min((horizon.decided_through for horizon in base.horizons.values()), default=0)
    total = 0.0
    for segment in base.segments:
        first = max(segment.min_event_time, decided)
        span = max(segment.max_event_time - segment.min_event_time, 1)
        last = min(segment.min_event_time + span, through)
        total += segment.rows * max(last - first, 0) / span
    return int(total)
