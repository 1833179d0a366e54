"""Copies of a bucket's files on the local disk, so that a process downloads each only once.

The directory is the only state: a copy appears atomically, and its modification time is its last use. So
threads and child processes share a cache without locks. A reader of a whole file has a hard link to it, or
its own copy on a file system without hard links.
"""

import os
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from hashlib import blake2b
from pathlib import Path
from typing import IO, Final, NamedTuple
from uuid import uuid4

from contracts.errors import TemporaryFilesFailed
from sinks.storage.temporary import process_directory, translate_temporary_file_errors

MAX_CACHE_BYTES: Final = 4 << 30
"""The limit of all caches of a process together. They also leave half of the available disk space free."""

UNLISTED_S: Final = 30.0
"""A file that no manifest lists stays this long after its last use: its checkpoint may not be committed yet."""

_PARENT_DIRECTORY_VARIABLE: Final = "_EVIDENCE_PARENT_DIRECTORY"
_SHARED: Final = ".shared-cache"
_PRIVATE: Final = ".private-cache"
_PIECE: Final = ".piece"
_DRAFT: Final = ".draft"
_SIZE_CHECKS: Final = 32  # the size is checked whenever 1/32 of the capacity has been added

_shrinking: Final = threading.Lock()


class _Copy(NamedTuple):
    used_at: float
    size: int
    path: str
    is_held: bool


class HeldPath(str):  # noqa: SLOT000 - a weak reference to a text needs a subclass without slots
    """The path of a hard link to a cached file. The link keeps the file readable for as long as this object exists."""


