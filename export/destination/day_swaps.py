"""Changes the layout of days in a directory of plain Parquet files, which cannot change several names at once.

Exports take turns, by a lock. While a day has both layouts, its folder has a *guard*: a file that is not Parquet, so
that queries fail instead of counting a row twice. The new layout is complete before the old layout is deleted. So
whenever the day's file exists it has all rows, and otherwise the hours have. After a kill, the next export keeps those.
"""

import fcntl
import os
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from sinks.storage import Storage

GUARD: Final = "EXPORT-IN-PROGRESS.parquet"
_GUARD_CONTENT: Final = b"PAR1\nAn export is replacing the files of this day. Run the query again.\n\0\0\0\0PAR1"
"""Its metadata has no bytes. DuckDB's error for that names the file."""

_LOCK_FILE: Final = ".evidence.lock"


@contextmanager
def locked(directory: str) -> Iterator[bool]:
    """Wait for the other exports of a directory. Yield False if it allows no lock, as some mounted buckets do not.

    The system releases the lock of a killed process.
    """
    with ExitStack() as stack:
        try:
            descriptor = os.open(Path(directory, _LOCK_FILE), os.O_RDWR | os.O_CREAT, 0o666)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        except OSError:
            has_lock = False
        else:
            has_lock = True
        yield has_lock


@contextmanager
def guarded(storage: Storage, folders: Collection[str]) -> Iterator[None]:
    """Make queries of some folders fail during the block. If the block raises, they go on failing."""
    for folder in folders:
        storage.replace(f"{folder}/{GUARD}", _GUARD_CONTENT)
    if folders:
        time.sleep(storage.listing_s)
    yield
    if folders:
        time.sleep(storage.listing_s)
    storage.delete(*(f"{folder}/{GUARD}" for folder in folders))
