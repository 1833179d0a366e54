"""Keeps the content of all pages in memory, and refreshes it in the background."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final

import msgspec

from contracts.durations import DAY
from contracts.errors import DamagedFile, EvidenceError, StorageUnavailable, UnknownFlag
from contracts.times import to_datetime
from operations.readout_jobs.local_flag import local_flag_file
from operations.serve.cache import CachedResult
from operations.serve.content import CatalogReader, RenderedReadout, SiteCatalog
from operations.serve.exports import describe_exports
from operations.serve.readouts import CachedReadout, ReadoutCache
from readout.dead_letter_result import OpenDeadLetters
from readout.live_result import RecentActivity
from readout.observe.data_quality.dead_letters import DeadLetterCounter
from readout.observe.data_quality.orphans import count_orphans
from readout.observe.data_quality.record_flow import count_records
from readout.observe.live.activity import ActivityReader
from readout.pipeline_result import PipelineOverview
from runtime.clock import Clock
from runtime.settings import Settings
from signals.incident_status import IncidentStatus
from signals.stories.spans import IncidentTraffic
from signals.stories.traffic import TrafficReader, story_times
from sinks.committing.lineage import newest_manifests
from sinks.folders import Folder
from sinks.health_reader import HealthReader
from sinks.pipeline_health import PipelineHealth
from sinks.storage import open_storage

FRESH_S: Final = 60.0
"""By default, a page is computed at most this often, for any number of viewers."""

CATALOG_S: Final = 10.0
"""The interval between checks for new flags and signals, and between refreshes of the last hour's requests."""

_DETAIL_TTL_S: Final = 600.0
"""How long a page that is computed on request stays in the cache."""

_COUNT_S: Final = 3.0
"""How long a page waits for a count that it can do without."""

_PAUSE_FACTOR: Final = 50  # so that counting dead letters ahead of their cache's expiry takes at most 2% of the time
_RETRY_S: Final = 1.0
_MAX_LOOKUPS: Final = 8
_THREADS: Final = ("catalog", "health", "details", "charts", "lookups", "checks")


