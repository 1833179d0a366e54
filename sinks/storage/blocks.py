"""Reads parts of a bucket's segments, so that a close needs neither the time nor the disk space to copy them whole.

Each block is verified by its own checksum, and cached as a piece that may be evicted at any time.
"""

import io
from collections.abc import Callable
from typing import Final

from zlib_ng import zlib_ng

from sinks.storage.file_cache import FileCache
from sinks.storage.protocol import BLOCK_BYTES, BlockedFile, damaged_file_error

_MAX_READ_AHEAD: Final = 32
"""The most blocks that one request downloads."""

_SMALL_FILE_BYTES: Final = 2 << 20


class BlockReader(io.RawIOBase):
    """A file that downloads the blocks that are read. `download` takes the start and the end of a range of bytes."""

    def __init__(self, file: BlockedFile, cache: FileCache, download: Callable[[int, int], bytes]) -> None:
        self._file = file
        self._cache = cache
        self._download = download
        self._position = 0
        self._number = -1
        self._block = b""
        """The last block that was read, since Arrow reads each column of a batch separately."""
        self._blocks_in_sequence = 0
        self.error: Exception | None = None
        """Why a read has failed. Arrow reports any error of a file as an `OSError`."""

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._file.size)[whence]
        return self._position

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        end = self._file.size if size < 0 else min(self._position + size, self._file.size)
        pieces = []
        while self._position < end:
            number, start = divmod(self._position, BLOCK_BYTES)
            if number != self._number:
                self._load(number)
            pieces.append(self._block[start : start + end - self._position])
            self._position += len(pieces[-1])
        return b"".join(pieces)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def _load(self, number: int) -> None:
        is_in_sequence = number - self._number in {1, 2}  # a reader of few columns may skip a block
        self._blocks_in_sequence = self._blocks_in_sequence + 1 if is_in_sequence else 0
        try:
            self._block = self._cache.piece(self._file.name, block_label(number)) or self._fetch(number)
        except Exception as error:
            self.error = error
            raise
        self._number = number

    def _fetch(self, wanted: int) -> bytes:
        """Download and return a block. To save requests, also cache what a scan reads next, or all of a small file."""
        start = wanted * BLOCK_BYTES
        end = min(start + min(1 + self._blocks_in_sequence // 2, _MAX_READ_AHEAD) * BLOCK_BYTES, self._file.size)
        if self._file.size <= _SMALL_FILE_BYTES:
            start, end = 0, self._file.size
        content = io.BytesIO(self._download(start, end))

        checksums = (0, *self._file.block_crcs, self._file.crc32)
        blocks = {at // BLOCK_BYTES: content.read(BLOCK_BYTES) for at in range(start, end, BLOCK_BYTES)}
        for number, block in blocks.items():
            if zlib_ng.crc32(block, checksums[number]) != checksums[number + 1]:
                raise damaged_file_error(self._file)
            self._cache.add_piece(self._file.name, block_label(number), block)
        return blocks[wanted]


def block_label(number: int) -> str:
    """Return the label under which the cache has a block of a file."""
    return f"block {number}"
