"""Finds the rows of some units among millions, by one number for each pair of flag and unit.

Different units may share a key. So a key may only select more rows than needed, or give a hint.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from pipeline.join.open_events import rows_where
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, is_run_start
from sinks.formats.segments import SegmentReader

KEY_COLUMNS: Final = ["flag_key", "unit_hash"]

type Keys = npt.NDArray[np.uint64]

_FILTER_BITS: Final = 20
"""A table with an entry for each value of this many bits is small enough for a processor's cache."""


def unit_keys(rows: pa.Table | pa.RecordBatch) -> Keys:
    """Return the key of each row, given its `KEY_COLUMNS`. The high half of a key is that of the unit's hash."""
    flag = DictionaryColumn.encode(rows["flag_key"]).map_to_integers(lambda key: zlib.crc32(key.encode()))
    keys: Keys = rows["unit_hash"].to_numpy() ^ flag.view(np.uint64)
    return keys


def keys_where(sources: Sequence[SegmentReader], is_wanted: Booleans) -> Iterator[Keys]:
    """Yield the keys of the wanted rows, a batch at a time."""
    return (unit_keys(rows) for _, rows in rows_where(sources, is_wanted, KEY_COLUMNS))


class UnitSet:
    """The keys of some units, which are numbered from 0."""

    def __init__(self, pieces: Iterable[Keys]) -> None:
        """Take keys in any order, and with repeats."""
        keys = np.concatenate([np.empty(0, np.uint64), *(piece[is_run_start(piece)] for piece in pieces)])
        keys.sort()
        self._keys = keys[is_run_start(keys)]
        # Most rows are of other units. This table excludes them in a fraction of the time that a search takes.
        self._is_likely = np.zeros(2**_FILTER_BITS, np.bool_)
        self._is_likely[_highest_bits(self._keys)] = True

    def __len__(self) -> int:
        return len(self._keys)

    def find(self, rows: pa.Table | pa.RecordBatch) -> tuple[Integers, Integers]:
        """Return the indices of the rows that belong to these units, and the numbers of their units."""
        likely = np.flatnonzero(self._is_likely.take(_highest_bits(rows["unit_hash"].to_numpy())))
        likely_keys = unit_keys(rows.select(KEY_COLUMNS).take(likely))
        # The rows of a unit are often adjacent, so search once for each run.
        starts = np.flatnonzero(is_run_start(likely_keys))
        nearest = np.repeat(self._keys.searchsorted(likely_keys[starts]), np.diff(starts, append=len(likely)))
        is_member = self._keys.take(nearest, mode="clip") == likely_keys
        return likely[is_member], nearest[is_member]

    def mark(self, is_member: Booleans, scanned: Iterable[tuple[slice, pa.RecordBatch]]) -> None:
        """Set `is_member` for the row IDs of these units, given a `scan` of the `KEY_COLUMNS`."""
        for span, rows in scanned if len(self) else ():
            indices, _ = self.find(rows)
            is_member[span.start + indices] = True


def _highest_bits(keys: Keys) -> Integers:
    return (keys >> np.uint64(64 - _FILTER_BITS)).view(np.int64)
