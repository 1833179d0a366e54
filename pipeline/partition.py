"""One partition of the three topics: reads fetched records and buffers their events until the next checkpoint.

Uses no Kafka client, clock or disk. Times are arguments in µs: `now` is wall-clock time, `mono` monotonic time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.dead_letters import ORIGIN_HEADER, TIMESTAMP_HEADER, Refusal
from contracts.placement import murmur2_partition, partition_of_hashes, partitioner_of, unit_hashes
from contracts.records import Record
from contracts.times import format_time, record_time
from pipeline.decode.decoder import Decoder
from pipeline.decode.judge import RecordNames, names_in
from pipeline.join.watermark import JointWatermark
from pipeline.read.fetch import FetchPart
from pipeline.write.dead_letters import DeadLetters
from pipeline.write.producer import OutgoingRecord
from pipeline.write.unsaved import RefusedRecord, Unsaved
from sinks.committing.manifest import Manifest
from sinks.formats.segments import UNIT_HASH

if TYPE_CHECKING:
    from contracts.columns import Kind


@dataclass(frozen=True, slots=True)
class PartitionOptions:
    """How partitions are read; the same for all of a worker."""

    dead_letters: DeadLetters
    partitions: int
    """Partitions of each topic."""
    reroute: bool
    """Whether a misplaced record is copied to its right partition; otherwise it becomes a dead letter."""
    out_of_orderness: int
    """µs."""
    idle_timeout: int
    """µs."""
    is_urgent: Callable[[pa.RecordBatch], bool] = lambda _: False
    """Returns whether guardrail events are too urgent to wait for the next checkpoint."""


class Partition:
    """Decodes the records of one partition and buffers valid events.

    Refused records become dead letters, and misplaced ones are copied to their right partition. Both go to `send`
    before their offsets are frozen, so that a checkpoint can wait until the brokers have them.
    """

    def __init__(
        self, manifest: Manifest, options: PartitionOptions, decoder: Decoder, send: Callable[[OutgoingRecord], None]
    ) -> None:
        """Continue where `manifest` ends."""
        self.number = manifest.partition
        self.decoder = decoder
        """Reads the next records; replace it only right after `freeze`, so that each checkpoint has one."""
        self.next_offsets = {topic.name: topic.next_offset for topic in manifest.topics.values()}
        self._kinds = {topic.name: cast("Kind", kind) for kind, topic in manifest.topics.items()}
        self._options = options
        self._send = send
        self._watermark = JointWatermark(
            self._kinds,
            out_of_orderness=options.out_of_orderness,
            idle_timeout=options.idle_timeout,
            watermark=manifest.watermark,
        )
        self.unsaved = Unsaved()
        """What was read since the last freeze."""

    def age(self, mono: int) -> int:
        """Return how long the oldest record has waited for a freeze, in µs; 0 if none waits."""
        return 0 if self.unsaved.since is None else mono - self.unsaved.since

    def accept(self, topic: str, fetched: FetchPart, now: int, mono: int) -> bool:
        """Read a part of a fetch. Return False if it starts after the next offset.

        Then records were dropped on the way, and the caller must fetch again from `next_offsets`. A part that starts
        before the next offset was fetched before a seek; it is ignored.
        """
        expected = self.next_offsets[topic]
        if fetched.start != expected:
            return fetched.start < expected
        if fetched.next_offset > expected:
            self.unsaved.since = mono if self.unsaved.since is None else self.unsaved.since
            if fetched.next_offset - fetched.start > len(fetched.records):
                offsets = [fetched.start - 1, *(record.offset for record in fetched.records), fetched.next_offset]
                ranges = [(a + 1, b) for a, b in pairwise(offsets) if b > a + 1]
                self.unsaved.undelivered.setdefault(topic, []).extend(ranges)
            self.next_offsets[topic] = fetched.next_offset
        if fetched.records:
            self._read(topic, fetched.records, now)
        if fetched.at_end:
            self._watermark.at_end(topic, mono)
        return True

    def advance(self, mono: int) -> int | None:
        """Return the watermark at `mono`, in µs of event time; None before the first event."""
        return self._watermark.advance(mono)

    def freeze(self, mono: int) -> Unsaved:
        """Return the state and all that was read since the last freeze, and start anew."""
        unsaved, self.unsaved = self.unsaved, Unsaved()
        unsaved.next_offsets, unsaved.watermark = dict(self.next_offsets), self.advance(mono)
        return unsaved

    def end(self, ends: dict[str, int], mono: int) -> None:
        """Treat each topic as at its end that was read up to its offset in `ends`, and no further."""
        for topic, end in ends.items():
            if self.next_offsets[topic] == end:
                self._watermark.at_end(topic, mono)

    def _read(self, topic: str, records: Sequence[Record], now: int) -> None:
        unsaved, decoded = self.unsaved, self.decoder.decode(self._kinds[topic], topic, records, now)
        for refusal in decoded.refused:
            self._refuse(topic, refusal, now)
        unsaved.odd_fields += decoded.count_odd()
        self._note_versions(topic, decoded.events)
        events = self._well_placed(topic, decoded.events, records, now)
        if events.num_rows and self._kinds[topic] == "guardrail":
            unsaved.is_urgent |= self._options.is_urgent(events)
        latest = None
        # Events that name their unit alone may be in any partition: they are read by unit.
        for batch, read in (events, unsaved.events), (decoded.unit_events, unsaved.unit_events):
            if batch.num_rows:
                read.append(batch)
                unsaved.rows += batch.num_rows
                unsaved.size += batch.nbytes
                latest = max(latest or 0, pc.max(batch["event_time"]).value)
        self._watermark.observe(topic, latest)

    def _well_placed(self, topic: str, events: pa.RecordBatch, records: Sequence[Record], now: int) -> pa.RecordBatch:
        """Return the events whose unit ID belongs to this partition, with its hash; reroute or refuse the others."""
        hashes = unit_hashes(events["unit_id"])
        events = events.append_column(UNIT_HASH, pa.array(hashes))
        here = partition_of_hashes(hashes, self._options.partitions) == self.number
        if here.all():
            return events
        by_offset = {record.offset: record for record in records}
        for row in np.flatnonzero(~here).tolist():
            self._misplace(topic, events["unit_id"][row].as_py(), by_offset[events["offset"][row].as_py()], now)
        return events.filter(pa.array(here))

    def _misplace(self, topic: str, unit: str, record: Record, now: int) -> None:
        partitioner = partitioner_of(unit.encode(), self.number, self._options.partitions)
        self.unsaved.misplaced[partitioner] += 1
        headers, time = list(record.headers), record_time(record.timestamp)
        if not self._options.reroute or any(name == ORIGIN_HEADER for name, _ in headers):
            message = (
                f"the key of unit {unit[:80]!r} was placed in partition {self.number} by {partitioner}; "
                "set partitioner=murmur2_random in the producer"
            )
            self._refuse(topic, Refusal("misplaced", "placement", message, "[]", record), now)
            return
        if not any(name == TIMESTAMP_HEADER for name, _ in headers):
            headers.append((TIMESTAMP_HEADER, format_time(time).encode()))
        headers.append((ORIGIN_HEADER, f"{topic}/{self.number}/{record.offset}".encode()))
        target = int(murmur2_partition([unit], self._options.partitions)[0])
        self._send(OutgoingRecord(topic, target, record.key, record.value, headers, time // 1000))
        self._note_refused(topic, record, "rerouted", "placement")

    def _refuse(self, topic: str, refusal: Refusal, now: int) -> None:
        names = self._note_refused(topic, refusal.record, refusal.reason, refusal.stage)
        self._send(self._options.dead_letters.refused(refusal, names, topic, self.number, now))

    def _note_refused(self, topic: str, record: Record, reason: str, stage: str) -> RecordNames:
        names, time = names_in(record, self.decoder.book), record_time(record.timestamp)
        self.unsaved.refused.append(RefusedRecord(reason, stage, topic, record.offset, time, *names))
        return names

    def _note_versions(self, topic: str, events: pa.RecordBatch) -> None:
        versions, offsets = events["contract_version"], events["offset"].to_numpy()
        for code, version in enumerate(versions.dictionary.to_pylist()):
            used = offsets[versions.indices.to_numpy() == code]
            if used.size:
                spans = self.unsaved.versions.setdefault(version, {})
                first, _ = spans.get(topic, (int(used[0]), 0))
                spans[topic] = (first, int(used[-1]))
