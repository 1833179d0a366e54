"""The table `events_once`. It has a file per hour of event time, whose rows come from the view of the same name.

Hours are never merged into days. A reader of plain Parquet would see a merge halfway, and a late record would rewrite
a whole day.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.errors import DamagedFile
from contracts.times import to_datetime
from operations.table_export.destination import TableDestination, scratch_directory
from operations.table_export.digests import digest_of
from operations.table_export.event_digests import EventHours
from operations.table_export.event_index import EventIndex
from operations.table_export.event_rows import read_hours
from operations.table_export.table import EVENTS, write_file
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.lineage import read_lake_id
from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.file_index import ANY_FLAG, flag_tag, split_tags
from sinks.snapshot import LakeSnapshot, longest_window_of, take_snapshot
from sinks.storage import open_storage
from sinks.time_selection import event_times_of
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import LakePart

RECORDS_PER_QUERY: Final = 2_000_000
"""Hours are read together up to this size, because each query searches all of its files for copies."""

_ERASED: Final = "_evidence_erased"
"""A file with the last `evidence forget` whose units are in no replaced file of the table."""


@dataclass(frozen=True)
class _Damage:
    """A file of the lake that cannot be read. Its flags keep their earlier rows in the hours that it may have."""

    hours: range
    flag_tags: frozenset[str]
    error: DamagedFile

    def affects(self, rows: pa.Table) -> pa.ChunkedArray:
        flags = rows["flag_key"].unique().to_pylist()
        affected = [flag for flag in flags if not self.flag_tags.isdisjoint({flag_tag(flag), ANY_FLAG})]
        return pc.is_in(rows["flag_key"], pa.array(affected, pa.string()))


@dataclass(frozen=True)
class _Plan:
    """A snapshot, and the digests that the table's files should have."""

    snapshot: LakeSnapshot
    hours: EventHours
    digests: Mapping[int, str]
    damage: Sequence[_Damage]


class EventsExport:
    """Brings `events_once` up to date, any number of times. Use it from one thread."""

    def __init__(self, lake: str, destination: TableDestination) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._destination = destination
        self._table = destination.tables[EVENTS.name]
        self._index = EventIndex(lake)
        self._plan: _Plan | None = None
        self.problems: dict[str, str] = {}
        """Why some rows could not be updated, by the file of the lake."""

    def update(self, erasure: str, has_time: Callable[[], bool], progress: Progress = no_progress) -> bool:
        """Write the hours that are due, the newest first, while there is time. Return whether none is left.

        `erasure` names the last `evidence forget` before this call.
        """
        try:
            is_complete = retry_on_compaction(lambda: self._write_due_hours(has_time, progress))
        except DamagedFile:  # since it was hashed
            self._index.clear()
            self._plan = None
            raise

        storage = self._destination.storage
        if erasure and not (storage.exists(_ERASED) and storage.read(_ERASED) == erasure.encode()):
            self._destination.delete_unused(EVENTS, at_once=True)
            if is_complete:
                storage.replace(_ERASED, erasure.encode())
        return is_complete

    def _write_due_hours(self, has_time: Callable[[], bool], progress: Progress) -> bool:
        existing = self._table.files()  # before the snapshot, so that another export's newer files are not removed
        plan = self._make_plan(progress)
        self._destination.claim(read_lake_id(self._storage))  # a lake that has just vanished must not seem empty
        digests = {key: file.digest for key, file in existing.items()}
        due = sorted(
            (hour for hour, digest in plan.digests.items() if digests.get(_key_of(hour)) != digest), reverse=True
        )
        kept = {_key_of(hour) for hour in plan.digests}
        kept |= {_key_of(hour) for damage in plan.damage for hour in damage.hours} - {EVENTS.empty_key}

        new: dict[str, Path] = {}
        with scratch_directory() as scratch:
            for number, hours in enumerate(_group_hours(due, plan.hours)):
                if number > 1 and not has_time():  # the newest hours are always due, and must not starve the others
                    break
                done = len(kept) - len(due) + len(new)
                progress(f"Exporting the events of {to_datetime(hours[0] * HOUR):%-d %b}", done / len(kept))
                new |= self._write_hours(plan, hours, Path(scratch))
            self._destination.update(EVENTS, existing, new, kept)
        return len(new) == len(due)

    def _make_plan(self, progress: Progress) -> _Plan:
        snapshot = take_snapshot(self._storage)
        drop_unlisted(self._lake, snapshot.manifests)
        if self._plan and not self._plan.damage and _has_same_files(self._plan.snapshot, snapshot):
            return replace(self._plan, snapshot=snapshot)

        self._plan = None
        indexed = self._index.read(snapshot, progress)
        hours = EventHours.of(indexed.files)
        damage = [_describe_damage(file, error, snapshot) for file, error in indexed.damaged]
        self.problems = {file.name: f"some events are not updated: {error}" for file, error in indexed.damaged}

        windows = digest_of(_window_definitions(snapshot))
        digests = {}
        for hour, inputs in hours.inputs.items():
            errors = [str(each.error) for each in damage if hour in each.hours]
            digests[hour] = digest_of([inputs, windows if inputs.has_versions else None, errors])
        self._plan = _Plan(snapshot, hours, digests, damage)
        return self._plan

    def _write_hours(self, plan: _Plan, hours: Sequence[int], scratch: Path) -> dict[str, Path]:
        """Write a temporary file for each of these hours. An hour that has only surplus copies gets an empty file."""
        paths = {}
        snapshot = _with_only(plan.snapshot, plan.hours.files_for(hours))
        with read_hours(LakePart(self._lake, snapshot), hours, scratch) as rows_of:
            for hour in hours:
                pieces = rows_of(hour)
                for damage in plan.damage:
                    if hour in damage.hours:
                        pieces = self._with_earlier_rows(pieces, hour, damage)
                path = paths[_key_of(hour)] = scratch / f"{hour}.parquet"
                write_file(path, EVENTS, plan.digests[hour], pieces)
        return paths

    def _with_earlier_rows(self, pieces: Iterable[pa.Table], hour: int, damage: _Damage) -> Iterator[pa.Table]:
        """Yield an hour's rows. Those of the flags with a damaged file come from the table instead of the lake."""
        for rows in pieces:
            yield rows.filter(pc.invert(damage.affects(rows)))
        if content := self._table.read(_key_of(hour)):
            earlier = pq.read_table(pa.BufferReader(content))
            yield earlier.filter(damage.affects(earlier))


