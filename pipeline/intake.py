"""The reading loop: passes each fetch to its partition, part by part, and waits while partitions hold too much.

For `--stop-at-end` it also knows the end of the input: the end offsets found at the start, and the copies made since.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Final

from contracts.times import record_time
from pipeline.owned_partitions import OwnedPartition, OwnedPartitions
from pipeline.runtime.clock import Clock
from pipeline.runtime.kafka.fetch import Fetch
from pipeline.telemetry.metrics import Metrics
from pipeline.triggers import BufferLimits

WAIT_S: Final = 0.2
"""Between looks at whether checkpoints have freed memory."""


@dataclass(slots=True)
class Intake:
    """Reads fetches into the partitions that this worker owns."""

    partitions: OwnedPartitions
    limits: BufferLimits
    cpu_lock: asyncio.Lock
    """Held while a backlog is decoded; see `pipeline.worker`. Live records may be urgent, so they never wait."""
    metrics: Metrics
    clock: Clock
    read_at: int = 0
    """Monotonic µs at which something was read last."""
    stopped: bool = False
    """Ignore all further fetches."""
    _copied: dict[tuple[str, int], int] = field(default_factory=dict)

    async def take(self, topic: str, number: int, fetch: Fetch) -> None:
        """Read a fetch of a topic's partition. Raises OffsetsLost if the topic no longer has the next offset."""
        owned = self.partitions.owned.get(number)
        if owned is None:
            return
        if fetch.lost:
            await self.partitions.check_offset(owned, topic, fetch.start)
            return
        partition, known = owned.partition, owned.fetches[topic]
        if known.first_end is None:
            known.first_end = fetch.end
        is_behind = fetch.next_offset < fetch.end
        for part in fetch.parts():
            await self._wait_for_memory()
            async with self.cpu_lock if is_behind else nullcontext():
                if self.stopped or self.partitions.owned.get(number) is not owned:
                    return
                self.read_at = known.fetched_at = self.clock.mono()
                known.end = max(known.end, part.end)
                if part.records:
                    known.record_time = record_time(part.records[-1].timestamp)
                before = partition.next_offsets[topic]
                continues = partition.accept(topic, part, self.clock.now(), self.read_at)
            if not continues:
                await self.partitions.rewind(owned, topic)
                return
            if partition.next_offsets[topic] > before:  # else it was fetched before a seek
                self.metrics.count("evidence_records_total", topic, by=len(part.records))
            del part  # frees its memory before the next one is unpacked

    async def _wait_for_memory(self) -> None:
        """Let the event loop do other work, and wait for checkpoints while the partitions hold as much as they may."""
        await asyncio.sleep(0)
        while self.limits.reached(self.partitions.owned.values()) and not self.stopped:
            for owned in self.partitions.owned.values():
                owned.partition.unsaved.is_urgent = True
            await asyncio.sleep(WAIT_S)

    def decode_oldest(self) -> None:
        """Decode the records of the partition that has waited longest, unless a checkpoint is running.

        Called at a fixed rate, this bounds the fixed cost of decoding for any number of partitions.
        """
        partitions = (owned.partition for owned in self.partitions.owned.values())
        waiting = {partition.undecoded_since: partition for partition in partitions}
        oldest = min((since for since in waiting if since is not None), default=None)
        if oldest is not None and not self.cpu_lock.locked():
            waiting[oldest].decode()

    def include_copy(self, topic: str, partition: int, offset: int) -> None:
        """Move the end of the input behind a rerouted copy, which a broker has put at this offset."""
        self._copied[topic, partition] = max(self._copied.get((topic, partition), 0), offset + 1)

    async def is_at_end(self, flush: Callable[[], None], progress: Callable[[int, int], None]) -> bool:
        """Return whether everything is read, copies included; then the topics count as at their end.

        `flush` waits for the copies. `progress` is called with the number of offsets that are read, and of all.
        """
        partitions = self.partitions.owned.values()
        if not self.partitions.known or any(
            owned.running or any(topic.first_end is None for topic in owned.fetches.values()) for owned in partitions
        ):
            return False
        if self._unread(progress):
            return False
        await asyncio.to_thread(flush)
        if self._unread(progress):  # copies
            return False
        self._end()
        return True

    def _end(self) -> None:
        """Note the end of the input. A quiet partition is then as complete as the one with the newest event."""
        partitions = self.partitions.owned.values()
        mono = self.clock.mono()
        for owned in partitions:
            owned.partition.end(self._ends(owned), mono)

        watermarks = (owned.partition.advance(mono) for owned in partitions)
        latest = max((time for time in watermarks if time is not None), default=None)
        if latest is not None:
            for owned in partitions:
                owned.partition.catch_up(latest)

    def _unread(self, progress: Callable[[int, int], None]) -> int:
        done = total = 0
        for owned in self.partitions.owned.values():
            for topic, end in self._ends(owned).items():
                total += end
                done += min(owned.partition.next_offsets[topic], end)
        progress(done, total)
        return total - done

    def _ends(self, owned: OwnedPartition) -> dict[str, int]:
        number = owned.partition.number
        return {
            topic: max(known.first_end or 0, self._copied.get((topic, number), 0))
            for topic, known in owned.fetches.items()
        }
