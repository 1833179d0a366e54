"""Summarizes each file of the lake, so that it is read only once: sums of hashes by hour, and its calls' traits."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import DAY, HOUR
from export.index.record_hashes import Hasher, RecordMark, Records, with_event_columns
from export.rows.file_rows import FileRows, hours_of_rows
from export.rows.request_rules import CallRecords, FirstAnswer, Trait, earliest
from export.specs import EVENTS, FACTS, PROBLEMS, TableSpec
from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.anonymous_units import find_anonymous
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, is_run_start
from sinks.formats.tables import day_of, read_table_file
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage
from sinks.time_selection import event_times_of
from unit_metrics.lake.batches import combine_batches, filter_batch
from unit_metrics.lake.decided_offsets import DECIDED_TABLES
from unit_metrics.lake.segment_rows import SegmentRows

LakeFile = FileRef | SegmentRef

SUM: Final = np.dtype([("hour", "<u4"), ("part", "u1"), ("count", "<u4"), ("sum", "<u8")])
"""The row count and the sum of row hashes, for one `Part` and hour. Closes and compactions do not change them."""

Sums = npt.NDArray[np.void]

_FILES_PER_GROUP: Final = 200
_ROWS_PER_GROUP: Final = 50_000
_FILE_NUMBER: Final = "file_number"


class Part(IntEnum):
    """The kinds of row that get a sum per hour."""

    EVENTS = 0
    VERSIONS = 1
    CALLS = 2
    """Exposures and call outcomes, and the versions that may replace them."""
    UNPAIRED = 3
    FACTS = 4
    PROBLEMS = 5


_MARKS_OF_PART: Final = {
    Part.VERSIONS: RecordMark.HAS_VERSION,
    Part.CALLS: RecordMark.IS_CALL | RecordMark.HAS_VERSION,
    Part.UNPAIRED: RecordMark.IS_UNPAIRED,
}


class VersionedEvent(NamedTuple):
    """Identifies the metric windows of a versioned event: by its flag, or by its name if it has no flag."""

    flag_key: str | None
    name: str | None


class FileSummary(msgspec.Struct, frozen=True, array_like=True):
    """The summary of a table file, or of the open events in a segment."""

    packed_sums: bytes
    traits: dict[int, bytes]
    """For each day, a list of `Trait`s. Most files have the same lists, so `decode_traits` reads each only once."""
    versioned: dict[int, list[VersionedEvent]]
    """For each hour, the distinct flags or names of its events with a version."""
    days: list[int]
    """The days of its events."""
    flagless_outcomes: list[str]
    """The names of its outcomes without a flag that may be of a flag's unit."""
    flags_with_facts: list[str]
    answers: list[FirstAnswer] = []
    basis: str = ""
    """A digest of the other inputs: the statuses of the file's dead letters, or the tables that a segment overlaps."""

    @property
    def sums(self) -> Sums:
        return np.frombuffer(self.packed_sums, SUM)


@dataclass
class _Findings:
    """What has been read of one file so far."""

    records: list[Records] = field(default_factory=list)
    sums: list[Sums] = field(default_factory=list)
    traits: defaultdict[int, set[Trait]] = field(default_factory=lambda: defaultdict(set))
    versioned: defaultdict[int, set[VersionedEvent]] = field(default_factory=lambda: defaultdict(set))
    answers: list[FirstAnswer] = field(default_factory=list)
    flagless_outcomes: set[str] = field(default_factory=set)
    flags_with_facts: set[str] = field(default_factory=set)

    def summarize(self) -> tuple[FileSummary, Records]:
        records = Records.concatenate(self.records)
        summary = FileSummary(
            add_up([sum_events(records), *self.sums]).tobytes(),
            traits={day: msgspec.json.encode(sorted(of_day)) for day, of_day in self.traits.items()},
            versioned={hour: sorted(events, key=repr) for hour, events in self.versioned.items()},
            days=records.days,
            flagless_outcomes=sorted(self.flagless_outcomes),
            flags_with_facts=sorted(self.flags_with_facts),
            answers=earliest(self.answers),
        )
        return summary, records


