"""Replaces files of a partition in one commit: what compactions, retention, forgetting and upgrades have in common.

A rewrite is committed like a checkpoint in which nothing was read (see `sinks.committing.commit`). The new files are
written first, and then the next manifest names them instead of the old files. If the process is killed, a partition has
either all old files or all new files. The worker that owns the partition is fenced, unless it runs the rewrite itself.

The manifest records each deliberate removal: how many rows, when and by which rule, but not their units. It also lists
the removed offsets, so that an audit can still report any other offset that lacks a row. An offset identifies nobody
once Kafka has deleted the record.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from sinks.committing.archives import add_ranges, archive_long_lists, table_files
from sinks.committing.commit import ManifestCommitter, delete_orphan_files, detect_fencing, stage_marker
from sinks.committing.manifest import (
    FileRef,
    Manifest,
    PartitionLog,
    Range,
    Removal,
    ResidueRef,
    SegmentRef,
    merge_ranges,
)
from sinks.folders import Folder
from sinks.formats.arrays import Integers
from sinks.formats.parquet import FileOrigin
from sinks.formats.positions import OffsetsByLog, as_ranges, offsets_by_log
from sinks.storage import Storage

_FATES: Final = {"facts": "facts", "events": "joined", "unit_events": "by_unit"}
"""The fate of each table's rows. In the remaining tables, the fate is `<table>.<reason>`."""


@dataclass(slots=True)
class RemovedRows:
    """Rows that are removed from a partition on purpose."""

    rows: Counter[str] = field(default_factory=Counter)
    """The number of removed rows by fate, as in `sinks.committing.manifest.Removal`."""
    _offsets: dict[PartitionLog, list[Integers]] = field(default_factory=lambda: defaultdict(list))

    def add(self, rows: pa.Table, table: str | None = None) -> None:
        """Add rows of a table, or open events with their positions."""
        if not len(rows):
            return
        self.rows.update(count_by_fate(table, rows) if table else {"open": len(rows)})
        if table != "facts":
            for log, offsets in offsets_by_log(rows).items():
                self._offsets[log].append(offsets)

    def offsets(self) -> OffsetsByLog:
        """Return the offsets of the records, sorted."""
        return {log: np.unique(np.concatenate(parts)) for log, parts in self._offsets.items()}


@dataclass(frozen=True, slots=True)
class NewFiles:
    """The files of a partition after a rewrite."""

    origin: FileOrigin
    segments: tuple[SegmentRef, ...]
    residue: tuple[ResidueRef, ...]
    files: Sequence[FileRef] | None = None
    """All table files; None if they are unchanged."""
    removed: Mapping[str, RemovedRows] | None = None
    """The deleted rows, by the reason for their deletion, such as `forget`.

    If this is set, replaced segments are deleted at once, even if a running query still needs them.
    """
    fields: Mapping[str, object] = field(default_factory=dict)
    """Other changes of the manifest."""


