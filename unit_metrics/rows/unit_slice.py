"""The units that one task reads from a part of the snapshot."""

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import Booleans
from sinks.sql_text import string_list
from unit_metrics.lake.hashing import Hashes, hash_ids


class UnitSlice(NamedTuple):
    """The units whose hash leaves this remainder when it is divided by `divisor`.

    The high bits of the hash divide them into `chunk_count` chunks.
    """

    remainder: int
    divisor: int
    only: tuple[str, ...] = ()
    """If there are any, the slice has only the units with these IDs."""
    chunk_count: int = 1
    chunks: range = range(1)
    """The slice has only the units of these chunks."""

    @property
    def is_whole_part(self) -> bool:
        return not self.only and self.divisor == 1 and len(self.chunks) == self.chunk_count

    def chunk_of(self, units: Hashes) -> Hashes:
        return np.asarray((units >> 32) * self.chunk_count >> 32, np.uint64)

    def limits_of(self, chunk: int) -> tuple[np.uint64, np.uint64]:
        """Return the lowest and the highest hash of a chunk."""
        first, end = (-(-(number << 32) // self.chunk_count) << 32 for number in (chunk, chunk + 1))
        return np.uint64(first), np.uint64(end - 1)

    def contains(self, units: Hashes) -> Booleans:
        if self.only:
            return np.isin(units, hash_ids(pa.array(self.only)))
        if self.is_whole_part:
            return np.ones(len(units), bool)
        chunk = self.chunk_of(units)
        is_in_chunks = (chunk >= self.chunks.start) & (chunk < self.chunks.stop)
        return np.asarray(is_in_chunks & (units % self.divisor == self.remainder))

    def contains_sql(self, unit_id: str) -> str:
        """Return `contains` as a condition on an SQL expression of the unit's ID. It admits all chunks."""
        if self.only:
            return f"{unit_id} IN {string_list(self.only)}"
        return f"hash({unit_id}) % {self.divisor} = {self.remainder}" if self.divisor > 1 else "true"