def _group_hours(due: Iterable[int], hours: EventHours) -> Iterator[list[int]]:
    """Divide hours into groups of up to `RECORDS_PER_QUERY` records, in their order. A larger hour stays alone."""
    group: list[int] = []
    records = 0
    for hour in due:
        if group and records + hours.inputs[hour].records > RECORDS_PER_QUERY:
            yield group
            group = []
            records = 0
        group.append(hour)
        records += hours.inputs[hour].records
    if group:
        yield group


def _with_only(snapshot: LakeSnapshot, names: set[str]) -> LakeSnapshot:
    return replace(
        snapshot,
        files=[file for file in snapshot.files if file.name in names],
        segments=[(manifest, segment) for manifest, segment in snapshot.segments if segment.name in names],
    )


def _has_same_files(earlier: LakeSnapshot, later: LakeSnapshot) -> bool:
    def names(snapshot: LakeSnapshot) -> object:
        files = {file.name for file in snapshot.files} | {segment.name for _, segment in snapshot.segments}
        return files, snapshot.missing, [contract.version for contract in snapshot.contracts]

    return names(earlier) == names(later)


def _window_definitions(snapshot: LakeSnapshot) -> dict[str, object]:
    """Return what decides after how long an ID may be used again: each flag's longest window, and its events."""
    newest = {flag: versions[-1] for flag, versions in snapshot.versions_by_flag.items()}
    return {
        flag: (longest_window_of(contract), sorted({metric.event or "" for metric in contract.plain_metrics}))
        for flag, contract in newest.items()
    }


def _describe_damage(file: FileRef | SegmentRef, error: DamagedFile, snapshot: LakeSnapshot) -> _Damage:
    if isinstance(file, SegmentRef):
        first, last = file.min_event_time, file.max_event_time
        tags = [*map(flag_tag, file.flags)]
    else:
        first, last = event_times_of(file, snapshot.fact_window)
        tags = split_tags(file.flag_tags)
    return _Damage(range(first // HOUR, last // HOUR + 1), frozenset(tags), error)


def _key_of(hour: int) -> str:
    return f"{to_datetime(hour * HOUR):dt=%Y-%m-%d/%H}"