class FileCache:
    """Caches whole files, which readers open by their path, and small pieces of files, which they get as bytes."""

    def __init__(self, key: str = "", clock: Callable[[], float] = time.time) -> None:
        """Share files with all caches of the same `key`. Without a key, the files are deleted with this object."""
        self._key = key
        self._name = _digest(key) + _SHARED if key else uuid4().hex + _PRIVATE
        self._clock = clock
        self._bytes_until_check = 0  # check at the first write, because other caches may already fill the disk

    def path(self, name: str) -> HeldPath | None:
        """Return a path of the cached file; None if it is not cached."""
        path = self._file_path(name)
        with translate_temporary_file_errors(), suppress(FileNotFoundError):
            self._touch(path)
            return hold(path, name)
        return None

    @contextmanager
    def adding(self, name: str) -> Iterator[IO[bytes]]:
        """Open a new file for writing, and keep it under the name unless the block raises.

        Raises `StorageUnavailable` if the disk cannot take it.
        """
        with self._writing(self._file_path(name)) as file:
            yield file

    def piece(self, name: str, label: str) -> bytes | None:
        """Return cached bytes of a file, or None. `label` identifies the version or byte range of the file."""
        with suppress(OSError, TemporaryFilesFailed):
            path = self._piece_path(name, label)
            self._touch(path)
            return path.read_bytes()
        return None

    def has_piece(self, name: str, label: str) -> bool:
        """Return whether a version or byte range of a file is cached, and mark it as recently used."""
        with suppress(OSError, TemporaryFilesFailed):
            self._touch(self._piece_path(name, label))
            return True
        return False

    def add_piece(self, name: str, label: str, content: bytes) -> None:
        """Cache the bytes of a version or byte range of a file. A failure to write the cache is ignored."""
        with suppress(TemporaryFilesFailed), self._writing(self._piece_path(name, label)) as file:
            file.write(content)

    def divide(self, name: str, size: int, label: Callable[[int], str]) -> None:
        """Replace a whole file with pieces of `size` bytes, which are evicted one by one. `label` names them."""
        with suppress(OSError), self._file_path(name).open("rb") as file:
            self.evict(name)
            for number, content in enumerate(iter(partial(file.read, size), b"")):
                self.add_piece(name, label(number), content)

    def evict(self, *names: str) -> None:
        """Delete the cached whole copies of these files. Bytes that `add_piece` has cached are kept."""
        for name in names:
            self._file_path(name).unlink(missing_ok=True)

    def evict_pieces(self) -> None:
        """Delete all bytes that `add_piece` has cached. Unlike whole files, they were not verified by a checksum."""
        for path in self._directory().glob(f"*{_PIECE}"):
            path.unlink(missing_ok=True)

    def retain(self, names: Iterable[str]) -> None:
        """Delete all cached files and pieces that are not in `names`, unless they were used recently."""
        listed_digests = set(map(_digest, names))
        unused_since = self._clock() - UNLISTED_S
        for copy in _copies_in(self._directory()):
            is_listed = Path(copy.path).name.partition("-")[0] in listed_digests
            if not is_listed and copy.used_at <= unused_since:
                _delete(copy.path)

    @contextmanager
    def _writing(self, path: Path) -> Iterator[IO[bytes]]:
        with translate_temporary_file_errors():
            with suppress(FileExistsError):
                path.parent.mkdir()
                if not self._key:
                    weakref.finalize(self, shutil.rmtree, path.parent, ignore_errors=True)

            # Write to this process's own directory first, so that a killed process leaves no partial file in the cache.
            draft = process_directory() / f"{uuid4().hex}{_DRAFT}"
            try:
                with draft.open("xb") as file:
                    yield file
                self._bytes_until_check -= draft.stat().st_size
                self._touch(draft)
                if path.suffix == _PIECE:
                    draft.replace(path)
                else:
                    with suppress(FileExistsError):  # replacing an equal copy could fail a concurrent `hold`
                        _link_or(os.replace, draft, path)
            finally:
                draft.unlink(missing_ok=True)

            if self._bytes_until_check <= 0:
                with _shrinking:
                    if self._bytes_until_check <= 0:  # unless another thread has just checked
                        self._shrink()

    def _shrink(self) -> None:
        """Enforce the limit of all caches. Held files count, but deleting them would free nothing."""
        roots = {process_directory(), Path(os.environ.get(_PARENT_DIRECTORY_VARIABLE) or process_directory())}
        copies: list[_Copy] = []
        for root in roots:
            for directory in root.glob(f"*{_SHARED}"):
                copies += _copies_in(directory)
            for directory in root.glob(f"*{_PRIVATE}"):  # its whole files may not exist anywhere else
                copies += [copy for copy in _copies_in(directory) if copy.path.endswith(_PIECE)]

        size = sum(copy.size for copy in copies)
        capacity = min(MAX_CACHE_BYTES, (shutil.disk_usage(process_directory()).free + size) // 2)
        headroom = capacity // _SIZE_CHECKS
        for copy in sorted(copies):
            if size > capacity - headroom and not copy.is_held:
                _delete(copy.path)
                size -= copy.size
        self._bytes_until_check = headroom

    def _touch(self, path: Path) -> None:
        now = self._clock()
        os.utime(path, (now, now))

    def _file_path(self, name: str, suffix: str = "") -> Path:
        return self._directory() / f"{_digest(name)}-{suffix or name.rpartition('/')[2]}"

    def _piece_path(self, name: str, label: str) -> Path:
        return self._file_path(name, _digest(label) + _PIECE)

    def _directory(self) -> Path:
        parent = self._key and os.environ.get(_PARENT_DIRECTORY_VARIABLE)
        return Path(parent or process_directory(), self._name)


@cache
def cache_of(url: str) -> FileCache:
    """Return the cache of a lake, which lasts as long as this process."""
    return FileCache(url)


def sharing_environment() -> dict[str, str]:
    """Return the environment variables with which a child process uses the caches of this one."""
    return os.environ | {_PARENT_DIRECTORY_VARIABLE: str(process_directory())}


def hold(path: str | Path, name: str) -> HeldPath:
    """Return a path at which a local copy stays readable, even if it is evicted. It ends like the file's `name`."""
    link = f"{process_directory()}/{uuid4().hex}-{name.rpartition('/')[2]}"
    held = HeldPath(link)
    weakref.finalize(held, _delete, link)
    _link_or(shutil.copyfile, Path(path), Path(link))
    return held


def _link_or(fallback: Callable[[Path, Path], object], source: Path, target: Path) -> None:
    """Create a hard link, or call `fallback` if the file system cannot, as on an SMB share."""
    try:
        os.link(source, target)
    except FileExistsError, FileNotFoundError:
        raise
    except OSError:
        fallback(source, target)


def _copies_in(directory: Path) -> Iterator[_Copy]:
    with suppress(FileNotFoundError), os.scandir(directory) as entries:  # another thread may delete its cache
        for entry in entries:
            with suppress(FileNotFoundError):
                status = entry.stat()
                yield _Copy(status.st_mtime, status.st_size, entry.path, is_held=status.st_nlink > 1)


def _delete(path: str) -> None:
    Path(path).unlink(missing_ok=True)


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=16).hexdigest()
