"""Starts checkpoints, closes and compactions when they are due, and decides what happens when one fails.

- The lake cannot be written: the same checkpoint is tried again until it can. Its events stay in memory.
- Another worker has committed to the partition: the partition starts again from that manifest, and what was read since
  is dropped.
- A merge, an archive, retention or a compaction fails: see `pipeline.schedule.maintenance`.
- Anything else ends the worker.

Whatever decides a close is in the manifest, so that a restart changes nothing: the watermark, the time of the last
close, and since when the topics are idle. A live worker closes one partition at a time, in steps of `CLOSE_STEP_ROWS`
events. Rules read only checkpoints, so a close delays them by one step at most.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from contracts.durations import HOUR, Duration, Instant
from contracts.errors import Fenced, StorageUnavailable
from contracts.text.formatting import count_of
from contracts.times import MAX_TIME, format_time
from pipeline.join.copy_barrier import ClosePermit
from pipeline.partitions.owned import OwnedPartition, OwnedPartitions
from pipeline.schedule.copy_watch import CopyWatch
from pipeline.schedule.maintenance import tolerate_failure
from pipeline.schedule.triggers import BufferLimits, close_interval, close_is_due, close_step
from pipeline.telemetry.metrics import WorkerMetrics
from pipeline.write.checkpoint import CheckpointWriter, CloseMode
from pipeline.write.partition_buffer import PartitionBuffer
from pipeline.write.staging import ClosePostponed, MaintenanceStep
from runtime.clock import Clock
from runtime.end_marks import has_reached
from runtime.settings import Settings
from sinks.committing.manifest import Manifest
from sinks.confirmed_time import MAX_CLOCK_ERROR
from sinks.maintenance.future_times import needs_rewind
from sinks.maintenance.rewinding import rewind
from sinks.maintenance.rewriting import PartitionRewriter
from sinks.storage import is_bucket

log = logging.getLogger(__name__)

RETRY_S: Final = 5.0
"""The pause before retrying a failed write to the lake."""

PARALLEL_CHECKPOINTS: Final = 8
"""How many checkpoints run at a time if the lake is in a bucket."""

_MAX_CLOSE_CHECK_INTERVAL: Final = 3_000_000  # in every tick, the estimates took a tenth of a large worker's CPU time

_CHORE_INTERVAL: Final = HOUR  # between retention runs, if compaction is off
_CHORE_PAUSE_FACTOR: Final = 10  # the pause after retention or compaction, as a multiple of its duration

Chore = Callable[[Manifest], Manifest | None]
"""Retention or compaction: takes a partition's newest manifest, and returns the next one if it changed anything."""


