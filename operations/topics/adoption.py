"""Continues a lake whose topics have changed, or that has lost records: the work of `evidence topics adopt`.

Losses are recorded within the current generation. Different topics or a new partition count start the next generation.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from contracts.durations import Duration, Instant
from contracts.errors import Fenced, OffsetsLost, WrongLake
from contracts.records import TopicOffsets
from contracts.times import record_time
from contracts.wire.columns import KINDS, Kind
from operations.topics.mirrors import MirroredOffsets, MirrorSearch
from pipeline.partitions.owned import VERSION
from pipeline.read.continuity import initial_topic_state, partition_count
from pipeline.validate.decoder import BatchDecoder
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.committing.archives import ranges_by_log, read_ranges
from sinks.committing.commit import detect_fencing
from sinks.committing.lineage import lineages, newest_manifests, read_lake_id
from sinks.committing.manifest import Gap, GapReason, Manifest, PartitionLog, Range, SegmentRef, TopicState
from sinks.maintenance.generations import GenerationChange, NextGeneration
from sinks.maintenance.losses import drop_unreadable, skip_expired, unreadable_files
from sinks.maintenance.takeover import take_over
from sinks.storage import Storage

_PEEK_OFFSETS: Final = 100  # offsets that are read to find the first record after a gap


@dataclass(slots=True)
class AdoptionPlan:
    """What has changed, and what is lost by continuing. The command prints these fields as JSON."""

    generation: int = 1
    """The lake's generation afterwards."""
    starts_generation: bool = False
    changes: list[str] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    events_in_lost_segments: int = 0
    """The maximum number of open events that are lost because their segment files are missing or damaged."""
    open_events: int = 0
    """The number of open events that move to the next generation."""
    backlog: int = 0
    """The number of unread records that may have been published before the partition count changed."""
    mirrored: int = 0
    """The number of records in the new topics that are skipped, because the lake has read them before."""
    new_topics: list[str] = field(default_factory=list)


