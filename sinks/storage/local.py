"""The storage in a local directory."""

import errno
import os
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zlib_ng import zlib_ng

from contracts.errors import StorageUnavailable
from sinks.storage.paths import is_dir
from sinks.storage.protocol import ChecksummedWriter, StoredFile, check_content, last_of_each_directory, validate_name

if TYPE_CHECKING:
    from io import FileIO

_REMEDIES: Final = {
    errno.ENOSPC: "free space on its disk",
    errno.EDQUOT: "free space or raise the quota of its user",
    errno.EACCES: "give this user permission to access it",
    errno.EPERM: "give this user permission to access it",
    errno.EROFS: "mount its disk for writing",
    errno.EFBIG: "raise the limit on file size (ulimit -f)",
    errno.EMFILE: "raise the limit on open files (ulimit -n)",
    errno.ENFILE: "raise the system's limit on open files",
    errno.EEXIST: "there is a file where a directory is needed; move it away or set another lake",
    errno.ENOTDIR: "there is a file where a directory is needed; move it away or set another lake",
    errno.EISDIR: "there is a directory where a file is needed; move it away",
    errno.ENAMETOOLONG: "set a lake with a shorter path",
    errno.EIO: "check its disk",
}
"""How to fix an error of the operating system."""

_PIECE_BYTES: Final = 2**18
"""The chunk size for computing checksums and for copying. It fits into the processor's cache."""

_NO_HARD_LINKS: Final = frozenset({errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOSYS})
"""Errors of `link` on a file system without hard links."""


