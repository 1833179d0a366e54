"""Starts the next generation of a lake. A generation is one set of topics with one partition count.

1. *seal*: each partition gets a last manifest, which fences its worker. Workers refuse a sealed partition.
2. *carry*: open events and closed windows are written for the new partition of their unit, and the first manifests of
   the new generation are staged. Table files stay where they are, and with the same partition number; a partition that
   is no longer used hands its files to another.
3. *switch*: one file is created, `generations/<n>.json`. From this instant all staged manifests count.
4. *install*: the staged manifests get their final names, and the old segments are deleted.

After a crash before the switch, the lake is still readable, and the next attempt starts over from the sealed manifests.
After a crash past it, the next owner of a partition finishes the last step.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import gcd
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.errors import Fenced
from contracts.flags import ALLOWED_EARLINESS
from contracts.wire.partitioners import partition_of_hashes
from sinks.committing.archives import (
    FATES_WITHOUT_ROWS,
    add_ranges,
    archive_long_lists,
    ranges_by_log,
    read_ranges,
    read_removals,
    table_files,
)
from sinks.committing.commit import ManifestCommitter, detect_fencing, recover_partition
from sinks.committing.first_windows import merge_first_windows
from sinks.committing.lineage import generation_file, lineages, staged_manifest
from sinks.committing.manifest import (
    ContractUse,
    Gap,
    Horizon,
    Inheritance,
    Manifest,
    PartitionLog,
    Range,
    ResidueRef,
    Retired,
    SegmentRef,
    TopicState,
)
from sinks.formats.arrays import build_table
from sinks.formats.parquet import FileOrigin, coalesce_tables
from sinks.formats.segments import SEGMENT, write_residue, write_segment
from sinks.maintenance.open_state import closed_windows, decided_offsets, undecided_events
from sinks.storage import Storage

_CHUNK_ROWS: Final = 1_000_000  # rows that are distributed at a time
_CHUNK_BYTES: Final = 128 * 2**20


@dataclass(frozen=True, slots=True)
class NextGeneration:
    """Where the partitions of the next generation start to read."""

    topics: Sequence[Mapping[str, TopicState]]
    """By partition, then by kind of event."""
    mirrored: Mapping[PartitionLog, Sequence[Range]] = field(default_factory=dict)
    """Unread offsets that workers skip, because the lake has their records."""
    gaps: Sequence[Gap] = ()
    """The records that are lost because they were never read from the old topics."""

    @property
    def backlog(self) -> int:
        """The number of unread offsets that may have been placed under another partition count."""
        return sum(max(topic.backlog_end - topic.next_offset, 0) for kinds in self.topics for topic in kinds.values())


@dataclass(slots=True)
class _CarriedFiles:
    """The files written for one partition of the next generation."""

    origin: FileOrigin
    segments: list[SegmentRef] = field(default_factory=list)
    residue: list[ResidueRef] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class GenerationChange:
    """One attempt to end a generation and start the next: call `seal`, then `start`."""

    storage: Storage
    clock: Callable[[], Instant]
    writer: str
    """A hexadecimal name that no other attempt has."""
    allowed_lateness: Duration
    on_step: Callable[[str], None] = lambda _: None
    """Called with the name of each step as it begins."""

    def seal(self, current: Sequence[Manifest], partitions: int) -> list[Manifest]:
        """End the generation of the `current` manifests, by committing a last (sealed) manifest for each partition.

        Returns the sealed manifests by partition. This covers every partition number of the old topics and of the new
        count `partitions`, even if it had no manifest. Raises Fenced if another attempt has started the next
        generation.
        """
        self.on_step("seal")
        count = max(partitions, _partition_count(current), lineages(self.storage)[-1].partition + 1)
        # Partitions in use are sealed first, because readers check them for an unfinished change.
        numbers = dict.fromkeys([*(manifest.partition for manifest in current), *range(count)])
        sealed = {number: self._seal_partition(number, current[0]) for number in numbers}
        return [sealed[number] for number in range(count)]

    def start(self, sealed: Sequence[Manifest], next_generation: NextGeneration) -> None:
        """Start the generation after the sealed one. Raises Fenced if another attempt was first."""
        self.on_step("carry")
        continued = sealed[: len(next_generation.topics)]
        carried = [_CarriedFiles(FileOrigin.after(manifest, self.writer)) for manifest in continued]
        slowest = self._merge_horizons(sealed[: _partition_count(sealed)], sealed)
        for manifest in sealed:
            with detect_fencing(self.storage, manifest):
                self._carry_events(manifest, carried)
                self._carry_windows(manifest, slowest, carried)

        for last in sealed:
            with detect_fencing(self.storage, last):
                first = self._empty_successor(last)
                if last.partition < len(carried):
                    first = self._first_manifest(first, sealed, next_generation, carried[last.partition])
                self.storage.create_once(staged_manifest(first.partition, first.seq, self.writer), first.to_bytes())

        self.on_step("switch")
        generation = sealed[0].generation + 1
        switch = {"generation": generation, "writer": self.writer, "started_at": self.clock()}
        if not self.storage.create_once(generation_file(generation), json.dumps(switch).encode()):
            raise _overtaken_error(generation)

        self.on_step("install")
        for manifest in sealed:
            recover_partition(self.storage, manifest.partition)

    def _seal_partition(self, partition: int, peer: Manifest) -> Manifest:
        while True:
            base = recover_partition(self.storage, partition) or _empty_manifest(peer, partition=partition, seq=0)
            if base.generation > peer.generation:
                raise _overtaken_error(base.generation)
            if base.sealed:
                return base
            sealed = base.successor(self.writer, self.clock(), retire=(), sealed=True)
            with suppress(Fenced):  # its worker has committed meanwhile
                ManifestCommitter(self.storage).commit(sealed)
                return sealed

    def _carry_events(self, manifest: Manifest, carried: Sequence[_CarriedFiles]) -> None:
        """Copy an old partition's open events to the new partitions of their units.

        Events that no close has seen go into separate segments, because they must still be checked for lateness.
        """
        decided = decided_offsets(self.storage, manifest)
        for is_new in (False, True):
            segments = [segment for segment in manifest.segments if manifest.is_new(segment) == is_new]
            for target, events in _split_by_partition(
                undecided_events(self.storage, manifest, segments, decided), carried
            ):
                origin = {"origin_generation": events["generation"], "origin_partition": events["partition"]}
                rows = build_table(events, origin, SEGMENT)
                if segment := write_segment(self.storage, [rows], target.origin, len(target.segments)):
                    target.segments.append(segment.model_copy(update={"awaits_close": is_new}))

    def _carry_windows(
        self, manifest: Manifest, horizons: Mapping[str, Horizon], carried: Sequence[_CarriedFiles]
    ) -> None:
        """Copy closed windows to the new partitions of their units, so that a late exposure cannot reopen a window.

        The windows are read from the facts. A new partition may be further behind than an old partition, so it may need
        windows that the old residue no longer has.
        """
        for target, windows in _split_by_partition(closed_windows(self.storage, manifest, horizons), carried):
            if residue := write_residue(self.storage, [windows], target.origin, len(target.residue)):
                target.residue.append(residue)

    def _empty_successor(self, last: Manifest) -> Manifest:
        """Return the next manifest of a partition that is not in use. Its old files are deleted at once."""
        old_files = {
            *last.state_file_names(),
            *(file.name for file in last.archives),
            *(file.name for file in last.retired),
        }
        return _empty_manifest(
            last,
            seq=last.seq + 1,
            generation=last.generation + 1,
            writer=self.writer,
            committed_at=self.clock(),
            inherited=Inheritance(seq=last.seq + 1, offsets=0, closed_through=None, horizons={}),
            retired=tuple(Retired(name=name, at=0) for name in sorted(old_files)),
        )

    def _first_manifest(
        self, empty: Manifest, sealed: Sequence[Manifest], next_generation: NextGeneration, carried: _CarriedFiles
    ) -> Manifest:
        """Return the first manifest of a partition that is in use."""
        partition = empty.partition
        count = len(next_generation.topics)
        manifest = self._inherit_history(empty, sealed[partition::count], carried.origin)

        # A unit's partition is its hash modulo the partition count. So a unit's old and new partition numbers are equal
        # modulo the greatest common divisor of the two counts.
        old_count = _partition_count(sealed)
        step = gcd(old_count, count)
        sources = sealed[partition % step : old_count : step]
        horizons = self._merge_horizons(sources, sealed)
        closed_times = [source.closed_through or 0 for source in sources]
        closed_through = min(closed_times) or None

        decided = sum(number for fate, number in manifest.totals.items() if fate != "facts")
        inherited = Inheritance(
            seq=manifest.seq,
            offsets=decided + sum(segment.rows for segment in carried.segments),
            closed_through=closed_through,
            horizons=horizons,
        )

        copy_times = [old.last_copy_time for old in sealed if old.last_copy_time is not None]
        watermarks = [source.watermark for source in sources if source.watermark]
        new_gaps = [gap for gap in next_generation.gaps if gap.partition % count == partition]
        contracts = {
            version: ContractUse(flag_key=use.flag_key, offsets={})
            for old in sealed
            for version, use in old.contracts.items()
        }
        changes = {
            "topics": dict(next_generation.topics[partition]),
            "inherited": inherited,
            "segments": tuple(carried.segments),
            "residue": tuple(carried.residue),
            "horizons": horizons,
            "closed_through": closed_through,
            "watermark": min(watermarks, default=None),
            "last_copy_time": max(copy_times, default=None),
            "upgraded_at": {},
            "strict_through": max(source.strict_through for source in sources),
            "expired_before": max(old.expired_before for old in sealed),
            "gaps": (*manifest.gaps, *new_gaps),
            "contracts": contracts,
        }
        manifest = manifest.model_copy(update=changes)
        mirrored = {log: skipped for log, skipped in next_generation.mirrored.items() if log.partition == partition}
        manifest = add_ranges(self.storage, manifest, "mirrored", mirrored, carried.origin)
        return archive_long_lists(self.storage, manifest, carried.origin)

    def _inherit_history(self, manifest: Manifest, predecessors: Sequence[Manifest], origin: FileOrigin) -> Manifest:
        """Return the manifest with the table files, totals and offset history of the old partitions added."""
        totals = Counter[str]()
        lists = defaultdict[str, tuple[object, ...]](tuple)
        for old in predecessors:
            totals.update(old.totals)
            lists["files"] += tuple(table_files(self.storage, old))
            lists["removals"] += tuple(read_removals(self.storage, old))
            lists["earlier_logs"] += old.logs()
            lists["gaps"] += old.gaps
            lists["deleted_names"] += old.deleted_names
        first_windows = merge_first_windows(old.first_windows for old in predecessors)
        manifest = manifest.model_copy(update={**lists, "totals": dict(totals), "first_windows": first_windows})

        for list_name in FATES_WITHOUT_ROWS:
            rows = pa.concat_tables(read_ranges(self.storage, old, list_name) for old in predecessors)
            manifest = add_ranges(self.storage, manifest, list_name, ranges_by_log(rows), origin)
        return manifest

    def _merge_horizons(self, sources: Sequence[Manifest], sealed: Sequence[Manifest]) -> dict[str, Horizon]:
        """Return how far each flag is decided in a new partition: the earliest such time of its old partitions.

        With a later time, open or unread events of the slowest old partition would become late.
        """
        by_flag = defaultdict[str, list[Horizon]](list)
        for manifest in sealed:
            for flag, horizon in manifest.horizons.items():
                by_flag[flag].append(horizon)

        merged = {}
        for flag, horizons in by_flag.items():
            window = max(horizon.longest_window for horizon in horizons)
            merged[flag] = Horizon(
                longest_window=window,
                decided_through=min(self._decided_through(source, flag, window) for source in sources),
                events_since=max(horizon.events_since for horizon in horizons),
                facts_since=max(horizon.facts_since for horizon in horizons),
            )
        return merged

    def _decided_through(self, manifest: Manifest, flag: str, window: Duration) -> Instant:
        if flag in manifest.horizons:
            return manifest.horizons[flag].decided_through
        return max((manifest.closed_through or 0) - self.allowed_lateness - window - ALLOWED_EARLINESS, 0)


def _split_by_partition(
    pieces: Iterable[pa.Table], targets: Sequence[_CarriedFiles]
) -> Iterator[tuple[_CarriedFiles, pa.Table]]:
    """Split rows by the new partition of their unit, a chunk at a time."""
    for rows in coalesce_tables(pieces, _CHUNK_ROWS, _CHUNK_BYTES):
        partitions = partition_of_hashes(rows["unit_hash"].to_numpy(), len(targets))
        for partition in np.unique(partitions).tolist():
            yield targets[partition], rows.filter(pa.array(partitions == partition))


def _partition_count(manifests: Iterable[Manifest]) -> int:
    return max(topic.partitions for manifest in manifests for topic in manifest.topics.values())


def _empty_manifest(peer: Manifest, **fields: object) -> Manifest:
    """Return a manifest without topics and files; required fields default to those of `peer`."""
    shared = {"lake_id", "partition", "generation", "pipeline_version", "group", "writer", "committed_at"}
    return Manifest.model_validate({**peer.model_dump(include=shared), "topics": {}, "first_windows": {}, **fields})


def _overtaken_error(generation: int) -> Fenced:
    return Fenced(f"another command has started generation {generation} meanwhile; run this again to check the result")
