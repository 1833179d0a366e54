"""Which rows a task reads: those of one slice of the units."""

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import Booleans
from unit_metrics.query.hashing import Hashes, hash_ids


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
