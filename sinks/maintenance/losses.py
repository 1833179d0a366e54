"""Records losses, so that a partition can continue: records that expired unread, and missing or damaged segments.

A loss is recorded in one commit, which adds gaps to the manifest and gives the offsets the fate `lost`. Lost residue
leaves no gap, because it is rebuilt from the facts.
"""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.errors import DamagedFile
from contracts.wire.partitioners import partition_of_hashes
from sinks.committing.archives import FATES_WITHOUT_ROWS, add_ranges, ranges_by_log, read_ranges, table_files
from sinks.committing.commit import ManifestCommitter
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Gap, LogSpan, Manifest, PartitionLog, Range, ResidueRef, SegmentRef
from sinks.formats.parquet import FileOrigin
from sinks.formats.positions import POSITION_COLUMNS, as_ranges, offsets_by_log
from sinks.formats.segments import write_residue
from sinks.formats.tables import read_table_file
from sinks.maintenance.open_state import closed_windows, decided_offsets, undecided_events
from sinks.storage import Storage


def unreadable_files(storage: Storage, manifest: Manifest) -> list[SegmentRef | ResidueRef]:
    """Return the segments and residue of a partition that are missing or damaged. Reads all of them."""
    files: list[SegmentRef | ResidueRef] = [*manifest.segments, *manifest.residue]
    unreadable = []
    for file in files:
        try:
            storage.source(file)
        except FileNotFoundError, DamagedFile:
            unreadable.append(file)
    return unreadable


def skip_expired(storage: Storage, base: Manifest, gaps: Sequence[Gap], writer: str, now: Instant) -> None:
    """Commit a manifest that skips records which expired in Kafka before they were read.

    Raises Fenced. Each gap must begin at its topic's next offset in `base`.
    """
    topics = dict(base.topics)
    lost = {}
    for gap in gaps:
        topics[gap.kind] = topics[gap.kind].model_copy(update={"next_offset": gap.next_offset})
        lost[base.log(gap.topic)] = [(base.topics[gap.kind].next_offset, topics[gap.kind].next_offset)]
    manifest = base.successor(writer, now, retire=(), topics=topics)
    ManifestCommitter(storage).commit(_add_losses(storage, manifest, gaps, lost))


def drop_unreadable(storage: Storage, base: Manifest, writer: str, now: Instant) -> list[Gap]:
    """Commit a manifest without the unreadable segments and residue, and return the new gaps. Raises Fenced."""
    unreadable = unreadable_files(storage, base)
    if not unreadable:
        return []
    others = [manifest for manifest in newest_manifests(storage) if manifest.partition != base.partition]
    dropped = [segment for segment in base.segments if segment in unreadable]
    segments = tuple(segment for segment in base.segments if segment not in unreadable)

    residue = base.residue
    if any(file in unreadable for file in residue):
        origin = FileOrigin.after(base, writer)
        rebuilt = write_residue(storage, _windows_of_partition(storage, base, others), origin)
        residue = (rebuilt,) if rebuilt else ()

    gaps = []
    lost = _lost_offsets(storage, base, others, dropped) if dropped else {}
    for span, offsets in lost.items():
        gap = Gap(
            **span.log._asdict(),
            kind=span.kind,
            reason="lost_segment",
            first_offset=offsets[0][0],
            next_offset=offsets[-1][1],
            records=sum(end - first for first, end in offsets),
            since=min(segment.min_event_time for segment in dropped),
            until=max(segment.max_event_time for segment in dropped),
            recorded_at=now,
        )
        gaps.append(gap)

    retire = base.state_file_names() - {file.name for file in (*segments, *residue)}
    manifest = base.successor(writer, now, retire, segments=segments, residue=residue)
    manifest = _add_losses(storage, manifest, gaps, {span.log: offsets for span, offsets in lost.items()})
    ManifestCommitter(storage).commit(_recount_open_events(storage, manifest))
    return gaps


