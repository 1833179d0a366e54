"""One partition of the three topics: reads fetched records and buffers their events until the next checkpoint.

Decoding has a fixed cost of a few milliseconds, and live fetches have few records. So records wait until enough have
come, or until they are needed. Guardrails are few and may be urgent, so they never wait.

Uses no Kafka client, clock or disk. Times are arguments in µs: `now` is wall-clock time, `mono` monotonic time.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Final, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.dead_letters import ORIGIN_HEADER, TIMESTAMP_HEADER, RecordRefusal, wrong_field
from contracts.durations import Duration, Instant
from contracts.records import Record, record_checksum
from contracts.times import MAX_TIME, format_time, record_time
from contracts.wire.partitioners import partition_of_hashes, partitioner_of, unit_hashes
from pipeline.join.watermark import JointWatermark
from pipeline.partitions.suppression import SuppressionRules
from pipeline.validate.decoder import BatchDecoder, DecodedBatch
from pipeline.validate.dropped_attributes import DroppedAttributeLog
from pipeline.validate.validator import extract_names
from pipeline.write.dead_letters import DeadLetterFactory
from pipeline.write.partition_buffer import PartitionBuffer, RefusedRecord
from runtime.kafka.fetch import FetchPart
from runtime.kafka.producer import OutgoingRecord
from runtime.kafka.relay_progress import RelayLimit
from sinks.committing.manifest import LastRecord, Manifest
from sinks.formats.segments import UNIT_HASH
from sinks.maintenance.tombstones import NOT_FORGOTTEN

if TYPE_CHECKING:
    from contracts.wire.columns import Kind
    from sinks.formats.arrays import Booleans

DECODE_BYTES: Final = 2**20
"""The bytes that a worker collects before decoding. With about 2,000 records, the overhead per call is negligible."""

_RECORD_BYTES: Final = 200  # the memory overhead of a record, in addition to its content


@dataclass(frozen=True, slots=True)
class PartitionOptions:
    """How partitions are read. All partitions of a worker share these options."""

    dead_letters: DeadLetterFactory
    partitions: int
    """Partitions of each topic."""
    reroute: bool
    """Whether a misplaced record is copied to its right partition; otherwise it becomes a dead letter."""
    out_of_orderness: Duration
    """How far the watermark lags behind the newest event time."""
    idle_timeout: Duration
    """How long all topics must be idle before the watermark follows the clock."""
    on_guardrails: Callable[[pa.RecordBatch, int], bool] = lambda _events, _partition: False
    """Called with guardrail events as they are read; returns whether they need a checkpoint at once."""
    on_events: Callable[[Kind, pa.RecordBatch], None] = lambda _kind, _events: None
    """Called with the events that name a flag, as they are decoded."""
    on_outcomes: Callable[[DecodedBatch, Collection[tuple[str, str, str]]], None] = lambda _decoded, _odd_fields: None
    """Called with outcomes as they are decoded."""
    dropped_attributes: DroppedAttributeLog = field(default_factory=DroppedAttributeLog)
    decode_bytes: int = 0
    """A topic's pending records are decoded once they reach this many bytes."""


@dataclass(slots=True)
class _PendingRecords:
    """Successive records of a topic that wait to be decoded."""

    since: Instant
    """When the first record arrived, by the monotonic clock."""
    records: list[Record] = field(default_factory=list)
    size: int = 0
    now: Instant = 0
    """When the last record arrived, in wall-clock µs."""
    end_at: Instant | None = None
    """When a fetch last said that the topic ends with these records, by the monotonic clock."""


