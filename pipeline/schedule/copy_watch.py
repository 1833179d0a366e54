"""Shows the progress of all partitions to the `CopyBarrier`, from this worker's memory and from the lake."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from contracts.durations import Instant
from contracts.records import TopicOffsets
from pipeline.join.copy_barrier import ClosePermit, CopyBarrier, ReadProgress
from pipeline.partitions.owned import OwnedPartition, OwnedPartitions
from runtime.clock import Clock
from signals.failures import Failures
from sinks.committing.lineage import newest_manifests
from sinks.storage import Storage

_MAX_POLL_INTERVAL: Final = 5_000_000
_BATCH_POLL_S: Final = 1.0


@dataclass(slots=True)
class CopyWatch:
    """Asks the lake and Kafka only while a close waits for its permit, or a batch run for other workers."""

    barrier: CopyBarrier
    partitions: OwnedPartitions
    storage: Storage
    topic_offsets: Callable[[], Mapping[str, TopicOffsets]]
    clock: Clock
    _poll_at: Instant = 0  # monotonic
    _failures: Failures = field(default_factory=Failures)

    @property
    def may_poll(self) -> bool:
        return self.clock.mono() >= self._poll_at

    async def poll(self) -> None:
        """Like `refresh`, but log an error instead of raising it."""
        with self._failures.attempt("find out how far the other partitions are read"):
            await self.refresh()
        self._poll_at = self.clock.mono() + min(self.partitions.settings.checkpoint_interval, _MAX_POLL_INTERVAL)

    async def refresh(self) -> None:
        """Update the barrier, and the permits that do not cover their partition's next close.

        A sufficient permit stays, since a partition that lags would never reach end offsets that keep moving.
        """
        progress = {number: self._progress(owned) for number, owned in self.partitions.owned.items()}
        if not self.partitions.owns_all:
            manifests = await asyncio.to_thread(newest_manifests, self.storage)
            progress = {manifest.partition: ReadProgress.of(manifest) for manifest in manifests} | progress
        topics = await asyncio.to_thread(self.topic_offsets)
        self.barrier.observe(progress, topics, self.clock.mono())

        for owned in self.partitions.owned.values():
            if owned.close_target is None or owned.awaits_permit:
                owned.permit = self.barrier.permit(owned.base)

    async def permit_last_closes(self) -> None:
        """Give each partition the permit for its last close, at the end of the input."""
        for owned in self.partitions.owned.values():
            owned.close_target = owned.partition.advance(self.clock.mono())
            owned.permit = ClosePermit()
        await self.refresh()

    async def await_other_workers(self, ends: Mapping[str, TopicOffsets]) -> list[int]:
        """Wait until the partitions of other workers are read up to `ends`, or are stuck. Return the stuck ones."""
        while not self.partitions.owns_all:
            for owned in self.partitions.owned.values():  # the other workers wait for this worker in the same way
                owned.partition.unsaved.is_urgent |= owned.partition.unsaved.since is not None
            await self.refresh()
            unfinished = [number for number in self.barrier.unfinished(ends) if number not in self.partitions.owned]
            if all(map(self.barrier.is_stuck, unfinished)):
                return unfinished
            await asyncio.sleep(_BATCH_POLL_S)
        return []

    def _progress(self, owned: OwnedPartition) -> ReadProgress:
        """Return how far a partition is read. Copies count only once a checkpoint has them."""
        reader = owned.partition
        reader.decode()
        if owned.has_unsaved_copies:
            return ReadProgress.of(owned.base)
        return ReadProgress(dict(reader.next_offsets), reader.advance(self.clock.mono()) or 0, owned.base)