def _windows_of_partition(storage: Storage, base: Manifest, others: Sequence[Manifest]) -> Iterator[pa.Table]:
    """Yield the closed windows of a partition's units; facts of earlier generations may be in any partition."""
    count = base.topics["exposure"].partitions
    for manifest in (base, *others):
        for windows in closed_windows(storage, manifest, base.horizons):
            partitions = partition_of_hashes(windows["unit_hash"].to_numpy(), count)
            yield windows.filter(pa.array(partitions == base.partition))


def _lost_offsets(
    storage: Storage, base: Manifest, others: Sequence[Manifest], dropped: Sequence[SegmentRef]
) -> dict[LogSpan, list[Range]]:
    """Return the offsets that were only in the dropped segments."""
    spans = []
    for span in base.logs():
        firsts = [segment.offsets[span.topic][0] for segment in dropped if span.topic in segment.offsets]
        if firsts and span.generation == base.generation:
            spans.append(span.model_copy(update={"first_offset": min(firsts)}))

    searched = [base]
    # Records from an earlier generation's partition may now be spread over all partitions.
    if any(segment.has_carried for segment in dropped):
        searched += others
        spans += [span for manifest in searched for span in manifest.earlier_logs]

    starts = {span.log: span.first_offset for span in spans}
    is_lost = {span.log: np.ones(span.next_offset - span.first_offset, np.bool_) for span in spans}
    for manifest in searched:
        for log, accounted in _accounted_ranges(storage, manifest):
            for first, end in accounted if log in starts else ():
                is_lost[log][max(first - starts[log], 0) : max(end - starts[log], 0)] = False

    lost = {span: as_ranges(np.flatnonzero(is_lost[span.log]) + span.first_offset) for span in spans}
    return {span: offsets for span, offsets in lost.items() if offsets}


def _accounted_ranges(storage: Storage, manifest: Manifest) -> Iterator[tuple[PartitionLog, Sequence[Range]]]:
    """Yield the offsets that have a fate in a partition, or are in one of its readable segments."""
    for list_name in FATES_WITHOUT_ROWS:
        yield from ranges_by_log(read_ranges(storage, manifest, list_name)).items()

    unreadable = unreadable_files(storage, manifest)
    readable = [segment for segment in manifest.segments if segment not in unreadable]
    sources = [undecided_events(storage, manifest, readable, decided={})]
    sources += [
        read_table_file(storage, file, POSITION_COLUMNS)
        for file in table_files(storage, manifest)
        if file.table != "facts"
    ]
    for source in sources:
        for records in source:
            for log, offsets in offsets_by_log(records).items():
                yield log, as_ranges(np.sort(offsets))


def _add_losses(
    storage: Storage, manifest: Manifest, gaps: Sequence[Gap], lost: Mapping[PartitionLog, Sequence[Range]]
) -> Manifest:
    if not gaps:
        return manifest
    totals = {**manifest.totals, "lost": manifest.totals.get("lost", 0) + sum(gap.records or 0 for gap in gaps)}
    manifest = manifest.model_copy(update={"gaps": (*manifest.gaps, *gaps), "totals": totals})
    origin = FileOrigin(
        manifest.lake_id, manifest.partition, manifest.seq, manifest.writer, manifest.pipeline_version, {}
    )
    return add_ranges(storage, manifest, "lost", lost, origin)


def _recount_open_events(storage: Storage, manifest: Manifest) -> Manifest:
    """Correct the number of offsets that a partition took over from earlier generations, after a loss.

    If several partitions lose such events, the first partition records all of the losses, including events that it
    never had.
    """
    if manifest.inherited is None:
        return manifest
    events = undecided_events(storage, manifest, manifest.segments, decided_offsets(storage, manifest))
    offsets = manifest.inherited.offsets + sum(map(len, events)) - manifest.open_events
    return manifest.model_copy(update={"inherited": manifest.inherited.model_copy(update={"offsets": offsets})})
