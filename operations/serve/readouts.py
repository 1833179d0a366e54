"""Keeps the readouts of all flags in memory, and decides when each is computed."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final

from contracts.durations import SECOND
from contracts.errors import ReadoutAborted
from operations.readout_jobs.fingerprint import read_fingerprint
from operations.readout_jobs.freshness import MAX_QUICK_COST, ReadoutInputs, choose_refresh
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from operations.serve.cache import CachedResult
from operations.serve.content import RenderedReadout, SiteCatalog, render_readout
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.committing.lineage import read_lake_id
from sinks.storage import open_storage
from sinks.storage.shared_reads import SharedReads
from unit_metrics.cache.store_directory import StoreDirectory

SLOW_READOUT_S: Final = 5.0
"""Readouts that take longer than this are refreshed less often. If one takes 20 s, the interval is 4 times as long."""

_PROCESSES: Final = 2
_IDLE_S: Final = 0.25
_MAX_SHARED_AGE_S: Final = 10.0  # a readout that has waited longer lists the lake anew


class CachedReadout(CachedResult[RenderedReadout]):
    """The readout of one experiment. A refresh computes it only if its fingerprint has changed."""

    def __init__(self, lake: str, flag_key: str, render: Callable[[], RenderedReadout]) -> None:
        super().__init__(lambda: self.reads.or_new(_MAX_SHARED_AGE_S).run(self._render_if_changed), open_storage(lake))
        self._lake = lake
        self._render = render
        self._seen: ReadoutInputs | None = None
        self.flag_key = flag_key
        self.duration_s = 0.0
        """How long the last computation took, or ran before it was aborted."""
        self.inputs: ReadoutInputs | None = None
        """The flag's inputs at the last refresh."""
        self.reads = SharedReads()
        """The listings that the next refresh shares."""

    @property
    def is_pending(self) -> bool:
        """Whether its first computation has yet to end."""
        return self.value is None and self.error is None

    @property
    def compared_at(self) -> datetime:
        """When the value's comparison began, in this server or in the responder."""
        return self.value.compared_at if self.value and self.value.compared_at else self.computed_at

    def has_old_state(self, inputs: ReadoutInputs | None) -> bool:
        """Return whether more than the flag's data has changed since the value was computed, such as its signals."""
        return bool(inputs and self._seen and inputs.state != self._seen.state)

    def is_overtaken(self, inputs: ReadoutInputs | None) -> bool:
        """Return whether the value says that no unit has come, although records have come since its computation.

        After a failed refresh it is not, so that the usual pause applies, and the page shows the error. Nor is a stored
        comparison, which only the responder replaces.
        """
        awaits_units = self.value is not None and self.value.awaits_units and not (self.error or self.value.compared_at)
        return awaits_units and inputs is not None and choose_refresh(self._seen, inputs) != "use"

    def is_stale(self, fresh_s: float) -> bool:
        """Return whether the pause since the last refresh has passed. It is longer after a slow one, failed or not."""
        return self.staleness > fresh_s * max(self.attempt_s / SLOW_READOUT_S, 1)

    def is_due(self, inputs: ReadoutInputs | None, fresh_s: float) -> bool:
        """Return whether the readout needs a refresh although nobody has opened it."""
        if self.inputs and inputs and self.inputs.state != inputs.state:  # such as a new signal, which must not wait
            return True
        if self.is_overtaken(inputs):
            return True
        lacks_result = self.error is not None or self.value is None
        may_have_changed = inputs is None or choose_refresh(self._seen, inputs) != "use"
        return (lacks_result or may_have_changed) and self.is_stale(fresh_s)

    def is_slow(self, inputs: ReadoutInputs | None) -> bool:
        """Return whether the next computation will be slow: by the last of its kind, or else by an estimate."""
        cost = self.duration_s * SECOND
        has_compared = self.value is not None and self.value.compared_at is None
        if inputs and not has_compared and choose_refresh(None, inputs) == "recompute":
            cost = max(cost, inputs.cost)
        return cost > MAX_QUICK_COST

    def _render_if_changed(self) -> RenderedReadout:
        """Return the cached readout if nothing that it reads has changed. Otherwise compute and time it."""
        if self.value is None:
            read_lake_id(self._storage)  # an unmounted lake would look like one without this flag
        now = Clock().now()
        fingerprint = read_fingerprint(self._lake, self.flag_key, now)
        current = replace(self.inputs or ReadoutInputs(now), at=now, fingerprint=fingerprint)
        if self.value and self._seen and choose_refresh(self._seen, current) == "use":
            self._seen = replace(current, at=self._seen.at)  # it ages from its computation, not from this check
            return self.value

        began = time.monotonic()
        try:
            rendered = self._render()
        except ReadoutAborted:
            self.duration_s = time.monotonic() - began
            raise
        self.duration_s = rendered.duration_s
        self._seen = current
        return rendered


