"""A recurring job of a worker that must not wait for other jobs."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from contracts.durations import Instant
from signals.failures import Failures


@dataclass(slots=True)
class BackgroundJob:
    """Runs in its own thread, one run at a time, and logs its errors.

    A shared pool would fill up with requests to a lake that hangs.
    """

    task: str
    """What it does, as a phrase that can follow "cannot"."""
    due_at: Instant = 0
    """Monotonic µs."""
    _thread: ThreadPoolExecutor = field(default_factory=partial(ThreadPoolExecutor, 1, "lane"))
    _failures: Failures = field(default_factory=Failures)
    _last_run: Future[None] | None = None

    def start(self, work: Callable[[], None], mono: Instant) -> None:
        """Start a run if it is due and the previous run has ended."""
        if mono >= self.due_at and (self._last_run is None or self._last_run.done()):
            self._last_run = self._thread.submit(self._run, work)

    async def finish(self) -> None:
        """Wait for the current run."""
        if self._last_run is not None:
            await asyncio.wrap_future(self._last_run)

    def _run(self, work: Callable[[], None]) -> None:
        with self._failures.attempt(self.task):
            work()
