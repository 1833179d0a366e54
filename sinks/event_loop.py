"""Runs coroutines for synchronous code, also in a notebook, whose own event loop is already running."""

import asyncio
import sys
from collections.abc import Coroutine
from threading import Thread, current_thread
from typing import Any


class EventLoopThread:
    """An event loop in a thread of its own. Close it after use, which cancels its remaining coroutines."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._is_closed = asyncio.Event()
        self._thread = Thread(target=self._serve, name="event loop", daemon=True)
        self._thread.start()

    def run[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of a coroutine, or raise its error."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._is_closed.set)
        # The garbage collector may close an abandoned generator in any thread, or after all threads have ended.
        if current_thread() is not self._thread and not sys.is_finalizing():
            self._thread.join()

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._is_closed.wait())
