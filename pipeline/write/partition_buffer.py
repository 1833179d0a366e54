"""What a partition has read since its last checkpoint: the input of the next one."""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.times import MAX_TIME
from sinks.committing.manifest import LastRecord, Range


class RefusedRecord(NamedTuple):
    """A record that is not a valid event: one row of the table `refused`."""

    reason: str
    stage: str
    topic: str
    offset: int
    record_time: Instant
    flag_key: str | None
    variation: str | None
    unit_id: str | None
    event_time: Instant | None = None
    event: str | None = None
    event_id: str | None = None
    event_version: float | None = None
    route_variation: str | None = None
    field: str | None = None
    rejected_at: Instant | None = None


@dataclass(slots=True)
class PartitionBuffer:
    """Everything that a partition has read since the last checkpoint. It is frozen when the next checkpoint starts."""

    next_offsets: dict[str, int] = field(default_factory=dict)
    """The next offset of each topic, set when the buffer is frozen."""
    watermark: Instant | None = None
    """The watermark, set when the buffer is frozen."""
    idle_in: Duration = 0
    """In how many µs the watermark will follow the clock, if no record comes; negative if it has yet to catch up."""
    close_limit: Instant = MAX_TIME
    """A checkpoint that closes the windows that are due goes no further than this time."""
    last_records: dict[str, LastRecord] = field(default_factory=dict)
    """The last record of each topic, set when the buffer is frozen."""
    newest_times: dict[str, int | None] = field(default_factory=dict)
    """The newest event time of each topic, set when the buffer is frozen."""
    unread: int = 0
    """The consumer lag: the known number of offsets after `next_offsets`."""
    events: list[pa.RecordBatch] = field(default_factory=list)
    unit_events: list[pa.RecordBatch] = field(default_factory=list)
    """The events that name a unit but no flag."""
    rows: int = 0
    """The number of buffered events, with or without a flag."""
    size: int = 0
    """The size of the buffered events in memory, in bytes."""
    refused: list[RefusedRecord] = field(default_factory=list)
    last_copy_time: Instant | None = None
    """The event time that the partition had reached at its last copy of a misplaced record; None without a copy."""
    undelivered: dict[str, list[Range]] = field(default_factory=dict)
    """By topic: offsets for which Kafka delivers no record."""
    compacted: Counter[str] = field(default_factory=Counter)
    """By topic: how many of the undelivered offsets had a record that compaction has deleted."""
    suppressed: dict[str, dict[str, list[int]]] = field(default_factory=dict)
    """By rule and topic: the offsets of records that were dropped; see `pipeline.partitions.suppression`."""
    versions: dict[str, dict[str, tuple[int, int]]] = field(default_factory=dict)
    """By contract version and topic: the first and the last offset that the version validated."""
    since: Instant | None = None
    """When the oldest record was read, by the monotonic clock; None if nothing was read."""
    is_urgent: bool = False
    """Whether it has an event that cannot wait for the next checkpoint."""
    misplaced: Counter[str] = field(default_factory=Counter)
    """The number of misplaced records, by the partitioner that placed them."""
    odd_fields: Counter[tuple[str, str, str]] = field(default_factory=Counter)
    """Counts of ignored or missing fields of accepted events, by flag, event and field."""
