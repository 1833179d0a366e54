"""Keeps the content of all pages in memory, and refreshes it in the background."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from contracts.errors import StorageUnavailable, UnknownFlag
from operations.serve.cache import CachedResult
from operations.serve.content import CatalogReader, RenderedReadout, SiteCatalog, render_readout
from pipeline.runtime.clock import Clock
from readout.live_result import RecentActivity
from readout.observe.live.activity import ActivityReader
from sinks.storage import open_storage

if TYPE_CHECKING:
    from operations.freshness import ReadoutInputs

FRESH_S: Final = 60.0
"""By default, a page is computed at most this often, for any number of viewers."""

CATALOG_S: Final = 10.0
"""The interval between checks for new flags and signals, and between refreshes of the last hour's requests."""

_SLOW_READOUT_S: Final = 5.0
"""Readouts that take longer than this are refreshed less often. If one takes 20 s, the interval is 4 times as long."""

_DETAIL_TTL_S: Final = 600.0
"""How long a page that is computed on request stays in the cache."""

_RETRY_S: Final = 1.0
_MAX_LOOKUPS: Final = 8

_T = TypeVar("_T")


class SiteContent:
    """The content of a lake's pages. Each kind of work has its own thread, so that no kind waits for another."""

    def __init__(self, lake: str, trace_url: str | None = None, fresh_s: float | None = None) -> None:
        self.fresh_s = fresh_s or FRESH_S
        self.live_s = min(CATALOG_S, fresh_s or CATALOG_S)
        self.lake = lake
        self._storage = open_storage(lake)
        self.trace_url = trace_url
        self.catalog = CachedResult(CatalogReader(lake).read)
        self._readouts: dict[tuple[str, str | None], CachedResult[RenderedReadout]] = {}
        self._inputs: dict[str, ReadoutInputs | None] = {}
        """The inputs of each flag's cached readout."""
        self._details: dict[Hashable, CachedResult[Any]] = {}
        self._threads = {
            name: ThreadPoolExecutor(1, name)
            for name in ("catalog", "background", "viewed", "live", "details", "lookups")
        }
        self._lookups = asyncio.Semaphore(_MAX_LOOKUPS)
        self._is_warm = asyncio.Event()

    @asynccontextmanager
    async def refreshing(self) -> AsyncIterator[None]:
        """Refresh the catalog and the readouts during the block."""
        tasks = [asyncio.ensure_future(work) for work in (self._refresh_catalog(), self._refresh_readouts())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            for thread in self._threads.values():
                thread.shutdown(wait=False, cancel_futures=True)

    async def current_catalog(self) -> SiteCatalog:
        """Return the catalog, or raise the error that prevented reading it."""
        # Once there is a catalog, only the background task refreshes it.
        fresh_s = math.inf if self.catalog.value else _RETRY_S
        return await self.catalog.get(self._threads["catalog"], fresh_s)

    async def newest_catalog(self) -> SiteCatalog:
        """Return a catalog that is at most a second old, for the link to a signal that was just raised."""
        if self.catalog.staleness > _RETRY_S:
            await self.catalog.refresh(self._threads["catalog"])
        return await self.current_catalog()

    async def check_known(self, flag_key: str, experiment: str | None = None) -> None:
        """Raise UnknownFlag unless the catalog has the flag, and the experiment."""
        experiments = (await self.current_catalog()).experiments
        if flag_key not in experiments:
            raise UnknownFlag("There is no such flag or page. A new flag appears here within ten seconds.")
        if experiment is not None and experiment not in experiments[flag_key]:
            known = ", ".join(sorted(filter(None, experiments[flag_key]))) or "none"
            raise UnknownFlag(f"{flag_key} has no such experiment; it has: {known}")

    async def readout(self, flag_key: str, experiment: str | None) -> tuple[RenderedReadout, CachedResult[Any]]:
        """Return a readout and its cache entry, or raise the error that prevented computing it."""
        await self.check_known(flag_key, experiment)
        entry = self._readout_entry(flag_key, experiment)
        fresh_s = self.fresh_s * max(entry.duration_s / _SLOW_READOUT_S, 1)
        return await entry.get(self._threads["viewed"], fresh_s), entry

    async def recent_activity(self, flag_key: str) -> RecentActivity | None:
        """Return a known flag's requests of the last hour; None if they cannot be read within a second."""
        contract = (await self.current_catalog()).contracts[flag_key]
        key = ("activity", contract.version)
        if key not in self._details:
            reader = ActivityReader(self._storage, contract)
            self._details[key] = CachedResult(lambda: reader.read(Clock().now()))

        entry: CachedResult[RecentActivity] = self._details[key]
        if entry.staleness > self.live_s:
            await asyncio.wait([entry.refresh(self._threads["live"])], timeout=_RETRY_S)
        return entry.value

    async def all_readouts(self, timeout_s: float) -> dict[str, CachedResult[RenderedReadout]]:
        """Return each flag's cache entry. The first requests wait up to `timeout_s` for all readouts."""
        catalog = await self.current_catalog()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._is_warm.wait(), timeout_s)
        self._is_warm.set()
        return {flag_key: self._readout_entry(flag_key) for flag_key in catalog.experiments}

    async def detail(self, key: Hashable, compute: Callable[[], _T]) -> tuple[_T, CachedResult[Any]]:
        """Return the content of a page that is computed on request, and its cache entry."""
        entry = self._details.setdefault(key, CachedResult(compute))
        return await entry.get(self._threads["details"], self.fresh_s), entry

    async def look_up(self, compute: Callable[[], _T]) -> _T:
        """Compute a page's content without caching it.

        A unit's page needs this, since `evidence forget` may erase the unit at any time.
        """
        if self._lookups.locked():
            raise StorageUnavailable("too many units are being looked up; try again in a moment")
        async with self._lookups:
            return await asyncio.get_running_loop().run_in_executor(self._threads["lookups"], compute)

    def _readout_entry(self, flag_key: str, experiment: str | None = None) -> CachedResult[RenderedReadout]:
        """Return the cache entry of a readout, and create it on first use."""
        compute = partial(self._render, flag_key, experiment)
        return self._readouts.setdefault((flag_key, experiment), CachedResult(compute))

    def _render(self, flag_key: str, experiment: str | None) -> RenderedReadout:
        """Compute a readout. For the current experiment, remember its inputs, so that `_is_due` can detect changes."""
        if experiment is None and (catalog := self.catalog.value):
            self._inputs[flag_key] = catalog.inputs.get(flag_key)
        return render_readout(self.lake, flag_key, experiment, self.trace_url)

    def _is_due(self, flag_key: str, catalog: SiteCatalog) -> bool:
        """Return whether a readout needs a refresh although nobody has opened it."""
        entry = self._readout_entry(flag_key)
        cached_inputs = self._inputs.get(flag_key)
        current_inputs = catalog.inputs.get(flag_key)
        if cached_inputs and current_inputs and cached_inputs.state != current_inputs.state:
            return True
        is_outdated = (
            entry.error is not None
            or entry.value is None
            or current_inputs is None
            or current_inputs.outdate(cached_inputs)
        )
        return is_outdated and entry.staleness > self.fresh_s

    async def _refresh_catalog(self) -> None:
        """Refresh the catalog periodically, and drop expired pages from the cache."""
        while True:
            await self.catalog.refresh(self._threads["catalog"])
            for key, entry in [*self._details.items()]:
                if _DETAIL_TTL_S < entry.staleness < math.inf:  # a cached page may show a unit that was forgotten since
                    del self._details[key]
            await asyncio.sleep(self.live_s)

    async def _refresh_readouts(self) -> None:
        """Refresh one readout at a time, the stalest first."""
        while True:
            if catalog := self.catalog.value:
                due = [
                    self._readout_entry(flag_key) for flag_key in catalog.experiments if self._is_due(flag_key, catalog)
                ]
                if due:
                    stalest = max(due, key=lambda entry: entry.staleness)
                    await stalest.refresh(self._threads["background"])
                    continue
                self._is_warm.set()
            await asyncio.sleep(0.25)
