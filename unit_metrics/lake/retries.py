"""Reads the lake again when a compaction has replaced files under a query."""

import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from contracts.errors import FilesReplaced
from sinks.storage.shared_reads import stop_sharing

TRIES: Final = 6
"""How often the same error may occur. A new snapshot has no replaced files, so a repeated error has another cause."""

PAUSE_S: Final = 0.5
"""The pause between two attempts. The files of a day are replaced within a second."""

PATIENCE_S: Final = 900.0
"""How long to keep retrying. Workers compact partitions in turn for minutes, and each compaction can fail a query."""


class CompactionRetries:
    """Tracks the failed attempts of one read. Retrying continues as long as the attempts fail on different files."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._deadline: float | None = None
        self._failures = Counter[str]()

    def wait_after(self, error: FilesReplaced) -> None:
        """Pause before the next attempt, or raise the error if no attempts are left."""
        self._deadline = self._deadline or self._clock() + PATIENCE_S
        self._failures[str(error)] += 1
        if self._failures[str(error)] >= TRIES or self._clock() > self._deadline:
            raise error
        time.sleep(PAUSE_S)


def retry_on_compaction[T](read: Callable[[], T], clock: Callable[[], float] = time.monotonic) -> T:
    """Return the result of `read`, calling it again whenever it raises `FilesReplaced`."""
    retries = CompactionRetries(clock)
    while True:
        try:
            return read()
        except FilesReplaced as error:
            stop_sharing()
            retries.wait_after(error)
