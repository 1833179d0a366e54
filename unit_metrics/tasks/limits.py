"""The memory and the disk that the tasks of this process may use, in bytes.

Each process finds its own limits, so the same code serves a command, a server's child process and a Dask worker.
"""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import gettempdir
from threading import Condition
from typing import Final
from weakref import WeakKeyDictionary

from contracts.errors import SettingsError
from contracts.text.sizes import parse_size
from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.tasks.supervision import disk_of_others

CONTAINER: Final = Path("/sys/fs/cgroup")

DISK_LIMIT_VARIABLE: Final = "EVIDENCE_READOUT_DISK_LIMIT"

_DEFAULT_TASK_BYTES: Final = 2 * 10**9
"""The most that a task reserves without a limit. A volume may have a quota far below the free space that it shows."""

_DEFAULT_STORE_LIMIT: Final = 8 * 10**9
_STORE_SHARE: Final = 0.5
_RESERVED_SHARE: Final = 0.5
_WRITTEN_SHARE: Final = 0.75


def memory_left_in(container: Path) -> int:
    """Return how much more memory a container (cgroup v2) can take before the kernel kills it.

    All cached files count as free, because the kernel drops them first.
    """
    with suppress(OSError, ValueError, KeyError):  # the limit is "max" if there is none
        limit = int((container / "memory.max").read_text())
        fields = dict(line.split() for line in (container / "memory.stat").read_text().splitlines())
        cached = int(fields["active_file"]) + int(fields["inactive_file"])
        used = int((container / "memory.current").read_text())
        return limit - used + cached
    return sys.maxsize


def usable_memory() -> int:
    """Return the memory that is left in both the container and the machine. Only Linux reports it."""
    on_machine = sys.maxsize
    with suppress(OSError, KeyError):
        fields = dict(line.split()[:2] for line in Path("/proc/meminfo").read_text().splitlines())
        on_machine = int(fields["MemAvailable:"]) * 1024
    return min(on_machine, memory_left_in(CONTAINER))


@dataclass(eq=False)
class DiskReservation:
    """The bytes that a running task expects to write, and those that it has written."""

    size: int
    written: int = 0


class DiskBudget:
    """Divides the space for temporary files among running tasks: the limit, or the free space if that is less.

    The files of the command's other readouts are subtracted from the limit. Its store is not: that shrinks instead.

    Tasks reserve half of the space that kept results leave. A quarter is for wrong estimates, and a quarter for new
    results. For example, with a limit of 3 GB and 0.2 GB of results, two tasks of 0.7 GB run together, and a third
    waits. A task of 2 GB runs alone with 1.4 GB, and must divide its work.
    """

    def __init__(self) -> None:
        self._changed = Condition()
        self._running: set[DiskReservation] = set()
        self._kept = WeakKeyDictionary[object, int]()

    @contextmanager
    def reserve(self, wanted: int) -> Iterator[DiskReservation]:
        """Wait until the bytes are available or no other task runs, and then reserve as many of them as possible."""
        if read_disk_limit() is None:
            wanted = min(wanted, _DEFAULT_TASK_BYTES)
        with self._changed:
            self._changed.wait_for(lambda: not self._running or wanted <= self._unreserved(_RESERVED_SHARE))
            reservation = DiskReservation(min(wanted, self._unreserved(_RESERVED_SHARE)))
            self._running.add(reservation)
        try:
            yield reservation
        finally:
            with self._changed:
                self._running.remove(reservation)
                self._changed.notify_all()

    def must_give_up(self, reservation: DiskReservation) -> bool:
        """Return whether a task has written so much more than it has reserved that it must delete its files."""
        with self._changed:
            return reservation.written > reservation.size and not self._unreserved(_WRITTEN_SHARE)

    def keep(self, owner: object, size: int) -> None:
        """Count a result's file with this size, as long as its owner exists."""
        with self._changed:
            self._kept[owner] = size

    def _unreserved(self, share: float) -> int:
        """Return what the running tasks leave of a share of the space."""
        with translate_temporary_file_errors():
            space = shutil.disk_usage(gettempdir()).free + sum(task.written for task in self._running)
        if limit := read_disk_limit():
            space = min(space, limit - disk_of_others() - sum(self._kept.values()))
        taken = sum(max(task.size, task.written) for task in self._running)
        return max(int(space * share) - taken, 0)


DISK: Final = DiskBudget()


def store_capacity(limit: int | None, free_space: int, scratch_bytes: int = 0) -> int:
    """Return the most that the store may take: half of the limit or of the free space, and what readouts leave."""
    share = int(min(limit or _DEFAULT_STORE_LIMIT, free_space) * _STORE_SHARE)
    return min(share, limit - scratch_bytes) if limit else share


def read_disk_limit() -> int | None:
    """Return this process's limit for temporary files. Raises SettingsError."""
    text = os.environ.get(DISK_LIMIT_VARIABLE)
    try:
        return parse_size(text) if text else None
    except ValueError as error:
        raise SettingsError(f"{DISK_LIMIT_VARIABLE}: {error}") from None
