"""The manifest: the state of one partition after a checkpoint, as one small JSON file.

Ranges of offsets are half-open, `[first, next)`, unless a field says otherwise. The file
contains the SHA-256 of its canonical form, so a changed byte is noticed before anything in it is used.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple, Self

from pydantic import BaseModel, Field, NonNegativeInt, ValidationError, model_validator

from contracts.durations import Duration, Instant
from contracts.errors import DamagedFile, LakeError
from sinks.folders import Folder
from sinks.storage import DAMAGED_FILE_FIX, BlockedFile, StoredFile

RETIRED_FILE_GRACE: Final[Duration] = 600_000_000
"""How long a file is kept after it has gone out of use, so that running queries can finish."""

SCHEMA_VERSION: Final = 12
"""The lake format that this software writes; it refuses later ones. See `sinks.maintenance.takeover`."""

LOCAL_TOPIC_ID: Final = "local-import"
"""The topic ID in a lake that was written without Kafka."""

NO_TOPIC_ID: Final = "A" * 22
"""The ID that brokers report for a topic that has no ID. Topics from before Kafka 2.8 get an ID in an upgrade."""

Range = tuple[NonNegativeInt, NonNegativeInt]
GapReason = Literal["expired", "compacted", "topic_replaced", "lost_segment"]


class PartitionLog(NamedTuple):
    """One partition of one Kafka topic in one generation. Together with an offset, it identifies a record."""

    generation: int
    topic: str
    partition: int


class _Part(BaseModel):
    model_config = StoredFile.model_config


class LastRecord(_Part):
    """Identifies the last record that was read, since a broker that loses records reuses their offsets."""

    offset: NonNegativeInt
    checksum: NonNegativeInt
    """See `contracts.records.record_checksum`."""
    leader_epoch: int
    """The leader epoch of its batch; -1 if the broker has none."""


class TopicState(_Part):
    """The identity of a topic, and how far this partition of the topic has been read."""

    name: str
    topic_id: str
    partitions: int = Field(gt=0)
    first_offset: NonNegativeInt
    """Where the first checkpoint started: every offset in `[first_offset, next_offset)` is accounted for."""
    next_offset: NonNegativeInt
    closed_offset: NonNegativeInt
    """`next_offset` at the time of the last close. That close saw every event below this offset."""
    undelivered: tuple[Range, ...] = ()
    """Offsets without a record: control records, aborted and compacted ones. Older ranges are archived."""
    removed: tuple[Range, ...] = ()
    """Offsets whose rows were deleted on purpose; see `sinks.maintenance.rewriting`. Older ranges are archived."""
    backlog_end: NonNegativeInt = 0
    """Records below this offset may have been placed under another partition count, so they are always copied."""
    last_record: LastRecord | None = None
    """None until a worker of format 8 or later has read a record."""

    def is_topic(self, topic_id: str) -> bool:
        """Return whether a topic with this ID can be the topic that the lake has read."""
        return topic_id == self.topic_id or NO_TOPIC_ID in {topic_id, self.topic_id}

    @model_validator(mode="after")
    def _check_offsets(self) -> Self:
        if not self.first_offset <= self.next_offset:
            raise ValueError(f"topic {self.name}: next_offset is below first_offset")
        for name, ranges in (("undelivered", self.undelivered), ("removed", self.removed)):
            if ranges != merge_ranges(ranges):
                raise ValueError(f"topic {self.name}: {name} ranges are unsorted, overlap or touch")
            if ranges and not self.first_offset <= ranges[0][0] <= ranges[-1][1] <= self.next_offset:
                raise ValueError(f"topic {self.name}: {name} ranges are outside [first_offset, next_offset)")
        return self


class LogSpan(_Part):
    """The range of offsets that the lake accounts for, read or lost, in one topic partition of one generation."""

    generation: int
    topic: str
    partition: NonNegativeInt
    kind: str
    first_offset: NonNegativeInt
    next_offset: NonNegativeInt

    @property
    def log(self) -> PartitionLog:
        return PartitionLog(self.generation, self.topic, self.partition)


class Gap(_Part):
    """A recorded loss of records. Unknown fields are None."""

    generation: int
    topic: str
    partition: NonNegativeInt
    kind: str
    reason: GapReason
    first_offset: int | None = None
    next_offset: int | None = None
    records: int | None = None
    since: Instant | None = None
    """`since` and `until` estimate the range of event times that was lost."""
    until: Instant | None = None
    recorded_at: Instant


class SegmentRef(BlockedFile):
    """A segment: an immutable file of events that were open when it was written."""

    min_event_time: Instant
    max_event_time: Instant
    flags: dict[str, int]
    """The latest event time of each flag key."""
    offsets: dict[str, Range]
    """The lowest and the highest offset of each topic, both included, of the events of this generation."""
    has_carried: bool = False
    """Whether it has events that were carried over from an earlier generation."""
    awaits_close: bool = False
    """Whether the segment has events from an earlier generation that no close has seen, and that may still be late."""
    index_size: NonNegativeInt = 0
    """The bytes of the index at the start of a segment that is sorted by due time; 0 for other segments."""
    batch_rows: NonNegativeInt = 0
    """The rows in each full batch of a sorted segment."""
    version_tags: str | None = None
    """As in `FileRef`."""


class ResidueRef(BlockedFile):
    """A file of closed windows."""

    flags: dict[str, int]
    """The latest window end of each flag key."""


class FileRef(StoredFile):
    """A table file."""

    table: str
    staged: str | None = None
    """The name of the file until it is published as `name`; None in later manifests."""
    columns: NonNegativeInt = 0
    """The number of columns in the file; 0 for files of lake format 1, which use `Manifest.columns` instead."""
    flag_tags: str | None = None
    """Hashes of the flag keys in the file; see `sinks.formats.file_index`. None for files from before format 3."""
    version_tags: str | None = None
    """Like `flag_tags`, for the outcomes that may be corrections. None if there are none, and before format 11."""
    min_event_time: Instant | None = None
    """The earliest event time in the file.

    It is recorded only for `unit_events`, whose directories are named by record time instead of event time.
    """
    max_event_time: Instant | None = None


class ArchiveRef(StoredFile):
    """A file with the older items of one of the manifest's lists; see `sinks.committing.archives`."""

    holds: Literal["files", "undelivered", "closes", "removed", "removals", "lost", "mirrored"]


