"""Child processes that compute readouts, and the limits at which a readout is aborted.

A readout must fail before its command does. On a machine, the kernel kills the child first when memory runs out.
Kubernetes kills the whole container instead, and evicts a pod whose volume is full. So the parent watches the child's
memory and temporary files, and kills it before either happens. The child adapts its tasks to the same limits, so this
is the last resort; see `unit_metrics.tasks.limits`. All running readouts of a command share these limits.
The store counts towards the limit of the disk too, and shrinks as far as readouts need its space.
"""

import logging
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing import Pipe
from pathlib import Path
from queue import LifoQueue
from tempfile import mkdtemp
from typing import Final

from contracts.errors import EvidenceError, ReadoutAborted
from operations.readout_jobs.isolation.child import MODULE, Reply
from operations.readout_jobs.isolation.cleaner import start_cleaner
from operations.readout_jobs.isolation.usage import memory_of, temporary_files_of
from sinks.storage.file_cache import sharing_environment
from sinks.storage.shared_reads import current_scope
from sinks.storage.temporary import process_directory, translate_temporary_file_errors
from unit_metrics.cache.store_directory import STORE_VARIABLE, StoreDirectory
from unit_metrics.tasks.limits import CONTAINER, DISK_LIMIT_VARIABLE, memory_left_in
from unit_metrics.tasks.supervision import SUPERVISION_VARIABLE, Supervision

log = logging.getLogger(__name__)

MEMORY_RESERVE: Final = 128_000_000
"""A readout is aborted when its container has fewer bytes left. It allocates less than this between two checks."""

MAX_IDLE_MEMORY: Final = 300_000_000
"""A child that keeps more bytes after a readout is ended. Such a readout takes much longer than starting a child."""

_CHECK_S: Final = 0.05
_MAX_STALL_S: Final = 3_600
_LOW_PRIORITY: Final = 10
_STOPPING: Final = "the command is stopping"


_busy: Final[set[_Child]] = set()
"""The children of this process that are computing a readout."""


class ReadoutProcesses:
    """Computes up to `count` readouts at a time, for callers in any thread. Children start on demand and are reused."""

    def __init__(
        self,
        count: int,
        disk_limit: int | None,
        store: StoreDirectory | None = None,
        *,
        has_low_priority: bool = False,
        container: Path = CONTAINER,
    ) -> None:
        """Prepare `count` places for children, without starting any.

        `disk_limit` is in bytes. Repeated readouts use the command's `store`. On a busy machine, a readout with a low
        priority is ten times slower.
        """
        self._count = count
        self._disk_limit = disk_limit
        self._store = store
        self._niceness = _LOW_PRIORITY if has_low_priority else 0
        self._container = container
        self._idle = LifoQueue[_Child | None]()  # None is a place for a new child
        for _ in range(count):
            self._idle.put(None)
        self._problems: dict[str, str] = {}
        self._is_stopped = False
        self.cpu_s = 0.0
        """The CPU time of all calls so far, including those that failed."""

    def run[T](self, flag_key: str, function: Callable[[], T]) -> T:
        """Return the result of a picklable function, which reads a flag. Waits for a free child.

        The child shares the reads that the calling thread shares.

        Raises the function's EvidenceError, or ReadoutAborted. An error is logged once, until the flag's next success.
        """
        reads = current_scope().reads
        reply = self._call(partial(reads.run, function) if reads else function)
        if reply.error is None:
            if self._problems.pop(flag_key, None):
                log.info("the readout of %s works again", flag_key)
            value: T = reply.value
            return value

        problem = str(reply.error)
        if problem != self._problems.get(flag_key) and not self._is_stopped:
            details = f"{problem}\n{reply.traceback}".strip()
            log.warning("%s has no new readout, and will be retried: %s", flag_key, details)
        self._problems[flag_key] = problem
        raise reply.error

    def stop(self) -> None:
        """Abort the running readouts, end all children, and start no other."""
        self._is_stopped = True
        # Taking all places waits for the running calls, which abort at their next check of the limits.
        places = [self._idle.get() for _ in range(self._count)]
        for child in places:
            if child:
                child.close()
            self._idle.put(None)  # a later call gets this empty place, and fails instead of waiting

    def _call(self, function: Callable[[], object]) -> Reply:
        """Call a function in an idle or a new child. Keep the child for the next call, unless it is dead or large."""
        child = self._idle.get()  # None is a free place without a child
        reusable = None
        try:
            if child and not child.is_usable():
                child.close()
                child = None
            if child is None:
                child = self._start()
            reply = self._await_reply(child, function)
            if not isinstance(reply.error, ReadoutAborted) and memory_of(child.id) <= MAX_IDLE_MEMORY:
                reusable = child
        except EvidenceError as error:
            reply = Reply(error=error)
        finally:
            if child:
                if not reusable:
                    child.close()
                self.cpu_s += child.cpu_s - child.counted_cpu_s
                child.counted_cpu_s = child.cpu_s
                _busy.discard(child)  # only now has a killed child freed its memory
            self._idle.put(reusable)
        if self._store:
            self._store.trim(sum(other.file_bytes for other in _busy.copy()))
        return reply

    def _start(self) -> _Child:
        if self._is_stopped:
            raise ReadoutAborted(_STOPPING)
        return _Child(self._niceness, self._disk_limit, self._store)

    def _await_reply(self, child: _Child, function: Callable[[], object]) -> Reply:
        """Send a function to a child, and return its reply. Raises ReadoutAborted if it dies or exceeds a limit."""
        child.progressed_at = time.monotonic()
        child.file_bytes = 0
        _busy.add(child)
        child.tell_disk_of_others()
        try:
            child.connection.send(function)
            while not child.connection.poll(_CHECK_S):
                self._check_limits(child)
            fields, child.cpu_s = child.connection.recv()
        except EOFError, OSError:
            raise ReadoutAborted(child.describe_death()) from None
        return Reply(*fields)

    def _check_limits(self, child: _Child) -> None:
        """Raise ReadoutAborted if a child must be killed. If memory or disk is short, that is the largest child."""
        if self._is_stopped:
            raise ReadoutAborted(_STOPPING)
        if memory_left_in(self._container) < MEMORY_RESERVE:
            largest = max(_busy.copy(), key=lambda other: memory_of(other.id))
            if child is largest:
                raise ReadoutAborted(
                    "the readout needs more memory than the container has; raise the container's memory limit"
                )
        child.measure_files()
        child.tell_disk_of_others()
        sizes = [other.file_bytes for other in _busy.copy()]
        if self._store:
            self._store.trim(sum(sizes), may_wait=True)
        if self._disk_limit and sum(sizes) > self._disk_limit and child.file_bytes == max(sizes):
            limit = f"{self._disk_limit / 1e6:,.0f} MB"
            raise ReadoutAborted(
                f"the readout needs over {limit} of temporary files; raise EVIDENCE_READOUT_DISK_LIMIT"
            )
        if time.monotonic() > child.progressed_at + _MAX_STALL_S:
            raise ReadoutAborted("the readout has made no progress for an hour")


