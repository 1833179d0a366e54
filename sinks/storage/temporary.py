"""The temporary directory of this process. If the process is killed, the next one deletes it.

A process holds a lock on its directory. Its ID would not tell whether it runs, since containers may share `TMPDIR`.
"""

import atexit
import fcntl
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir, mkdtemp
from typing import Final

from contracts.errors import TemporaryFilesFailed

_PREFIX: Final = "evidence-tmp-"

_lock = threading.Lock()
_directories: dict[tuple[int, str], Path] = {}  # by process ID and TMPDIR


def process_directory() -> Path:
    """Return a private directory that is deleted at the exit. Raises StorageUnavailable."""
    with _lock, translate_temporary_file_errors():
        owner = os.getpid(), gettempdir()
        if owner not in _directories or not _directories[owner].is_dir():  # some systems clean TMPDIR
            _delete_leftovers()
            _directories[owner] = _create_locked()
        return _directories[owner]


@contextmanager
def translate_temporary_file_errors() -> Iterator[None]:
    """Turn errors of writing temporary files into StorageUnavailable."""
    try:
        yield
    except OSError as error:
        raise TemporaryFilesFailed(error.strerror or str(error)) from error


@atexit.register
def _delete_at_exit() -> None:
    for (process, _), directory in [*_directories.items()]:
        if process == os.getpid():
            shutil.rmtree(directory, ignore_errors=True)


def _create_locked() -> Path:
    """Create a directory, and lock it until this process ends."""
    while True:
        directory = Path(mkdtemp(prefix=_PREFIX))
        with suppress(FileNotFoundError):  # until it is locked, another process may take it for a leftover
            descriptor = _open(directory)
            with suppress(OSError):  # without locks, as on some network file systems, nobody deletes it either
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            if directory.is_dir():
                return directory
            os.close(descriptor)


def _delete_leftovers() -> None:
    """Delete the temporary directories that no process has locked."""
    for directory in Path(gettempdir()).glob(f"{_PREFIX}*"):
        with suppress(OSError):  # it is locked, gone, or another user's
            descriptor = _open(directory)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(directory, ignore_errors=True)
            finally:
                os.close(descriptor)


def _open(directory: Path) -> int:
    return os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
