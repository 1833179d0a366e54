"""The *store*: what the readouts of a long-running command keep on its local disk for their next round.

It is only a cache. A file's name is a hash of all that its content was computed from, so a file is never outdated, and
readouts share the directory without locks. A file appears atomically and has a checksum. One that is missing or
damaged is computed again.

The command owns the directory; see `unit_metrics.tasks.store_directory`. Its child processes fill it.
"""

import os
import pickle
import shutil
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from dataclasses import fields, is_dataclass
from hashlib import blake2b
from mmap import ACCESS_READ, mmap
from pathlib import Path
from tempfile import NamedTemporaryFile
from threading import Lock
from types import NoneType
from typing import IO, Any, Final

import numpy as np
from pydantic import BaseModel

from sinks.committing.lineage import newest_manifests
from sinks.storage import open_storage
from unit_metrics.tasks.limits import store_capacity
from unit_metrics.tasks.scratch import StoredBlock, append_array
from unit_metrics.tasks.store_directory import STORE_VARIABLE, list_tombstones, name_deletions, size_of

_NUMBER_BYTES: Final = 8
_OVERHEAD_BYTES: Final = 100
"""More than an array or a block takes for its alignment and its place in the index."""


class StoreUnusable(Exception):
    """The store is full, has vanished, or was changed while it was read. The caller must do without it."""


