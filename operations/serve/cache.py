"""Computes a result in a thread, and serves the previous result from memory meanwhile."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from concurrent.futures import Executor
from datetime import UTC, datetime
from typing import Generic, TypeVar

from contracts.errors import EvidenceError, FilesReplaced, StorageUnavailable

log = logging.getLogger(__name__)

_T = TypeVar("_T")


class CachedResult(Generic[_T]):
    """The last result of a computation. At most one refresh runs at a time. Use it in one event loop."""

    def __init__(self, compute: Callable[[], _T]) -> None:
        self._compute = compute
        self._running: asyncio.Task[None] | None = None
        self._attempted_at = -math.inf  # monotonic seconds
        self.value: _T | None = None
        """The value is kept during a storage outage. Any other error clears it, since it may be wrong by now."""
        self.error: EvidenceError | None = None
        """Why the last attempt has failed."""
        self.computed_at = datetime.now(UTC)
        """When the computation of the value began."""
        self.duration_s = 0.0
        """How long the computation of the value took."""

    @property
    def staleness(self) -> float:
        """Seconds since the last attempt ended; infinite before the first attempt."""
        return time.monotonic() - self._attempted_at

    def refresh(self, executor: Executor) -> asyncio.Future[None]:
        """Start the computation unless it is running. Cancelling the returned future does not stop the computation."""
        if self._running is None or self._running.done():
            self._running = asyncio.ensure_future(self._run(executor))
        return asyncio.shield(self._running)

    async def get(self, executor: Executor, fresh_s: float) -> _T:
        """Return the value, and start a refresh if it is stale. Without a value, wait for it or raise the error."""
        if self.staleness > fresh_s:
            refreshed = self.refresh(executor)
            if self.value is None:
                await refreshed
        if self.value is None:
            raise (self.error or EvidenceError("there is no result yet")).with_traceback(None)
        return self.value

    async def _run(self, executor: Executor) -> None:
        """Compute the value in the executor, and store it or the error. A storage outage keeps the previous value."""
        began = datetime.now(UTC)
        try:
            self.value = await asyncio.get_running_loop().run_in_executor(executor, self._compute)
        except (StorageUnavailable, FilesReplaced) as error:
            self.error = error
        except EvidenceError as error:
            self.value = None
            self.error = error
        except Exception:
            log.exception("a page cannot be computed")
            self.value = None
            self.error = EvidenceError("an internal error occurred; see the server's log")
        else:
            self.error = None
            self.computed_at = began
            self.duration_s = (datetime.now(UTC) - began).total_seconds()
        self._attempted_at = time.monotonic()
