"""The offsets of the events whose fate is decided. Such events are in the tables, but may still be in a segment too."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple, Self

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.committing.manifest import PartitionLog
from sinks.formats.arrays import Booleans, Integers, is_run_start, number_distinct
from sinks.formats.positions import offsets_by_log
from sinks.query_streams import stream_batches
from sinks.snapshot import LakeSnapshot
from sinks.time_selection import event_times_of
from unit_metrics.lake.batches import BATCH_ROWS

DECIDED_TABLES: Final = ("events", "unjoined")

_POSITIONS: Final = """
    SELECT generation, topic, partition, "offset"
    FROM events WHERE "offset" >= $first_offset AND event_time >= make_timestamptz($first_time)
    UNION ALL
    SELECT generation, topic, partition, "offset" FROM unjoined WHERE "offset" >= $first_offset
"""


class _Bitmap(NamedTuple):
    """A sparse set of offsets. For example, the offsets 1, 2 and 640 are the blocks 0 and 10 with the bits 6 and 1."""

    blocks: Integers
    """The numbers of the blocks of 64 offsets that have any member, in ascending order."""
    bits: npt.NDArray[np.uint64]

    @classmethod
    def of(cls, offsets: Integers) -> Self:
        offsets = np.sort(offsets)
        return cls._from_repeated(offsets >> 6, np.uint64(1) << (offsets & 63).view(np.uint64))

    @classmethod
    def union(cls, bitmaps: Iterable[Self]) -> Self:
        blocks, bits = map(np.concatenate, zip(*bitmaps, strict=True))
        order = np.argsort(blocks, kind="stable")
        return cls._from_repeated(blocks[order], bits[order])

    def contains(self, offsets: Integers) -> Booleans:
        wanted_blocks, block_of_offset = number_distinct(offsets >> 6)
        rows = self.blocks.searchsorted(wanted_blocks).clip(max=len(self.blocks) - 1)
        wanted_bits = np.where(self.blocks[rows] == wanted_blocks, self.bits[rows], 0)
        is_member: Booleans = wanted_bits[block_of_offset] >> (offsets & 63).view(np.uint64) & 1 > 0
        return is_member

    @classmethod
    def _from_repeated(cls, ascending_blocks: Integers, bits: npt.NDArray[np.uint64]) -> Self:
        starts = np.flatnonzero(is_run_start(ascending_blocks))
        return cls(ascending_blocks[starts], np.bitwise_or.reduceat(bits, starts))


class DecidedOffsets:
    """The decided offsets that may be in a snapshot's segments, by generation, topic and partition."""

    def __init__(self, positions: Iterable[pa.RecordBatch], snapshot: LakeSnapshot) -> None:
        """Collect the offsets, given the `POSITION_COLUMNS` of the `DECIDED_TABLES`."""
        first_offset = _first_offset(snapshot)
        pieces = defaultdict[PartitionLog, list[_Bitmap]](list)
        for rows in positions:
            for log, offsets in offsets_by_log(rows).items():
                if len(recent := offsets[offsets >= first_offset]):
                    pieces[log].append(_Bitmap.of(recent))
        self._bitmaps = {log: _Bitmap.union(bitmaps) for log, bitmaps in pieces.items()}

    @classmethod
    def query(cls, connection: duckdb.DuckDBPyConnection, snapshot: LakeSnapshot) -> Self:
        """Read the offsets from a connection that has the `DECIDED_TABLES`. It skips files that are too old."""
        first_time = min(segment.min_event_time for _, segment in snapshot.segments)
        limits = {"first_offset": _first_offset(snapshot), "first_time": first_time}
        return cls(stream_batches(connection.sql(_POSITIONS, params=limits), BATCH_ROWS), snapshot)

    def contains(self, log: PartitionLog, offsets: Integers) -> Booleans:
        return self._bitmaps[log].contains(offsets) if log in self._bitmaps else np.zeros(len(offsets), bool)


def without_old_events(snapshot: LakeSnapshot) -> LakeSnapshot:
    """Leave out the files of `events` that `DecidedOffsets.query` would open only to skip their rows."""
    first_time = min((segment.min_event_time for _, segment in snapshot.segments), default=0)
    files = [
        file
        for file in snapshot.files
        if file.table != "events" or event_times_of(file, snapshot.fact_window)[1] >= first_time
    ]
    return replace(snapshot, files=files)


def _first_offset(snapshot: LakeSnapshot) -> int:
    """Return an offset before which the snapshot's segments have no event."""
    segments = [segment for _, segment in snapshot.segments]
    if any(segment.has_carried for segment in segments):
        return 0
    return min(first for segment in segments for first, _ in segment.offsets.values())
