"""Background work of a worker that must not wait for any other."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial


@dataclass(slots=True)
class Lane:
    """Runs one turn at a time, in its own thread. A shared pool would fill up with requests to a lake that hangs."""

    due_at: int = 0
    """Monotonic µs."""
    _thread: ThreadPoolExecutor = field(default_factory=partial(ThreadPoolExecutor, 1, "lane"))
    _turn: Future[None] | None = None

    def start(self, work: Callable[[], None], mono: int) -> None:
        """Start a turn if it is due and the last one has ended."""
        if mono >= self.due_at and (self._turn is None or self._turn.done()):
            self._turn = self._thread.submit(work)

    async def finish(self) -> None:
        """Wait for the running turn."""
        if self._turn is not None:
            await asyncio.wrap_future(self._turn)