class Close(_Part):
    """The parameters of one close. Its results depend only on these parameters, the topics and the contracts.

    An audit needs it: whether an event is late depends on the close that first saw it.
    """

    seq: NonNegativeInt
    """The number of its checkpoint."""
    closed_through: Instant
    """The watermark up to which it closed windows."""
    allowed_lateness: Duration
    """The allowed lateness at the time of the close."""
    allowed_earliness: Duration = 0
    """How long before a window's start an event could still join it. It is 0 in lake format 1."""
    everything: bool = False
    """Whether the close ignored the watermark and closed all windows, as with `--close-windows`."""
    next_offsets: dict[str, NonNegativeInt]
    """By topic: all records below this offset had been read when the close ran."""


class Removal(_Part):
    """A deliberate deletion of rows: its time, rule and row counts. It never names a unit."""

    at: Instant
    rule: str
    """Why the rows were deleted, such as `forget`."""
    rows: dict[str, NonNegativeInt]
    """The number of deleted rows by fate. The keys are the keys of `Manifest.totals`, and `open`."""


class Retired(_Part):
    """A file that is no longer in use. It stays for a while, since a running query may use an older manifest."""

    name: str
    at: Instant
    """When the file went out of use."""

    def is_deletable(self, now: Instant) -> bool:
        """Return whether the file has been out of use long enough for running queries to finish."""
        return self.at + RETIRED_FILE_GRACE <= now


class ContractUse(_Part):
    """Which records one contract version validated."""

    flag_key: str
    offsets: dict[str, Range]
    """The first and the last offset of each topic, both included."""


class Horizon(_Part):
    """The time limits of a flag's data: how far its events are decided, and how much retention has deleted."""

    longest_window: Duration
    """The longest fact window of all contract versions so far."""
    decided_through: Instant = 0
    """Every event up to this event time is decided, if a close has seen it; 0 before the first close."""
    events_since: Instant = 0
    """Retention has deleted the events of windows that began before this time; 0 if it has deleted none."""
    facts_since: Instant = 0
    """Like `events_since`, but for facts."""


class Inheritance(_Part):
    """The state that a partition took over from the previous generation."""

    seq: NonNegativeInt
    """The number of its first manifest."""
    offsets: int
    """The number of offsets that the partition took over from earlier generations, whether decided or still open."""
    closed_through: Instant | None
    horizons: dict[str, Horizon]
    """How far each flag's events were decided when the generation began, by flag key."""


