"""Copies of files of a bucket on the local disk, for as long as the process runs."""

import os
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile, gettempdir, mkdtemp
from typing import IO, Final, NamedTuple

from contracts.errors import StorageUnavailable

MOST_BYTES: Final = 4 << 30
"""Beyond this, files are deleted that were not used for the longest time."""

IN_USE_S: Final = 600.0
"""A close may still read a file that it asked for so long ago."""

_PREFIX: Final = "evidence-cache-"
"""Begins the name of a cache's directory; the ID of its process follows."""


class _Copy(NamedTuple):
    path: Path
    size: int
    used_at: float


class FileCache:
    """Files by name, in a temporary directory. Threads may share it."""

    def __init__(self, most_bytes: int = MOST_BYTES, clock: Callable[[], float] = time.monotonic) -> None:
        """Create the directory with the first file; `clock` returns seconds."""
        self._most_bytes = most_bytes
        self._clock = clock
        self._directory = ""
        self._copies: dict[str, _Copy] = {}  # the latest use last
        self._lock = threading.RLock()

    def path(self, name: str) -> Path | None:
        """Return where the file is; None if it is not here."""
        with self._lock:
            copy = self._copies.pop(name, None)
            if copy is None or not copy.path.exists():  # some systems clean their directory for temporary files
                return None
            self._copies[name] = copy._replace(used_at=self._clock())
            return copy.path

    @contextmanager
    def adding(self, name: str) -> Iterator[IO[bytes]]:
        """Open a new file for writing, and keep it under the name unless the block raises.

        Raises `StorageUnavailable` if the disk cannot take it.
        """
        with self._lock:
            if not (self._directory and Path(self._directory).is_dir()):
                _delete_leftovers()
                self._directory = mkdtemp(prefix=f"{_PREFIX}{os.getpid()}-")
                weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)
        path = None
        try:
            with NamedTemporaryFile(dir=self._directory, suffix=f"-{name.rpartition('/')[2]}", delete=False) as file:
                path = Path(file.name)
                yield file
            size = path.stat().st_size
        except BaseException as error:
            if path is not None:
                path.unlink(missing_ok=True)
            if isinstance(error, OSError):
                raise StorageUnavailable(
                    f"cannot write to {self._directory}: {error.strerror}; free space there, or name a larger "
                    "disk in TMPDIR"
                ) from error
            raise
        with self._lock:
            if self.path(name) is None:
                self._copies[name] = _Copy(path, size, self._clock())
                self._shrink()
            else:  # another thread was faster, and may be reading its copy
                path.unlink()

    def forget(self, *names: str) -> None:
        """Delete the files that are here."""
        with self._lock:
            for copy in [self._copies.pop(name) for name in names if name in self._copies]:
                copy.path.unlink(missing_ok=True)

    def _shrink(self) -> None:
        unused, size = self._clock() - IN_USE_S, sum(copy.size for copy in self._copies.values())
        for name, copy in [*self._copies.items()]:
            if size <= self._most_bytes or copy.used_at > unused:
                return
            self.forget(name)
            size -= copy.size


@cache
def _delete_leftovers() -> None:
    """Delete the directories of processes that were killed. In a container, the next process has the same ID."""
    for directory in Path(gettempdir()).glob(f"{_PREFIX}*-*"):
        owner = directory.name.removeprefix(_PREFIX).partition("-")[0]
        if owner.isdecimal() and (owner == str(os.getpid()) or not _runs(int(owner))):
            shutil.rmtree(directory, ignore_errors=True)


def _runs(process: int) -> bool:
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # it is another user's
        pass
    return True