@dataclass(kw_only=True)
class TopicAdoption:
    """Updates a lake so that workers can continue with the changed topics."""

    storage: Storage
    reader: TopicReader
    names: Mapping[Kind, str]
    """The topics to continue with."""
    topic_offsets: Callable[[], Mapping[str, TopicOffsets]]
    """Returns the topics' current IDs and offsets."""
    truncated: Collection[str] = ()
    """The topics that have lost records that the lake has read, whether or not new records have their offsets."""
    decoder: BatchDecoder
    allowed_lateness: Duration
    clock: Callable[[], Instant]
    new_id: Callable[[], str]
    progress: Callable[[int, int], None] = lambda _done, _all: None
    on_step: Callable[[str], None] = lambda _: None

    def plan(self) -> AdoptionPlan:
        """Return what `apply` would do, and write nothing. Raises TopicsUnfit if the partition counts differ."""
        manifests = self._newest_manifests()
        topics = self.topic_offsets()
        partition_count(topics)  # raises if the counts differ
        if not manifests:
            return AdoptionPlan()

        plan = AdoptionPlan(generation=manifests[0].generation, changes=[*self._topic_changes(manifests, topics)])
        plan.starts_generation = bool(plan.changes)
        readable = [self._plan_losses(manifest, topics, plan) for manifest in manifests]
        if plan.starts_generation:
            plan.generation += 1
            plan.open_events = sum(manifest.open_events for manifest in manifests)
            plan.new_topics = [self.names[kind] for kind in self._replaced_kinds(manifests, topics)]
            mirrored = self._find_mirrored(readable, topics)
            next_generation = self._next_generation(readable, topics, mirrored)
            plan.mirrored = sum(end - first for offsets in mirrored.values() for first, end in offsets)
            plan.backlog = next_generation.backlog
            plan.gaps += next_generation.gaps
        return plan

    def apply(self) -> list[Gap]:
        """Record all losses, and start the next generation if the topics need one; return the new gaps.

        It works from the state of the lake and the topics at this time. After any error, call it again.
        """
        self._newest_manifests()  # raises if a manifest belongs to another lake
        topics = self.topic_offsets()
        gaps = []
        for lineage in lineages(self.storage):
            gaps += self._record_losses(lineage.partition, topics)

        manifests = self._newest_manifests()
        if manifests and any(self._topic_changes(manifests, topics)):
            change = GenerationChange(self.storage, self.clock, self.new_id(), self.allowed_lateness, self.on_step)
            sealed = change.seal(manifests, partition_count(topics))

            topics = self.topic_offsets()  # read again, to include the records that the fenced workers rerouted
            in_use = [manifest for manifest in sealed if manifest.topics]
            next_generation = self._next_generation(in_use, topics, self._find_mirrored(in_use, topics))
            change.start(sealed, next_generation)
            gaps += next_generation.gaps
        return gaps

    def _newest_manifests(self) -> list[Manifest]:
        """Return each partition's newest manifest. Raises WrongLake if one belongs to another lake."""
        lake_id = read_lake_id(self.storage)
        manifests = newest_manifests(self.storage)
        for manifest in manifests:
            if manifest.lake_id != lake_id:
                raise WrongLake(
                    f"partition {manifest.partition} has a manifest of another lake; restore manifests/ from a backup"
                )
        return manifests

    # What has changed

    def _topic_changes(self, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]) -> Iterator[str]:
        """Yield the reasons for a new generation."""
        # `apply` seals the manifests before it starts the next generation.
        if any(manifest.sealed for manifest in manifests):
            yield "An earlier run of this command did not finish."

        for kind in self._replaced_kinds(manifests, topics):
            old_name = manifests[0].topics[kind].name
            if old_name != self.names[kind]:
                yield f"The topic of {kind}s is now {self.names[kind]} instead of {old_name}."
            elif old_name in self.truncated:
                yield f"Topic {old_name} was truncated: it has lost records that the lake has read."
            else:
                yield f"Topic {old_name} was recreated, or is on another cluster."

        old_count = manifests[0].topics["exposure"].partitions
        if old_count != partition_count(topics):
            yield f"The partition count changed from {old_count} to {partition_count(topics)}."

    def _replaced_kinds(self, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]) -> list[Kind]:
        """Return the kinds of event whose topic was renamed, recreated or truncated, so that old offsets are void."""
        return [
            kind
            for kind in KINDS
            if not all(self._offsets_still_valid(manifest, kind, topics) for manifest in manifests)
        ]

    def _offsets_still_valid(self, manifest: Manifest, kind: Kind, topics: Mapping[str, TopicOffsets]) -> bool:
        """Return whether a partition's offsets are still valid for a kind of event."""
        committed = manifest.topics[kind]
        if committed.name != self.names[kind] or committed.name in self.truncated:
            return False
        return (
            committed.is_topic(topics[committed.name].topic_id)
            and committed.partitions <= topics[committed.name].partitions
        )

    # Losses

    def _plan_losses(self, manifest: Manifest, topics: Mapping[str, TopicOffsets], plan: AdoptionPlan) -> Manifest:
        """Add a partition's losses to the plan; return its manifest without unreadable segments."""
        for gap in self._expiry_gaps(manifest, topics):
            plan.changes.append(f"Records of {gap.topic} [{gap.partition}] expired before a worker read them.")
            plan.gaps.append(gap)

        unreadable = unreadable_files(self.storage, manifest)
        for file in unreadable:
            plan.changes.append(f"The file {file.name} is missing or damaged.")
            if isinstance(file, SegmentRef):
                plan.events_in_lost_segments += file.rows
        segments = tuple(segment for segment in manifest.segments if segment not in unreadable)
        return manifest.model_copy(update={"segments": segments})

    def _record_losses(self, partition: int, topics: Mapping[str, TopicOffsets]) -> list[Gap]:
        """Commit a partition's losses, first unreadable files and then expired records, and return the new gaps."""
        gaps: list[Gap] = []
        while True:
            base = take_over(self.storage, partition, version=VERSION, clock=self.clock, new_id=self.new_id)
            if base is None or not base.topics:  # the current generation does not use this partition
                return gaps
            # If a worker commits first, the loop starts again from that worker's manifest.
            with suppress(Fenced), detect_fencing(self.storage, base):
                if unreadable_files(self.storage, base):
                    gaps += drop_unreadable(self.storage, base, self.new_id(), self.clock())
                elif expired := [*self._expiry_gaps(base, topics)]:
                    skip_expired(self.storage, base, expired, self.new_id(), self.clock())
                    gaps += expired
                else:
                    return gaps

    def _expiry_gaps(self, manifest: Manifest, topics: Mapping[str, TopicOffsets]) -> Iterator[Gap]:
        """Yield a gap for each topic in which records of this partition expired before a worker read them."""
        for kind in KINDS:
            if not self._offsets_still_valid(manifest, kind, topics):
                continue
            committed = manifest.topics[kind]
            retained = OffsetSpan(
                topics[committed.name].first[manifest.partition], topics[committed.name].end[manifest.partition]
            )
            if committed.next_offset < retained.first:
                until = self._first_record_time(committed.name, manifest.partition, retained)
                yield self._gap(manifest, kind, "expired", retained.first, until)

    def _first_record_time(self, topic: str, partition: int, retained: OffsetSpan) -> Instant:
        """Return the time of the oldest record that a partition still has, or the current time."""
        span = OffsetSpan(retained.first, min(retained.end, retained.first + _PEEK_OFFSETS))
        with suppress(OffsetsLost):
            for _, _, records in [*self.reader.read({(topic, partition): span})]:
                return record_time(records[0].timestamp)
        return self.clock()

    def _unread_in_old_topic(self, manifests: Sequence[Manifest], kind: Kind) -> Iterator[Gap]:
        """Yield a gap for each partition of a replaced topic that may have unread records.

        This applies if the old topic's records were not mirrored to the new topic.
        """
        old = manifests[0].topics[kind]
        topic_id = self.reader.topic_id(old.name)
        still_exists = old.name != self.names[kind] and topic_id is not None and old.is_topic(topic_id)
        spans = self.reader.spans(old.name) if still_exists else {}

        for manifest in manifests:
            next_offset = manifest.topics[kind].next_offset
            retained = spans.get(manifest.partition)
            if retained is not None and retained.end > next_offset:
                yield self._gap(manifest, kind, "topic_replaced", retained.end, self.clock())
            elif retained is None and next_offset > 0:  # the old topic is gone, so the size of the loss is unknown
                yield self._gap(manifest, kind, "topic_replaced", None, self.clock())

    def _gap(self, manifest: Manifest, kind: Kind, reason: GapReason, end: int | None, until: Instant) -> Gap:
        """Return the gap from a partition's next offset to the offset `end`, which is None if unknown.

        In event time, the gap lasts from the partition's watermark to `until`.
        """
        committed = manifest.topics[kind]
        return Gap(
            **manifest.log(committed.name)._asdict(),
            kind=kind,
            reason=reason,
            first_offset=committed.next_offset,
            next_offset=end,
            records=None if end is None else end - committed.next_offset,
            since=manifest.watermark and min(manifest.watermark, until),  # None without a watermark
            until=until,
            recorded_at=self.clock(),
        )

    # The next generation

    def _find_mirrored(self, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]) -> MirroredOffsets:
        """Return the offsets in the replaced topics whose records the lake has already read."""
        kinds = {self.names[kind]: kind for kind in self._replaced_kinds(manifests, topics)}
        spans = {
            (name, partition): OffsetSpan(first, topics[name].end[partition])
            for name in kinds
            for partition, first in topics[name].first.items()
        }
        search = MirrorSearch(self.storage, manifests, self.decoder, self.clock())
        return search.find(self.reader, kinds, spans, self.progress)

    def _next_generation(
        self, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets], mirrored: MirroredOffsets
    ) -> NextGeneration:
        """Return where each partition starts in the next generation, which offsets it skips, and what is lost.

        A topic that stays continues at its next offset. A replaced topic starts at its first offset, and skips the
        mirrored records. If it is no mirror, the unread records of the old topic are a gap.
        """
        replaced = self._replaced_kinds(manifests, topics)
        count = partition_count(topics)
        is_resized = count != manifests[0].topics["exposure"].partitions
        # A backlog is the unread records that may have been placed under another partition count.
        has_backlog = is_resized or any(manifest.has_backlog for manifest in manifests)
        previous = {manifest.partition: manifest for manifest in manifests}

        starts: list[dict[str, TopicState]] = [{} for _ in range(count)]
        skipped: dict[PartitionLog, Sequence[Range]] = {}
        for kind, name in self.names.items():
            for partition in range(count):
                first = topics[name].first[partition]
                to_skip: Sequence[Range] = mirrored.get((name, partition), ())
                if kind not in replaced and partition in previous:
                    first = previous[partition].topics[kind].next_offset
                    to_skip = self._still_to_skip(previous[partition], name, first)
                if to_skip:
                    skip_start, skip_end = to_skip[0]
                    if skip_start <= first:  # start after the first range, instead of reading and skipping it
                        first = skip_end
                        to_skip = to_skip[1:]

                offsets = dict.fromkeys(("first_offset", "next_offset", "closed_offset"), first)
                offsets["backlog_end"] = topics[name].end[partition] if has_backlog else 0
                starts[partition][kind] = initial_topic_state(name, topics[name], partition).model_copy(update=offsets)
                skipped[PartitionLog(manifests[0].generation + 1, name, partition)] = to_skip

        mirror_topics = {name for name, _ in mirrored}
        gaps: list[Gap] = []
        for kind in replaced:
            if self.names[kind] not in mirror_topics or self.names[kind] in self.truncated:
                gaps += self._unread_in_old_topic(manifests, kind)
        return NextGeneration(starts, skipped, gaps)

    def _still_to_skip(self, manifest: Manifest, topic: str, next_offset: int) -> list[Range]:
        """Return the offset ranges that workers must still skip, since they mirror records that the lake has read."""
        by_log = ranges_by_log(read_ranges(self.storage, manifest, "mirrored"))
        return [(first, end) for first, end in by_log.get(manifest.log(topic), ()) if end > next_offset]
