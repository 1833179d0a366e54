"""A file that spares the next export some work. A missing, damaged or outdated file counts as empty."""

import zlib
from contextlib import suppress
from typing import Final

import msgspec

from sinks.storage import Storage

CACHE_FOLDER: Final = "_evidence_cache"
"""It is beside the tables, and has no IDs."""


class CacheFile[T]:
    """A value in the destination. Both methods raise StorageUnavailable."""

    def __init__(self, storage: Storage, name: str, value_type: type[T]) -> None:
        self._storage = storage
        self._name = f"{CACHE_FOLDER}/{name}.zlib"
        self._type = value_type
        self._checksum: int | None = None

    def read(self) -> T | None:
        with suppress(FileNotFoundError, zlib.error, msgspec.DecodeError):
            content = zlib.decompress(self._storage.read(self._name))
            self._checksum = zlib.crc32(content)
            return msgspec.msgpack.decode(content, type=self._type)
        return None

    def write(self, value: T) -> None:
        """Store a value, unless the file has it already."""
        content = msgspec.msgpack.encode(value)
        if zlib.crc32(content) != self._checksum or not self._storage.exists(self._name):
            self._storage.replace(self._name, zlib.compress(content, level=1))
            self._checksum = zlib.crc32(content)