class ReadoutStore:
    """The files of one flag, during one readout. Its threads may share it. A pickle of it is None."""

    def __init__(self, folder: Path, free_bytes: int) -> None:
        self._folder = folder
        self._lock = Lock()
        self._unwritten = free_bytes
        self._unreserved = free_bytes
        self._used: dict[str, tuple[int, int]] = {}
        """The inode and the modification time of each file that was loaded."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _no_store, ()

    def has(self, key: str) -> bool:
        return os.path.exists(self._folder / key)  # noqa: PTH110 - it never raises

    def reserve(self, size: int) -> bool:
        """Reserve about as many bytes as a task will add, and return whether they are free."""
        with self._lock:
            fits = size <= self._unreserved
            self._unreserved -= size * fits
        return fits

    def load(self, key: str) -> list[Any] | None:
        """Return the blocks of a file, whose arrays are memory-mapped; None if the file is missing or damaged."""
        try:
            with (self._folder / key).open("rb") as file:
                version = _version_of(os.fstat(file.fileno()))
                content = memoryview(mmap(file.fileno(), 0, access=ACCESS_READ, trackfd=False))
        except OSError, ValueError:  # an empty file cannot be mapped
            return None

        content, checksum = _split_number(content)
        if checksum != _checksum(key, content):
            return None
        self._used[key] = version
        content, index_start = _split_number(content)
        blocks: list[StoredBlock] = pickle.loads(content[index_start:])  # noqa: S301 - our own, in a private directory
        return [block.load(content) for block in blocks]

    def save(self, key: str, blocks: Iterable[object]) -> None:
        """Add or replace a file. Raises StoreUnusable, and the errors of `blocks`."""
        path = self._folder / key
        with suppress(OSError):
            size = path.stat().st_size
            path.unlink()
            self._take(-size)

        with _as_unusable():
            file = NamedTemporaryFile(delete=False)  # noqa: SIM115 - closed below
        try:
            index = [self._write(file, block) for block in blocks]
            with _as_unusable():
                file.write(pickle.dumps(index) + file.tell().to_bytes(_NUMBER_BYTES))
                file.flush()
                with mmap(file.fileno(), 0, access=ACCESS_READ) as content:
                    checksum = _checksum(key, content)
                file.write(checksum.to_bytes(_NUMBER_BYTES))
                file.flush()
                Path(file.name).replace(path)
                self._used[key] = _version_of(os.fstat(file.fileno()))
        finally:
            Path(file.name).unlink(missing_ok=True)
            with suppress(OSError):  # closing writes the buffer, which fails again on a full disk
                file.close()

    def load_or_save(self, key: str, blocks: Iterable[object]) -> list[Any]:
        """Return the blocks of a file. `blocks` is only read if the file is missing. Raises StoreUnusable."""
        if (stored := self.load(key)) is None:
            self.save(key, blocks)
            if (stored := self.load(key)) is None:
                raise StoreUnusable
        return stored

    def remember[Result](self, key: str, compute: Callable[[], Result]) -> Result:
        """Return a stored result, or else compute it, and store it if possible."""
        stored: list[Result] | None = self.load(key)
        if stored and self.is_intact([key]):
            return stored[0]
        result = compute()
        with suppress(StoreUnusable):
            self.save(key, [result])
        return result

    def is_intact(self, keys: Iterable[str]) -> bool:
        """Return whether nothing has written to these files since they were loaded. Deleting them does no harm."""
        for key in keys:
            with suppress(OSError, KeyError):
                inode, modified_at = _version_of((self._folder / key).stat())
                loaded_inode, loaded_modified_at = self._used[key]
                if inode == loaded_inode and modified_at != loaded_modified_at:
                    return False
        return True

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            with suppress(OSError):
                (self._folder / key).unlink()

    def delete_unused(self) -> None:
        """Delete the files that this readout has neither loaded nor saved."""
        with suppress(OSError):
            self.delete({path.name for path in self._folder.iterdir()} - self._used.keys())

    def _write(self, file: IO[bytes], block: object) -> StoredBlock:
        buffers: list[pickle.PickleBuffer] = []
        pickled = pickle.dumps(block, protocol=5, buffer_callback=buffers.append)
        arrays = [buffer.raw() for buffer in buffers]
        self._take(len(pickled) + sum(len(array) + _OVERHEAD_BYTES for array in arrays) + _OVERHEAD_BYTES)
        with _as_unusable():
            return StoredBlock(pickled, [append_array(file, array) for array in arrays])

    def _take(self, size: int) -> None:
        with self._lock:
            if size > self._unwritten:
                raise StoreUnusable
            self._unwritten -= size


@contextmanager
def open_store(location: str, flag: str) -> Iterator[ReadoutStore | None]:
    """Yield the store of a flag, for one readout; None if this process has no store. Take the snapshot afterwards.

    Once the readout has succeeded, the store keeps only the files that it has used.
    """
    store = None
    with suppress(KeyError, OSError):
        root = Path(os.environ[STORE_VARIABLE])
        storage = open_storage(location)
        folder = root / name_deletions(list_tombstones(storage), newest_manifests(storage)) / key_of(location, flag)
        for directory in (root, folder.parent, folder):
            directory.mkdir(mode=0o700, exist_ok=True)
        os.utime(folder)
        size = size_of(root)
        store = ReadoutStore(folder, max(store_capacity(shutil.disk_usage(root).free + size) - size, 0))

    yield store
    if store:
        store.delete_unused()


def key_of(*inputs: object) -> str:
    """Return a hash of values, including all their fields. Unlike that of a pickle, it is the same in each process."""
    return blake2b(_describe(inputs).encode(errors="backslashreplace"), digest_size=16).hexdigest()


def _describe(value: Any) -> str:  # noqa: ANN401 - any value
    """Like `repr`, but leave out no field or element, and sort sets."""
    parts: Iterable[Any]
    match value:
        case str() | int() | float() | NoneType():
            return repr(value)
        case AbstractSet():
            return str(sorted(map(_describe, value)))
        case Mapping():
            parts = value.items()
        case list() | tuple() | BaseModel():
            parts = value
        case np.ndarray():
            parts = value.tolist()
        case _ if is_dataclass(value):
            parts = (getattr(value, field.name) for field in fields(value))
        case _:
            return repr(value)
    return f"{type(value).__name__}({','.join(map(_describe, parts))})"


def _no_store() -> None:
    """Stand in for a store in a task on another machine."""


def _version_of(status: os.stat_result) -> tuple[int, int]:
    return status.st_ino, status.st_mtime_ns


def _checksum(key: str, content: memoryview | mmap) -> int:
    return zlib.crc32(content, zlib.crc32(key.encode()))


def _split_number(content: memoryview) -> tuple[memoryview, int]:
    """Return the content without the number at its end, and that number."""
    return content[:-_NUMBER_BYTES], int.from_bytes(content[-_NUMBER_BYTES:])


@contextmanager
def _as_unusable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreUnusable from error
