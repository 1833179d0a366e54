"""The temporary directory of this process. If the process is killed, the next one deletes it."""

import atexit
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import gettempdir, mkdtemp
from typing import Final

from contracts.errors import TemporaryFilesFailed

_PREFIX: Final = "evidence-cache-"
"""The prefix of a temporary directory's name. The process ID follows it."""

_lock = threading.Lock()
_directories: dict[tuple[int, str], Path] = {}  # by process ID and TMPDIR


def process_directory() -> Path:
    """Return a private directory that is deleted at the exit. Raises StorageUnavailable."""
    with _lock, translate_temporary_file_errors():
        owner = os.getpid(), gettempdir()
        if owner not in _directories or not _directories[owner].is_dir():  # some systems clean TMPDIR
            _delete_leftovers()
            _directories[owner] = Path(mkdtemp(prefix=f"{_PREFIX}{os.getpid()}-"))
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


def _delete_leftovers() -> None:
    """Delete the temporary directories that killed processes have left behind.

    This includes directories with our own process ID, because a restarted container reuses the ID.
    """
    for directory in Path(gettempdir()).glob(f"{_PREFIX}*-*"):
        owner = directory.name.removeprefix(_PREFIX).partition("-")[0]
        if owner.isdecimal() and (owner == str(os.getpid()) or not _is_running(int(owner))):
            shutil.rmtree(directory, ignore_errors=True)


def _is_running(process: int) -> bool:
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # it is another user's
        pass
    return True
