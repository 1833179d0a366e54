"""Computes a result in a thread, and serves the previous result from memory meanwhile."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from concurrent.futures import Executor
from datetime import UTC, datetime
from typing import Final

from contracts.errors import EvidenceError, FilesReplaced, OutOfMemory, ReadoutAborted, StorageUnavailable
from readout.show.web.site import PageAge
from sinks.committing.lineage import LAKE_FILE
from sinks.storage import Storage

log = logging.getLogger(__name__)

_NOTICEABLE_S: Final = 2.0
"""A page mentions a refresh that has been running for this long."""


class CachedResult[T]:
    """The last result of a computation. At most one refresh runs at a time. Use it in one event loop."""

    def __init__(self, compute: Callable[[], T], storage: Storage) -> None:
        """`compute` may return the current `value` itself, to say that nothing has changed."""
        self._storage = storage
        self._compute = compute
        self._running: asyncio.Task[None] | None = None
        self._attempted_at = -math.inf  # monotonic seconds
        self.requested_at = datetime.now(UTC)
        """When the last refresh was requested. It may have waited for a thread."""
        self._unchanged_at: datetime | None = None
        self.attempted = asyncio.Event()
        """Set when the first attempt has ended."""
        self.value: T | None = None
        """The value is kept after a storage outage or an abort. Other errors clear it, since it may be wrong by now."""
        self.error: EvidenceError | None = None
        """Why the last attempt has failed."""
        self.computed_at = datetime.now(UTC)
        """When the computation of the value began."""
        self.attempt_s = 0.0
        """How long the last attempt took, which may have found nothing to compute."""

    @property
    def is_refreshing(self) -> bool:
        return self._running is not None and not self._running.done()

    @property
    def refreshing_s(self) -> float:
        """Seconds since the running refresh was requested; 0 if none is running."""
        return (datetime.now(UTC) - self.requested_at).total_seconds() if self.is_refreshing else 0

    @property
    def age(self) -> PageAge:
        refreshing_since = self.requested_at if self.refreshing_s >= _NOTICEABLE_S else None
        return PageAge(self.computed_at, None if self.error else self._unchanged_at, refreshing_since, self.error)

    @property
    def staleness(self) -> float:
        """Seconds since the last attempt ended; infinite before the first attempt."""
        return time.monotonic() - self._attempted_at

    def refresh(self, executor: Executor) -> asyncio.Future[None]:
        """Start the computation unless it is running. Cancelling the returned future does not stop the computation."""
        if self._running is None or self._running.done():
            self.requested_at = datetime.now(UTC)
            self._running = asyncio.ensure_future(self._run(executor))
        return asyncio.shield(self._running)

    async def get(self, executor: Executor, fresh_s: float) -> T:
        """Return the value, and start a refresh if it is stale. Without a value, wait for it or raise the error."""
        if self.staleness > fresh_s:
            refreshed = self.refresh(executor)
            if self.value is None:
                await refreshed
        return self.result()

    def result(self) -> T:
        """Return the value, or raise the error that prevented computing it."""
        if self.value is None:
            raise (self.error or EvidenceError("there is no result yet")).with_traceback(None)
        return self.value

    async def _run(self, executor: Executor) -> None:
        """Compute the value in the executor, and store it or the error."""
        try:
            began, value = await asyncio.get_running_loop().run_in_executor(executor, self._attempt)
        except (StorageUnavailable, FilesReplaced, OutOfMemory, ReadoutAborted) as error:
            self.error = error  # these errors may pass, and do not make the old value wrong
        except EvidenceError as error:
            self.value = None
            self.error = error
        except Exception:
            log.exception("a page cannot be computed")
            self.value = None
            self.error = EvidenceError("an internal error occurred; see the server's log")
        else:
            self.error = None
            if value is self.value:  # this is how `compute` says that nothing has changed
                self._unchanged_at = began
            else:
                self.value = value
                self._unchanged_at = None
                self.computed_at = began
        self._attempted_at = time.monotonic()
        self.attempted.set()

    def _attempt(self) -> tuple[datetime, T]:
        """Call `compute`, and note how long it runs. Return when it began, and its result."""
        began = datetime.now(UTC)
        try:
            return began, self._compute()
        finally:
            self.attempt_s = (datetime.now(UTC) - began).total_seconds()
            # An unmounted lake looks like a lake without flags and records, so neither a result nor an error is true.
            if self.value is not None and not self._storage.exists(LAKE_FILE):
                raise StorageUnavailable("the lake is no longer there; check that it is mounted")