@dataclass(frozen=True)
class FileReader:
    """Reads the files of a snapshot. Raises the errors of `read_table_file`."""

    storage: Storage
    snapshot: LakeSnapshot
    hasher: Hasher

    @cached_property
    def rows(self) -> FileRows:
        return FileRows(self.storage, self.snapshot)

    def summarize(
        self, files: Sequence[LakeFile], is_open: Booleans | None = None
    ) -> list[tuple[FileSummary, Records]]:
        """Return each file's summary, and the hashes of its events. `is_open` selects the rows of a single segment.

        The rows of all files are hashed together, since that takes 20 ms however few they are.
        """
        found = [_Findings() for _ in files]
        for rows, numbers in _combine_files(self._read_events(file, is_open) for file in files):
            self._describe_events(rows, numbers, found)

        for spec, part in ((FACTS, Part.FACTS), (PROBLEMS, Part.PROBLEMS)):
            for rows, numbers in _combine_files(self._read_rows(spec, file) for file in files):
                hours, hashes = hours_of_rows(rows), self.hasher.hash_rows(rows)
                for number, own in _rows_by_file(numbers):
                    found[number].sums.append(_sum_by_hour(part, hours[own], hashes[own]))
                    if spec is FACTS:
                        found[number].flags_with_facts.update(rows["flag_key"][own].unique().to_pylist())

        summaries = []
        for file, findings in zip(files, found, strict=True):
            summary, records = findings.summarize()
            if isinstance(file, FileRef) and file.table != "events" and (summary.sums["part"] == Part.PROBLEMS).any():
                summary = msgspec.structs.replace(summary, basis=self.rows.ledger)
            summaries.append((summary, records))
        return summaries

    def hash_events(self, file: LakeFile, is_open: Booleans | None) -> Records:
        """Return the hashes of a file's events, in their order."""
        pieces = map(pa.table, combine_batches(self._read_events(file, is_open)))
        return Records.concatenate(self.hasher.hash_events(rows, CallRecords(rows)) for rows in pieces)

    def _describe_events(self, rows: pa.Table, numbers: Integers, found: Sequence[_Findings]) -> None:
        """Add some events to the findings of their files."""
        calls = CallRecords(rows)
        records = self.hasher.hash_events(rows, calls)
        files = DictionaryColumn(numbers, [*range(len(found))])
        for number, day, trait in calls.traits_by_day(files):
            found[number].traits[day].add(trait)
        for number, answer in calls.first_answers(files):
            found[number].answers.append(answer)

        may_count = calls.events.is_outcome & ~calls.has_flag
        if may_count.any():
            may_count &= ~find_anonymous(rows["unit_id"])
        for number, own in _rows_by_file(numbers):
            own_records = Records._make(column[own] for column in records)
            found[number].records.append(own_records)
            for hour, event in _versioned_events(rows[own], own_records):
                found[number].versioned[hour].add(event)
            if may_count[own].any():
                found[number].flagless_outcomes.update(rows["event"][own].filter(may_count[own]).unique().to_pylist())

    def _read_rows(self, spec: TableSpec, file: LakeFile) -> Iterator[pa.RecordBatch]:
        for rows in self.rows.read(spec, file) if isinstance(file, FileRef) else ():
            yield from rows.to_batches()

    def _read_events(self, file: LakeFile, is_open: Booleans | None) -> Iterator[pa.RecordBatch]:
        if is_open is not None:
            stored = ["record_partition" if name == "partition" else name for name in EVENTS.columns]
            for rows in SegmentRows(self.storage, with_only(self.snapshot, {file.name})).read(stored):
                yield filter_batch(rows.rename_columns([*EVENTS.columns]), is_open[: len(rows)])
                is_open = is_open[len(rows) :]
        elif isinstance(file, FileRef) and has_events(file):
            for table in read_table_file(self.storage, file, EVENTS.columns):
                yield from map(with_event_columns, table.to_batches())


def group_small_files(files: Iterable[FileRef]) -> Iterator[list[FileRef]]:
    """Divide files into groups to summarize together, in their order. A large file stays alone."""
    group: list[FileRef] = []
    rows = 0
    for file in files:
        if group and (len(group) == _FILES_PER_GROUP or rows + file.rows > _ROWS_PER_GROUP):
            yield group
            group, rows = [], 0
        group.append(file)
        rows += file.rows
    if group:
        yield group


