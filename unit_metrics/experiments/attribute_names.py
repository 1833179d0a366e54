"""Finds the attributes of a flag's exposures, and tells attributes such as `plan` from IDs such as `customer_id`."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.formats.arrays import map_entries
from unit_metrics.lake.pieces import RecordPiece
from unit_metrics.lake.record_selection import RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.tasks.summaries import merge_all

_MIN_REPEATS: Final = 20
"""An attribute is an ID if it has more than 20 values, and a value occurs fewer than 20 times on average."""

_BUCKETS: Final = 1_024  # the estimate of distinct values then has a standard error of 3%

MAX_NAMES: Final = 200
"""Only this many attributes are sketched, the most frequent. A sketch takes 8 KB, and a name may contain an ID."""

_COUNT_BUCKETS: Final = f"""
    SELECT key, hash(value) % {_BUCKETS} AS bucket, count(*) AS uses, min(hash(value)) AS lowest
    FROM named
    GROUP BY ALL
"""  # noqa: S608 - a number

_BUCKET_COUNTS: Final = pa.schema(
    {"key": pa.string(), "bucket": pa.uint64(), "uses": pa.int64(), "lowest": pa.uint64()}
)

_LOWEST_HASHES: Final = f"""
    WITH decided AS NOT MATERIALIZED (
        SELECT unnest(map_entries(attributes), recursive := true) FROM source.facts WHERE flag_key = $flag_key
        UNION ALL
        SELECT unnest(attributes, recursive := true) FROM source.unjoined_records
        WHERE flag_key = $flag_key AND kind = 'exposure'
    ),
    frequent AS (
        SELECT key FROM (SELECT key, 1 AS uses FROM decided UNION ALL SELECT key, uses FROM open_buckets)
        GROUP BY ALL
        ORDER BY sum(uses) DESC, key
        LIMIT {MAX_NAMES}
    ),
    named AS (FROM decided WHERE key IN (FROM frequent)),
    buckets AS (
        SELECT key, bucket, sum(uses) AS uses, min(lowest) AS lowest
        FROM ({_COUNT_BUCKETS} UNION ALL FROM open_buckets WHERE key IN (FROM frequent))
        GROUP BY ALL
    )
    SELECT key, sum(uses), list(bucket ORDER BY bucket), list(lowest / 2 ** 64 ORDER BY bucket)
    FROM buckets
    GROUP BY key
"""  # noqa: S608 - numbers


@dataclass(frozen=True, slots=True)
class ValueSketch:
    """How often an attribute occurs, and a sketch of its distinct values that merges across parts (MinCount).

    Each value is hashed into a bucket, and to a number from 0 to 1. The more distinct values there are, the lower is
    the lowest number in each bucket.
    """

    uses: int
    lowest: npt.NDArray[np.float64]
    """The lowest number in each bucket; 1 for an empty bucket."""

    @property
    def distinct_values(self) -> int:
        """The maximum likelihood estimate."""
        used_buckets = np.count_nonzero(self.lowest < 1)
        return round(float(used_buckets / self.lowest.mean()))

    def __add__(self, other: ValueSketch) -> ValueSketch:
        return ValueSketch(self.uses + other.uses, np.minimum(self.lowest, other.lowest))


AttributeSketches = dict[str, ValueSketch]


def read_attribute_names(reader: SnapshotReader, flag_key: str) -> list[str]:
    """Return the attributes of a flag's exposures, the most frequent first."""
    return [*classify_attributes(reader.map(partial(sketch_attributes, flag_key)))]


def sketch_attributes(flag_key: str, records: LakeRecords) -> AttributeSketches:
    """Return a sketch of each frequent attribute in one part of the snapshot."""
    connection = records.metadata
    exposures = RecordSelection(flag_key, ["exposure"], ["event_time", "attributes"])
    counts = [
        records.remember(("attributes", piece.counted_identity), partial(_count_buckets, connection, piece, exposures))
        for piece in records.pieces()
        if piece.is_open is not None
    ]
    connection.register("open_buckets", pa.concat_tables([_BUCKET_COUNTS.empty_table(), *counts]))
    rows = connection.execute(_LOWEST_HASHES, {"flag_key": flag_key}).fetchall()
    connection.unregister("open_buckets")

    sketches = {}
    for name, uses, buckets, numbers in rows:
        lowest = np.ones(_BUCKETS)
        lowest[buckets] = numbers
        sketches[name] = ValueSketch(uses, lowest)
    return sketches


def classify_attributes(parts: Iterable[AttributeSketches]) -> dict[str, bool]:
    """Return for each attribute whether it can form segments, unlike an ID. The most frequent attribute is first."""
    sketches = merge_all(parts)
    names = sorted(sketches, key=lambda name: (-sketches[name].uses, name))
    return {name: _has_repeated_values(sketches[name]) for name in names}


def _count_buckets(connection: duckdb.DuckDBPyConnection, piece: RecordPiece, exposures: RecordSelection) -> pa.Table:
    """Return the `_BUCKET_COUNTS` of a piece. A bucket may have several rows."""
    counts = [_BUCKET_COUNTS.empty_table()]
    for _, rows in piece.read_counted(exposures):
        keys, values, _ = map_entries(rows["attributes"])
        if len(keys):
            named = connection.from_arrow(pa.table({"key": keys, "value": values}))
            counts.append(named.query("named", _COUNT_BUCKETS).to_arrow_table().cast(_BUCKET_COUNTS))
    return pa.concat_tables(counts)


def _has_repeated_values(sketch: ValueSketch) -> bool:
    return sketch.distinct_values <= max(sketch.uses / _MIN_REPEATS, _MIN_REPEATS)
