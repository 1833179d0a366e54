"""Decides which segments and residue are merged, sorted or dropped after a close, and which rows share a file.

Segments and residue expire in the same way. Each flag has a cutoff time, up to which no later close needs its rows. A
file is dropped once the cutoff has passed all its rows, and a merge drops the rows up to the cutoff.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, groupby
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from pipeline.join.open_events import RowIds, rows_where
from sinks.committing.manifest import (
    ResidueRef,
    SegmentRef,
)
from sinks.formats import flag_groups
from sinks.formats.arrays import Booleans, DictionaryColumn, to_microseconds
from sinks.formats.segments import (
    SegmentReader,
)
from sinks.storage import BlockedFile

_SIZE_CLASSES: Final = {4_000: 10, 32_000: 10, 250_000: 70}
"""Maps the row limit of each size class to the number of its files that triggers a merge. Larger files stay.

Files with full batches are read as fast as one large file, and merging takes 0.7 µs per event. So such files are merged
only to limit the number of open files.
"""

_MIN_SORTED_ROWS: Final = 150_000
"""Segments are sorted once they have this many open events together. Until then, each close reads most of them."""

_MAX_MERGED_ROWS: Final = 750_000
"""The most rows of one merge. A close also sorts at most this many events, or as many as it has decided."""

_LARGE_CLOSE_RATIO: Final = 4
"""A close that decides one event for this many that stay open gains little from sorted segments."""


class ReadSegment(NamedTuple):
    """A segment that a close has read."""

    file: SegmentRef
    span: slice
    """Its row IDs."""
    open_rows: int
    """The number of its events that this close has not decided."""


def merge_plan[F: (SegmentRef, ResidueRef)](
    files: Iterable[F], past: Mapping[str, int]
) -> tuple[list[F], list[list[F]]]:
    """Return the files to keep unchanged, and the groups of similarly sized files to merge.

    Files whose rows have all expired according to `past` are omitted. Sorted segments are never merged.
    """
    classes: dict[int, list[F]] = defaultdict(list)
    for file in files:
        if has_needed_rows(file, past):
            classes[_size_class(file)].append(file)

    retained = classes.pop(0, [])
    merge_groups: list[list[F]] = []
    for rows, similar in classes.items():
        fitting = _count_mergeable(similar)
        if len(similar) >= _SIZE_CLASSES[rows] and fitting:
            merge_groups.append(similar[:fitting])
            retained += similar[fitting:]
        else:
            retained += similar
    return retained, merge_groups


def _count_mergeable(files: Sequence[BlockedFile]) -> int:
    """Return how many of the first files fit into one merge."""
    return bisect_right([*accumulate(file.rows for file in files)], _MAX_MERGED_ROWS)


def small_to_merge(segments: Sequence[SegmentRef]) -> list[SegmentRef]:
    """Return the segments of the smallest size class if there are enough for a merge; otherwise nothing."""
    small_rows, merge_count = min(_SIZE_CLASSES.items())
    small = [segment for segment in segments if segment.rows < small_rows]
    return small if len(small) >= merge_count else []


def sort_plan(segments: Sequence[ReadSegment], decided: int, unread: int) -> list[ReadSegment]:
    """Return the segments to sort, oldest first, after a close that has decided this many events.

    If there are too many for one close, the newest segments are chosen, because these stay longest.
    """
    # While the worker reads a backlog, the next close is as large as this one, and reads most events anyway.
    if unread >= _MIN_SORTED_ROWS and _LARGE_CLOSE_RATIO * decided >= sum(segment.open_rows for segment in segments):
        return []

    chosen = []
    total = 0
    for segment in sorted(segments, key=lambda segment: segment.file.max_event_time, reverse=True):
        if not segment.file.index_size and total + segment.open_rows <= max(_MAX_MERGED_ROWS, decided):
            chosen.append(segment)
            total += segment.open_rows
    return chosen[::-1] if total >= _MIN_SORTED_ROWS else []


def is_worth_sorting(rows: int) -> bool:
    """Return whether a sort gives this many events a sorted segment. Fewer stay unsorted, and can be merged."""
    return 10 * rows >= _MIN_SORTED_ROWS


def divide_by_flags(sources: Sequence[SegmentReader], is_wanted: Booleans) -> Iterator[Booleans]:
    """Yield which of the wanted rows belong to each group of flags that shares files."""
    rows_by_flag = Counter[str]()
    for _, keys in rows_where(sources, is_wanted, ["flag_key"]):
        rows_by_flag.update(flag_groups.count_flags(keys))

    groups = flag_groups.group_flags(rows_by_flag, flag_groups.LARGE_IN_SEGMENTS)
    if len(groups) == 1:
        yield is_wanted
        return

    for flags in groups:
        is_in_group = np.zeros_like(is_wanted)
        for row_ids, keys in rows_where(sources, is_wanted, ["flag_key"]):
            is_in_group[row_ids] = flag_groups.is_of_flags(keys, flags)
        yield is_in_group


def drop_expired(rows: pa.Table, time: str, past: Mapping[str, int]) -> pa.Table:
    since = DictionaryColumn.encode(rows["flag_key"]).map_to_integers(lambda flag: past.get(flag, 0))
    is_needed = to_microseconds(rows[time]) > since
    return rows if is_needed.all() else rows.filter(pa.array(is_needed))


def has_needed_rows(file: SegmentRef | ResidueRef, past: Mapping[str, int]) -> bool:
    return any(latest > past.get(flag, 0) for flag, latest in file.flags.items())


def in_groups(batches: Iterable[tuple[RowIds, pa.Table]]) -> Iterator[Iterator[pa.Table]]:
    """Divide batches lazily into groups that are small enough for one later close to sort."""
    total = 0

    def group_of(rows: pa.Table) -> int:
        nonlocal total
        total += len(rows)
        return 2 * total // _MAX_MERGED_ROWS

    return (group for _, group in groupby((rows for _, rows in batches), group_of))


def _size_class(file: SegmentRef | ResidueRef) -> int:
    """Return the row limit of the file's size class; 0 if the file is never merged."""
    if isinstance(file, SegmentRef) and file.index_size:
        return 0
    return next((rows for rows in _SIZE_CLASSES if file.rows < rows), 0)
