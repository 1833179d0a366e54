"""Reads the lake again when a compaction has replaced files under a query."""

import time
from collections import Counter
from collections.abc import Callable
from typing import Final, TypeVar

from contracts.errors import FilesReplaced

TRIES: Final = 6
"""How often the same error may occur. A new snapshot has no replaced file, so it then has another cause."""

PAUSE_S: Final = 0.5
"""Between two tries; files of a day are replaced within a second."""

PATIENCE_S: Final = 900.0
"""Workers compact one partition after another, which takes minutes, and each can fail a query."""

_T = TypeVar("_T")


class Retries:
    """The failed tries of one read. It continues while each fails for another file."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._deadline: float | None = None
        self._failures = Counter[str]()

    def wait_after(self, error: FilesReplaced) -> None:
        """Pause before the next try; raise the error if there is none."""
        self._deadline = self._deadline or self._clock() + PATIENCE_S
        self._failures[str(error)] += 1
        if self._failures[str(error)] >= TRIES or self._clock() > self._deadline:
            raise error
        time.sleep(PAUSE_S)


def again(read: Callable[[], _T], clock: Callable[[], float] = time.monotonic) -> _T:
    """Return what `read` returns, which is called again if it raises `FilesReplaced`."""
    retries = Retries(clock)
    while True:
        try:
            return read()
        except FilesReplaced as error:
            retries.wait_after(error)