@dataclass(slots=True)
class CheckpointScheduler:
    """Runs the checkpoints and compactions of this worker: one at a time for each partition, and all in one thread.

    A close is a checkpoint too. Once it is due, it waits for its permit from the `CopyBarrier`, and then runs in steps.
    Only one step is queued at a time, so other checkpoints wait for one step at most. While an outage is suspected,
    they wait for none: the step is abandoned, and repeated later.

    If the lake is in a bucket, checkpoints that close no windows run in parallel with each other and with reading: they
    take little CPU time there, and mostly wait for requests.
    """

    settings: Settings
    checkpointer: CheckpointWriter
    expire: Chore
    """Deletes rows that are too old."""
    compact: Chore | None
    """Merges small files."""
    copies: CopyWatch
    partitions: OwnedPartitions
    limits: BufferLimits
    cpu_lock: asyncio.Lock
    """Held during a checkpoint; see `pipeline.worker`."""
    metrics: WorkerMetrics
    clock: Clock
    is_batch: bool = False
    """Whether the worker stops at the end of its input, and closes windows then."""
    _cpu_thread: ThreadPoolExecutor = field(default_factory=partial(ThreadPoolExecutor, 1, "checkpoint"))
    _io_threads: ThreadPoolExecutor = field(
        default_factory=partial(ThreadPoolExecutor, PARALLEL_CHECKPOINTS, "checkpoint")
    )
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _stopping: bool = False
    _polling: asyncio.Task[None] | None = None
    _busy_with_close: bool = False
    _busy_with_chores: bool = False
    _chores_at: Instant = 0  # the earliest time for the next chore of any partition, by the monotonic clock

    def start_due(self) -> None:
        """Start each checkpoint and compaction that is due; call it a few times a second.

        Raises the error of any task that has failed since the last call.
        """
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            task.result()

        partitions = sorted(self.partitions.owned.values(), key=lambda owned: owned.closed_at)
        for owned in partitions:
            work = self._next_work(owned)
            if work is not None:
                owned.running = asyncio.ensure_future(self._run(owned, work))
                self._tasks.add(owned.running)

        is_polling = self._polling is not None and not self._polling.done()
        if not is_polling and self.copies.may_poll and any(owned.awaits_permit for owned in partitions):
            self._polling = asyncio.ensure_future(self.copies.poll())

    async def finish(self, closes: CloseMode) -> None:
        """Wait for running work, then make a last checkpoint of each partition that needs one.

        A worker that closes windows now has reached the end of its input. It also applies retention, since it may be a
        nightly job that never runs long enough for a chore. If the storage fails now, running work is not tried
        again, and a last checkpoint gets a second attempt.
        """
        self._stopping = True
        await asyncio.gather(*self._tasks)

        if closes != "nothing":
            copying = [owned for owned in self.partitions.owned.values() if owned.has_unsaved_copies]
            await self._run_all(copying, partial(self._checkpoint, closes="nothing"))
            await self.copies.permit_last_closes()
        await self._run_all(self.partitions.owned.values(), partial(self._finish_partition, closes=closes))

    async def abandon(self) -> None:
        """Wait for running work, ignore its errors, and start nothing more."""
        self._stopping = True
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._cpu_thread.shutdown()
        self._io_threads.shutdown()

    def _next_work(self, owned: OwnedPartition) -> Coroutine[Any, Any, None] | None:
        """Return the most important work that is due for a partition."""
        mono = self.clock.mono()
        owned.resume_close_interval(mono)
        watermark = owned.partition.advance(mono)
        if owned.running is not None:
            return None

        self._update_close_target(owned, watermark, mono)
        if not self._busy_with_close and _may_close(owned) and not self.checkpointer.must_postpone_close():
            self._busy_with_close = True
            return self._close(owned)
        if self._is_checkpoint_due(owned, mono):
            return self._checkpoint(owned, "nothing")
        if not self._busy_with_chores and mono >= max(owned.chores_at, self._chores_at):
            self._busy_with_chores = True
            return self._do_chores(owned)
        return None

    def _update_close_target(self, owned: OwnedPartition, watermark: Instant | None, mono: Instant) -> None:
        if owned.close_target is not None:
            owned.close_target = min(owned.close_target, watermark or 0)  # a relay may lower the watermark
        elif mono >= owned.close_check_at:
            owned.close_check_at = mono + min(self.settings.close_interval // 10, _MAX_CLOSE_CHECK_INTERVAL)
            owned.close_target = watermark if self._is_close_due(owned, watermark, mono) else None

    def _is_close_due(self, owned: OwnedPartition, watermark: Instant | None, mono: Instant) -> bool:
        if self.is_batch and owned.has_read_backlog:  # its last close is about to come
            return False
        return close_is_due(
            owned.base,
            watermark,
            buffered=owned.partition.unsaved.rows,
            waited=mono - owned.closed_at,
            interval=close_interval(self.settings, owned.base),
            due_rows=self.settings.close_rows,
            lateness=self.settings.allowed_lateness,
        )

    def _is_checkpoint_due(self, owned: OwnedPartition, mono: Instant) -> bool:
        is_old = owned.partition.age(mono) >= self.settings.checkpoint_interval
        return self._is_buffer_full(owned) or is_old or owned.partition.unsaved.is_urgent

    def _is_buffer_full(self, owned: OwnedPartition) -> bool:
        unsaved = owned.partition.unsaved
        return self.limits.buffer_is_full(unsaved.rows, unsaved.size, len(self.partitions.owned))

    async def _run_all(
        self, partitions: Iterable[OwnedPartition], work: Callable[[OwnedPartition], Coroutine[Any, Any, None]]
    ) -> None:
        """Do some work for each partition, and raise the first error once all have ended."""
        runs = [self._run(owned, work(owned)) for owned in partitions]
        for error in await asyncio.gather(*runs, return_exceptions=True):
            if error is not None:
                raise error

    async def _run(self, owned: OwnedPartition, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except Fenced as fenced:
            log.warning("%s", fenced)
            self.metrics.count("evidence_fenced_total")
            if not self._stopping:
                await self.partitions.restart(owned)
        finally:
            owned.running = None
            owned.unsaved = None

    async def _finish_partition(self, owned: OwnedPartition, closes: CloseMode) -> None:
        if closes == "nothing":
            if owned.partition.age(self.clock.mono()):
                await self._checkpoint(owned, closes)
            return

        if closes == "due" and owned.waits_for is not None:
            message = "partition %d: later windows stay open until partition %d is read, which may have their records"
            log.warning(message, owned.base.partition, owned.waits_for)
        await self._checkpoint(owned, closes, owned.permit.through)

        while await self._do_chore(owned, self._expire):
            pass

    async def _close(self, owned: OwnedPartition) -> None:
        """Make one step of a close. A full buffer is checkpointed first, to free its memory before the close."""
        try:
            if self._is_buffer_full(owned):
                await self._checkpoint(owned, "nothing")
            through = min(owned.permit.through, owned.partition.advance(self.clock.mono()) or 0)
            step = through  # a batch run guards no flag, so its checkpoints may wait
            if not self.is_batch:
                step = close_step(owned.base, through, self.settings.allowed_lateness)
            await self._checkpoint(owned, "due", step)
        except ClosePostponed:
            return
        finally:
            self._busy_with_close = False

        if step == through:
            owned.close_target = None
            owned.closed_at = self.clock.mono()

    async def _checkpoint(self, owned: OwnedPartition, closes: CloseMode, close_limit: Instant = MAX_TIME) -> None:
        """Write a partition's buffer to the lake as a checkpoint. That is done even if its close is postponed."""
        await self._check_clock(owned)
        unsaved = owned.partition.freeze(self.clock.mono())
        unsaved.close_limit = close_limit
        owned.unsaved = unsaved
        try:
            await self._commit(owned, unsaved, closes)
        except ClosePostponed:
            log.info("partition %d: the close is postponed, because an outage is suspected", owned.base.partition)
            await self._commit(owned, unsaved, "nothing")
            raise

    async def _check_clock(self, owned: OwnedPartition) -> None:
        """Let the new events confirm the clock. If they do, take back the partition's times that are in the future."""
        owned.partition.decode()
        newest = owned.partition.newest_time
        self.partitions.confirmed_clock.observe(newest)

        now = self.clock.now()
        if abs(now - newest) > MAX_CLOCK_ERROR or not needs_rewind(owned.base, now, self.settings.watermark_lead):
            return
        storage = self.partitions.storage
        rewriter = PartitionRewriter(storage, "rewind", self.clock.now, self.partitions.new_id, lambda _: None)
        work = partial(rewind, storage, rewriter, owned.base, now, self.settings.allowed_lateness)
        with tolerate_failure(self.metrics, "retention", owned.base.partition):
            rewound = await asyncio.get_running_loop().run_in_executor(self._cpu_thread, work)
            owned.base = rewound or owned.base
            owned.partition.follow_rewind(owned.base)
            owned.permit = ClosePermit()
            log.warning("partition %d: took back times that a wrong clock had put in the future", owned.base.partition)

    async def _commit(self, owned: OwnedPartition, unsaved: PartitionBuffer, closes: CloseMode) -> None:
        """Commit a frozen buffer to the lake, and then its offsets to Kafka."""
        started_at = self.clock.mono()
        previous = owned.base
        owned.base = await self._write_checkpoint(owned, unsaved, closes)
        duration = self.clock.mono() - started_at

        self.metrics.record_checkpoint(previous, owned.base, unsaved, duration / 1_000_000)
        _log_commit(owned.base, _describe_checkpoint(owned.base, unsaved, closes), duration)
        await self.partitions.report_offsets(owned, unsaved.next_offsets)

    async def _write_checkpoint(self, owned: OwnedPartition, unsaved: PartitionBuffer, closes: CloseMode) -> Manifest:
        """Write the checkpoint, and retry while the storage is unavailable."""
        has_spare_attempt = self._stopping  # running work gets none, since its attempts in an outage would delay a stop
        while True:
            try:
                manifest = await self._attempt_checkpoint(owned.base, unsaved, closes)
            except StorageUnavailable as error:
                if self._stopping and not has_spare_attempt:
                    raise
                has_spare_attempt = False
                owned.checkpoint_error = str(error)
                self.metrics.count("evidence_storage_failures_total")
                number = owned.partition.number
                log.error("partition %d: %s; trying again in %g s", number, error, RETRY_S)  # noqa: TRY400
                await asyncio.sleep(RETRY_S)
            else:
                owned.checkpoint_error = ""
                return manifest

    async def _attempt_checkpoint(self, base: Manifest, unsaved: PartitionBuffer, closes: CloseMode) -> Manifest:
        checkpoint = partial(self.checkpointer.checkpoint, base, unsaved, closes)
        loop = asyncio.get_running_loop()
        if closes == "nothing" and is_bucket(self.settings.lake):
            return await loop.run_in_executor(self._io_threads, checkpoint)
        async with self.cpu_lock:
            return await loop.run_in_executor(self._cpu_thread, checkpoint)

    async def _do_chores(self, owned: OwnedPartition) -> None:
        """Run retention or compaction for one partition. Pauses limit this work to a tenth of the worker's time."""
        started_at = self.clock.mono()
        owned.chores_at = started_at + (self.settings.compact_interval or _CHORE_INTERVAL)
        try:
            # Retention comes first, because expired files need no compaction.
            has_expired = await self._try_chore(owned, "retention", self._expire)
            if has_expired or await self._try_chore(owned, "compaction", self.compact):
                owned.chores_at = 0  # more work may remain
        finally:
            duration = self.clock.mono() - started_at
            self._busy_with_chores = False
            self._chores_at = started_at + (1 + _CHORE_PAUSE_FACTOR) * duration

    def _expire(self, base: Manifest) -> Manifest | None:
        self.partitions.confirmed_clock.record()  # retention reads it from the lake
        return self.expire(base)

    async def _try_chore(self, owned: OwnedPartition, step: MaintenanceStep, chore: Chore | None) -> bool:
        """Run one round of retention or compaction, tolerating failures. Return whether it committed anything."""
        with tolerate_failure(self.metrics, step, owned.partition.number):
            try:
                return await self._do_chore(owned, chore)
            except StorageUnavailable:  # retry soon, because queries may fail until all files are replaced
                owned.chores_at = self.clock.mono() + round(RETRY_S * 1_000_000)
                raise
        return False

    async def _do_chore(self, owned: OwnedPartition, chore: Chore | None) -> bool:
        """Run one round of retention or compaction. Return whether it committed anything."""
        if chore is None:
            return False
        started_at = self.clock.mono()
        manifest = await asyncio.get_running_loop().run_in_executor(self._cpu_thread, chore, owned.base)
        if manifest is None:
            return False

        owned.base = manifest
        owned.partition.suppression.follow(manifest)
        if new_files := len(manifest.unpublished_files()):
            summary = f"{count_of(len(manifest.replaced), 'file')} became {new_files}"
        else:
            summary = f"deleted expired rows and {count_of(len(manifest.replaced), 'file')}"
        _log_commit(manifest, summary, self.clock.mono() - started_at)
        return True


def _may_close(owned: OwnedPartition) -> bool:
    """Return whether a close is due, the other partitions have passed its watermark, and their copies are read."""
    if owned.close_target is None or owned.awaits_permit:
        return False
    return has_reached(owned.partition.next_offsets, owned.permit.copy_ends)


def _describe_checkpoint(manifest: Manifest, unsaved: PartitionBuffer, closes: CloseMode) -> str:
    read = f"{count_of(unsaved.rows, 'event')} read"
    if closes == "everything":
        return f"{read}, closed all windows"
    if closes == "due" and manifest.closed_through:
        return f"{read}, closed through {format_time(manifest.closed_through)}"
    return read


def _log_commit(manifest: Manifest, summary: str, duration: Duration) -> None:
    log.info("partition %d: checkpoint %d, %s, %.1f s", manifest.partition, manifest.seq, summary, duration / 1_000_000)
