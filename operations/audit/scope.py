"""Chooses what `evidence verify --since` reads of a partition.

The audit trusts one past close, and repeats all later closes. For example, the time is last night at 22:00, and a fact
window lasts a day. The windows that were open at 22:00 began up to a day earlier, so the topics are read from there on.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.durations import DAY, Instant
from operations.audit.lake_files import read_intact
from sinks.committing.manifest import Close, FileRef, Manifest
from sinks.formats.parquet import writer_checkpoint
from sinks.formats.tables import day_of
from sinks.storage import Storage

_WINDOWS_OF_CONTEXT: Final = 3
"""An event waits for one window. Its fate depends on windows that ended one window before it, and began one earlier."""


@dataclass(frozen=True)
class AuditScope:
    """The part of a partition that is audited."""

    files: Sequence[FileRef]
    """They have the rows of all records from `first_offsets` on."""
    first_offsets: Mapping[str, int] = field(default_factory=dict)
    """By topic. Other topics are audited from their start."""
    trusted_closes: int = 0
    """How many of the partition's first closes are not repeated."""
    since: Instant | None = None
    """In the next close, the windows that were due by this time are trusted too. After a backlog, it spans days."""


def scope_since(
    storage: Storage, manifest: Manifest, files: Sequence[FileRef], closes: Sequence[Close], since: Instant
) -> AuditScope:
    """Return what is needed to repeat the closes after the watermark reached `since`. Raises FilesMoved."""
    watermarks = [close.closed_through for close in closes if close.closed_through <= since]
    if not watermarks:
        has_all_facts = not any(horizon.facts_since for horizon in manifest.horizons.values())
        return AuditScope(files, since=since if has_all_facts else None)
    trusted = closes[: bisect_left(watermarks, watermarks[-1]) + 1]  # a stalled watermark hides no later close
    last = trusted[-1]

    cutoff = last.closed_through - last.allowed_lateness - last.allowed_earliness
    window = max((horizon.longest_window for horizon in manifest.horizons.values()), default=0)
    facts_since = cutoff - _WINDOWS_OF_CONTEXT * window
    if any(horizon.facts_since > facts_since for horizon in manifest.horizons.values()):
        return AuditScope(files)  # retention has deleted the windows from which to continue

    later_files = [file for file in files if file.table == "events" and writer_checkpoint(file.name) > last.seq]
    needed = [*_lowest_offsets(storage, manifest, later_files, windows_since=cutoff - window)]
    needed += [(topic, first) for segment in manifest.segments for topic, (first, _) in segment.offsets.items()]

    first_offsets = {}
    for topic in manifest.topics.values():
        lowest = min([last.next_offsets.get(topic.name, 0), *(offset for name, offset in needed if name == topic.name)])
        first_offsets[topic.name] = max(lowest, topic.first_offset)  # an earlier generation had other offsets

    # A record's row is written after the record was read, so the files up to such a close have none of these rows.
    earlier = [
        close.seq
        for close in trusted
        if all(close.next_offsets.get(topic, 0) <= first_offsets[topic] for topic in first_offsets)
    ]
    skipped_through = max(earlier, default=-1)
    selected = [
        file for file in files if writer_checkpoint(file.name) > skipped_through or _has_facts(file, facts_since)
    ]
    return AuditScope(selected, first_offsets, len(trusted), since)


def _has_facts(file: FileRef, since: Instant) -> bool:
    return file.table == "facts" and day_of(file) + DAY > since


def _lowest_offsets(
    storage: Storage, manifest: Manifest, files: Sequence[FileRef], windows_since: Instant
) -> Iterator[tuple[str, int]]:
    """Yield for each file and topic the lowest offset in the windows that began from a time on."""
    for file in files:
        if data := read_intact(storage, manifest, file):  # the check of files reports the others
            events = pq.ParquetFile(pa.BufferReader(data)).read(["topic", "offset", "window_start"])
            recent = events.filter(pc.field("window_start").cast(pa.int64()) >= windows_since)
            for row in recent.group_by("topic").aggregate([("offset", "min")]).to_pylist():
                yield row["topic"], row["offset_min"]