class PartitionReader:
    """Decodes the records of one partition and buffers valid events.

    Refused records become dead letters, and misplaced ones are copied to their right partition. Both go to `send`
    before their offsets are frozen, so that a checkpoint can wait until the brokers have them.
    """

    def __init__(
        self,
        manifest: Manifest,
        options: PartitionOptions,
        decoder: BatchDecoder,
        send: Callable[[OutgoingRecord], None],
        suppression: SuppressionRules | None = None,
    ) -> None:
        """Continue where `manifest` ends."""
        self.number = manifest.partition
        self.decoder = decoder
        """The decoder for further records. It is replaced when flag files change."""
        self.next_offsets = manifest.next_offsets
        self.last_records = {topic.name: topic.last_record for topic in manifest.topics.values() if topic.last_record}
        self.suppression = suppression or SuppressionRules()
        self.suppression.follow(manifest)
        self._logs = {topic.name: manifest.log(topic.name) for topic in manifest.topics.values()}
        self._backlog_ends = {topic.name: topic.backlog_end for topic in manifest.topics.values()}
        self._kinds = {topic.name: cast("Kind", kind) for kind, topic in manifest.topics.items()}
        self._options = options
        self._send = send
        self._watermark = self._watermark_of(manifest)
        self.relay_limit = RelayLimit(self.number, options.out_of_orderness)
        self._saved_watermark = manifest.watermark
        self._unread: dict[str, int] = {}  # the consumer lag of each topic, according to its last fetch
        self._undecoded: dict[str, _PendingRecords] = {}  # by topic, the oldest first
        self.unsaved = PartitionBuffer()
        """The buffer for the next checkpoint. Its `rows` and `size` include records that are not decoded yet."""

    @property
    def undecoded_since(self) -> Instant | None:
        """When the oldest undecoded record arrived, by the monotonic clock; None if all records are decoded."""
        return next((undecoded.since for undecoded in self._undecoded.values()), None)

    @property
    def newest_time(self) -> Instant:
        """The latest time of the decoded events that wait for a checkpoint; 0 if there is none."""
        batches = (*self.unsaved.events, *self.unsaved.unit_events)
        return max((pc.max(events["event_time"]).value for events in batches), default=0)

    def age(self, mono: Instant) -> Duration:
        """Return how long the oldest buffered record has waited for a checkpoint; 0 if there is none."""
        return 0 if self.unsaved.since is None else mono - self.unsaved.since

    def accept(self, topic: str, fetched: FetchPart, now: Instant, mono: Instant) -> bool:
        """Read a part of a fetch. Return False if it starts after the next offset.

        Then records were dropped on the way, and the caller must fetch again from `next_offsets`. A part that starts
        before the next offset was fetched before a seek; it is ignored.
        """
        expected = self.next_offsets[topic]
        if fetched.start != expected:
            return fetched.start < expected

        self._unread[topic] = fetched.end - fetched.next_offset
        if fetched.next_offset > expected:
            self._move_offset(topic, fetched, mono)
        if fetched.records:
            last = fetched.records[-1]
            self.last_records[topic] = LastRecord(
                offset=last.offset, checksum=record_checksum(last), leader_epoch=fetched.leader_epoch
            )
            self._collect(topic, fetched, now, mono)
        if fetched.at_end:
            self._note_end(topic, mono)
        return True

    def decode(self) -> None:
        """Decode all records that wait."""
        for topic in [*self._undecoded]:
            self._decode(topic)

    def advance(self, mono: Instant) -> Instant | None:
        """Return the watermark at `mono`; None before the first event."""
        return self.relay_limit.apply(self._watermark.advance(mono), self._saved_watermark, self.next_offsets)

    def freeze(self, mono: Instant) -> PartitionBuffer:
        """Return the buffer with the current offsets and watermark, and start an empty buffer."""
        self.decode()
        frozen = self.unsaved
        frozen.next_offsets = dict(self.next_offsets)
        frozen.unread = sum(self._unread.values())
        frozen.newest_times = self._watermark.newest_times
        frozen.watermark = self._saved_watermark = self.advance(mono)
        frozen.idle_in = self._watermark.idle_in(mono)
        frozen.last_records = dict(self.last_records)
        self.unsaved = PartitionBuffer()
        return frozen

    def mark_end(self, ends: dict[str, int], mono: Instant) -> None:
        """Tell the watermark that a topic is fully read, if its next offset equals its end offset in `ends`."""
        for topic, end in ends.items():
            if self.next_offsets[topic] == end:
                self._note_end(topic, mono)

    def resume_idle(self, manifest: Manifest, now: Instant, mono: Instant, limit: Instant = MAX_TIME) -> None:
        """Continue the idle time of the worker that wrote a manifest, unless a record has come since.

        That time moves the watermark no further than `limit`. The manifest's times may be those of a fast clock.
        """
        if manifest.segments:
            idle_from = manifest.idle_from or manifest.committed_at + self._options.idle_timeout
            idle_in = min(idle_from - now, self._options.idle_timeout)
            newest = min(max(segment.max_event_time for segment in manifest.segments), now)
            self._watermark.resume_idle(newest, idle_from=mono + idle_in, limit=limit)

    def follow_rewind(self, manifest: Manifest) -> None:
        """Continue from a manifest whose watermark or retention cutoffs were taken back."""
        self._watermark = self._watermark_of(manifest)
        self._saved_watermark = manifest.watermark
        self.suppression.follow_rewind(manifest)

    def catch_up(self, watermark: Instant) -> None:
        """Take over the watermark of another partition, once both are read to their ends."""
        self._watermark.advance_to(watermark)

    def _watermark_of(self, manifest: Manifest) -> JointWatermark:
        return JointWatermark(
            self._kinds,
            out_of_orderness=self._options.out_of_orderness,
            idle_timeout=self._options.idle_timeout,
            watermark=manifest.watermark,
        )

    def _note_end(self, topic: str, mono: Instant) -> None:
        if topic in self._undecoded:  # the watermark must not pass undecoded records
            self._undecoded[topic].end_at = mono
        else:
            self._watermark.mark_at_end(topic, mono)

    def _move_offset(self, topic: str, fetched: FetchPart, mono: Instant) -> None:
        """Advance the topic's next offset past the fetched records, and note any skipped offsets that had no record."""
        if self.unsaved.since is None:
            self.unsaved.since = mono
        self.next_offsets[topic] = fetched.next_offset

        if fetched.next_offset - fetched.start > len(fetched.records):
            offsets = [fetched.start - 1, *(record.offset for record in fetched.records), fetched.next_offset]
            holes = [(before + 1, after) for before, after in pairwise(offsets) if after > before + 1]
            self.unsaved.undelivered.setdefault(topic, []).extend(holes)
        if fetched.deleted:
            self.unsaved.compacted[topic] += fetched.deleted

    def _collect(self, topic: str, fetched: FetchPart, now: Instant, mono: Instant) -> None:
        """Add records to the topic's pending records, and decode them once there are enough."""
        self._watermark.observe(topic, None)  # the topic is not at its end, even if no record is valid
        size = fetched.size + _RECORD_BYTES * len(fetched.records)
        self.unsaved.rows += len(fetched.records)
        self.unsaved.size += size

        undecoded = self._undecoded.setdefault(topic, _PendingRecords(mono))
        undecoded.records += fetched.records
        undecoded.size += size
        undecoded.now = now
        undecoded.end_at = None
        if undecoded.size >= self._options.decode_bytes or self._kinds[topic] == "guardrail":
            self._decode(topic)

    def _decode(self, topic: str) -> None:
        undecoded = self._undecoded.pop(topic)
        self.unsaved.rows -= len(undecoded.records)
        self.unsaved.size -= undecoded.size
        self._read(topic, undecoded.records, undecoded.now)
        if undecoded.end_at is not None:
            self._note_end(topic, undecoded.end_at)

    def _read(self, topic: str, records: Sequence[Record], now: Instant) -> None:
        """Decode records, buffer the valid events, and refuse or reroute the other records."""
        kind = self._kinds[topic]
        records = self._drop_mirrored(topic, records)

        decoded = self.decoder.decode(kind, topic, records, now, self.number)
        odd_fields = decoded.count_odd_fields()
        self.unsaved.odd_fields += odd_fields
        self._options.dropped_attributes.observe(self.decoder.book, kind, decoded.events, decoded.unit_events)
        self._note_versions(topic, decoded.events)
        for refusal in decoded.refused:
            self._refuse(topic, refusal, now)

        events = self._drop_deleted(topic, decoded.events, now)
        # Events without a flag may stay in any partition: queries find them by unit.
        unit_events = self._drop_deleted(topic, decoded.unit_events, now)
        for valid in (events, unit_events):  # misplaced events too show how far the producers are
            if valid.num_rows:
                self._watermark.observe(topic, pc.max(valid["event_time"]).value)
        events = self._reroute_misplaced(topic, events, records, now)

        self._buffer(events, self.unsaved.events)
        self._buffer(unit_events, self.unsaved.unit_events)
        if events.num_rows:
            self._options.on_events(kind, events)
        if kind == "outcome":
            self._options.on_outcomes(decoded, odd_fields)
        if kind == "guardrail" and events.num_rows:
            self.unsaved.is_urgent |= self._options.on_guardrails(events, self.number)

    def _buffer(self, events: pa.RecordBatch, buffer: list[pa.RecordBatch]) -> None:
        if not events.num_rows:
            return
        buffer.append(events)
        self.unsaved.rows += events.num_rows
        self.unsaved.size += events.nbytes

    def _drop_mirrored(self, topic: str, records: Sequence[Record]) -> Sequence[Record]:
        """Drop records that were mirrored from the lake's previous topics and already read there. Return the rest."""
        if records[0].offset >= self.suppression.mirrored_until(topic):
            return records
        unread = []
        for record in records:
            if self.suppression.is_mirrored(topic, record.offset):
                self._note_suppressed("mirrored", topic, [record.offset])
            else:
                unread.append(record)
        return unread

    def _drop_deleted(self, topic: str, events: pa.RecordBatch, now: Instant) -> pa.RecordBatch:
        """Drop events that `evidence forget` or retention has already deleted from the lake. Return the rest."""
        rules: dict[str, Callable[[pa.RecordBatch], Booleans]] = {
            "forget": self.suppression.are_forgotten,
            "EVIDENCE_KEEP_EVENTS": partial(self.suppression.are_expired, now=now),
        }
        for rule, are_deleted in rules.items():
            is_deleted = are_deleted(events)
            if is_deleted.any():
                self._note_suppressed(rule, topic, events["offset"].to_numpy()[is_deleted].tolist())
                events = events.filter(pa.array(~is_deleted))
        return events

    def _reroute_misplaced(
        self, topic: str, events: pa.RecordBatch, records: Sequence[Record], now: Instant
    ) -> pa.RecordBatch:
        """Reroute or refuse misplaced events. Return the remaining events, with a column of unit hashes added."""
        hashes = unit_hashes(events["unit_id"])
        events = events.append_column(UNIT_HASH, pa.array(hashes))
        targets = partition_of_hashes(hashes, self._options.partitions)
        is_here = targets == self.number
        if is_here.all():
            return events

        by_offset = {record.offset: record for record in records}
        for row in np.flatnonzero(~is_here).tolist():
            record = by_offset[events["offset"][row].as_py()]
            self._handle_misplaced(topic, record, events["unit_id"][row].as_py(), int(targets[row]), now)
        return events.filter(pa.array(is_here))

    def _handle_misplaced(self, topic: str, record: Record, unit: str, target: int, now: Instant) -> None:
        if record.offset < self._backlog_ends[topic]:  # placed under the old partition count: no producer is at fault
            self._copy(topic, record, target)
            return

        partitioner = partitioner_of(unit.encode(), self.number, self._options.partitions)
        self.unsaved.misplaced[partitioner] += 1
        is_copy = any(name == ORIGIN_HEADER for name, _ in record.headers)
        if self._options.reroute and not is_copy:
            self._copy(topic, record, target)
            return

        message = (
            f"the key of unit {unit[:80]!r} was placed in partition {self.number} by {partitioner}; "
            "set partitioner=murmur2_random in the producer"
        )
        self._refuse(topic, RecordRefusal("misplaced", "placement", message, "[]", record), now)

    def _copy(self, topic: str, record: Record, target: int) -> None:
        """Publish a record again in another partition of its topic."""
        time = record_time(record.timestamp)
        headers = list(record.headers)
        if not any(name == TIMESTAMP_HEADER for name, _ in headers):
            headers.append((TIMESTAMP_HEADER, format_time(time).encode()))
        headers.append((ORIGIN_HEADER, f"{topic}/{self.number}/{record.offset}".encode()))
        self._send(OutgoingRecord(topic, target, record.key, record.value, headers, time // 1000))
        self.unsaved.last_copy_time = max(self._watermark.newest_times[topic] or 0, self._saved_watermark or 0)

        names = extract_names(record, self.decoder.book)
        self.unsaved.refused.append(RefusedRecord("rerouted", "placement", topic, record.offset, time, *names))

    def _refuse(self, topic: str, refusal: RecordRefusal, now: Instant) -> None:
        """Send the dead letter of a record, and note it for the table `refused`."""
        record = refusal.record
        time = record_time(record.timestamp)
        names = refusal.names or extract_names(record, self.decoder.book)

        cutoff = self.suppression.cutoff(names.unit)
        if time <= cutoff.record_time or (names.event_time or MAX_TIME) <= cutoff.event_time:
            self._note_suppressed("forget", topic, [record.offset])
            return
        # The unit was forgotten, and a record without an event time may be a copy of an old record. So do not store its
        # unit ID, or the texts that may contain it.
        if cutoff != NOT_FORGOTTEN and names.event_time is None:
            names = names._replace(unit=None, event=None, event_id=None)

        field_name = wrong_field(refusal.details)
        refused = RefusedRecord(refusal.reason, refusal.stage, topic, record.offset, time, *names, field_name, now)
        self.unsaved.refused.append(refused)
        self._send(self._options.dead_letters.for_refusal(refusal, names, self._logs[topic], now))

    def _note_suppressed(self, rule: str, topic: str, offsets: Sequence[int]) -> None:
        self.unsaved.suppressed.setdefault(rule, {}).setdefault(topic, []).extend(offsets)

    def _note_versions(self, topic: str, events: pa.RecordBatch) -> None:
        """Extend the range of offsets that each contract version has validated."""
        versions = events["contract_version"]
        offsets = events["offset"].to_numpy()
        for code, version in enumerate(versions.dictionary.to_pylist()):
            validated = offsets[versions.indices.to_numpy() == code]
            if validated.size:
                spans = self.unsaved.versions.setdefault(version, {})
                first = spans[topic][0] if topic in spans else int(validated[0])
                spans[topic] = (first, int(validated[-1]))
