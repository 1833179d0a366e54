"""Replaces files of a partition in one commit: what compactions, retention, forgetting and upgrades have in common.

It is committed like a checkpoint in which nothing was read (see `sinks.committing.commit`): the new files are written
first, then the next manifest names them in place of the old ones. Killed at any point, a partition has all old files or
all new ones. A worker that owns the partition is fenced, unless it is the one that does it.

Rows that are removed on purpose leave a trace in the manifest: how many, when and by which rule, but never whose. It
also lists the offsets of their records, so that an audit still finds every other offset without a row. An offset says
nothing once Kafka has deleted the record.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from sinks.committing.archives import add_ranges, archived, table_files
from sinks.committing.commit import COMMIT_STEPS, Committer, fencing, stage_marker, sweep
from sinks.committing.manifest import FileRef, Log, Manifest, Range, Removal, ResidueRef, SegmentRef, merged
from sinks.formats.arrays import Integers
from sinks.formats.parquet import Stamp
from sinks.formats.positions import Offsets, as_ranges, offsets_by_log
from sinks.storage import Storage

_FATES: Final = {"facts": "facts", "events": "joined", "unit_events": "by_unit"}
"""The fate of a table's rows; those of the others have their reason in it."""


def steps(name: str) -> tuple[str, ...]:
    """Return the steps that a `Rewriter` of this name reports to `on_step`."""
    return tuple(f"{name} {step}" for step in ("stage", *COMMIT_STEPS))


@dataclass(slots=True)
class Removed:
    """Rows that are removed from a partition on purpose."""

    rows: Counter[str] = field(default_factory=Counter)
    """Their number by fate, as in `sinks.committing.manifest.Removal`."""
    _offsets: dict[Log, list[Integers]] = field(default_factory=lambda: defaultdict(list))

    def add(self, rows: pa.Table, table: str | None = None) -> None:
        """Add rows of a table, or open events with their positions."""
        if not len(rows):
            return
        self.rows.update(fates_of(table, rows) if table else {"open": len(rows)})
        if table != "facts":
            for log, offsets in offsets_by_log(rows).items():
                self._offsets[log].append(offsets)

    def offsets(self) -> Offsets:
        """Return the offsets of the records, sorted."""
        return {log: np.unique(np.concatenate(parts)) for log, parts in self._offsets.items()}


@dataclass(frozen=True, slots=True)
class NewFiles:
    """What the next manifest names in place of files of the last one."""

    stamp: Stamp
    segments: tuple[SegmentRef, ...]
    residue: tuple[ResidueRef, ...]
    files: Sequence[FileRef] | None = None
    """All table files; None for those of before."""
    removed: Mapping[str, Removed] | None = None
    """By rule; None unless rows are to disappear. Then replaced events do not stay for running queries."""
    fields: Mapping[str, object] = field(default_factory=dict)
    """Other changes of the manifest."""