class LocalStorage:
    """A directory that all workers share, on a POSIX file system with hard links.

    It is created by the first write. Names that start with a dot are internal and never listed.
    """

    listing_s = 0.1
    """See `Storage.listing_s`. The OS lists a few hundred files per call, and 3,000 in 1 ms unless it is very busy.

    Without this wait, 3 of 1,400 listings were wrong in a directory of 1,500 files under constant replacement.
    """

    def __init__(self, root: Path, drafts: Path | None = None) -> None:
        """Read and write nothing yet. Half-written files are in the directory `drafts`, or else beside their place."""
        self.root = root.absolute()
        self._drafts = drafts

    def create_once(self, name: str, data: bytes) -> bool:
        """See `Storage.create_once`: a synced temporary file gets the name as a hard link."""
        path = self._path(name)
        with self._temporary(path, data) as temporary:
            return _link(temporary, path)

    def replace(self, name: str, data: bytes | Path) -> None:
        path = self._path(name)
        with self._temporary(path, data) as temporary, _translate_errors("write", path):
            temporary.replace(path)

    @contextmanager
    def _temporary(self, path: Path, data: bytes | Path) -> Iterator[Path]:
        """Yield a synced, hidden file; sync the directory of `path` after the block."""
        self._prepare_write(path)
        temporary = (self._drafts or path.parent) / f".{path.name}.{secrets.token_hex(8)}"
        try:
            with _translate_errors("write", temporary):
                file = temporary.open("xb", buffering=0)
            with file:
                for piece in _pieces_of(data):
                    _write_all(file, temporary, memoryview(piece))
                _fsync(file.fileno(), temporary)
            yield temporary
            self._sync(path.parent)
        finally:
            with suppress(OSError):
                temporary.unlink()

    @contextmanager
    def write(self, name: str) -> Iterator[ChecksummedWriter]:
        path = self._path(name)
        self._prepare_write(path)
        with _translate_errors("write", path, FileExistsError):
            file = path.open("xb", buffering=0)
        try:
            with file:
                yield ChecksummedWriter(lambda piece: _write_all(file, path, piece))
                _fsync(file.fileno(), path)
            self._sync(path.parent)
        except BaseException:
            with suppress(OSError):
                path.unlink()
            raise

    def read(self, name: str) -> bytes:
        path = self._path(name)
        with _translate_errors("read", path, FileNotFoundError):
            return path.read_bytes()

    def read_newest(self, directory: str, pattern: re.Pattern[str]) -> dict[str, bytes]:
        names = last_of_each_directory(filter(pattern.fullmatch, self.list(directory)))
        return {name: self.read(name) for name in names}

    def source(self, file: StoredFile) -> str:
        """See `Storage.source`. The checksum takes 20 ns per event, and is cached until the file is modified."""
        path = self._path(file.name)
        with _translate_errors("read", path, FileNotFoundError):
            stat = path.stat()
            check_content(file, stat.st_size, _checksum(path, stat.st_mtime_ns))
        return str(path)

    def partial_source(self, file: StoredFile) -> str:
        return self.source(file)

    def exists(self, name: str) -> bool:
        path = self._path(name)
        with _translate_errors("read", path), suppress(FileNotFoundError):
            path.stat()
            return True
        return False

    def list(self, *directories: str) -> list[str]:
        names = []

        def raise_unless_missing(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        for top in map(self._path, directories):
            with _translate_errors("list", top):
                for directory, subdirectories, files in os.walk(top, onerror=raise_unless_missing):
                    subdirectories[:] = [name for name in subdirectories if not name.startswith(".")]
                    relative = Path(directory).relative_to(self.root)
                    prefix = "".join(f"{part}/" for part in relative.parts)
                    names += [prefix + name for name in files if not name.startswith(".")]
        return sorted(names)

    def read_listed(self, versions: Mapping[str, str]) -> dict[str, bytes]:
        return {name: self.read(name) for name in versions}

    def versions(self, directory: str) -> dict[str, str]:
        versions = {}
        for name in self.list(directory):
            path = self._path(name)
            with _translate_errors("list", path), suppress(FileNotFoundError):
                status = path.stat()
                versions[name] = f"{status.st_ino} {status.st_mtime_ns} {status.st_size}"
        return versions

    def copy(self, sources: Mapping[str, str]) -> None:
        """See `Storage.copy`: the file gets another hard link."""
        paths = {self._path(name): self._path(source) for name, source in sources.items()}
        for path, source in paths.items():
            self._prepare_write(path)
            with suppress(FileNotFoundError):
                _link(source, path)
        for directory in {path.parent for path in paths}:
            self._sync(directory)

    def delete(self, *names: str) -> None:
        changed = set[Path]()
        for path in map(self._path, names):
            with _translate_errors("delete", path), suppress(FileNotFoundError):
                path.unlink()
                changed.add(path.parent)
        for directory in changed:
            self._sync(directory)

    def _path(self, name: str) -> Path:
        return self.root / validate_name(name)

    def _prepare_write(self, path: Path) -> None:
        self._make_directory(path.parent)

    def _make_directory(self, directory: Path) -> None:
        """Create the directory and its parents durably."""
        with _translate_errors("make", directory):
            if is_dir(directory):
                return
            self._make_directory(directory.parent)
            directory.mkdir(exist_ok=True)
        self._sync(directory.parent)

    def _sync(self, directory: Path) -> None:
        with _translate_errors("sync", directory):
            handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            _fsync(handle, directory)
        finally:
            os.close(handle)


@contextmanager
def _translate_errors(verb: str, path: Path, *passthrough: type[OSError]) -> Iterator[None]:
    """Turn errors of the operating system into `StorageUnavailable`, except for the `passthrough` types."""
    try:
        yield
    except passthrough:
        raise
    except OSError as error:
        remedy = _REMEDIES.get(error.errno or 0, "fix it and start again")
        raise StorageUnavailable(f"cannot {verb} {path}: {error.strerror or error}; {remedy}") from error


@lru_cache(maxsize=100_000)
def _checksum(path: Path, _modified: int) -> int:
    """Return the CRC-32 of a file. The modification time is only part of the cache key."""
    crc32 = 0
    piece = memoryview(bytearray(_PIECE_BYTES))
    with path.open("rb", buffering=0) as file:
        while count := file.readinto(piece):
            crc32 = zlib_ng.crc32(piece[:count], crc32)
    return crc32


def _pieces_of(data: bytes | Path) -> Iterator[bytes]:
    if isinstance(data, Path):
        with _translate_errors("read", data), data.open("rb") as file:
            while piece := file.read(_PIECE_BYTES):
                yield piece
    else:
        yield data


def _write_all(file: FileIO, path: Path, piece: memoryview) -> None:
    """Write the whole piece; a single call on an unbuffered file may write a part."""
    with _translate_errors("write", path):
        while piece:
            piece = piece[file.write(piece) :]


def _fsync(handle: int, path: Path) -> None:
    with _translate_errors("sync", path):
        os.fsync(handle)


def _link(temporary: Path, path: Path) -> bool:
    """Create a hard link unless `path` exists, and return whether the file is linked.

    Raises `FileNotFoundError`. If a network file system loses a reply and retries, it may report "already exists" for
    the link that it has just created. The file's link count reveals this case.
    """
    try:
        os.link(temporary, path)
    except FileExistsError:
        with _translate_errors("read", temporary, FileNotFoundError):
            return temporary.stat().st_nlink > 1
    except OSError as error:
        if error.errno in _NO_HARD_LINKS:
            raise StorageUnavailable(
                f"cannot link {path}: {error.strerror}; put the lake on a file system that has hard links"
            ) from error
        with _translate_errors("link", path, FileNotFoundError):
            raise
    return True
