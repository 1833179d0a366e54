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
import pyarrow as pa

from contracts.durations import HOUR, Instant
from signals.unit_values.observations import Observations, concatenate
from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan

_BLOCK_ROWS: Final = 8_192
_MAX_BYTES_IN_MEMORY: Final = 16 * 2**20


class _Block(NamedTuple):
    """A compressed pickle of some observations, with the times of the first and the last."""

    first: Instant
    last: Instant
    position: int
    stored_size: int
    size: int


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

    def read(self, key: str, span: TimeSpan = ALL_TIME) -> Iterator[Observations]:
        """Yield a detector's observations in a span of time, in small pieces. The first piece is empty."""
        yield self._empty[key]
        for block in self._blocks[key]:
            if block.first < span.until and block.last >= span.since:
                observations = self._read(block)
                yield observations.at((observations.time >= span.since) & (observations.time < span.until))

    def read_newest_first(self, key: str) -> Iterator[Observations]:
        """Yield all observations of a detector, in small pieces whose times may overlap."""
        return map(self._read, sorted(self._blocks[key], key=attrgetter("last"), reverse=True))

    def __getitem__(self, key: str) -> Observations:
        """Return all observations of a detector, which must fit into memory."""
        return concatenate([*self.read(key)])

    def _write(self, observations: Observations) -> _Block:
        pickled = pickle.dumps(observations, pickle.HIGHEST_PROTOCOL)
        with translate_temporary_file_errors():
            position = self._file.seek(0, SEEK_END)
            stored_size = self._file.write(pa.compress(pickled))
            self._file.flush()
        return _Block(int(observations.time.min()), int(observations.time.max()), position, stored_size, len(pickled))

    def _read(self, block: _Block) -> Observations:
        self._file.seek(block.position)
        return pickle.loads(pa.decompress(self._file.read(block.stored_size), block.size))  # noqa: S301 - our own


def count_by_hour(observations: Observations) -> dict[int, int]:
    hours, counts = np.unique(observations.time // HOUR * HOUR, return_counts=True)
    return dict(zip(hours.tolist(), counts.tolist(), strict=True))