def sum_events(records: Records) -> Sums:
    sums = [_sum_by_hour(Part.EVENTS, records.hour, records.content)]
    for part, marks in _MARKS_OF_PART.items():
        is_marked = records.content & marks.value > 0
        sums.append(_sum_by_hour(part, records.hour[is_marked], records.content[is_marked]))
    return np.concatenate(sums)


def join_sums(pieces: Iterable[Sums]) -> Sums:
    """Like `np.concatenate`, which takes 20 µs for each small array of this type."""
    return np.frombuffer(b"".join(pieces), SUM)


def add_up(pieces: Iterable[Sums]) -> Sums:
    """Return one row for each hour and part, in their order."""
    sums = join_sums(pieces)
    keys = sums["hour"].astype(np.int64) * len(Part) + sums["part"]
    order = np.argsort(keys, kind="stable")
    starts = np.flatnonzero(is_run_start(keys[order]))
    totals: Sums = sums[order[starts]]
    for name in ("count", "sum"):
        totals[name] = np.add.reduceat(sums[name][order], starts)
    return totals


@lru_cache(maxsize=4_096)
def decode_traits(encoded: bytes) -> frozenset[Trait]:
    return msgspec.json.decode(encoded, type=frozenset[Trait])


def has_events(file: LakeFile) -> bool:
    return isinstance(file, SegmentRef) or file.table in {*DECIDED_TABLES, "unit_events"}


def possible_hours(file: LakeFile, snapshot: LakeSnapshot) -> range:
    """Return the hours in which a file may have rows, without reading it."""
    if isinstance(file, SegmentRef):
        first, last = file.min_event_time, file.max_event_time
    elif file.table in {"facts", "refused"}:
        first, last = day_of(file), day_of(file) + DAY - 1
    else:
        first, last = event_times_of(file, snapshot.fact_window)
    return range(first // HOUR, last // HOUR + 1)


def with_only(snapshot: LakeSnapshot, names: Collection[str]) -> LakeSnapshot:
    return replace(
        snapshot,
        files=[file for file in snapshot.files if file.name in names],
        segments=[(manifest, segment) for manifest, segment in snapshot.segments if segment.name in names],
    )


def _combine_files(files: Iterable[Iterable[pa.RecordBatch]]) -> Iterator[tuple[pa.Table, Integers]]:
    """Combine the small batches of several files. Yield rows with the position of each row's file, which ascends."""
    numbered = (
        rows.append_column(_FILE_NUMBER, pa.array(np.full(len(rows), number)))
        for number, batches in enumerate(files)
        for rows in batches
    )
    for rows in combine_batches(numbered):
        yield pa.table(rows.drop_columns(_FILE_NUMBER)), rows[_FILE_NUMBER].to_numpy()


def _rows_by_file(numbers: Integers) -> Iterator[tuple[int, slice]]:
    for start, end in pairwise([*np.flatnonzero(is_run_start(numbers)).tolist(), len(numbers)]):
        yield int(numbers[start]), slice(start, end)


def _versioned_events(rows: pa.Table, records: Records) -> Iterator[tuple[int, VersionedEvent]]:
    """Yield the events that have a version, each with its hour."""
    has_version = records.content & RecordMark.HAS_VERSION.value > 0
    if has_version.any():
        versions = rows.select(["flag_key", "event"]).append_column("hour", pa.array(records.hour)).filter(has_version)
        for row in versions.group_by(versions.column_names, use_threads=False).aggregate([]).to_pylist():
            yield row["hour"], VersionedEvent(row["flag_key"], row["event"] if row["flag_key"] is None else None)


def _sum_by_hour(part: Part, hours: Integers | npt.NDArray[np.uint32], hashes: npt.NDArray[np.unsignedinteger]) -> Sums:
    first = int(hours.min(initial=2**32 - 1))
    positions = hours.astype(np.int64) - first
    counts = np.bincount(positions)
    totals = np.zeros(len(counts), np.uint64)
    np.add.at(totals, positions, hashes.astype(np.uint64))

    used = np.flatnonzero(counts)
    sums = np.empty(len(used), SUM)
    sums["hour"], sums["part"], sums["count"], sums["sum"] = used + first, part, counts[used], totals[used]
    return sums
