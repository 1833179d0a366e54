"""Keeps the summaries and links of one *shard*: files that share no subject with other files, such as a partition's."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
from msgspec import structs

from contracts.durations import HOUR, Instant
from contracts.errors import DamagedFile
from export.index.day_links import DayLinks, DaySums, changed_days
from export.index.file_summaries import (
    FileReader,
    FileSummary,
    LakeFile,
    Part,
    Sums,
    add_up,
    group_small_files,
    has_events,
    possible_hours,
    sum_events,
    with_only,
)
from export.index.hash_store import HashStore
from export.index.links import find_links
from export.index.recent_subjects import RecentSubjects
from export.index.record_hashes import HOURS_PER_DAY, Records
from export.index.subjects import Entries, scan_for_entries
from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.arrays import Booleans
from sinks.formats.digests import digest_of
from sinks.snapshot import missing_error
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.lake.connection import query_snapshot_tables
from unit_metrics.lake.decided_offsets import DECIDED_TABLES, DecidedOffsets
from unit_metrics.lake.failures import translated_file_errors
from unit_metrics.lake.open_events import OpenEvents
from unit_metrics.tasks.progress import Progress, report_each

NEAR_DAYS: Final = 2
"""A round compares a changed day with this many days before and after it. A sweep compares it with all days."""

RECORDS_PER_COMPARISON: Final = 10_000_000
"""Days are compared together up to this size. Their subjects take 200 MB of memory, and 360 MB of temporary files."""


class Shard(msgspec.Struct):
    """The summaries of a shard's files, and its links. The cache stores both."""

    files: dict[str, FileSummary] = {}
    links: DayLinks = DayLinks()

    def totals(self) -> Sums:
        return add_up(summary.sums for summary in self.files.values())


