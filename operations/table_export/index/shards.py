"""Keeps the summaries and links of one *shard*: files that share no subject with other files, such as a partition's."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final

import msgspec
import numpy as np
from msgspec import structs

from contracts.durations import HOUR, Instant
from contracts.errors import DamagedFile
from operations.table_export.digests import digest_of
from operations.table_export.index.file_summaries import (
    FileReader,
    FileSummary,
    LakeFile,
    Part,
    Sums,
    add_up,
    has_events,
    possible_hours,
    sum_events,
    with_only,
)
from operations.table_export.index.links import LINK, Links, find_links
from operations.table_export.index.record_hashes import HOURS_PER_DAY, HashStore, Records
from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.arrays import Booleans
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
"""Days are compared together up to this size. Their subjects take 200 MB of memory, and 320 MB of temporary files."""

DaySums = dict[int, tuple[int, int]]
"""For some days since 1970: the sum of the hashes of their events, and of their versions."""


class Shard(msgspec.Struct):
    """What is known of a shard's files. The cache stores it."""

    files: dict[str, FileSummary] = {}
    packed_links: bytes = b""
    linked: DaySums = {}
    """Each day, as it was when it was last compared with the days near it."""
    swept: DaySums = {}
    """Each day, as it was when it was last compared with all days."""
    overused: set[int] = set()
    erasure: str = ""
    """The last `evidence forget` that all links reflect."""

    @property
    def links(self) -> Links:
        return np.frombuffer(self.packed_links, LINK)

    def totals(self) -> Sums:
        return add_up(summary.sums for summary in self.files.values())

    def mark_changed(self, days: Iterable[int]) -> None:
        """Let the next round compare these days again, also with the distant days that they are linked with."""
        for day in days:
            self.linked.pop(day, None)
            self.swept.pop(day, None)