class PartitionRewriter:
    """Replaces files of any partition. Use one partition from one thread at a time."""

    def __init__(
        self,
        storage: Storage,
        name: str,
        clock: Callable[[], Instant],
        new_id: Callable[[], str],
        on_step: Callable[[str], None],
    ) -> None:
        """`clock` returns µs, and `new_id` a unique writer ID. `on_step` gets steps such as "compact stage"."""
        self._storage = storage
        self._clock = clock
        self._new_id = new_id
        self._stage = partial(on_step, f"{name} stage")
        self._committer = ManifestCommitter(storage, lambda step: on_step(f"{name} {step}"))

    def stage(self, base: Manifest) -> FileOrigin:
        """Report that staging begins, and return the checkpoint identity under which the new files are written."""
        self._stage()
        return FileOrigin.after(base, self._new_id())

    def rewrite(self, base: Manifest, change: Callable[[Sequence[FileRef]], NewFiles | None]) -> Manifest | None:
        """Call `change` with all table files and commit its result. Return the new manifest; None if nothing changed.

        `base` is the newest manifest, published. Raises Fenced if another writer has committed first: then nothing has
        changed. Raises DamagedFile if a file is not as it was written. After StorageUnavailable, call it again.
        """
        committed = self._committer.finish_failed_commit(base)
        if committed is not None:
            return committed

        with detect_fencing(self._storage, base):
            files = [file.model_copy(update={"staged": None}) for file in table_files(self._storage, base)]
            new_files = change(files)
            if new_files is None:
                return None
            manifest = archive_long_lists(self._storage, self._next_manifest(base, files, new_files), new_files.origin)
        self._committer.commit(manifest)
        if new_files.removed is not None:  # the fenced worker may have staged files with the removed rows
            delete_orphan_files(self._storage, manifest)
        return manifest

    def _next_manifest(self, base: Manifest, files: Sequence[FileRef], change: NewFiles) -> Manifest:
        """Return the next manifest. If table files change, all of them are listed inline instead of in archives."""
        changes = {"segments": change.segments, "residue": change.residue, **change.fields}
        retire = base.state_file_names() - {file.name for file in (*change.segments, *change.residue)}
        if change.files is not None:
            replaced = {file.name for file in files} - {file.name for file in change.files}
            if replaced:
                stage_marker(self._storage, change.origin.staging_prefix)
            changes |= {"files": tuple(change.files), "replaced": tuple(sorted(replaced))}
            changes["archives"] = tuple(archive for archive in base.archives if archive.holds != "files")
            retire |= {archive.name for archive in base.archives if archive.holds == "files"}
        manifest = base.successor(change.origin.writer, self._clock(), retire, **changes)
        if change.removed is None:
            return manifest

        # Replaced segments are normally kept for a grace period, but these contain the removed rows. Setting their time
        # to 0 makes this commit delete them at once.
        retired = (
            file.model_copy(update={"at": 0}) if file.name.startswith(Folder.SEGMENTS) else file
            for file in manifest.retired
        )
        manifest = manifest.model_copy(update={"retired": tuple(retired)})
        return self._record_removals(manifest, change.removed, change.origin)

    def _record_removals(self, manifest: Manifest, by_rule: Mapping[str, RemovedRows], origin: FileOrigin) -> Manifest:
        earlier = defaultdict[PartitionLog, list[Range]](list)
        for rule, removed in by_rule.items():
            current: dict[str, list[Range]] = {}
            for log, offsets in removed.offsets().items():
                if log.generation == manifest.generation:
                    current[log.topic] = as_ranges(offsets)
                else:
                    earlier[log] += as_ranges(offsets)
            if removed.rows:
                manifest = record_removal(manifest, rule, removed.rows, current)
        return add_ranges(self._storage, manifest, "removed", earlier, origin)


def record_removal(
    manifest: Manifest, rule: str, rows: Mapping[str, int], offsets: Mapping[str, Iterable[Range]]
) -> Manifest:
    """Return an uncommitted manifest with a removal recorded in it.

    `rows` counts the removed rows by fate: `facts`, the fates of `Manifest.totals`, and `open` for undecided events.
    `offsets` has this generation's removed offsets by topic. No segment may contain them, or they would be open again.
    """
    ranges = {topic: merge_ranges(topic_ranges) for topic, topic_ranges in offsets.items()}
    totals = Counter(manifest.totals)
    totals.subtract({fate: count for fate, count in rows.items() if fate != "open"})
    totals["removed"] += sum(count for fate, count in rows.items() if fate != "facts")
    topics = {
        kind: topic.model_copy(update={"removed": merge_ranges([*topic.removed, *ranges.get(topic.name, ())])})
        for kind, topic in manifest.topics.items()
    }
    removal = Removal(at=manifest.committed_at, rule=rule, rows={fate: n for fate, n in sorted(rows.items()) if n})
    changes = {
        "topics": topics,
        "totals": {fate: count for fate, count in sorted(totals.items()) if count},
        "removals": (*manifest.removals, removal),
    }
    return manifest.model_copy(update=changes)


def count_by_fate(table: str, rows: pa.Table) -> dict[str, int]:
    """Return the number of a table's rows by fate, as in `Manifest.totals`."""
    if table in _FATES:
        return {_FATES[table]: len(rows)}
    return {f"{table}.{reason['values']}": reason["counts"] for reason in rows["reason"].value_counts().to_pylist()}
