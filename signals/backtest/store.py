"""Keeps the observations of a backtest in a temporary file, from which it reads a few hours at a time."""

import pickle
import weakref
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from operator import attrgetter
from os import SEEK_END
from tempfile import SpooledTemporaryFile
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import HOUR, Instant
from signals.evaluation.recent import is_sampled
from signals.unit_values.observations import Observations, concatenate
from sinks.formats.arrays import rows_of
from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.entries.packed_columns import pack_array, unpack
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan

_BLOCK_ROWS: Final = 16_384
_MAX_BYTES_IN_MEMORY: Final = 16 * 2**20


class _Block(NamedTuple):
    """Where some observations are in the file, with the times of the first and the last."""

    first: Instant
    last: Instant
    row_count: int
    position: int


class ObservationStore:
    """The observations of detectors, by their `key`.

    The lake cannot be read in order of time, because it stores an event under the day on which its window began.
    """

    def __init__(self, first: Mapping[str, Observations]) -> None:
        """Take the first observations of each detector, which may be empty."""
        self._file = SpooledTemporaryFile(_MAX_BYTES_IN_MEMORY)  # noqa: SIM115 - closed with this object
        weakref.finalize(self, self._file.close)
        self._empty = {key: observations.at(np.empty(0, int)) for key, observations in first.items()}
        self._blocks = {key: list[_Block]() for key in first}
        self.counts = {key: Counter[int]() for key in first}
        """The number of observations by the start of their hour."""
        for key, observations in first.items():
            self.add([key], observations)

    def add(self, keys: Collection[str], observations: Observations) -> None:
        """Store observations that some detectors share. Raises TemporaryFilesFailed."""
        order = np.argsort(observations.time // HOUR, kind="stable")
        starts = range(0, len(order), _BLOCK_ROWS)
        blocks = [self._write(observations.at(order[start : start + _BLOCK_ROWS])) for start in starts]
        counts = count_by_hour(observations)
        for key in keys:
            self._blocks[key] += blocks
            self.counts[key].update(counts)

    def read(self, key: str, span: TimeSpan = ALL_TIME, one_in: int = 1) -> Iterator[Observations]:
        """Yield a detector's observations of one unit in `one_in`, in small pieces. The first piece is empty."""
        yield self._empty[key]
        for block in self._blocks[key]:
            if block.first < span.until and block.last >= span.since:
                yield self._read(block, span, one_in)

    def read_newest_first(self, key: str) -> Iterator[Observations]:
        """Yield all observations of a detector, in small pieces whose times may overlap."""
        return map(self._read, sorted(self._blocks[key], key=attrgetter("last"), reverse=True))

    def __getitem__(self, key: str) -> Observations:
        """Return all observations of a detector, which must fit into memory."""
        return concatenate([*self.read(key)])

    def _write(self, observations: Observations) -> _Block:
        columns = {name: pack_array(column) for name, column in vars(observations).items()}
        with translate_temporary_file_errors():
            position = self._file.seek(0, SEEK_END)
            pickle.dump((type(observations), columns), self._file, pickle.HIGHEST_PROTOCOL)
            self._file.flush()
        return _Block(int(observations.time.min()), int(observations.time.max()), len(observations), position)

    def _read(self, block: _Block, span: TimeSpan = ALL_TIME, one_in: int = 1) -> Observations:
        self._file.seek(block.position)
        table_type, columns = pickle.load(self._file)  # noqa: S301 - our own

        all_rows = slice(0, block.row_count)
        is_wanted = span.contains(unpack(columns["time"], all_rows))
        if one_in > 1:
            is_wanted &= is_sampled(unpack(columns["unit"], all_rows), one_in, partitions=1)
        rows = rows_of(is_wanted)
        return table_type(**{name: unpack(column, rows) for name, column in columns.items()})


def count_by_hour(observations: Observations) -> dict[int, int]:
    hours, counts = np.unique(observations.time // HOUR * HOUR, return_counts=True)
    return dict(zip(hours.tolist(), counts.tolist(), strict=True))