class Manifest(_Part):
    """The state of a partition after a checkpoint."""

    seq: NonNegativeInt
    """The number of the checkpoint, counted for each partition."""
    lake_id: str
    partition: NonNegativeInt
    schema_version: int = SCHEMA_VERSION
    pipeline_version: str
    group: str
    writer: str
    committed_at: Instant
    topics: dict[str, TopicState]
    """The state of each topic, by kind of event. Empty for a partition that the generation does not use."""
    generation: int = 1
    """Counts the sets of topics that the lake has read; see `sinks.maintenance.generations`."""
    sealed: bool = False
    """Whether this is the last manifest of its generation."""
    earlier_logs: tuple[LogSpan, ...] = ()
    """The offsets that were read in earlier generations."""
    inherited: Inheritance | None = None
    """What this generation started with; None in the first."""
    gaps: tuple[Gap, ...] = ()
    watermark: Instant | None = None
    idle_from: Instant | None = None
    """The wall-clock time from which the topics count as idle, unless they get a further record."""
    last_copy_time: Instant | None = None
    """The event time that the partition had reached when it last copied a misplaced record; None if it never has."""
    closed_at: Instant | None = None
    """The wall-clock time of the last close, or else of the first checkpoint. None before format 8."""
    closed_through: Instant | None = None
    strict_through: Instant = 0
    """Windows that end by this time accept no events from before their start.

    Lake format 1 did not accept such events, and these windows may have been closed under that format.
    """
    upgraded_at: dict[str, NonNegativeInt] = {}
    """By topic: the records below this offset were read under an earlier format, whose rules may have differed."""
    segments: tuple[SegmentRef, ...] = ()
    residue: tuple[ResidueRef, ...] = ()
    files: tuple[FileRef, ...] = ()
    """All table files of the partition, oldest first; older ones are archived."""
    columns: dict[str, NonNegativeInt] = {}
    """By table: the number of columns in files of format 1, whose `FileRef` does not record it."""
    replaced: tuple[str, ...] = ()
    """The table files that are deleted when this manifest's new files get their final names."""
    archives: tuple[ArchiveRef, ...] = ()
    closes: tuple[Close, ...] = ()
    """All closes of the partition, oldest first; older ones are archived."""
    retired: tuple[Retired, ...] = ()
    contracts: dict[str, ContractUse] = {}
    """The offsets that each contract version has validated, by version."""
    first_windows: dict[str, int] | None = None
    """When the first fact of each contract version began, even if it was deleted since. None before format 7."""
    horizons: dict[str, Horizon] = {}
    """How far each flag's events are decided, and how much retention has deleted, by flag key."""
    totals: dict[str, NonNegativeInt] = {}
    """How many offsets have each fate since the first checkpoint."""
    deleted_names: tuple[tuple[str, str], ...] = ()
    """The kinds and names of the flagless events that have lost rows to retention."""
    expired_before: Instant = 0
    """Retention has deleted the records of days before this time."""
    removals: tuple[Removal, ...] = ()
    """All removals of the partition, oldest first; older removals are archived."""

    @property
    def is_local(self) -> bool:
        """Whether imports have written the partition without Kafka. No worker owns it then."""
        return {topic.topic_id for topic in self.topics.values()} == {LOCAL_TOPIC_ID}

    @property
    def older_offsets(self) -> dict[str, int]:
        """`upgraded_at`, also for a partition that no worker has upgraded yet."""
        if self.schema_version == SCHEMA_VERSION:
            return self.upgraded_at
        return {topic.name: topic.next_offset for topic in self.topics.values()}

    @property
    def open_events(self) -> int:
        """Number of offsets that were read and have no fate yet; segments may contain more events."""
        read = sum(topic.next_offset - topic.first_offset for topic in self.topics.values())
        if self.inherited is not None:
            read += self.inherited.offsets
        return read - sum(count for fate, count in self.totals.items() if fate != "facts")

    @property
    def next_offsets(self) -> dict[str, int]:
        """The first unread offset of each topic, by its name."""
        return {topic.name: topic.next_offset for topic in self.topics.values()}

    @property
    def has_backlog(self) -> bool:
        """Whether the partition has unread records that may have been placed under another partition count."""
        return any(topic.next_offset < topic.backlog_end for topic in self.topics.values())

    @property
    def is_placeholder(self) -> bool:
        """Whether this manifest belongs to an unused partition, and exists only to reserve the partition's number."""
        return not self.topics and (self.sealed or self.generation > 1)

    def log(self, topic: str) -> PartitionLog:
        """Return the identity of this partition of a topic: its generation, topic name and partition number."""
        return PartitionLog(self.generation, topic, self.partition)

    def logs(self) -> tuple[LogSpan, ...]:
        """Return the offsets that were read in all generations, oldest first."""
        current = (
            LogSpan(
                **self.log(topic.name)._asdict(),
                kind=kind,
                first_offset=topic.first_offset,
                next_offset=topic.next_offset,
            )
            for kind, topic in self.topics.items()
        )
        return (*self.earlier_logs, *current)

    def is_new(self, segment: SegmentRef) -> bool:
        """Return whether no close has seen the events of a segment yet."""
        closed = {topic.name: topic.closed_offset for topic in self.topics.values()}
        return segment.awaits_close or any(last >= closed.get(topic, 0) for topic, (_, last) in segment.offsets.items())

    def state_file_names(self) -> frozenset[str]:
        """Return the names of the segments and residue that the next close reads."""
        return frozenset(file.name for file in (*self.segments, *self.residue))

    def unpublished_files(self) -> tuple[FileRef, ...]:
        """Return the table files that this checkpoint has staged, and that its writer or the next owner publishes."""
        return tuple(file for file in self.files if file.staged is not None)

    def files_as_published(self) -> tuple[FileRef, ...]:
        """Return the table files without their staging names, as the next manifest lists them."""
        return tuple(file.model_copy(update={"staged": None}) for file in self.files)

    def successor(self, writer: str, now: Instant, retire: Iterable[str], **changes: object) -> Self:
        """Return the next manifest, created at `now`, with `changes` applied.

        The files in `retire` go out of use, and are deleted after a grace period.
        """
        fields = {
            "seq": self.seq + 1,
            "schema_version": SCHEMA_VERSION,
            "writer": writer,
            "committed_at": now,
            "files": self.files_as_published(),
            "replaced": (),
            "retired": (
                *(file for file in self.retired if not file.is_deletable(self.committed_at)),
                *(Retired(name=name, at=now) for name in sorted(retire)),
            ),
        }
        return self.model_copy(update=fields | changes)

    def to_bytes(self) -> bytes:
        """Return the manifest as its JSON file, with its checksum."""
        body = self.model_dump(mode="json")
        return _canonical_json({**body, "sha256": hashlib.sha256(_canonical_json(body)).hexdigest()})

    @classmethod
    def from_bytes(cls, data: bytes, file: str) -> Self:
        """Read a manifest's JSON file; `file` names it in errors.

        Raises `DamagedFile` if the file was changed, or `LakeError` if a later version of this software wrote it.
        """
        try:
            body = json.loads(data)
            stored_digest = body.pop("sha256")
        except (ValueError, AttributeError, KeyError, TypeError) as error:
            raise DamagedFile(f"{file} is not a manifest: {DAMAGED_FILE_FIX}") from error
        text = _canonical_json(body)
        if hashlib.sha256(text).hexdigest() != stored_digest:
            raise DamagedFile(f"{file} was changed after it was written: {DAMAGED_FILE_FIX}")
        version = body.get("schema_version", 0)
        if version > SCHEMA_VERSION:
            raise LakeError(
                f"{file} has schema version {version}, this software reads up to {SCHEMA_VERSION}; upgrade it"
            )
        if version < SCHEMA_VERSION:
            text = _canonical_json(_upgrade(body, version))
        try:
            return cls.model_validate_json(text)
        except ValidationError as error:
            first = error.errors()[0]
            place = ".".join(map(str, first["loc"]))
            raise DamagedFile(
                f"{file} has a wrong {place or 'content'} ({first['msg']}): {DAMAGED_FILE_FIX}"
            ) from error


