"""The positions of records: generation, topic, partition and offset.

Rows of tables have all four as columns. Rows of segments omit generation and partition, unless the event was carried
over from an earlier generation.
"""

from collections.abc import Mapping
from typing import Final

import numpy as np
import pyarrow as pa

from sinks.committing.manifest import PartitionLog, Range
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, is_in_sorted

POSITION_COLUMNS: Final = ["generation", "topic", "partition", "offset"]
ORIGIN_COLUMNS: Final = ["origin_generation", "origin_partition"]

type OffsetsByLog = Mapping[PartitionLog, Integers]


def with_positions(events: pa.Table, generation: int, partition: int) -> pa.Table:
    """Add the columns `generation` and `partition` to rows of a segment of that generation and partition."""
    events = events.append_column("generation", events["origin_generation"].fill_null(generation))
    return events.append_column("partition", events["origin_partition"].fill_null(partition))


def offsets_by_log(records: pa.Table) -> dict[PartitionLog, Integers]:
    """Group the rows' offsets by generation, topic and partition. The rows must have the `POSITION_COLUMNS`."""
    logs = _logs(records)
    offsets = records["offset"].to_numpy()
    return {PartitionLog(*log): offsets[logs.codes == code] for code, log in enumerate(logs.values)}


def is_in_offsets(records: pa.Table, offsets: OffsetsByLog) -> Booleans:
    """Return which rows have one of the offsets, which must be sorted."""
    is_among = np.zeros(len(records), np.bool_)
    logs = _logs(records)
    for code, log in enumerate(logs.values):
        sorted_offsets = offsets.get(PartitionLog(*log), ())
        if len(sorted_offsets):
            in_log = logs.codes == code
            row_offsets = records["offset"].to_numpy()[in_log]
            is_among[in_log] = is_in_sorted(row_offsets, np.asarray(sorted_offsets))
    return is_among


def is_before_ends(records: pa.Table, ends: Mapping[PartitionLog, int]) -> Booleans:
    """Return which rows are before the end offset of their topic and partition. Rows of other logs always are."""
    row_ends = _logs(records).map_to_integers(lambda *log: ends.get(PartitionLog(*log), np.iinfo(np.int64).max))
    is_before: Booleans = records["offset"].to_numpy() < row_ends
    return is_before


def as_ranges(offsets: Integers) -> list[Range]:
    """Return sorted offsets as half-open ranges."""
    if not len(offsets):
        return []
    starts = np.flatnonzero(np.diff(offsets, prepend=-2) != 1)
    ends = np.append(starts[1:], len(offsets)) - 1
    return [*zip(offsets[starts].tolist(), (offsets[ends] + 1).tolist(), strict=True)]


def _logs(records: pa.Table) -> DictionaryColumn:
    return DictionaryColumn.encode(records["generation"]).zip_with(
        DictionaryColumn.encode(records["topic"]), DictionaryColumn.encode(records["partition"])
    )