class ReadoutCache:
    """Computes readouts in two child processes. Slow flags take turns, so that one process stays free for the rest."""

    def __init__(self, settings: Settings, catalog: CachedResult[SiteCatalog], fresh_s: float) -> None:
        self._settings = settings
        self._catalog = catalog
        self._fresh_s = fresh_s
        self._entries: dict[tuple[str, str | None], CachedReadout] = {}
        self._store = StoreDirectory(settings.lake, settings.readout_disk_limit)
        self._processes = ReadoutProcesses(_PROCESSES, settings.readout_disk_limit, self._store)
        self._quick_threads = ThreadPoolExecutor(_PROCESSES, "readouts")
        self._slow_threads = ThreadPoolExecutor(_PROCESSES - 1, "slow readouts")

    def entry(self, flag_key: str, experiment: str | None = None) -> CachedReadout:
        """Return the cache entry of a readout, and create it on first use."""
        if (flag_key, experiment) not in self._entries:
            render = partial(
                self._processes.run, flag_key, partial(render_readout, self._settings, flag_key, experiment)
            )
            self._entries[flag_key, experiment] = CachedReadout(self._settings.lake, flag_key, render)
        return self._entries[flag_key, experiment]

    async def view(self, flag_key: str, experiment: str | None, timeout_s: float | None) -> CachedReadout:
        """Return the entry of an opened readout, and start a refresh if it is stale.

        Without a result, or with one that is overtaken, wait until the refresh has ended or is `timeout_s` old.
        """
        entry = self.entry(flag_key, experiment)
        is_overtaken = entry.is_overtaken(self._catalog.result().inputs.get(flag_key))
        if entry.is_stale(self._fresh_s) or is_overtaken:
            refreshed = self._refresh(entry, SharedReads())
            if entry.value is None or is_overtaken:
                remaining_s = None if timeout_s is None else max(timeout_s - entry.refreshing_s, 0)
                await asyncio.wait([refreshed], timeout=remaining_s)
        return entry

    def background_work(self) -> list[Coroutine[Any, Any, None]]:
        """Return loops that refresh readouts without a viewer: one for each thread that waits for a child process.

        Quick readouts may use all child processes, and slow readouts only one.
        """
        return [
            *(self._keep_refreshing(self._quick_threads) for _ in range(_PROCESSES)),
            self._keep_refreshing(self._slow_threads),
        ]

    def stop(self) -> None:
        for threads in (self._quick_threads, self._slow_threads):
            threads.shutdown(wait=False, cancel_futures=True)
        self._processes.stop()
        self._store.close()

    def _refresh(self, entry: CachedReadout, reads: SharedReads) -> asyncio.Future[None]:
        if not entry.is_refreshing and (catalog := self._catalog.value):
            entry.inputs = catalog.inputs.get(entry.flag_key)
            entry.reads = reads
        return entry.refresh(self._threads_for(entry))

    def _threads_for(self, entry: CachedReadout) -> ThreadPoolExecutor:
        """Return the threads for slow or for quick readouts."""
        inputs = self._catalog.value.inputs.get(entry.flag_key) if self._catalog.value else None
        if inputs and entry is not self.entry(entry.flag_key):
            inputs = replace(inputs, stored=None)  # an earlier experiment is of a similar size, but is not stored
        return self._slow_threads if entry.is_slow(inputs) else self._quick_threads

    async def _keep_refreshing(self, threads: ThreadPoolExecutor) -> None:
        """Refresh one due readout after the other, the stalest first. So a viewer never waits behind a long queue."""
        while True:
            if due := [entry for entry in self._due_entries() if self._threads_for(entry) is threads]:
                stalest = max(due, key=lambda entry: entry.staleness)
                await self._refresh(stalest, self._catalog.result().reads)
            else:
                await asyncio.sleep(_IDLE_S)

    def _due_entries(self) -> Iterable[CachedReadout]:
        if catalog := self._catalog.value:
            for entry in map(self.entry, catalog.experiments):
                if not entry.is_refreshing and entry.is_due(catalog.inputs.get(entry.flag_key), self._fresh_s):
                    yield entry
