"""Finds the events in a snapshot's segments that are still open.

A segment also holds events whose fate was decided after the segment was written. Those events are in the tables, where
they are looked up once, at the latest when a query needs open events.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Final

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.committing.manifest import PartitionLog
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, number_distinct
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage
from unit_metrics.query.batches import combine_batches
from unit_metrics.query.lazy import LazyDataset
from unit_metrics.query.segment_rows import COLUMNS, QueryableSegment, SegmentRows, SmallSegments

DECIDED_TABLES: Final = ("events", "unjoined")

_DECIDED: Final = """
    -- A block has a bit for each of 64 offsets. It is set if the record is in the tables and may still be in a segment.
    WITH decided AS (
        SELECT generation, topic, partition, "offset"
        FROM events WHERE "offset" >= $first_offset AND event_time >= make_timestamptz($first_time)
        UNION ALL
        SELECT generation, topic, partition, "offset" FROM unjoined WHERE "offset" >= $first_offset
    ),
    blocks AS (
        SELECT
            topic, generation, partition, "offset" >> 6 AS block, bit_or(1::UBIGINT << ("offset" & 63)::UBIGINT) AS bits
        FROM decided
        GROUP BY ALL
    )
    SELECT topic, generation, partition, list(block ORDER BY block) AS blocks, list(bits ORDER BY block) AS bits
    FROM blocks
    GROUP BY ALL
"""

_IS_OPEN: Final = pa.field("is_open", pa.bool_())


def read_decided(connection: duckdb.DuckDBPyConnection, snapshot: LakeSnapshot) -> pa.Table:
    """Return the offsets of the events that are no longer open. The connection must have the `DECIDED_TABLES`."""
    # The segments have no event before this offset or this time, so the query can skip older table files.
    segments = [segment for _, segment in snapshot.segments]
    offsets = [first for segment in segments for first, _ in segment.offsets.values()]
    first_offset = 0 if any(segment.has_carried for segment in segments) else min(offsets)
    first_time = min(segment.min_event_time for segment in segments)
    return connection.sql(_DECIDED, params={"first_offset": first_offset, "first_time": first_time}).to_arrow_table()


class OpenEvents:
    """The open events of a snapshot. `decided` is called on demand, and returns the result of `read_decided`.

    `marks` caches for each segment which of its events are open.
    """

    def __init__(
        self,
        storage: Storage,
        snapshot: LakeSnapshot,
        decided: Callable[[], pa.Table],
        marks: dict[str, pa.BooleanArray],
    ) -> None:
        self.rows = SegmentRows(storage, snapshot)
        self._end_offsets = snapshot.end_offsets
        self._read_decided = decided
        self._marks = marks

    def preload_decided(self, decided: pa.Table) -> None:
        """Use this result of `read_decided`, instead of calling `decided` later."""
        self._read_decided = lambda: decided

    def with_is_open(self) -> LazyDataset:
        """Return the rows of the segments with the column `is_open`."""
        return LazyDataset(COLUMNS.append(_IS_OPEN), lambda schema: combine_batches(self.read(schema.names)))

    def read(self, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of `with_is_open`."""
        for segment in self.rows.segments():
            if segment.name not in self._marks:
                self._marks[segment.name] = pa.array(np.concatenate([*self._find_open(segment)]))
            is_open = self._marks[segment.name]

            for rows in segment.read([name for name in names if name != _IS_OPEN.name]):
                yield rows.append_column(_IS_OPEN, is_open[: len(rows)]).select(names)
                is_open = is_open[len(rows) :]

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
                is_open[in_log] = ~self._is_decided(log, offsets[in_log])
                if log in self._end_offsets:
                    is_open[in_log] &= offsets[in_log] < self._end_offsets[log]
            yield is_open

    def _is_decided(self, log: PartitionLog, offsets: Integers) -> Booleans:
        if log not in self._decided:
            return np.zeros(len(offsets), bool)
        blocks, bits = self._decided[log]
        wanted_blocks, block_of_offset = number_distinct(offsets >> 6)
        rows = blocks.searchsorted(wanted_blocks).clip(max=len(blocks) - 1)
        wanted_bits = np.where(blocks[rows] == wanted_blocks, bits[rows], 0)
        is_decided: Booleans = wanted_bits[block_of_offset] >> (offsets & 63).view(np.uint64) & 1 > 0
        return is_decided

    @cached_property
    def _decided(self) -> dict[PartitionLog, tuple[Integers, npt.NDArray[np.uint64]]]:
        """The offsets of the events that are no longer open, by generation, topic and partition.

        Offsets are grouped into blocks, and each block has a bit mask with one bit per offset.
        """
        rows = self._read_decided()
        logs = (PartitionLog(**log) for log in rows.select(PartitionLog._fields).to_pylist())
        blocks, bits = ([cell.values.to_numpy() for cell in rows[name]] for name in ("blocks", "bits"))
        return dict(zip(logs, zip(blocks, bits, strict=True), strict=True))
