"""The *store*: what the readouts of a long-running command keep on its local disk for their next round.

It is only a cache. A file's name is a hash of all that its content was computed from, so a file is never outdated, and
readouts share the directory without locks. A file appears atomically and has a checksum. One that is missing or
damaged is computed again.

A file's first line names the files of the lake that it was computed from, so that it can outlast deletions from others.

The command owns the directory; see `unit_metrics.cache.store_directory`. Its child processes fill it.
"""

import json
import os
import pickle
import shutil
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from mmap import ACCESS_READ, PAGESIZE, mmap
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from threading import Lock
from typing import IO, Any, Final

import numpy as np

from sinks.committing.lineage import newest_manifests
from sinks.formats.digests import digest_of
from sinks.storage import open_storage
from sinks.storage.protocol import FileIdentity
from unit_metrics.cache.store_directory import (
    CHECKPOINTS_FILE,
    STORE_VARIABLE,
    carry_over,
    encode_checkpoints,
    list_files,
    name_deletions,
    size_of,
)
from unit_metrics.tasks.limits import read_disk_limit, store_capacity
from unit_metrics.tasks.scratch import StoredBlock, append_array

_NUMBER_BYTES: Final = 8


class StoreUnusable(Exception):
    """The disk is full, or a file was changed while it was read. The caller must do without the store."""


class ReadoutStore:
    """The files of one flag, during one readout. Its threads may share it.

    Dask tasks get no store, because its files are local: it is unpickled as None.
    """

    def __init__(self, folder: Path, free_bytes: int) -> None:
        self._folder = folder
        self._lock = Lock()
        self._free_bytes = free_bytes
        self._used: dict[str, tuple[int, int]] = {}
        """The inode and the modification time of each file that was loaded or saved."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _no_store, ()

    def has(self, key: str) -> bool:
        return os.path.exists(self._folder / key)  # noqa: PTH110 - it never raises

    def load(self, key: str) -> list[Any] | None:
        """Return the blocks of a file, whose arrays are memory-mapped; None if the file is missing or damaged."""
        return self._load(self._folder / key, _map)

    def save(self, key: str, blocks: Iterable[object], inputs: object = None) -> None:
        """Add or replace a result, if possible. It may displace rows; see `StoreDirectory.trim`.

        If `inputs` identify files of the lake, the result must have nothing of any other file.
        """
        with suppress(OSError, StoreUnusable), scratch_directory() as scratch:
            _write(scratch / key, blocks, inputs)
            with self._lock:
                self._move_in(scratch / key)

    def remember[Result](self, inputs: object, compute: Callable[[], Result]) -> Result:
        """Return the stored result of equal `inputs`, or else compute it, and store it if possible."""
        key = digest_of(inputs)
        stored: list[Result] | None = self._load(self._folder / key, _copy)
        if stored:
            return stored[0]
        result = compute()
        self.save(key, [result], inputs)
        return result

    def add_rows(self, key: str, blocks: Iterable[object], scratch: Path, inputs: object) -> list[Any]:
        """Like `write_rows`, and then keep the file if it fits. Rows that do not fit are converted again next time."""
        loaded = self.write_rows(key, blocks, scratch, inputs)
        with suppress(OSError), self._lock:
            if (scratch / key).stat().st_size <= self._free_bytes:
                self._move_in(scratch / key)
        return loaded

    def write_rows(self, key: str, blocks: Iterable[object], scratch: Path, inputs: object = None) -> list[Any]:
        """Write blocks to a scratch directory, and return them memory-mapped. Raises StoreUnusable, or their errors."""
        _write(scratch / key, blocks, inputs)
        if (loaded := self._load(scratch / key, _map)) is None:
            raise StoreUnusable
        return loaded

    def is_intact(self, keys: Iterable[str]) -> bool:
        """Return whether nothing has written to these files since they were loaded. Deleting them does no harm."""
        for key in keys:
            with suppress(OSError, KeyError):
                inode, modified_at = _version_of((self._folder / key).stat())
                loaded_inode, loaded_modified_at = self._used[key]
                if inode == loaded_inode and modified_at != loaded_modified_at:
                    return False
        return True

    def delete_unused(self) -> None:
        """Delete the files that this readout has neither loaded nor saved."""
        for file in list_files(self._folder):
            if file.path.name not in self._used:
                with suppress(OSError):
                    file.path.unlink()

    def _load(self, path: Path, read: Callable[[IO[bytes]], memoryview]) -> list[Any] | None:
        try:
            with path.open("rb") as file:
                version = _version_of(os.fstat(file.fileno()))
                content = read(file)
        except OSError, ValueError:  # an empty file cannot be mapped
            return None

        content, checksum = _split_number(content)
        if checksum != _checksum(path.name, content):
            return None
        self._used[path.name] = version
        content, index_start = _split_number(content)
        blocks: list[StoredBlock] = pickle.loads(content[index_start:])  # noqa: S301 - our own, in a private directory
        return [block.load(content) for block in blocks]

    def _move_in(self, draft: Path) -> None:
        path = self._folder / draft.name
        status = draft.stat()
        replaced_bytes = path.stat().st_size if path.exists() else 0
        draft.replace(path)
        self._used[path.name] = _version_of(status)
        self._free_bytes -= status.st_size - replaced_bytes


@contextmanager
def open_store(location: str, flag: str) -> Iterator[ReadoutStore | None]:
    """Yield the store of a flag, for one readout; None if this process has no store. Take the snapshot afterwards.

    Once the readout has succeeded, the store keeps only the files that it has used.
    """
    store = None
    with suppress(KeyError, OSError):
        root = Path(os.environ[STORE_VARIABLE])
        storage = open_storage(location)
        manifests = newest_manifests(storage)
        folder = root / name_deletions(storage, manifests) / digest_of([location, flag])
        for directory in (root, folder.parent, folder):
            directory.mkdir(mode=0o700, exist_ok=True)
        with NamedTemporaryFile(delete_on_close=False) as draft:
            draft.write(encode_checkpoints(manifests))
            draft.close()
            Path(draft.name).replace(folder / CHECKPOINTS_FILE)
        if earlier := {*root.glob(f"*/{folder.name}")} - {folder}:
            carry_over(earlier, folder.parent, storage, manifests)

        size = size_of(root)
        store = ReadoutStore(folder, store_capacity(read_disk_limit(), shutil.disk_usage(root).free + size) - size)

    yield store
    if store:
        store.delete_unused()


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a directory for files that are not in the store yet, and then delete it. Raises StoreUnusable."""
    with _as_unusable():
        directory = TemporaryDirectory(ignore_cleanup_errors=True)
    with directory as name:
        yield Path(name)