@dataclass
class ShardUpdate:
    """Brings a shard up to date with the files of a reader. Its methods raise FilesReplaced and DamagedFile."""

    shard: Shard
    lake: str
    reader: FileReader
    files: Mapping[str, LakeFile]
    store: HashStore
    recent: RecentSubjects
    first_recent_day: int
    """Every round indexes the changes from this day on. Earlier days wait until there is time."""
    progress: Progress
    damaged: dict[str, DamagedFile] = field(default_factory=dict)
    _is_open: dict[str, Booleans] = field(default_factory=dict)
    _decided: DecidedOffsets = field(init=False)
    _decided_since: Instant = NEVER

    def run(
        self, since_day: int, erasure: str, has_time: Callable[[], bool] = lambda: True, *, sweeps: bool = False
    ) -> None:
        """Read new files and compare changed days from `since_day` on, the newest first, while there is time."""
        self._summarize(since_day, has_time)
        self.recent.expire((self.first_recent_day - NEAR_DAYS) * HOURS_PER_DAY)
        for links in self._link(since_day, erasure, sweeps=sweeps):
            self.shard.links = links
            self._trim()
            if not has_time():
                break

    def _summarize(self, since_day: int, has_time: Callable[[], bool]) -> None:
        """Read the new files that may have rows from a day on, while there is time."""
        summaries = self.shard.files
        for name in self.files.keys() & self.reader.snapshot.missing:
            with self._noting_damage(name):
                raise missing_error(self.reader.storage, [name])
        for name, summary in [*summaries.items()]:
            is_table_file = isinstance(self.files.get(name), FileRef)
            if name not in self.files or (is_table_file and summary.basis not in {"", self.reader.rows.ledger}):
                del summaries[name]

        unread = [file for file, hours in self._unread() if hours.stop > since_day * HOURS_PER_DAY]
        due = [*group_small_files(file for file in unread if isinstance(file, FileRef))]
        stored_rows = 0
        for group in report_each(due, len(due), self.progress, "Reading the lake's new files"):
            for file, summary, records in self._summarize_files(group):
                summaries[file.name] = summary
                stored_rows += len(records.hour)
                is_compared_soon = stored_rows <= RECORDS_PER_COMPARISON
                self._keep(file, records, since_day if is_compared_soon else self._first_stored_day)
            if not has_time():
                break

        basis = digest_of("".join(sorted(file.name for file in self._decided_files())))
        for segment in sorted(self._segments, key=lambda segment: segment.min_event_time):
            if segment.name not in summaries or summaries[segment.name].basis != basis:
                with self._noting_damage(segment.name):
                    summaries[segment.name] = structs.replace(self._summarize_segment(segment), basis=basis)

    def _summarize_files(self, files: Sequence[FileRef]) -> list[tuple[FileRef, FileSummary, Records]]:
        """Read some files together. If that fails, read each alone, and leave out the damaged files."""
        if len(files) > 1:
            with suppress(OSError, pa.ArrowException, DamagedFile):
                return [(file, *result) for file, result in zip(files, self.reader.summarize(files), strict=True)]

        readable = []
        for file in files:
            with self._noting_damage(file.name):
                [(summary, records)] = self.reader.summarize([file])
                readable.append((file, summary, records))
        return readable

    def _summarize_segment(self, segment: SegmentRef) -> FileSummary:
        is_open = self._find_open(segment)
        summary = self.shard.files.get(segment.name)
        if summary and (records := self.store.narrow(segment.name, is_open)):
            return structs.replace(summary, packed_sums=sum_events(records).tobytes(), days=records.days)
        [(summary, records)] = self.reader.summarize([segment], is_open)
        self._keep(segment, records, self._first_stored_day)
        return summary

    def _link(self, since_day: int, erasure: str, *, sweeps: bool) -> Iterator[DayLinks]:
        """Compare the days that have changed, and yield the links after each comparison.

        A day with an unread file, as after a compaction, is skipped and keeps its links. If its links to distant days
        were dropped, only a sweep could find them again.
        """
        totals = self.shard.totals()
        all_sums, counts = sum_days(totals)
        unread_days = {day for hours in self.unread_events().values() for day in _days_of(hours)}
        sums = {day: total for day, total in all_sums.items() if day not in unread_days}
        links = self.shard.links.without_deleted(sums, unread_days, erasure)

        compared = set[int]()
        while days := _next_days(changed_days(sums, links.swept if sweeps else links.linked), counts, since_day):
            near = {day + distance for day in days for distance in range(-NEAR_DAYS, NEAR_DAYS + 1)}
            near |= links.days_linked_with(days - links.linked.keys())
            viewed = sums.keys() if sweeps else sums.keys() & near
            others = viewed - days - compared
            entries = self._find_entries(days, others, totals, sweeps=sweeps)
            found = find_links(self.reader.hasher.database, days, entries, links.overused)

            outdated = {day for seen_on in found.overused.values() for day in seen_on} - days
            compared = (compared | days) - outdated
            is_sweep = viewed == sums.keys() and not any(self._unread())
            links = links.with_comparison(found, {day: sums[day] for day in days}, others, is_sweep=is_sweep)
            links = links.with_changed(outdated | (near & unread_days))
            yield links
        yield links

    def first_known_hour(self) -> int:
        """Return the hour after the last unread file or uncompared day; 0 if the whole shard is indexed."""
        sums, _ = sum_days(self.shard.totals())
        ends = [(day + 1) * HOURS_PER_DAY for day in changed_days(sums, self.shard.links.linked)]
        return max([*ends, *(hours.stop for _, hours in self._unread())], default=0)

    def unread_events(self) -> dict[str, range]:
        """Return the hours in which each unread file may have events."""
        return {file.name: hours for file, hours in self._unread() if has_events(file)}

    @property
    def _first_stored_day(self) -> int:
        """The first day whose hashes stay in the store. It is yesterday once `recent` has the earlier subjects."""
        return self.first_recent_day + (0 if self.recent.is_empty else NEAR_DAYS)

    def _trim(self) -> None:
        """Delete the hashes that the next round is unlikely to need."""
        names = [name for name in self.store if name in self.files]
        self.store.trim({name: self._first_stored_day if self._is_recent(name) else None for name in names})

    def _is_recent(self, name: str) -> bool:
        summary = self.shard.files.get(name)
        last_day = max(summary.days, default=0) if summary else 0
        return isinstance(self.files[name], SegmentRef) or last_day >= self._first_stored_day

    def _keep(self, file: LakeFile, records: Records, since_day: int) -> None:
        if isinstance(file, SegmentRef) or (records.hour >= since_day * HOURS_PER_DAY).any():
            self.store.add(file.name, records, since_day, self._is_open.get(file.name))

    def _unread(self) -> Iterator[tuple[LakeFile, range]]:
        for name, file in self.files.items():
            if name not in self.shard.files and name not in self.damaged:
                yield file, possible_hours(file, self.reader.snapshot)

    @cached_property
    def _segments(self) -> list[SegmentRef]:
        return [file for file in self.files.values() if isinstance(file, SegmentRef)]

    def _decided_files(self) -> Iterator[FileRef]:
        for name, file in self.files.items():
            if isinstance(file, FileRef) and file.table in DECIDED_TABLES and name not in self.damaged:
                yield file

    def _find_open(self, segment: SegmentRef) -> Booleans:
        """Return which events of a segment are in no table yet. The query's result is reused for newer segments."""
        snapshot = self.reader.snapshot
        if segment.min_event_time < self._decided_since:
            newer = [other for other in self._segments if other.min_event_time >= segment.min_event_time]
            first_hour = segment.min_event_time // HOUR
            tables = [file for file in self._decided_files() if possible_hours(file, snapshot).stop > first_hour]
            recent = with_only(snapshot, {file.name for file in (*newer, *tables)})
            read = partial(DecidedOffsets.query, snapshot=recent)
            self._decided = query_snapshot_tables(self.lake, recent, DECIDED_TABLES, read)
            self._decided_since = segment.min_event_time

        events = OpenEvents(self.reader.storage, with_only(snapshot, {segment.name}), lambda: self._decided, {})
        marks = [rows["is_open"].to_numpy(zero_copy_only=False) for rows in events.read(["is_open"])]
        is_open = self._is_open[segment.name] = np.concatenate(marks)
        return is_open

    def _find_entries(self, days: set[int], others: set[int], totals: Sums, *, sweeps: bool) -> Entries:
        """Return the entries whose subjects `days` share with each other or with `others`, and possibly more."""
        own_hours, other_hours = _hours_of(days), _hours_of(others)
        if sweeps or not self.recent.covers(own_hours | other_hours):
            return scan_for_entries(own_hours, other_hours, partial(self._read_hours, keep_since=min(days) - NEAR_DAYS))

        events = totals[(totals["part"] == Part.EVENTS) & np.isin(totals["hour"], [*own_hours, *other_hours])]
        sums = dict.fromkeys(own_hours | other_hours, 0) | dict(events[["hour", "sum"]].tolist())
        damaged = len(self.damaged)
        entries = self.recent.entries(sums, partial(self._read_hours, keep_since=min(days | others)))
        if len(self.damaged) > damaged:  # it has not seen all records that the sums include
            self.recent.clear()
        return entries

    def _read_hours(self, hours: Collection[int], keep_since: int) -> Iterator[Records]:
        """Yield the hashes of some hours. If a file must be read for them, store its hashes from `keep_since` on."""
        days = {hour // HOURS_PER_DAY for hour in hours}
        wanted = [
            self.files[name]
            for name, summary in self.shard.files.items()
            if not days.isdisjoint(summary.days) and not {*summary.sums["hour"].tolist()}.isdisjoint(hours)
        ]
        for file in report_each(wanted, len(wanted), self.progress, "Finding copies and requests"):
            with self._noting_damage(file.name):
                records = self.store.read(file.name, hours)
                if records is None:
                    is_open = self._find_open(file) if isinstance(file, SegmentRef) else None
                    records = self.reader.hash_events(file, is_open)
                    self._keep(file, records, min(keep_since, self._first_stored_day))
                    records = records.at(np.isin(records.hour, [*hours]))
                yield records

    @contextmanager
    def _noting_damage(self, name: str) -> Iterator[None]:
        try:
            with translated_file_errors(self.lake, name):
                yield
        except DamagedFile as error:
            self.damaged[name] = error
            self.shard.files.pop(name, None)


def sum_days(totals: Sums) -> tuple[DaySums, Counter[int]]:
    """Return the sums of each day with events, and the number of its events."""
    sums = defaultdict[int, list[int]](lambda: [0, 0])
    counts = Counter[int]()
    for part in (Part.EVENTS, Part.VERSIONS):
        rows = totals[totals["part"] == part]
        days, starts = np.unique(rows["hour"] // HOURS_PER_DAY, return_index=True)
        for day, total in zip(days.tolist(), np.add.reduceat(rows["sum"], starts).tolist(), strict=True):
            sums[day][part] = total
        if part is Part.EVENTS:
            counts.update(dict(zip(days.tolist(), np.add.reduceat(rows["count"], starts).tolist(), strict=True)))
    return {day: (events, versions) for day, (events, versions) in sums.items()}, counts


def _days_of(hours: range) -> range:
    return range(hours[0] // HOURS_PER_DAY, hours[-1] // HOURS_PER_DAY + 1)


def _hours_of(days: Iterable[int]) -> set[int]:
    return {day * HOURS_PER_DAY + hour for day in days for hour in range(HOURS_PER_DAY)}


def _next_days(changed: Collection[int], counts: Counter[int], since_day: int) -> set[int]:
    """Return the newest changed days, up to `RECORDS_PER_COMPARISON` records. A larger day is returned alone."""
    days = set[int]()
    for day in sorted(changed, reverse=True):
        if day < since_day or (days and counts[day] + sum(map(counts.__getitem__, days)) > RECORDS_PER_COMPARISON):
            break
        days.add(day)
    return days