@dataclass
class ShardUpdate:
    """Brings a shard up to date with the files of a reader. Its methods raise FilesReplaced and DamagedFile."""

    shard: Shard
    lake: str
    reader: FileReader
    files: Mapping[str, LakeFile]
    store: HashStore
    first_recent_day: int
    """The hashes from this day on stay in the store."""
    progress: Progress
    damaged: dict[str, DamagedFile] = field(default_factory=dict)
    _is_open: dict[str, Booleans] = field(default_factory=dict)
    _decided: DecidedOffsets = field(init=False)
    _decided_since: Instant = NEVER

    def run(
        self, since_day: int, erasure: str, has_time: Callable[[], bool] = lambda: True, *, sweeps: bool = False
    ) -> None:
        """Follow the changes from a day on, the newest first, while there is time."""
        self._summarize(since_day, has_time)
        self._link(since_day, erasure, has_time, sweeps=sweeps)
        self._trim()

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
        due = [file for file in unread if isinstance(file, FileRef)]
        stored_rows = 0
        for file in report_each(due, len(due), self.progress, "Reading the lake's new files"):
            with self._noting_damage(file.name):
                summaries[file.name], records = self.reader.summarize(file, None)
                stored_rows += len(records.hour)
                is_compared_soon = stored_rows <= RECORDS_PER_COMPARISON
                self._keep(file, records, since_day if is_compared_soon else self.first_recent_day)
            if not has_time():
                break

        basis = digest_of("".join(sorted(file.name for file in self._decided_files())))
        for segment in sorted(self._segments, key=lambda segment: segment.min_event_time):
            if segment.name not in summaries or summaries[segment.name].basis != basis:
                with self._noting_damage(segment.name):
                    summaries[segment.name] = structs.replace(self._summarize_segment(segment), basis=basis)

    def _summarize_segment(self, segment: SegmentRef) -> FileSummary:
        is_open = self._find_open(segment)
        summary = self.shard.files.get(segment.name)
        if summary and (records := self.store.narrow(segment.name, is_open)):
            return structs.replace(summary, packed_sums=sum_events(records).tobytes(), days=records.days)
        summary, records = self.reader.summarize(segment, is_open)
        self._keep(segment, records, self.first_recent_day)
        return summary

    def _link(self, since_day: int, erasure: str, has_time: Callable[[], bool], *, sweeps: bool) -> None:
        """Compare the days that have changed.

        A day with an unread file, as after a compaction, keeps its links and waits. Only a sweep could find its
        distant links again.
        """
        shard = self.shard
        all_sums, counts = sum_days(shard.totals())
        unread_days = {day for hours in self.unread_events().values() for day in _days_of(hours)}
        sums = {day: total for day, total in all_sums.items() if day not in unread_days}
        self._drop_outdated(sums, unread_days, erasure)

        compared = set[int]()
        while days := _next_days(_changed_days(sums, shard.swept if sweeps else shard.linked), counts, since_day):
            near = {day + distance for day in days for distance in range(-NEAR_DAYS, NEAR_DAYS + 1)}
            near |= self._days_linked_with(days - shard.linked.keys())
            viewed = sums.keys() if sweeps else sums.keys() & near
            outdated = self._compare(days, others=viewed - days - compared) - days

            compared = (compared | days) - outdated
            shard.linked |= {day: sums[day] for day in days}
            if viewed == sums.keys() and not any(self._unread()):
                shard.swept |= {day: sums[day] for day in days}
            shard.mark_changed(outdated | (near & unread_days))
            self._trim()
            if not has_time():
                break

    def _drop_outdated(self, sums: DaySums, unread_days: set[int], erasure: str) -> None:
        """Drop what is known of deleted days.

        New records leave a day's links to distant days as they are, until the next sweep. After `evidence forget`, that
        would be too late: a distant hour may show the attributes of a correction.
        """
        shard = self.shard
        days = sums.keys() | unread_days
        self._drop_links(lambda own, other: ~np.isin(own, [*days]) | ~np.isin(other, [*days]))
        shard.mark_changed((shard.linked.keys() | shard.swept.keys()) - days)
        if erasure != shard.erasure:
            shard.mark_changed((_changed_days(sums, shard.swept) | unread_days) & self._days_linked_with(days))
            shard.erasure = erasure

    def first_known_hour(self) -> int:
        """Return the hour from which on all files are read and all days are compared; 0 if that is true of all."""
        sums, _ = sum_days(self.shard.totals())
        ends = [(day + 1) * HOURS_PER_DAY for day in _changed_days(sums, self.shard.linked)]
        return max([*ends, *(hours.stop for _, hours in self._unread())], default=0)

    def unread_events(self) -> dict[str, range]:
        """Return the hours in which each unread file may have events."""
        return {file.name: hours for file, hours in self._unread() if has_events(file)}

    def _trim(self) -> None:
        """Delete the hashes that the next round is unlikely to need."""
        names = [name for name in self.store if name in self.files]
        self.store.trim({name: self.first_recent_day if self._is_recent(name) else None for name in names})

    def _is_recent(self, name: str) -> bool:
        summary = self.shard.files.get(name)
        last_day = max(summary.days, default=0) if summary else 0
        return isinstance(self.files[name], SegmentRef) or last_day >= self.first_recent_day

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
        """Return which events of a segment are not in the tables too. One query serves all newer segments."""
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

    def _compare(self, days: Collection[int], others: Collection[int]) -> set[int]:
        """Replace the links among some days, and between them and others. Return the days whose links are outdated."""
        shard = self.shard
        read_own = partial(self._read_days, days, keep_since=min(days))
        other_records = self._read_days(others, keep_since=self.first_recent_day)
        found = find_links(self.reader.hasher.database, days, read_own, other_records, shard.overused)

        own_days, all_days = [*days], [*days, *others]
        self._drop_links(
            lambda own, other: (
                (np.isin(own, own_days) | np.isin(other, own_days)) & np.isin(own, all_days) & np.isin(other, all_days)
            )
        )
        shard.packed_links += found.links.tobytes()
        shard.overused.update(found.overused)
        return {day for seen_on in found.overused.values() for day in seen_on}

    def _read_days(self, days: Collection[int], keep_since: int) -> Iterator[Records]:
        """Yield the hashes of some days. If a file must be read for them, store its hashes from `keep_since` on."""
        summaries = self.shard.files
        wanted = [(file, {*days} & {*summaries[name].days}) for name, file in self.files.items() if name in summaries]
        wanted = [(file, own_days) for file, own_days in wanted if own_days]
        for file, own_days in report_each(wanted, len(wanted), self.progress, "Finding copies and requests"):
            with self._noting_damage(file.name):
                records = self.store.read(file.name, own_days)
                if records is None:
                    is_open = self._find_open(file) if isinstance(file, SegmentRef) else None
                    records = self.reader.hash_events(file, is_open)
                    self._keep(file, records, min(keep_since, self.first_recent_day))
                yield records.at(np.isin(records.hour // HOURS_PER_DAY, [*own_days]))

    def _days_linked_with(self, days: Collection[int]) -> set[int]:
        links = self.shard.links
        return {*np.unique(links["day"][np.isin(links["hour"] // HOURS_PER_DAY, [*days])]).tolist()}

    def _drop_links(self, is_dropped: Callable[[np.ndarray, np.ndarray], Booleans]) -> None:
        """Drop links by their two days."""
        links = self.shard.links
        self.shard.packed_links = links[~is_dropped(links["hour"] // HOURS_PER_DAY, links["day"])].tobytes()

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


def _changed_days(sums: DaySums, known: DaySums) -> set[int]:
    return {day for day, total in sums.items() if known.get(day) != total}


def _next_days(changed: Collection[int], counts: Counter[int], since_day: int) -> set[int]:
    """Return the newest of these days, up to `RECORDS_PER_COMPARISON` records. A larger day stays alone."""
    days = set[int]()
    for day in sorted(changed, reverse=True):
        if day < since_day or (days and counts[day] + sum(map(counts.__getitem__, days)) > RECORDS_PER_COMPARISON):
            break
        days.add(day)
    return days