def _find_files(inputs: object) -> Iterator[FileIdentity]:
    """Yield the files that `identify_files` has put anywhere among nested tuples and lists."""
    if isinstance(inputs, FileIdentity):
        yield inputs
    elif isinstance(inputs, tuple | list):
        for element in inputs:
            yield from _find_files(element)


def _write(path: Path, blocks: Iterable[object], inputs: object) -> None:
    """Write the inputs' files, blocks, their index and a checksum. Raises StoreUnusable, and errors of `blocks`."""
    with _as_unusable():
        file = open(path, "w+b", opener=partial(os.open, mode=0o600))  # noqa: SIM115 - closed below
    try:
        with _as_unusable():
            append_array(file, memoryview(f"{json.dumps([*_find_files(inputs)])}\n".encode()))
        index = [_write_block(file, block) for block in blocks]
        with _as_unusable():
            file.write(pickle.dumps(index) + file.tell().to_bytes(_NUMBER_BYTES))
            file.flush()
            with mmap(file.fileno(), 0, access=ACCESS_READ) as content:
                checksum = _checksum(path.name, content)
            file.write(checksum.to_bytes(_NUMBER_BYTES))
            file.flush()
    finally:
        with suppress(OSError):  # closing writes the buffer, which fails again on a full disk
            file.close()


def _write_block(file: IO[bytes], block: object) -> StoredBlock:
    buffers: list[pickle.PickleBuffer] = []
    pickled = pickle.dumps(block, protocol=5, buffer_callback=buffers.append)
    with _as_unusable():
        return StoredBlock(pickled, [append_array(file, buffer.raw()) for buffer in buffers])


def _map(file: IO[bytes]) -> memoryview:
    """Return a file's content without using memory. Check afterwards that the file `is_intact`."""
    return memoryview(mmap(file.fileno(), 0, access=ACCESS_READ, trackfd=False))


def _copy(file: IO[bytes]) -> memoryview:
    """Return a file's content, which later damage to the file does not reach."""
    return memoryview(file.read())


def _no_store() -> None:
    """Stand in for a store in a task on another machine."""


def _version_of(status: os.stat_result) -> tuple[int, int]:
    return status.st_ino, status.st_mtime_ns


def _checksum(key: str, content: memoryview | mmap) -> int:
    """Return a checksum of a file's name and content. Summing each page first is ten times as fast as a plain CRC."""
    page_count = len(content) // PAGESIZE
    pages = np.frombuffer(content, np.uint64, page_count * PAGESIZE // _NUMBER_BYTES)
    page_sums = pages.reshape(page_count, PAGESIZE // _NUMBER_BYTES).sum(axis=1)
    return zlib.crc32(key.encode() + page_sums.tobytes() + content[page_count * PAGESIZE :])


def _split_number(content: memoryview) -> tuple[memoryview, int]:
    """Return the content without the number at its end, and that number."""
    return content[:-_NUMBER_BYTES], int.from_bytes(content[-_NUMBER_BYTES:])


@contextmanager
def _as_unusable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreUnusable from error
