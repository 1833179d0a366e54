"""Divides the records of a snapshot into *pieces*: a file or a few small files, which most later snapshots have too."""

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import groupby
from typing import Final, NamedTuple, Protocol

import numpy as np
import pyarrow as pa

from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.arrays import Booleans
from sinks.formats.tables import day_of
from sinks.storage.protocol import FileIdentity
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.record_selection import ROW_NUMBER, RecordSelection

MIN_PIECE_ROWS: Final = 50_000
"""Smaller table files share a piece with those of the same and the next days."""


class PieceEvents(NamedTuple):
    """A batch of selected events."""

    selection: RecordSelection
    rows: pa.RecordBatch
    is_duplicate: bool = False
    """Whether the join has found them to be duplicates."""
    is_unjoined: bool = False
    """Whether the join has found that they belong to no fact, like duplicates."""


class ResultCache(Protocol):
    """Keeps results from one readout to the next."""

    def remember[Result](self, inputs: object, compute: Callable[[], Result]) -> Result:
        """Return the result of an earlier call with equal `inputs`, or else compute it."""


class RecordPiece(NamedTuple):
    """The events of some files."""

    identity: object
    """Is equal in two snapshots only if `read` yields the same events."""
    rows: int
    read: Callable[..., Iterator[PieceEvents]]
    """Yields the events of some `RecordSelection`s. Those of segments include events that are no longer open."""
    is_open: Booleans | None = None
    """For segments, which events are not in any table yet."""

    def read_counted(self, *selections: RecordSelection) -> Iterator[tuple[RecordSelection, pa.RecordBatch]]:
        """Yield this piece's share of `LakeRecords.read`."""
        for selection, rows, is_duplicate, _ in self.read(*selections):
            counted = rows if self.is_open is None else filter_batch(rows, self.is_open[rows[ROW_NUMBER].to_numpy()])
            if len(counted) and not is_duplicate:
                yield selection, counted

    @property
    def counted_identity(self) -> object:
        """Like `identity`, for `read_counted`."""
        return self.identity, self.is_open is not None and blake2b(np.packbits(self.is_open).tobytes()).hexdigest()


def identify_files(files: Iterable[FileRef | SegmentRef]) -> list[FileIdentity]:
    """Return a value that is equal only for the same files with the same content."""
    return [FileIdentity(file.name, file.size, file.crc32) for file in files]


def group_files(files: Iterable[FileRef]) -> Iterator[list[FileRef]]:
    """Yield the table files of each piece. New files of the last day change only the last piece of small files."""
    small: list[FileRef] = []
    for _, of_day in groupby(sorted(files, key=lambda file: (day_of(file), file.name)), day_of):
        for file in of_day:
            if file.rows >= MIN_PIECE_ROWS:
                yield [file]
            else:
                small.append(file)
        if sum(file.rows for file in small) >= MIN_PIECE_ROWS:
            yield small
            small = []
    if small:
        yield small
