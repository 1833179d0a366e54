"""The units that one task reads from a part of the snapshot."""

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import Booleans
from sinks.sql_text import literal
from unit_metrics.lake.hashing import Hashes, hash_ids


class UnitSlice(NamedTuple):
    """The units whose hash leaves this remainder when it is divided by `divisor`."""

    remainder: int
    divisor: int
    only: str | None = None
    """If set, the slice has only the unit with this ID."""

    def contains(self, units: Hashes) -> Booleans:
        if self.only is not None:
            return np.asarray(units == hash_ids(pa.array([self.only])))
        return units % self.divisor == self.remainder if self.divisor > 1 else np.ones(len(units), bool)

    def contains_sql(self, unit_id: str) -> str:
        """Return `contains` as a condition on an SQL expression of the unit's ID."""
        if self.only is not None:
            return f"{unit_id} = {literal(self.only)}"
        return f"hash({unit_id}) % {self.divisor} = {self.remainder}" if self.divisor > 1 else "true"
