"""Divides the calls of some hours into shares that fit into memory. They wait in temporary files."""

import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Generic, TypeVar

import pyarrow as pa

from sinks.storage.temporary import translate_temporary_file_errors

RECORDS_PER_SHARE: Final = 500_000
_LIST_BYTES_PER_RECORD: Final = 80
"""A listed call has about this many bytes of JSON, and needs as much memory as a record once it is parsed."""

_T = TypeVar("_T")


class Shares(Generic[_T]):
    """Add all pieces of data, and then iterate once, for each share's pieces."""

    def __init__(self, prefix: Path, select: Callable[[_T, int, int], _T]) -> None:
        """`select` returns a piece's part in one share, given the share's number and the number of shares."""
        self._prefix = prefix
        self._select = select
        self._pieces = 0
        self._records = 0

    def add(self, piece: _T, records: int, listed_calls: pa.ChunkedArray) -> None:
        self._write(piece, 0, self._pieces)
        self._pieces += 1
        self._records += records + listed_calls.nbytes // _LIST_BYTES_PER_RECORD

    def __iter__(self) -> Iterator[list[_T]]:
        count = self._records // RECORDS_PER_SHARE + 1
        if count > 1:
            self._divide(count)
        for share in range(count if self._pieces else 0):
            yield [self._take(share, number) for number in range(self._pieces)]

    def _divide(self, count: int) -> None:
        """Spread the pieces of the first share over all shares."""
        for number in range(self._pieces):
            piece = self._take(0, number)
            for share in range(count):
                self._write(self._select(piece, share, count), share, number)

    def _write(self, piece: _T, share: int, number: int) -> None:
        with translate_temporary_file_errors(), Path(f"{self._prefix}-{share}-{number}").open("wb") as file:
            pickle.dump(piece, file, pickle.HIGHEST_PROTOCOL)

    def _take(self, share: int, number: int) -> _T:
        path = Path(f"{self._prefix}-{share}-{number}")
        piece: _T = pickle.loads(path.read_bytes())  # noqa: S301 - this process wrote it
        path.unlink()
        return piece
