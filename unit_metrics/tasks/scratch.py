"""Keeps objects with large arrays in a temporary file, from which later tasks read only the arrays that they use."""

import pickle
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from mmap import ACCESS_READ, MADV_DONTNEED, mmap
from tempfile import TemporaryFile
from typing import IO, Any, Final, NamedTuple

from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.tasks.limits import DISK

_MAX_BYTES_IN_MEMORY: Final = 2 * 2**20
"""A smaller block stays in memory, so that a small readout needs no file."""

_ALIGNMENT: Final = 64  # Arrow's alignment of buffers


class StoredBlock(NamedTuple):
    """A pickle whose arrays are in a file."""

    pickled: bytes
    arrays: list[slice]

    def load(self, file: memoryview) -> Any:  # noqa: ANN401 - any block
        return pickle.loads(self.pickled, buffers=[file[array] for array in self.arrays])  # noqa: S301 - our own


class ScratchBlocks[Block]:
    """A sequence of blocks whose arrays are in a memory-mapped file. Only the block in use takes memory.

    The file has no name, so it also disappears when the process is killed. A pickle of this class contains the blocks.
    """

    def __init__(self, blocks: Iterable[Block]) -> None:
        """Store the blocks. Raises TemporaryFilesFailed."""
        with ExitStack() as resources:
            writer = _BlockWriter(resources)
            stored = []
            for block in map(writer.store, blocks):
                stored.append(block)
                DISK.keep(self, writer.size)
            self._mapped = writer.map()

        file = memoryview(self._mapped or b"")
        self._blocks: list[Block] = [block.load(file) if isinstance(block, StoredBlock) else block for block in stored]

    def __len__(self) -> int:
        return len(self._blocks)

    def __iter__(self) -> Iterator[Block]:
        for block in self._blocks:
            try:
                yield block
            finally:
                if mapped := self._mapped:
                    mapped.madvise(MADV_DONTNEED)  # the next use reads the pages from the file again

    def __reduce__(self) -> tuple[Any, ...]:
        return ScratchBlocks, ([*self],)

    def close(self) -> None:
        """Drop the blocks. The file disappears once no array refers to it."""
        self._blocks = []
        self._mapped = None
        DISK.keep(self, 0)


class _BlockWriter:
    """Appends the arrays of large blocks to a temporary file, which is open as long as `resources`."""

    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        self._file: IO[bytes] | None = None

    @property
    def size(self) -> int:
        return self._file.tell() if self._file else 0

    def store[Block](self, block: Block) -> Block | StoredBlock:
        buffers: list[pickle.PickleBuffer] = []
        pickled = pickle.dumps(block, protocol=5, buffer_callback=buffers.append)
        arrays = [buffer.raw() for buffer in buffers]
        if sum(map(len, arrays)) <= _MAX_BYTES_IN_MEMORY:
            return block

        with translate_temporary_file_errors():
            return StoredBlock(pickled, [*map(self._append, arrays)])

    def map(self) -> mmap | None:
        """Map the file into memory; None if no block was large. The mapping stays valid when the file is closed."""
        return mmap(self._file.fileno(), 0, access=ACCESS_READ) if self._file else None

    def _append(self, array: memoryview) -> slice:
        if self._file is None:
            self._file = self._resources.enter_context(TemporaryFile())  # noqa: SIM115 - closed with `resources`
        position = append_array(self._file, array)
        self._file.flush()
        return position


def append_array(file: IO[bytes], array: memoryview) -> slice:
    """Write an array to the end of a file, and return its position."""
    start = file.tell()
    file.write(array)
    file.write(bytes(-len(array) % _ALIGNMENT))
    return slice(start, start + len(array))
