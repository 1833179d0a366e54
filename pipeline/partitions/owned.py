"""The partitions that this worker owns: where each continues, and whether the topics still match the lake.

Kafka assigns partitions, but the lake decides who owns them: the worker that commits the next manifest. A newly
assigned partition continues from its newest manifest. A revoked one is dropped, and its next owner reads again what was
not committed.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from importlib.metadata import version
from typing import Final

import faust
from faust.types import TP

from contracts.durations import Duration, Instant
from contracts.errors import KafkaUnavailable, TopicsUnfit
from contracts.records import TopicOffsets
from contracts.wire.columns import KINDS
from pipeline.join.copy_barrier import ClosePermit
from pipeline.partitions.confirmed_clock import ConfirmedClock
from pipeline.partitions.reader import PartitionOptions, PartitionReader
from pipeline.partitions.suppression import SuppressionRules
from pipeline.read.continuity import (
    adopt_topic_ids,
    check_continuity,
    commit_metadata,
    initial_topic_state,
    lost_offsets_error,
    partition_count,
)
from pipeline.read.reused_offsets import ReadPosition, find_last_records, reused_offset_error, reused_offsets
from pipeline.validate.decoder import BatchDecoder
from pipeline.write.checkpoint import first_manifest
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.clock import Clock
from runtime.kafka.fetch import PartitionFetch
from runtime.kafka.producer import OutgoingRecord
from runtime.kafka.relay_progress import RelayProgress
from runtime.kafka.topics import topic_offsets
from runtime.settings import Settings
from sinks.committing.archives import ranges_by_log, read_ranges
from sinks.committing.lineage import lineages
from sinks.committing.manifest import Manifest
from sinks.confirmed_time import MAX_CLOCK_ERROR
from sinks.maintenance.compaction import lacks_columns
from sinks.maintenance.takeover import take_over
from sinks.maintenance.tombstones import TombstoneStore
from sinks.storage import Storage

log = logging.getLogger(__name__)

VERSION: Final = version("evidence-pipeline")
"""The version of this software, as written to manifests and dead letters."""


@dataclass(slots=True)
class TopicFetches:
    """What fetches say about one topic of a partition. Times are monotonic."""

    end: int
    """The next offset after the last record in Kafka."""
    fetched_at: Instant
    """When the last fetch arrived."""
    record_time: Instant | None = None
    """Time of the newest record read."""
    first_end: int | None = None
    """The offset after the last record at the first fetch."""
    held: int = 0
    """If reading has reached an open transaction: how many records wait in or behind it."""
    held_since: Instant = 0
    """When reading reached that transaction."""

    def note(self, fetch: PartitionFetch, mono: Instant) -> None:
        """Record what a fetch says about the end of the topic."""
        written = fetch.end + fetch.held
        self.first_end = written if self.first_end is None else self.first_end
        self.end = max(self.end, written)
        if not self.held or fetch.next_offset > fetch.start:
            self.held_since = mono
        self.held = fetch.held if fetch.next_offset >= fetch.end else 0


@dataclass(slots=True)
class OwnedPartition:
    """A partition that this worker owns. Times are monotonic."""

    partition: PartitionReader
    base: Manifest
    """The newest manifest."""
    fetches: dict[str, TopicFetches]
    """The state of fetching, by topic name."""
    closed_at: Instant
    """When the last close ended; at first, when the partition was taken over."""
    chores_at: Instant
    """The earliest time of the next retention or compaction."""
    earlier_wait: Duration = 0
    """The time from the last close to the takeover, until `resume_close_interval` counts it."""
    close_check_at: Instant = 0
    """When to check next whether a close is due."""
    close_target: Instant | None = None
    """The watermark at which the next close became due; None while no close is due."""
    permit: ClosePermit = field(default_factory=ClosePermit)
    running: asyncio.Task[None] | None = None
    """The checkpoint or compaction that runs now."""
    unsaved: PartitionBuffer | None = None
    """The buffer that the running checkpoint is writing."""
    checkpoint_error: str = ""
    """Why the running checkpoint fails."""

    @property
    def buffered(self) -> tuple[int, int]:
        """Number and bytes of the events in memory."""
        partition = self.partition
        unsaved = self.unsaved
        rows, size = (unsaved.rows, unsaved.size) if unsaved is not None else (0, 0)
        return partition.unsaved.rows + rows, partition.unsaved.size + size

    @property
    def has_unsaved_copies(self) -> bool:
        """Whether it has copied misplaced records that no finished checkpoint accounts for."""
        return any(buffer and buffer.last_copy_time is not None for buffer in (self.partition.unsaved, self.unsaved))

    @property
    def awaits_permit(self) -> bool:
        """Whether a close is due, but the other partitions are not known to have passed its watermark."""
        return self.close_target is not None and self.permit.through < self.close_target

    @property
    def waits_for(self) -> int | None:
        """The partition that delays the next close, if any."""
        return self.permit.slowest if self.awaits_permit else None

    @property
    def is_fetched(self) -> bool:
        """Whether each topic has answered a fetch, so that its end is known."""
        return all(topic.first_end is not None for topic in self.fetches.values())

    @property
    def has_read_backlog(self) -> bool:
        """Whether it has read the records that were waiting at its takeover, except those of open transactions."""
        next_offsets = self.partition.next_offsets
        return self.is_fetched and all(
            topic.held or next_offsets[name] >= (topic.first_end or 0) for name, topic in self.fetches.items()
        )

    @property
    def lag(self) -> int:
        """The known number of unread records in the three topics."""
        return sum(max(topic.end - self.partition.next_offsets[name], 0) for name, topic in self.fetches.items())

    def resume_close_interval(self, mono: Instant) -> None:
        """Count the time before the takeover towards the next close, once the backlog is read.

        A close at the very start would find an old watermark, and the next close would be a whole interval later.
        """
        if self.earlier_wait and self.has_read_backlog:
            self.partition.decode()
            self.partition.mark_end({name: topic.end for name, topic in self.fetches.items()}, mono)
            self.closed_at -= self.earlier_wait
            self.earlier_wait = 0

    def waiting_for(self, mono: Instant) -> Duration:
        """Return how long the oldest record read has waited to be in the lake; 0 if none waits."""
        since = None if self.unsaved is None else self.unsaved.since
        return self.partition.age(mono) if since is None else mono - since


@dataclass(slots=True)
class OwnedPartitions:
    """Takes partitions over and gives them up as Kafka assigns them."""

    settings: Settings
    app: faust.App
    storage: Storage
    lake_id: str
    options: PartitionOptions
    decoder: BatchDecoder
    """Decodes the records of all partitions."""
    send: Callable[[OutgoingRecord], None]
    clock: Clock
    new_id: Callable[[], str]
    """Returns a new writer ID, like `CheckpointWriter.new_id`."""
    confirmed_clock: ConfirmedClock
    owned: dict[int, OwnedPartition] = field(default_factory=dict)
    """The owned partitions, by partition number."""
    has_assignment: bool = False
    """Whether Kafka has sent an assignment yet, even an empty one."""
    taking_over_since: Instant | None = None
    """When the current takeover began, by the monotonic clock; None if no takeover is running."""
    _relay_progress: RelayProgress | None = None
    _generation: int | None = None
    _tombstones: TombstoneStore | None = None
    _assignment_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def owns_all(self) -> bool:
        return len(self.owned) == self.options.partitions

    @property
    def is_leader(self) -> bool:
        """Whether this worker does the jobs that only one worker may do, such as evaluating the rollback rules.

        That worker is the owner of partition 0.
        """
        return 0 in self.owned

    def set_decoder(self, decoder: BatchDecoder) -> None:
        """Use a decoder with new flag files for all further records. Decoded events keep their contract version."""
        self.decoder = decoder
        for owned in self.owned.values():
            owned.partition.decoder = decoder

    def set_relay_progress(self, relayed: RelayProgress | None) -> None:
        """Limit the watermarks to what relays have published; None if there is no relay."""
        self._relay_progress = relayed
        for owned in self.owned.values():
            owned.partition.relay_limit.follow(relayed)

    async def take_over(self, assigned: set[TP]) -> Mapping[TP, int]:
        """Own exactly the assigned partitions; return the next offset of each.

        Raises TopicsUnfit, OffsetsLost or WrongLake if the topics do not continue what the lake has.
        """
        self.taking_over_since = self.clock.mono()
        try:
            return await self._take_over(assigned)
        finally:
            self.taking_over_since = None

    async def _take_over(self, assigned: set[TP]) -> Mapping[TP, int]:
        topics = self.settings.topics
        async with self._assignment_lock:
            numbers = {tp.partition for tp in assigned if tp.topic in topics}
            for number in self.owned.keys() - numbers:
                log.info("partition %d: given up", number)
                del self.owned[number]
            states = await self._read_topic_states()
            partition_count(states)
            for owned in self.owned.values():  # checked first, because a recreated topic would also fail the next check
                check_continuity(owned.base, states, self.lake_id)
            split = {n for n in numbers if any(TP(topic, n) not in assigned for topic in topics)}
            if split:
                raise TopicsUnfit(
                    f"partitions {sorted(split)} of {', '.join(topics)} went to different workers; "
                    "make sure that all workers of the group run this software"
                )
            await self.refresh_tombstones()
            missing = sorted(numbers)
            while missing:
                recoveries = [self._resume_partition(number, states) for number in missing]
                for error in await asyncio.gather(*recoveries, return_exceptions=True):
                    if error is not None:  # always the lowest partition's error, so that the message is reproducible
                        raise error
                missing = sorted(numbers - self.owned.keys())  # partitions that were fenced during the recovery
            self.has_assignment = True
            return {
                TP(topic, n): offset for n in numbers for topic, offset in self.owned[n].partition.next_offsets.items()
            }

    async def restart(self, owned: OwnedPartition) -> None:
        """Drop what was read since the newest manifest, and read it again."""
        number = owned.partition.number
        if self.owned.get(number) is not owned:
            return
        del self.owned[number]
        states = await self._read_topic_states()
        async with self._assignment_lock:
            if not any(tp.partition == number for tp in self.app.consumer.assignment()):
                return
            await self.refresh_tombstones()  # `evidence forget` may have fenced it
            await self._resume_partition(number, states)
        await self.rewind(self.owned[number], *self.settings.topics)

    async def rewind(self, owned: OwnedPartition, *topics: str) -> None:
        """Fetch again from the partition's next offsets in the topics."""
        partition = owned.partition
        await self.app.consumer.rewind({TP(topic, partition.number): partition.next_offsets[topic] for topic in topics})

    async def report_offsets(self, owned: OwnedPartition, offsets: Mapping[str, int]) -> None:
        """Commit offsets to Kafka, for tools that show consumer lag. The authoritative offsets are in the lake."""
        number = owned.partition.number
        if self.owned.get(number) is not owned:
            return
        try:
            await self.app.consumer.commit_for_tools(
                {TP(topic, number): offset for topic, offset in offsets.items()}, commit_metadata(self.lake_id)
            )
        except Exception as error:  # noqa: BLE001 - a rebalance or outage; the next checkpoint reports them again
            log.info("partition %d: offsets not committed to Kafka: %s", number, str(error) or type(error).__name__)

    async def check_offset(self, owned: OwnedPartition, topic: str, missing: int) -> None:
        """Handle a fetch that failed because the offset `missing` was out of range.

        Raises OffsetsLost if the topic no longer has the partition's next offset. Otherwise the error came from a
        lagging replica or an outdated fetch, so fetch again.
        """
        number = owned.partition.number
        next_offset = owned.partition.next_offsets[topic]
        if missing == next_offset:
            state = (await self._read_topic_states())[topic]
            first = state.first[number]
            end = state.end[number]
            if not first <= next_offset <= end:
                raise lost_offsets_error(topic, number, next_offset, first, end)
        await self.rewind(owned, topic)

    async def check_new_leader(self, owned: OwnedPartition, topic: str, leader_epoch: int) -> None:
        """Before records of a new leader are read, raise OffsetsLost if that leader lacks the last record read."""
        reader = owned.partition
        last = reader.last_records.get(topic)
        if last is None or leader_epoch in {-1, last.leader_epoch}:
            return
        position = {(topic, reader.number): ReadPosition(last, reader.next_offsets[topic])}
        while True:
            try:
                reused = await asyncio.to_thread(reused_offsets, self.settings, position)
                break
            except KafkaUnavailable as error:
                log.warning("partition %d: cannot check the new leader of %s yet: %s", reader.number, topic, error)
        if reused:
            raise reused_offset_error(topic, reader.number, last.offset)

    async def check_topics(self) -> None:
        """Raise what `take_over` raises if a topic was recreated, truncated or given more partitions."""
        try:
            states = await asyncio.to_thread(topic_offsets, self.settings)
        except KafkaUnavailable:
            return  # Kafka is down, and the consumer will reconnect by itself
        for number, owned in self.owned.items():
            check_continuity(owned.base, states, self.lake_id)
            for topic, fetches in owned.fetches.items():  # no fetch updates the end offset while reading is paused
                fetches.end = max(fetches.end, states[topic].end[number])

    async def refresh_tombstones(self) -> None:
        """Read the IDs that were forgotten since the last call."""
        if self._tombstones is None:
            tombstones = await asyncio.to_thread(TombstoneStore, self.storage, self.lake_id)
            # Keep the store of a concurrent call, which partitions may already use.
            self._tombstones = self._tombstones or tombstones
        else:
            await asyncio.to_thread(self._tombstones.refresh)

    async def _read_topic_states(self) -> Mapping[str, TopicOffsets]:
        """Return the offsets of the three topics. Raises KafkaUnavailable if two requests in a row get no answer.

        A request also times out if this process was paused meanwhile, which is when it must recover its partitions. So
        only a second request shows that the brokers are down.
        """
        with suppress(KafkaUnavailable):
            return await asyncio.to_thread(topic_offsets, self.settings)
        return await asyncio.to_thread(topic_offsets, self.settings)

    async def _resume_partition(self, number: int, states: Mapping[str, TopicOffsets]) -> None:
        """Start reading a partition from its newest manifest, unless this worker's state is already up to date."""
        manifest = await asyncio.to_thread(
            take_over, self.storage, number, version=VERSION, clock=self.clock.now, new_id=self.new_id
        )
        owned = self.owned.get(number)
        if owned is not None and (manifest is None or manifest.seq <= owned.base.seq or owned.running is not None):
            return
        if manifest is None:
            other = await asyncio.to_thread(self._any_manifest)
            # Check against another partition's manifest that the topics were not extended or recreated.
            if other is not None:
                check_continuity(other, states, self.lake_id)
            manifest = first_manifest(
                partition=number,
                lake_id=self.lake_id,
                group=self.settings.group,
                version=VERSION,
                topics={
                    kind: initial_topic_state(topic, states[topic], number)
                    for kind, topic in zip(KINDS, self.settings.topics, strict=True)
                },
            )
        check_continuity(manifest, states, self.lake_id)
        self._generation = self._generation or manifest.generation
        if manifest.generation != self._generation or not manifest.topics:
            raise TopicsUnfit(f"the lake has moved to generation {manifest.generation}; restart this worker")
        manifest = adopt_topic_ids(manifest, states)
        mirrored = ranges_by_log(await asyncio.to_thread(read_ranges, self.storage, manifest, "mirrored"))
        suppression = SuppressionRules(self._tombstones, {log.topic: offsets for log, offsets in mirrored.items()})
        options = replace(self.options, partitions=partition_count(states))
        reader = PartitionReader(manifest, options, self.decoder, self.send, suppression)
        with suppress(KafkaUnavailable):  # the next record that is read serves as well
            last_records = await asyncio.to_thread(find_last_records, self.settings, manifest, states)
            reader.last_records |= last_records
            reader.unsaved.is_urgent = bool(last_records)

        mono = self.clock.mono()
        now = self.clock.now()
        reader.relay_limit.follow(self._relay_progress)
        reader.resume_idle(manifest, now, mono, self.idle_limit(manifest))

        is_upgrading = any(map(lacks_columns, manifest.files))
        self.owned[number] = OwnedPartition(
            partition=reader,
            base=manifest,
            fetches={topic: TopicFetches(state.end[number], mono) for topic, state in states.items()},
            closed_at=mono,
            earlier_wait=max(now - (manifest.closed_at or manifest.committed_at or now), 0),
            chores_at=mono if is_upgrading else mono + self.settings.compact_interval,
        )
        log.info("partition %d: continuing from checkpoint %d", number, manifest.seq)

    def idle_limit(self, manifest: Manifest) -> Instant:
        """Return how far idle time may move a watermark, so that a fast clock makes no future event late.

        Windows close up to one fact window, but at most a day, beyond the time that has certainly come.
        """
        window = min((horizon.longest_window for horizon in manifest.horizons.values()), default=0)
        certain = self.confirmed_clock.now() - MAX_CLOCK_ERROR
        return certain + min(window, MAX_CLOCK_ERROR) + self.settings.allowed_lateness

    def _any_manifest(self) -> Manifest | None:
        return next(filter(None, (lineage.newest() for lineage in lineages(self.storage))), None)
