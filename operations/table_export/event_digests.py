"""Says for each hour what its rows of `events_once` depend on. Pure, apart from reading the index.

An hour depends on its own records, and on the records of other hours that share a subject with them. For example, a
correction arrives on Friday for an order of Monday, 09:30. That changes the digests of Friday's hour and of Monday's
hour 09, and both are computed from the files of these two hours. A close or a compaction changes no digest.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from operations.table_export.event_index import CANNOT_LINK, HAS_VERSION, RANGE_COUNT, Entries, IndexedFile
from sinks.formats.arrays import Integers, is_run_start, to_mask

ENTRIES_PER_PASS: Final = 2_000_000
"""Repeated subjects are searched among about this many entries at a time, which take 40 MB."""

_LINK: Final = np.dtype([("subject", "<u8"), ("hour", "<u4"), ("file", "<u4"), ("sum", "<u8"), ("has_version", "?")])
"""A record that depends on others. `sum` and `has_version` describe all records of its subject."""


@dataclass(slots=True)
class HourInputs:
    """The records that the rows of one hour are computed from."""

    records: int = 0
    own_sum: int = 0
    linked_sum: int = 0
    has_versions: bool = False
    """Whether corrections apply to it. They also depend on the metric windows of the flag files."""


@dataclass(frozen=True)
class EventHours:
    """The hours of a lake that have records."""

    files: Sequence[IndexedFile]
    links: npt.NDArray[np.void]
    inputs: dict[int, HourInputs]

    @classmethod
    def of(cls, files: Sequence[IndexedFile]) -> Self:
        inputs = defaultdict[int, HourInputs](HourInputs)
        for file in files:
            for hour, count, total in zip(*(column.tolist() for column in file.hour_sums), strict=True):
                inputs[hour].records += count
                inputs[hour].own_sum += total

        links = np.concatenate([np.empty(0, _LINK), *_find_links(files)])
        by_hour = pa.table({name: np.ascontiguousarray(links[name]) for name in ("hour", "sum", "has_version")})
        for linked in by_hour.group_by("hour").aggregate([("sum", "sum"), ("has_version", "any")]).to_pylist():
            inputs[linked["hour"]].linked_sum = linked["sum_sum"]
            inputs[linked["hour"]].has_versions = linked["has_version_any"]
        return cls(files, links, dict(inputs))

    def files_for(self, hours: Collection[int]) -> set[str]:
        """Return the names of the files that have the records of these hours, and all records that they depend on."""
        wanted = np.fromiter(hours, np.int64)
        own = {file.name for file in self.files if np.isin(file.hour_sums.hours, wanted).any()}
        subjects = self.links["subject"][np.isin(self.links["hour"], wanted)]
        linked = np.unique(self.links["file"][np.isin(self.links["subject"], subjects)])
        return own | {self.files[number].name for number in linked.tolist()}


def _find_links(files: Sequence[IndexedFile]) -> Iterator[npt.NDArray[np.void]]:
    """Yield the records of all subjects that span several hours or have a version, a range of subjects at a time."""
    total = sum(int(file.range_starts[-1]) for file in files)
    ranges_per_pass = max(RANGE_COUNT * ENTRIES_PER_PASS // max(total, 1), 1)
    for first in range(0, RANGE_COUNT if files else 0, ranges_per_pass):
        pieces = [file.read(first, min(first + ranges_per_pass, RANGE_COUNT)) for file in files]
        entries = np.concatenate(pieces)
        rows = _rows_of_repeated_subjects(entries)
        if len(rows):
            file_of_row = np.cumsum([len(piece) for piece in pieces]).searchsorted(rows, side="right")
            yield _describe_links(entries[rows], file_of_row)


def _rows_of_repeated_subjects(entries: Entries) -> Integers:
    """Return the rows whose subject has several records, at least one of which can link others."""
    ordered = np.sort(entries["subject"])
    earlier, later = ordered[:-1], ordered[1:]
    repeated = earlier[(earlier & CANNOT_LINK == 0) & (earlier >> 1 == later >> 1)] >> 1  # such a record sorts first
    if not len(repeated):
        return np.empty(0, np.int64)
    return np.flatnonzero(to_mask(pc.is_in(pa.array(entries["subject"] >> 1), pa.array(repeated))))


def _describe_links(entries: Entries, files: Integers) -> npt.NDArray[np.void]:
    order = np.argsort(entries["subject"])
    entries = entries[order]
    subjects = entries["subject"] >> 1
    is_first = is_run_start(subjects)
    starts = np.flatnonzero(is_first)
    group = np.cumsum(is_first) - 1

    links = np.empty(len(entries), _LINK)
    links["subject"] = subjects
    links["hour"] = entries["hour"]
    links["file"] = files[order]
    links["sum"] = np.add.reduceat(entries["content"].astype(np.uint64), starts)[group]
    links["has_version"] = np.maximum.reduceat(entries["content"] & HAS_VERSION, starts)[group]

    spans_hours = np.minimum.reduceat(entries["hour"], starts) < np.maximum.reduceat(entries["hour"], starts)
    return np.compress(spans_hours[group] | links["has_version"], links)