def staging_prefix(partition: int, seq: int, writer: str) -> str:
    """Return the prefix of all files that a writer stages for a checkpoint."""
    return f"{Folder.STAGING}/p{partition:05d}/{seq:012d}-{writer}"


def merge_ranges(ranges: Iterable[Range]) -> tuple[Range, ...]:
    """Return half-open ranges with the same offsets, sorted, disjoint, and none of them empty."""
    result: list[Range] = []
    for first, end in sorted(ranges):
        if first >= end:
            continue
        if result and first <= result[-1][1]:
            result[-1] = (result[-1][0], max(result[-1][1], end))
        else:
            result.append((first, end))
    return tuple(result)


def _upgrade(body: dict[str, Any], version: int) -> dict[str, Any]:
    """Return the JSON of an earlier format's manifest with the current fields."""
    if version == 1:
        from sinks.formats.version_1 import upgrade_manifest  # noqa: PLC0415 - loads Arrow

        body = upgrade_manifest(body)
    body.pop("awaits_backlog", None)  # `TopicState.backlog_end` says the same
    if "rerouted" in body.get("totals", ()):  # the time of the last copy is not known, so it may be recent
        body.setdefault("last_copy_time", body.get("watermark") or 0)
    return body


def _canonical_json(body: Mapping[str, object]) -> bytes:
    return json.dumps(body, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()
