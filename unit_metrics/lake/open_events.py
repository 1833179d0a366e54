"""Finds the events in a snapshot's segments that are still open.

A segment also holds events whose fate was decided after the segment was written. Those events are in the tables, where
they are looked up once, at the latest when a query needs open events.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Final

import numpy as np
import pyarrow as pa

from sinks.committing.manifest import PartitionLog
from sinks.formats.arrays import Booleans, DictionaryColumn
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage
from unit_metrics.lake.batches import combine_batches
from unit_metrics.lake.decided_offsets import DecidedOffsets
from unit_metrics.lake.segment_rows import COLUMNS, QueryableSegment, SegmentRows, SmallSegments

_IS_OPEN: Final = pa.field("is_open", pa.bool_())

MARKED_COLUMNS: Final = COLUMNS.append(_IS_OPEN)


class OpenEvents:
    """The open events of a snapshot. `read_decided` is called at most once.

    `marks` caches for each segment which of its events are open.
    """

    def __init__(
        self,
        storage: Storage,
        snapshot: LakeSnapshot,
        read_decided: Callable[[], DecidedOffsets],
        marks: dict[str, pa.BooleanArray],
    ) -> None:
        self.rows = SegmentRows(storage, snapshot)
        self._end_offsets = snapshot.end_offsets
        self._decided = cache(read_decided)
        self._marks = marks

    def read(self, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of `MARKED_COLUMNS`."""
        for segment, is_open in self.marked_segments():
            first = 0
            for rows in segment.read([name for name in names if name != _IS_OPEN.name]):
                yield rows.append_column(_IS_OPEN, is_open.slice(first, len(rows))).select(names)
                first += len(rows)

    def marked_segments(self) -> Iterator[tuple[QueryableSegment | SmallSegments, pa.BooleanArray]]:
        """Yield each segment, and which of its events are open."""
        for segment in self.rows.segments():
            yield segment, self._mark(segment)

    def mark_all(self) -> None:
        """Find the open events of all segments now, so that `read` never calls `read_decided`."""
        if len(self._marks) < len(self.rows):
            for segment in self.rows.segments():
                self._mark(segment)

    def _mark(self, segment: QueryableSegment | SmallSegments) -> pa.BooleanArray:
        if segment.name not in self._marks:
            self._marks[segment.name] = pa.array(np.concatenate([*self._find_open(segment)]))
        return self._marks[segment.name]

    def _find_open(self, segment: QueryableSegment | SmallSegments) -> Iterator[Booleans]:
        origins = [] if segment.origin else ["generation", "record_partition"]
        for rows in combine_batches(segment.read(["offset", "topic", *origins])):
            offsets = rows["offset"].to_numpy()
            logs = DictionaryColumn.encode(rows["topic"]).zip_with(
                *(DictionaryColumn.encode(rows[name]) for name in origins)
            )

            is_open = np.ones(len(rows), bool)
            for code, key in enumerate(logs.values):
                topic, generation, partition = (key, *segment.origin) if segment.origin else key
                log = PartitionLog(generation, topic, partition)
                in_log = np.flatnonzero(logs.codes == code)
                is_open[in_log] = ~self._decided().contains(log, offsets[in_log])
                if log in self._end_offsets:
                    is_open[in_log] &= offsets[in_log] < self._end_offsets[log]
            yield is_open
