"""Divides the calls of some hours into shares that fit into memory. They wait in temporary files."""

import pickle
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Final

import pyarrow as pa

from sinks.storage.temporary import translate_temporary_file_errors

RECORDS_PER_SHARE: Final = 1_000_000
_LIST_BYTES_PER_RECORD: Final = 40
"""This many bytes of listed calls need as much memory as a record, once they are parsed."""


class Shares[T]:
    """Add all pieces of data, and then iterate once, for each share's pieces."""

    def __init__(self, prefix: Path, select: Callable[[T, int, int], T], records: int) -> None:
        """`select(piece, share, count)` returns the rows whose hash modulo `count` is `share`.

        `records` is an estimate. Pieces that turn out to be larger are divided a second time.
        """
        self._prefix = prefix
        self._select = select
        self._count = records // RECORDS_PER_SHARE + 1
        self._pieces = 0
        self.records = 0
        """The size of all pieces so far, as a number of records without lists."""

    def add(self, piece: T, records: int, listed_calls: pa.ChunkedArray) -> None:
        for share in range(self._count):
            self._write(piece if self._count == 1 else self._select(piece, share, self._count), share, self._pieces)
        self._pieces += 1
        self.records += records + listed_calls.nbytes // _LIST_BYTES_PER_RECORD

    def __iter__(self) -> Iterator[list[T]]:
        factor = self.records // (self._count * RECORDS_PER_SHARE) + 1
        if factor > 1:
            self._divide(self._count * factor)
        for share in range(self._count if self._pieces else 0):
            yield [self._take(share, number) for number in range(self._pieces)]

    def _divide(self, count: int) -> None:
        """Raise the number of shares to a multiple of it."""
        for large_share, number in product(range(self._count), range(self._pieces)):
            piece = self._take(large_share, number)
            for share in range(large_share, count, self._count):
                self._write(self._select(piece, share, count), share, number)
        self._count = count

    def _write(self, piece: T, share: int, number: int) -> None:
        with translate_temporary_file_errors(), Path(f"{self._prefix}-{share}-{number}").open("wb") as file:
            pickle.dump(piece, file, pickle.HIGHEST_PROTOCOL)

    def _take(self, share: int, number: int) -> T:
        path = Path(f"{self._prefix}-{share}-{number}")
        piece: T = pickle.loads(path.read_bytes())  # noqa: S301 - this process wrote it
        path.unlink()
        return piece
