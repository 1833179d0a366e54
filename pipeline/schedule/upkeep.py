"""Keeps a worker up to date with what changes around it: flag files, forgotten IDs, relays and the topics' settings.

Each source has its own loop, so that a lake that hangs does not delay the requests to Kafka, or the reverse.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from contracts.durations import MINUTE
from contracts.errors import EvidenceError, StorageUnavailable
from contracts.flags import ContractBook
from pipeline.checks.retention_watch import RetentionWatch
from pipeline.checks.topic_watch import TopicSettingsWatch
from pipeline.flag_files.in_use import FlagsInUse
from pipeline.guard.type_watch import TypeWatch
from pipeline.partitions.owned import OwnedPartitions
from pipeline.telemetry.relay_recorder import RelayRecorder
from runtime.clock import Clock
from runtime.kafka.relay_progress import RelayWatch
from runtime.settings import Settings
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.lineage import newest_manifests
from sinks.storage import Storage

RELOAD_S: Final = 5.0
"""How often the flag files are reloaded, unless checkpoints are even more frequent."""

RECHECK_S: Final = 60.0
"""How often topic IDs, partition counts and settings are checked."""


@dataclass(kw_only=True)
class Upkeep:
    """The loops that run beside a worker's reading and writing."""

    settings: Settings
    storage: Storage
    clock: Clock
    partitions: OwnedPartitions
    flags: FlagsInUse
    on_contracts: Callable[[ContractBook], None]
    """Called with the flag files in use, whenever they change."""
    relays: RelayWatch
    retention: RetentionWatch
    types: TypeWatch

    def __post_init__(self) -> None:
        """Create the parts that only these loops use."""
        self.topic_settings = TopicSettingsWatch(self.settings)
        self._relay_recorder = RelayRecorder(self.settings, self.storage)

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        """Return the loops, which run until they are cancelled."""
        return [self._watch_lake(), self._watch_topics(), self._watch_relays(), self._watch_relay_losses()]

    async def count_relay_losses(self, *, is_last: bool = False) -> None:
        if (self.relays.progress or self.relays.has_letter_topic) and self.partitions.is_leader:
            await asyncio.to_thread(self._relay_recorder.update, is_last=is_last)

    async def _watch_lake(self) -> None:
        dropped_at = self.clock.mono()
        interval_s = min(RELOAD_S, max(self.settings.checkpoint_interval / 1_000_000, 1))
        while True:
            await asyncio.sleep(interval_s)
            await self._reload_flags()
            with suppress(StorageUnavailable):  # checkpoints report outages
                await self.partitions.refresh_tombstones()
            await self.types.report(self.clock.now())
            if self.clock.mono() - dropped_at >= MINUTE:
                dropped_at = self.clock.mono()
                await self._drop_unlisted()

    async def _watch_topics(self) -> None:
        while True:
            await asyncio.to_thread(self.topic_settings.refresh, self.partitions.decoder.book)
            await asyncio.sleep(RECHECK_S)
            await self.partitions.check_topics()

    async def _watch_relays(self) -> None:
        while True:
            await asyncio.sleep(RELOAD_S)
            self.partitions.set_relay_progress(await asyncio.to_thread(self.relays.refresh))

    async def _watch_relay_losses(self) -> None:
        while True:
            await asyncio.sleep(max(self.settings.checkpoint_interval / 1_000_000, RELOAD_S))
            await self.count_relay_losses()

    async def _reload_flags(self) -> None:
        book = await asyncio.to_thread(self.flags.reload)
        if book is not None:
            self.on_contracts(book)
            await asyncio.to_thread(self.retention.check)

    async def _drop_unlisted(self) -> None:
        """Evict the cached files that this worker no longer needs.

        It needs the files of its own partitions. If it evaluates rollback rules, it needs the files of all partitions.
        """
        manifests = [owned.base for owned in self.partitions.owned.values()]
        with suppress(EvidenceError, FileNotFoundError):  # checkpoints report what is wrong with the lake
            if self.partitions.is_leader and not self.partitions.owns_all:
                manifests = await asyncio.to_thread(newest_manifests, self.storage)
            await asyncio.to_thread(drop_unlisted, self.settings.lake, manifests)
