"""Indexes a lake by hashes, so that the export finds changed hours without reading the lake again.

A *round* reads the new files, and looks for related records in nearby days (`record_hashes` defines them). So its cost
depends neither on the lake's age nor on the time of day. A *sweep* reads the whole lake, and compares the changed days
with all days. It finds the rare copy, correction or retry that is dated days from its original.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Self

import msgspec
import numpy as np

from contracts.durations import DAY, Duration, Instant
from contracts.errors import DamagedFile
from export.index.day_links import DaySums
from export.index.file_summaries import (
    FileReader,
    LakeFile,
    Part,
    Sums,
    VersionedEvent,
    add_up,
    join_sums,
)
from export.index.hash_store import HashStore
from export.index.links import Links
from export.index.recent_subjects import RecentSubjects
from export.index.record_hashes import HOURS_PER_DAY, Hasher
from export.index.shards import NEAR_DAYS, Shard, ShardUpdate, sum_days
from export.lake_state import LakeState
from export.rows.request_rules import FirstAnswer, earliest
from export.specs import EVENTS, FACTS, PROBLEMS
from sinks.formats.arrays import Integers
from sinks.formats.digests import digest_of
from sinks.formats.parquet import writer_partition
from sinks.snapshot import LakeSnapshot, take_snapshot
from sinks.storage import open_storage
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.progress import Progress

SWEEP_INTERVAL: Final = DAY
"""The time between sweeps. A new correction starts a sweep sooner, since it is often dated long after its original."""

SWEEP_PAUSE_FACTOR: Final = 10
"""The next sweep waits this many times the CPU time of the last one."""

StartTimer = Callable[[], Callable[[], bool]]
"""Returns a function that says whether there is still time for a step that begins now."""

_FORMAT: Final = 5
"""Raise it when summaries or links are computed in another way."""

_ACROSS_PARTITIONS: Final = -1
"""The number of the shard whose files may share subjects with several partitions."""


class IndexState(msgspec.Struct):
    """The state of an index, which the cache stores. It contains no unit IDs or event IDs."""

    format: str
    shards: dict[int, Shard] = {}
    swept_at: Instant | None = None
    """When the last sweep ended. Before the first sweep, rounds read only the recent days."""
    sweep_cost: Duration = 0
    swept_through: Instant | None = None
    """The records that were published before this time are compared with all days."""


@dataclass(frozen=True)
class IndexedShard:
    """The totals and links of an updated shard, from which the export plans the hours to write."""

    names: Sequence[str]
    sums: Sums
    file_of_sum: Integers
    totals: Sums
    links: Links
    overused: frozenset[int]
    traits: Mapping[int, set[bytes]]
    answers: Sequence[FirstAnswer]
    versioned: Mapping[int, set[VersionedEvent]]
    flagless_outcomes: set[str]
    flags_with_facts: Mapping[int, set[str]]
    """By day."""
    damaged: Sequence[tuple[LakeFile, DamagedFile]]
    unread_events: Mapping[str, range]
    first_known_hour: int
    is_swept: bool
    has_unswept_versions: bool

    @classmethod
    def of(cls, update: ShardUpdate) -> Self:
        shard = update.shard
        pieces = [summary.sums for summary in shard.files.values()]
        traits = defaultdict[int, set[bytes]](set)
        versioned = defaultdict[int, set[VersionedEvent]](set)
        flags_with_facts = defaultdict[int, set[str]](set)
        for summary in shard.files.values():
            for flag in summary.flags_with_facts:
                flags_with_facts[int(summary.sums["hour"][0]) // HOURS_PER_DAY].add(flag)
            for day, encoded in summary.traits.items():
                traits[day].add(encoded)
            for hour, events in summary.versioned.items():
                versioned[hour].update(events)

        sums = join_sums(pieces)
        totals = add_up([sums])
        days, _ = sum_days(totals)
        first_known_hour = update.first_known_hour()
        return cls(
            names=[*shard.files],
            sums=sums,
            file_of_sum=np.repeat(np.arange(len(pieces)), [*map(len, pieces)]),
            totals=totals,
            links=shard.links.rows,
            overused=shard.links.overused,
            traits=traits,
            answers=earliest(answer for summary in shard.files.values() for answer in summary.answers),
            versioned=versioned,
            flagless_outcomes={name for summary in shard.files.values() for name in summary.flagless_outcomes},
            flags_with_facts=flags_with_facts,
            damaged=[(update.files[name], error) for name, error in update.damaged.items()],
            unread_events=update.unread_events(),
            first_known_hour=first_known_hour,
            is_swept=days == shard.links.swept and not first_known_hour,
            has_unswept_versions=any(
                versions != shard.links.swept.get(day, (0, 0))[1] for day, (_, versions) in days.items()
            ),
        )

    def files_with(self, part: Part, hours: Sequence[int]) -> set[str]:
        is_wanted = (self.sums["part"] == part) & np.isin(self.sums["hour"], hours)
        return {self.names[number] for number in np.unique(self.file_of_sum[is_wanted]).tolist()}

    def unread_files_with(self, hours: Collection[int]) -> set[str]:
        """Return the unread files that may have events in some hours."""
        return {name for name, possible in self.unread_events.items() if any(hour in possible for hour in hours)}


class LakeIndex:
    """The index of one process. Use it from one thread."""

    def __init__(self, lake: str, clock: Callable[[], Instant]) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._clock = clock
        self._hasher = Hasher()
        self._store = HashStore()
        self._recent: dict[int, RecentSubjects] = {}
        self.state = IndexState("")
        self._indexed: dict[int, tuple[object, IndexedShard]] = {}
        """By shard: the inputs of its last update, and the result."""

    def adopt(self, state: IndexState | None) -> None:
        """Continue from the state of an earlier process or a sweep. Start empty if that state has another format."""
        own_format = digest_of(
            [_FORMAT, self._hasher.fingerprint(), [spec.definition for spec in (EVENTS, FACTS, PROBLEMS)]]
        )
        self.state = state if state and state.format == own_format else IndexState(own_format)
        self._indexed = {}

    def distrust(self, error: DamagedFile) -> None:
        """Drop the summary of the damaged file, so that the next round reads and verifies it again."""
        for shard in self.state.shards.values():
            shard.files = {name: summary for name, summary in shard.files.items() if name not in str(error)}
        self._indexed = {}

    def update(
        self, snapshot: LakeSnapshot, lake: LakeState, start_timer: StartTimer, progress: Progress
    ) -> list[IndexedShard]:
        """Index a snapshot's recent days, and then earlier days while there is time. Raises FilesReplaced."""
        erasure = lake.erasure
        reader = FileReader(self._storage, snapshot, self._hasher)
        updates = self._prepare(reader, progress)
        behind = []
        for number, update in updates.items():
            inputs = update.files.keys(), snapshot.missing, reader.rows.ledger, erasure, update.first_recent_day
            known_inputs, indexed = self._indexed.get(number, (None, None))
            if not indexed or indexed.damaged or indexed.first_known_hour or inputs != known_inputs:
                update.run(update.first_recent_day, erasure)
                behind.append((number, inputs))

        has_time = start_timer()  # only now, so that heavy traffic cannot starve the earlier days
        has_advanced = False
        for number, inputs in behind:
            may_advance = self.state.swept_at is not None and (has_time() or not has_advanced)
            if may_advance and updates[number].first_known_hour():
                updates[number].run(0, erasure, has_time)
                has_advanced = True
            self._indexed[number] = inputs, IndexedShard.of(updates[number])

        shards = [self._indexed[number][1] for number in updates]
        if all(shard.is_swept for shard in shards):  # a young or idle lake needs no sweep
            self.state.swept_at = self.state.swept_at or self._clock()
            self.state.swept_through = lake.complete_through
        return shards

    def sweep(self, progress: Progress) -> None:
        """Bring all days up to date. Each shard gets a new snapshot, because a sweep may take hours."""

        def prepare() -> dict[int, ShardUpdate]:
            return self._prepare(FileReader(self._storage, take_snapshot(self._storage), self._hasher), progress)

        def sweep_shard(number: int) -> None:
            try:
                if update := prepare().get(number):
                    update.run(0, lake.erasure, sweeps=True)
            except DamagedFile as error:
                self.distrust(error)
                raise

        lake = LakeState.read(self._storage)
        swept_before = self._swept_days()
        self._indexed = {}
        for number in retry_on_compaction(prepare):
            retry_on_compaction(partial(sweep_shard, number))
        self.state.swept_through = lake.complete_through
        if self.state.swept_at is None or self._swept_days() != swept_before:
            self.state.swept_at = self._clock()

    def is_sweep_due(self) -> bool:
        """Return whether a changed day still needs a sweep, and the pause since the last sweep is over."""
        shards = [shard for _, shard in self._indexed.values()]
        if all(shard.is_swept for shard in shards):
            return False
        if self.state.swept_at is None:
            return True
        age = abs(self._clock() - self.state.swept_at)
        is_wanted = age >= SWEEP_INTERVAL or any(shard.has_unswept_versions for shard in shards)
        return is_wanted and age >= SWEEP_PAUSE_FACTOR * self.state.sweep_cost

    def _swept_days(self) -> dict[int, DaySums]:
        return {number: dict(shard.links.swept) for number, shard in self.state.shards.items()}

    def _prepare(self, reader: FileReader, progress: Progress) -> dict[int, ShardUpdate]:
        """Return an update for each shard of a snapshot, and drop all other shards and files."""
        parts = _divide(reader.snapshot)
        if reader.snapshot.generation > 1 and self.state.shards.keys() - {_ACROSS_PARTITIONS}:
            self.state.swept_at = None  # a change of topics drops the partitions' shards, with their links
        self.state.shards = {number: self.state.shards.get(number) or Shard() for number in parts}
        self._recent = {number: self._recent.get(number) or RecentSubjects() for number in parts}
        self._indexed = {number: known for number, known in self._indexed.items() if number in parts}

        # Records that are a day late are common, and their day is compared with the days before it.
        first_recent_day = self._clock() // DAY - NEAR_DAYS - 1
        updates = {
            number: ShardUpdate(
                shard, self._lake, reader, parts[number], self._store, self._recent[number], first_recent_day, progress
            )
            for number, shard in self.state.shards.items()
        }
        replaced = set(self._store).difference(*parts.values())
        self._store.trim(dict.fromkeys(replaced))
        return updates


def _divide(snapshot: LakeSnapshot) -> dict[int, dict[str, LakeFile]]:
    """Return the files of each shard by name. The newest files come first, because workers replace them soonest.

    A unit's events are in one partition, until the topics change. Events without a flag are in two shards: a relayed
    row may move to another unit, and a call outcome needs the exposures of its request.
    """
    by_partition = snapshot.generation == 1
    shards = defaultdict[int, dict[str, LakeFile]](dict)
    for manifest, segment in snapshot.segments:
        shards[manifest.partition if by_partition else _ACROSS_PARTITIONS][segment.name] = segment
    for file in sorted(snapshot.files, key=lambda file: file.name.partition("/dt=")[2], reverse=True):
        if by_partition:
            shards[writer_partition(file.name)][file.name] = file
        if not by_partition or file.table == "unit_events":
            shards[_ACROSS_PARTITIONS][file.name] = file
    return dict(shards)