class Rewriter:
    """Replaces files of any partition. Use one partition from one thread at a time."""

    def __init__(
        self,
        storage: Storage,
        name: str,
        clock: Callable[[], int],
        new_id: Callable[[], str],
        on_step: Callable[[str], None],
    ) -> None:
        """`clock`, `new_id` and `on_step` are as for a `Checkpointer`; the steps are those of `steps(name)`."""
        self._storage = storage
        self._clock = clock
        self._new_id = new_id
        self._stage = partial(on_step, f"{name} stage")
        self._committer = Committer(storage, lambda step: on_step(f"{name} {step}"))

    def stage(self, base: Manifest) -> Stamp:
        """Begin to write files; return their stamp."""
        self._stage()
        return Stamp(base.lake_id, base.partition, base.seq + 1, self._new_id(), base.pipeline_version, {})

    def rewrite(self, base: Manifest, change: Callable[[Sequence[FileRef]], NewFiles | None]) -> Manifest | None:
        """Commit what `change` returns, given all table files; return the new manifest, or None if it returns None.

        `base` is the newest manifest, published. Raises Fenced if another writer has committed first: then nothing has
        changed. Raises DamagedFile if a file is not as it was written. After StorageUnavailable, call it again.
        """
        done = self._committer.earlier(base)
        if done is not None:
            return done
        with fencing(self._storage, base):
            files = [file.model_copy(update={"staged": None}) for file in table_files(self._storage, base)]
            changed = change(files)
            if changed is None:
                return None
            manifest = archived(self._storage, self._next(base, files, changed), changed.stamp)
        self._committer.commit(manifest)
        if changed.removed is not None:
            sweep(self._storage, manifest)  # what a worker has staged that is fenced now
        return manifest

    def _next(self, base: Manifest, files: Sequence[FileRef], change: NewFiles) -> Manifest:
        """Return the next manifest. If table files change, it lists all of them itself."""
        changes = {"segments": change.segments, "residue": change.residue, **change.fields}
        retire = base.live() - {file.name for file in (*change.segments, *change.residue)}
        if change.files is not None:
            replaced = {file.name for file in files} - {file.name for file in change.files}
            if replaced:
                stage_marker(self._storage, change.stamp.staging)
            changes |= {"files": tuple(change.files), "replaced": tuple(sorted(replaced))}
            changes["archives"] = tuple(archive for archive in base.archives if archive.holds != "files")
            retire |= {archive.name for archive in base.archives if archive.holds == "files"}
        manifest = base.successor(change.stamp.writer, self._clock(), retire, **changes)
        if change.removed is None:
            return manifest
        retired = (
            file.model_copy(update={"at": 0}) if file.name.startswith("segments/") else file
            for file in manifest.retired
        )
        manifest = manifest.model_copy(update={"retired": tuple(retired)})
        return self._record_removals(manifest, change.removed, change.stamp)

    def _record_removals(self, manifest: Manifest, by_rule: Mapping[str, Removed], stamp: Stamp) -> Manifest:
        earlier = defaultdict[Log, list[Range]](list)
        for rule, removed in by_rule.items():
            current: dict[str, list[Range]] = {}
            for log, offsets in removed.offsets().items():
                if log.generation == manifest.generation:
                    current[log.topic] = as_ranges(offsets)
                else:
                    earlier[log] += as_ranges(offsets)
            if removed.rows:
                manifest = after_removal(manifest, rule, removed.rows, current)
        return add_ranges(self._storage, manifest, "removed", earlier, stamp)


def after_removal(
    manifest: Manifest, rule: str, rows: Mapping[str, int], offsets: Mapping[str, Iterable[Range]]
) -> Manifest:
    """Return a manifest that is not committed yet with the trace of removed rows.

    `rows` has their number by fate: `facts`, the fates of `Manifest.totals`, and `open` for events without one.
    `offsets` has those of this generation's records by topic. No segment may still have one: it would be open again.
    """
    ranges = {topic: merged(found) for topic, found in offsets.items()}
    totals = Counter(manifest.totals)
    totals.subtract({fate: count for fate, count in rows.items() if fate != "open"})
    totals["removed"] += sum(count for fate, count in rows.items() if fate != "facts")
    topics = {
        kind: topic.model_copy(update={"removed": merged([*topic.removed, *ranges.get(topic.name, ())])})
        for kind, topic in manifest.topics.items()
    }
    removal = Removal(at=manifest.committed_at, rule=rule, rows={fate: n for fate, n in sorted(rows.items()) if n})
    changes = {
        "topics": topics,
        "totals": {fate: count for fate, count in sorted(totals.items()) if count},
        "removals": (*manifest.removals, removal),
    }
    return manifest.model_copy(update=changes)


def fates_of(table: str, rows: pa.Table) -> dict[str, int]:
    """Return the number of a table's rows by fate, as in `Manifest.totals`."""
    if table in _FATES:
        return {_FATES[table]: len(rows)}
    return {f"{table}.{each['values']}": each["counts"] for each in rows["reason"].value_counts().to_pylist()}