class SiteContent:
    """The content of a lake's pages. Each kind of work has its own thread, so that no kind waits for another."""

    def __init__(self, settings: Settings, fresh_s: float | None = None) -> None:
        self.fresh_s = fresh_s or FRESH_S
        self.live_s = min(CATALOG_S, fresh_s or CATALOG_S)
        self.settings = settings
        self._storage = open_storage(settings.lake)
        self._health = HealthReader(self._storage)
        self.catalog = CachedResult(CatalogReader(settings.lake, self._health).read, self._storage)
        self._readouts = ReadoutCache(settings, self.catalog, self.fresh_s)
        self._details: dict[Hashable, CachedResult[Any]] = {}
        self._threads = {name: ThreadPoolExecutor(1, name) for name in _THREADS}
        self._threads["live"] = ThreadPoolExecutor(2, "live")  # the last hour of a large flag takes seconds
        self._lookups = asyncio.Semaphore(_MAX_LOOKUPS)
        self._is_warm = False
        self._letters = DeadLetterCounter(settings.lake)

    @asynccontextmanager
    async def refreshing(self) -> AsyncIterator[None]:
        """Refresh the pipeline's health, the catalog and the readouts during the block."""
        loops = (self._refresh_health(), self._refresh_catalog(), *self._readouts.background_work())
        tasks = [*map(asyncio.ensure_future, loops)]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            self._readouts.stop()
            for thread in self._threads.values():
                thread.shutdown(wait=False, cancel_futures=True)

    def health(self) -> PipelineHealth:
        """Return the pipeline's present health. It never waits for the lake."""
        return self._health.judge(Clock().now())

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

    def has_flag(self, flag_key: str) -> bool:
        """Return whether the last catalog has a flag. It never waits for the lake."""
        return self.catalog.value is not None and flag_key in self.catalog.value.experiments

    async def check_known(self, flag_key: str, experiment: str | None = None) -> None:
        """Raise UnknownFlag unless the catalog has the flag, and the experiment."""
        experiments = (await self.current_catalog()).experiments
        if flag_key not in experiments:
            raise UnknownFlag("There is no such flag or page. A new flag appears here within ten seconds.")
        if experiment is not None and experiment not in experiments[flag_key]:
            known = ", ".join(sorted(filter(None, experiments[flag_key]))) or "none"
            raise UnknownFlag(f"{flag_key} has no such experiment; it has: {known}")

    async def readout(self, flag_key: str, experiment: str | None, timeout_s: float | None = None) -> CachedReadout:
        """Return the cache entry of a readout. Waits up to `timeout_s` for its first result. Raises UnknownFlag."""
        await self.check_known(flag_key, experiment)
        cached = self._readouts.entry(flag_key, experiment).value
        if cached and cached.awaits_units:  # the first events may have come since the last catalog
            with suppress(TimeoutError):
                await asyncio.wait_for(self.newest_catalog(), _RETRY_S)
        return await self._readouts.view(flag_key, experiment, timeout_s)

    async def as_it_is_now(self, entry: CachedReadout, activity: RecentActivity | None = None) -> RenderedReadout:
        """Return a cached readout, rendered again if its flag has become unguarded, or `activity` has other outages."""
        rendered = entry.result()
        source = rendered.corrected_source(self.health().guard_of(entry.flag_key))
        if activity and (known := source or rendered.source):
            source = known.with_outages_of(activity) or source
        return await asyncio.to_thread(source.render) if source else rendered

    async def recent_activity(self, flag_key: str, not_before: datetime) -> RecentActivity | None:
        """Return a known flag's requests of the last hour, unless they were read before a time.

        Waits up to a second for a newer result.
        """
        contract = (await self.current_catalog()).contracts[flag_key]
        key = ("activity", contract.version)
        if key not in self._details:
            reader = ActivityReader(self._storage, contract)
            self._details[key] = CachedResult(partial(self._read_activity, reader), self._storage)

        entry: CachedResult[RecentActivity] = self._details[key]
        if entry.staleness > self.live_s or entry.computed_at < not_before:
            await asyncio.wait([entry.refresh(self._threads["live"])], timeout=_RETRY_S)
        return entry.value if entry.computed_at >= not_before else None

    def _read_activity(self, reader: ActivityReader) -> RecentActivity:
        through = self.health().complete_through  # first, since the lake goes on during the read
        return msgspec.structs.replace(reader.read(Clock().now()), complete_through=through)

    async def with_whole_story(self, status: IncidentStatus) -> IncidentStatus | None:
        """Return a status with all the traffic of its incident; None while that is being read, or cannot be read.

        Waits up to a second for a newer result.
        """
        incident = status.incident
        if not status.story.is_about_traffic:
            return status
        catalog = await self.current_catalog()
        times = story_times(incident, catalog.manifests or (), Clock().now())
        key = ("traffic", incident.id, times)
        if key not in self._details:
            reader = TrafficReader(self._storage, incident, times)
            self._details[key] = CachedResult(partial(self._read_traffic, reader), self._storage)

        entry: CachedResult[IncidentTraffic] = self._details[key]
        if entry.staleness > self.live_s:
            await asyncio.wait([entry.refresh(self._threads["live"])], timeout=_RETRY_S)
        if entry.value is None:
            return None
        return replace(status, steps=catalog.steps(incident.flag_key), traffic=entry.value)

    def _read_traffic(self, reader: TrafficReader) -> IncidentTraffic:
        catalog = self.catalog.result()
        try:
            traffic = reader.read(catalog.manifests or newest_manifests(self._storage), Clock().now())
        except FileNotFoundError as error:
            raise DamagedFile(f"the lake lacks {error.filename}; see evidence status") from None
        return traffic.complete_through(catalog.complete_through)

    async def all_readouts(self, timeout_s: float) -> list[CachedReadout]:
        """Return each flag's cache entry. The first requests wait up to `timeout_s` for all readouts."""
        entries = [*map(self._readouts.entry, (await self.current_catalog()).experiments)]
        if not self._is_warm:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*(entry.attempted.wait() for entry in entries)), timeout_s)
        self._is_warm = True
        return entries

    async def detail[T](
        self, key: Hashable, compute: Callable[[], T], fresh_s: float | None = None, thread: str = "details"
    ) -> tuple[T, CachedResult[Any]]:
        """Return the content of a page that is computed on request, and its cache entry."""
        entry = self._details.setdefault(key, CachedResult(compute, self._storage))
        return await entry.get(self._threads[thread], fresh_s or self.fresh_s), entry

    async def dead_letters(self) -> tuple[OpenDeadLetters, CachedResult[Any]]:
        """Return the open dead letters of all flags for their own page, and their cache entry.

        A stale count gets three seconds to be refreshed. After that, the entry's `staleness` shows that it is old.
        """
        await self.current_catalog()  # for `_count_letters`
        entry = self._details.get("dead letters")
        if entry and entry.staleness > self.live_s:
            await asyncio.wait([entry.refresh(self._threads["details"])], timeout=_COUNT_S)
        return await self.detail("dead letters", self._count_letters)

    async def recent_dead_letters(self) -> OpenDeadLetters | None:
        """Return the open dead letters for a page that can do without them; None if there is no recent count.

        A stale count gets a second to be refreshed, so that the first look after a replay usually shows its effect.
        """
        await self.current_catalog()
        entry = self._details.get("dead letters")
        if entry and entry.staleness > max(self.live_s, _PAUSE_FACTOR * entry.attempt_s):
            await asyncio.wait([entry.refresh(self._threads["details"])], timeout=_RETRY_S)
        letters = await if_ready(self.detail("dead letters", self._count_letters))
        is_old = entry is not None and entry.staleness > self.fresh_s + self.live_s + entry.attempt_s
        return None if is_old else letters

    def _count_letters(self) -> OpenDeadLetters:
        """Count them, and say through when: by the workers' reports, or else by their checkpoints."""
        manifests = (self.catalog.value and self.catalog.value.manifests) or ()
        reported = [partition.complete_through for partition in self.health().partitions]
        through = min(reported or [to_datetime(manifest.committed_at) for manifest in manifests], default=None)
        return msgspec.structs.replace(self._letters.count(Clock().now()), complete_through=through)

    async def pipeline_status(self) -> PipelineOverview:
        """Return the state of the pipeline. The health of its workers never waits long for a query."""
        catalog = await self.current_catalog()
        last_weeks_orphans = self.detail("orphans", lambda: count_orphans(self.settings.lake, Clock().now() - 7 * DAY))
        current_exports = self._check("exports", lambda: describe_exports(self._storage, Clock().now()), self.live_s)
        letters, orphans, exports = await asyncio.gather(
            self.recent_dead_letters(), if_ready(last_weeks_orphans), current_exports
        )

        manifests = catalog.manifests
        return PipelineOverview(
            as_of=to_datetime(Clock().now()),
            health=self.health(),
            records=None if manifests is None else count_records(manifests),
            checkpoints={manifest.partition: to_datetime(manifest.committed_at) for manifest in manifests or ()},
            dead_letters=letters,
            orphans=orphans,
            exports=exports,
        )

    async def newer_flag_file(self, flag_key: str) -> str | None:
        """Return the name of the flag's file on this machine, if it is newer than the version in the lake."""
        compare = partial(local_flag_file, self.settings.flags, self.settings.lake, flag_key)
        local = await self._check(("flag file", flag_key), compare, _RETRY_S)
        return local.newer.file if local and local.newer else None

    async def detail_with_units[T](
        self, key: Hashable, compute: Callable[[], T], fresh_s: float | None = None
    ) -> tuple[T, CachedResult[Any]]:
        """Like `detail`, for a chart that names units. It is computed anew once a deletion has begun or ended."""
        folders = (Folder.FORGOTTEN, Folder.FORGETTING)
        deletions = await self._check("deletions", lambda: [len(self._storage.list(name)) for name in folders], 0)
        return await self.detail((key, *(deletions or ())), compute, fresh_s, thread="charts")

    async def _check[T](self, key: Hashable, read: Callable[[], T], fresh_s: float) -> T | None:
        """Return the result of a quick read; None if there is none yet. Waits up to a second for a newer result."""
        entry: CachedResult[T] = self._details.setdefault(key, CachedResult(read, self._storage))
        if entry.staleness > fresh_s:
            await asyncio.wait([entry.refresh(self._threads["checks"])], timeout=_RETRY_S)
        return entry.value

    async def look_up[T](self, compute: Callable[[], T]) -> T:
        """Compute a page's content without caching it.

        A unit's page needs this, since `evidence forget` may erase the unit at any time.
        """
        if self._lookups.locked():
            raise StorageUnavailable("too many units are being looked up; try again in a moment")
        async with self._lookups:
            return await asyncio.get_running_loop().run_in_executor(self._threads["lookups"], compute)

    async def _refresh_health(self) -> None:
        """Keep the health's records fresh in a thread of their own, since a slow catalog would make them look late."""
        loop = asyncio.get_running_loop()
        while True:
            await loop.run_in_executor(self._threads["health"], self._health.refresh, Clock().now())
            await asyncio.sleep(_RETRY_S)

    async def _refresh_catalog(self) -> None:
        """Refresh the catalog periodically, and drop expired pages from the cache."""
        while True:
            await self.catalog.refresh(self._threads["catalog"])
            for key, entry in [*self._details.items()]:
                is_first_attempt = entry.staleness == math.inf
                # Pages expire because they may show a unit that has been forgotten since.
                if entry.staleness > _DETAIL_TTL_S and not is_first_attempt:
                    del self._details[key]
            await asyncio.sleep(self.live_s)


async def if_ready[T](detail: Awaitable[tuple[T, object]]) -> T | None:
    """Return the content of a `SiteContent.detail`; None if it has failed, or takes more than three seconds."""
    try:
        content, _ = await asyncio.wait_for(detail, _COUNT_S)
    except TimeoutError, EvidenceError:
        return None
    return content
