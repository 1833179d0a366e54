"""Keeps objects with large arrays in a temporary file, from which later tasks read only the arrays that they use."""

import pickle
import weakref
from collections.abc import Iterable, Iterator
from mmap import ACCESS_READ, mmap
from tempfile import TemporaryFile
from typing import IO, Any, Final, Generic, NamedTuple, TypeVar

from sinks.storage.temporary import translate_temporary_file_errors

_Block = TypeVar("_Block")

_MAX_BYTES_IN_MEMORY: Final = 2 * 2**20
"""A smaller block stays in memory, because loading it again takes longer than computing with it."""

_ALIGNMENT: Final = 64  # Arrow's alignment of buffers


class _StoredBlock(NamedTuple):
    """A pickle whose arrays are in the file."""

    pickled: bytes
    arrays: list[slice]


class ScratchBlocks(Generic[_Block]):
    """A sequence of blocks. Iterating maps one block at a time into memory, without copying it.

    The file has no name, so it also disappears when the process is killed. A pickle of this class contains the blocks.
    """

    def __init__(self, blocks: Iterable[_Block]) -> None:
        """Store the blocks. Raises TemporaryFilesFailed."""
        self._file: IO[bytes] | None = None
        self._blocks = [*map(self._store, blocks)]

    def __len__(self) -> int:
        return len(self._blocks)

    def __getitem__(self, number: int) -> _Block:
        block = self._blocks[number]
        return self._load(block) if isinstance(block, _StoredBlock) else block

    def __iter__(self) -> Iterator[_Block]:
        return map(self.__getitem__, range(len(self)))

    def __reduce__(self) -> tuple[Any, ...]:
        return ScratchBlocks, ([*self],)

    def close(self) -> None:
        if self._file:
            self._file.close()

    def _store(self, block: _Block) -> "_Block | _StoredBlock":
        buffers: list[pickle.PickleBuffer] = []
        pickled = pickle.dumps(block, protocol=5, buffer_callback=buffers.append)
        arrays = [buffer.raw() for buffer in buffers]
        if sum(map(len, arrays)) <= _MAX_BYTES_IN_MEMORY:
            return block

        with translate_temporary_file_errors():
            return _StoredBlock(pickled, [*map(self._append, arrays)])

    def _append(self, array: memoryview) -> slice:
        """Write an array to the end of the file, and return its position."""
        if self._file is None:
            self._file = TemporaryFile()  # noqa: SIM115 - closed by `close`, or with this object
            weakref.finalize(self, self._file.close)
        start = self._file.tell()
        self._file.write(array)
        self._file.write(bytes(-len(array) % _ALIGNMENT))
        self._file.flush()
        return slice(start, start + len(array))

    def _load(self, stored: _StoredBlock) -> _Block:
        assert self._file is not None  # noqa: S101 - the block was written to it
        mapped = memoryview(mmap(self._file.fileno(), 0, access=ACCESS_READ))  # unmapped once no array refers to it
        block: _Block = pickle.loads(stored.pickled, buffers=[mapped[array] for array in stored.arrays])  # noqa: S301 - our own
        return block
