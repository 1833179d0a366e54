"""Decides when full buffers require a checkpoint, and when a checkpoint should close windows. Does no I/O.

Times are monotonic unless stated otherwise.
"""

from bisect import bisect_left
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from contracts.durations import HOUR, MINUTE, Duration, Instant
from contracts.times import MAX_TIME
from runtime.settings import Settings
from sinks.committing.manifest import Manifest

if TYPE_CHECKING:
    from pipeline.partitions.owned import OwnedPartition

CLOSE_STEP_ROWS: Final = 100_000
"""A live worker closes in steps of about this many events, so that checkpoints wait only for a few seconds."""

_OPEN_EVENTS_PER_MINUTE: Final = 40_000

CHECKPOINT_BYTES: Final = 24 * 2**20
"""The maximum bytes per checkpoint. Larger checkpoints save no CPU time, and each new page of memory costs 3 µs."""

_BUFFERS: Final = 2  # of each partition: one being filled, and one in the running checkpoint


@dataclass(frozen=True, slots=True)
class BufferLimits:
    """How many events a worker's partitions may hold in memory, together."""

    rows: int
    size: int
    """The limit in bytes. Each buffer is also limited to `CHECKPOINT_BYTES`."""

    def are_reached(self, partitions: Collection[OwnedPartition]) -> bool:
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


def close_interval(settings: Settings, base: Manifest) -> Duration:
    """Return the time between two closes of a partition.

    Each close has a cost per open event, so by default a large partition closes less often, but at least hourly. For
    example, 1.2 million open events give 30 minutes.
    """
    if "close_interval" in settings.model_fields_set:
        return settings.close_interval
    by_size = base.open_events // _OPEN_EVENTS_PER_MINUTE * MINUTE
    return max(settings.close_interval, min(by_size, HOUR))


def close_is_due(  # noqa: PLR0913 - everything the decision depends on
    base: Manifest,
    watermark: Instant | None,
    *,
    buffered: int,
    waited: Duration,
    interval: Duration,
    due_rows: int,
    lateness: Duration,
) -> bool:
    """Return whether the next checkpoint of a partition should close.

    `waited` is the time since its last close. `buffered` is the number of events read since the last checkpoint.
    A close is due every `interval`, and as soon as `due_rows` events can be decided.

    An early close reads all open events, so it also waits until half of them can be decided. Otherwise the cost per
    event of a backlog would grow with its size.
    """
    if watermark is None:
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


def close_step(base: Manifest, watermark: Instant, lateness: Duration) -> Instant:
    """Return the watermark for the next close: `watermark`, or an earlier time if over `CLOSE_STEP_ROWS` are due."""
    start = min(base.closed_through or 0, watermark)
    max_rows = rows_due(base, start, lateness) + CLOSE_STEP_ROWS
    return start + bisect_left(range(start, watermark), max_rows, key=lambda time: rows_due(base, time, lateness))


def first_due(base: Manifest, lateness: Duration) -> Instant | None:
    """Return the earliest watermark at which an open event may be decided; None if no event is open."""
    if not base.open_events:
        return None
    due_times = []
    for segment in base.segments:
        for flag, latest in segment.flags.items():
            horizon = base.horizons[flag]
            if latest > horizon.decided_through:
                due_times.append(
                    max(segment.min_event_time, horizon.decided_through) + horizon.longest_window + lateness
                )
    return min(due_times, default=None)


def rows_due(base: Manifest, watermark: Instant, lateness: Duration) -> int:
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