class _Child:
    """A process that runs `child.py`, with its own temporary directory, and with the file cache of this process."""

    def __init__(self, niceness: int, disk_limit: int | None, store: StoreDirectory | None) -> None:
        """Start the process. Raises ReadoutAborted or TemporaryFilesFailed."""
        with translate_temporary_file_errors():
            self.directory = Path(mkdtemp(prefix="readout-", dir=process_directory())).resolve()
        environment = sharing_environment() | {"TMPDIR": str(self.directory)}
        environment[SUPERVISION_VARIABLE] = str(self.directory)
        if store:
            environment[STORE_VARIABLE] = str(store.open())
        environment[DISK_LIMIT_VARIABLE] = str(disk_limit or "")
        try:
            self.connection, other_end = Pipe()
            with other_end:
                self._process = subprocess.Popen(  # noqa: S603 - our own module
                    [sys.executable, "-P", "-m", MODULE, str(other_end.fileno()), str(os.getpid())],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    pass_fds=[other_end.fileno(), start_cleaner(self.directory.parent)],
                    env=environment,
                    process_group=0,  # Ctrl-C is for the parent
                )
        except OSError as error:
            self.directory.rmdir()
            raise ReadoutAborted(f"the readout's process cannot be started: {error.strerror}") from None

        self.id = self._process.pid
        self.cpu_s = 0.0
        """Its CPU time up to its last reply, or to its end."""
        self.counted_cpu_s = 0.0
        self._supervision = Supervision(self.directory)
        self.file_bytes = 0
        self.progressed_at = time.monotonic()
        with suppress(OSError):
            Path(f"/proc/{self.id}/oom_score_adj").write_text("1000")  # the kernel kills it first if memory runs out
        with suppress(OSError):
            own_niceness = os.nice(0)  # going below it would need privileges
            os.setpriority(os.PRIO_PROCESS, self.id, max(niceness, own_niceness))

    def is_usable(self) -> bool:
        """Return whether an idle child is alive and still has its directory. Some systems clean TMPDIR."""
        has_died = self.connection.poll()  # an idle child sends nothing, so only a closed connection is readable
        return not has_died and self.directory.is_dir()

    def measure_files(self) -> None:
        """Update `file_bytes`. A change counts as progress, and so does a task that has finished on a cluster."""
        file_bytes = temporary_files_of(self.id, self.directory)
        if self._supervision.take_progress() or file_bytes != self.file_bytes:
            self.file_bytes = file_bytes
            self.progressed_at = time.monotonic()

    def tell_disk_of_others(self) -> None:
        self._supervision.set_disk_of_others(sum(other.file_bytes for other in _busy - {self}))

    def describe_death(self) -> str:
        """Return why the process has closed its connection."""
        status = self._wait()
        if status == -signal.SIGKILL:
            return "the readout's process was killed, probably for lack of memory; give the command more memory"
        cause = signal.strsignal(-status) if status < 0 else f"exit status {status}"
        return f"the readout's process has crashed ({cause})"

    def close(self) -> None:
        """Kill the process, and delete its files."""
        if self._process.returncode is None:
            os.kill(self.id, signal.SIGKILL)
        self._wait()
        self.connection.close()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _wait(self) -> int:
        """Wait for the end of the process, note its CPU time, and return its exit status."""
        if self._process.returncode is None:
            _, status, usage = os.wait4(self.id, 0)
            self._process.returncode = os.waitstatus_to_exitcode(status)
            self.cpu_s = usage.ru_utime + usage.ru_stime
        return self._process.returncode
