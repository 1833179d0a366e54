"""The reading loop: passes each fetch to its partition in parts, and waits while the buffers are full.

For `--stop-at-end` it also knows the end of the input: the end offsets found at the start, and the copies made since.
If an open transaction holds a part of that input back, the worker stops before it, and closes no window that needs it.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Final

from contracts.durations import Instant
from contracts.text.formatting import count_of
from contracts.times import record_time
from pipeline.partitions.owned import OwnedPartition, OwnedPartitions
from pipeline.schedule.triggers import BufferLimits
from pipeline.telemetry.metrics import WorkerMetrics
from runtime.clock import Clock
from runtime.kafka.fetch import PartitionFetch
from sinks.maintenance.future_times import is_future

WAIT_S: Final = 0.2
"""How often to check whether checkpoints have freed memory."""


DECODE_WAIT: Final = 2_000_000
"""How long a partition's records may wait to be decoded, however few they are, so that their dead letters are sent.

Rollback rules do not wait for this: checkpoints and the outage watch decode all pending records themselves.
"""


@dataclass(slots=True)
class FetchIntake:
    """Reads fetches into the partitions that this worker owns."""

    partitions: OwnedPartitions
    limits: BufferLimits
    cpu_lock: asyncio.Lock
    """Held while a backlog is decoded; see `pipeline.worker`. Live records may be urgent, so they never wait."""
    metrics: WorkerMetrics
    clock: Clock
    is_outbox_full: Callable[[], bool] = lambda: False
    """Returns whether too many dead letters and copies wait for the brokers."""
    read_at: Instant = 0
    """The time of the last read, by the monotonic clock."""
    stopped: bool = False
    """Ignore all further fetches."""
    _copy_ends: dict[tuple[str, int], int] = field(default_factory=dict)

    async def read_fetch(self, topic: str, number: int, fetch: PartitionFetch) -> None:
        """Read a fetch of a topic's partition. Raises OffsetsLost if the topic no longer has the next offset."""
        owned = self.partitions.owned.get(number)
        if owned is None:
            return
        if fetch.lost:
            await self.partitions.check_offset(owned, topic, fetch.start)
            return
        await self.partitions.check_new_leader(owned, topic, fetch.leader_epoch)
        partition = owned.partition
        fetch_state = owned.fetches[topic]
        is_behind = fetch.next_offset < fetch.end
        for part in fetch.parts():
            await self._wait_for_memory()
            async with self.cpu_lock if is_behind else nullcontext():
                if self.stopped or self.partitions.owned.get(number) is not owned:
                    return
                self.read_at = fetch_state.fetched_at = self.clock.mono()
                fetch_state.end = max(fetch_state.end, part.end)
                if part.records:
                    fetch_state.record_time = record_time(part.records[-1].timestamp)
                previous_offset = partition.next_offsets[topic]
                is_contiguous = partition.accept(topic, part, self.clock.now(), self.read_at)
            if not is_contiguous:
                await self.partitions.rewind(owned, topic)
                return
            if partition.next_offsets[topic] > previous_offset:  # otherwise the part was stale, from before a seek
                self.metrics.count("evidence_records_total", topic, by=len(part.records))
            del part  # frees its memory before the next one is unpacked
        fetch_state.note(fetch, self.clock.mono())

    async def _wait_for_memory(self) -> None:
        """Yield to the event loop, then wait as long as the outbox or the buffers are at their limit."""
        await asyncio.sleep(0)
        while self.is_outbox_full() and not self.stopped:  # noqa: ASYNC110 - other threads empty it
            await asyncio.sleep(WAIT_S)
        while self.limits.are_reached(self.partitions.owned.values()) and not self.stopped:
            for owned in self.partitions.owned.values():
                owned.partition.unsaved.is_urgent = True
            await asyncio.sleep(WAIT_S)

    def decode_due(self) -> None:
        """Decode all records once the oldest has waited `DECODE_WAIT` per partition with records.

        This bounds the fixed cost of decoding for any number of partitions. It does not run beside a checkpoint.
        """
        partitions = [owned.partition for owned in self.partitions.owned.values()]
        since = [partition.undecoded_since for partition in partitions if partition.undecoded_since is not None]
        if since and self.clock.mono() - min(since) >= DECODE_WAIT * len(since) and not self.cpu_lock.locked():
            for partition in partitions:
                partition.decode()

    def include_copy(self, topic: str, partition: int, offset: int) -> None:
        """Make `--stop-at-end` also wait for the copy of a misplaced record, which Kafka has stored at this offset."""
        self._copy_ends[topic, partition] = max(self._copy_ends.get((topic, partition), 0), offset + 1)

    async def is_at_end(self, flush: Callable[[], None], progress: Callable[[int, int], None]) -> bool:
        """Return whether all input is read, including rerouted copies. If so, mark the topics as at their end.

        `flush` waits for the copies. `progress` is called with the number of offsets read, and their total.
        """
        partitions = self.partitions.owned.values()
        if not self.partitions.has_assignment or any(owned.running or not owned.is_fetched for owned in partitions):
            return False
        if self._count_unread(progress):
            return False
        await asyncio.to_thread(flush)
        if self._count_unread(progress):  # the flush may have added rerouted copies
            return False
        self._mark_end_of_input()
        return True

    def describe_held(self) -> str:
        """Say which records of the input an open transaction holds back; empty if there are none."""
        held = {
            f"{topic} [{number}]": owned.fetches[topic].held
            for number, owned in sorted(self.partitions.owned.items())
            for topic in self._held_topics(owned)
        }
        if not held:
            return ""
        return f"an open transaction holds back {count_of(sum(held.values()), 'record')} of {', '.join(held)}"

    def _mark_end_of_input(self) -> None:
        """Mark all topics as fully read, and advance the partitions' watermarks to the latest of all watermarks.

        A watermark that a wrong clock has put in the future is left out, or it would undo another partition's rewind.
        """
        partitions = self.partitions.owned.values()
        mono = self.clock.mono()
        for owned in partitions:
            owned.partition.mark_end(self._end_offsets(owned), mono)

        now, lead = self.clock.now(), self.partitions.settings.watermark_lead
        watermarks = (owned.partition.advance(mono) for owned in partitions)
        plausible = [time for time in watermarks if time is not None and not is_future(time, now, lead)]
        latest = max(plausible, default=None)
        if latest is not None:
            for owned in partitions:
                if not self._held_topics(owned):
                    owned.partition.catch_up(latest)

    def _count_unread(self, progress: Callable[[int, int], None]) -> int:
        done = total = 0
        for owned in self.partitions.owned.values():
            for topic, end in self._end_offsets(owned).items():
                total += end
                done += end if owned.fetches[topic].held else min(owned.partition.next_offsets[topic], end)
        progress(done, total)
        return total - done

    def _held_topics(self, owned: OwnedPartition) -> list[str]:
        next_offsets = owned.partition.next_offsets
        ends = self._end_offsets(owned)
        return [topic for topic, end in ends.items() if owned.fetches[topic].held and next_offsets[topic] < end]

    def _end_offsets(self, owned: OwnedPartition) -> dict[str, int]:
        number = owned.partition.number
        return {
            topic: max(fetch_state.first_end or 0, self._copy_ends.get((topic, number), 0))
            for topic, fetch_state in owned.fetches.items()
        }
