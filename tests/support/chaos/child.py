"""Runs the `evidence` command with faults from environment variables: `python -m tests.support.chaos.child worker …`.

- `CHAOS_POINT`, `CHAOS_NTH`, `CHAOS_SIGNAL`: die or hang at a point (see `points`)
- `CHAOS_FULL=0.1`: the disk is full at this share of writes
- `CHAOS_FULL_WHILE=path`: the disk is full while this file exists
- `CHAOS_FILE_SIZE=4096`: no file may become larger (RLIMIT_FSIZE)
- `CHAOS_CLOCK=5`: the wall clock jumps by up to two days, back and forth; 5 is the seed
- `CHAOS_RULES=path`: the threads of the rollback rules have the fault that this file names, while it exists
- `CHAOS_HURRY=1`: failed storage and brokers are retried soon; topics are checked every second
- `CHAOS_LARGE_ROWS=10`: a flag with this many rows gets files of its own

Without these variables, the worker runs unchanged.
"""

import errno
import os
import random
import resource
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pipeline.guard.rule_scheduler
import pipeline.schedule.scheduler
import pipeline.schedule.upkeep
import pipeline.worker
import pipeline.write.checkpoint
import runtime.kafka.producer
import sinks.formats.flag_groups
import sinks.storage.local
from cli.main import command
from contracts.errors import KafkaUnavailable, StorageUnavailable
from pipeline.partitions.reader import PartitionReader
from pipeline.read.consumer import WholeFetchConsumer
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.clock import Clock
from runtime.settings import load
from signals.evaluation.windows import WindowEvaluator
from sinks.committing.manifest import Manifest
from sinks.maintenance.compaction import TableCompactor
from sinks.storage import open_storage
from tests.support.chaos.points import Plan, Points, WatchedStorage

if TYPE_CHECKING:
    from io import FileIO

DAYS: Final = 86_400_000_000  # µs
RETRY_S: Final = 0.3


def _watch(plan: Plan) -> None:
    """Report the worker's steps and storage calls to `Points`."""
    points = Points(plan)
    storage = WatchedStorage(open_storage(load().lake), points)
    checkpoint, freeze, report = (
        pipeline.write.checkpoint.CheckpointWriter.checkpoint,
        PartitionReader.freeze,
        WholeFetchConsumer.commit_for_tools,
    )

    def watched_checkpoint(*arguments: Any, **options: Any) -> Manifest:  # passed on as they are
        done = False
        try:
            manifest = checkpoint(*arguments, **options)
            done = True
            return manifest
        finally:
            points.end(done=done)

    compact = TableCompactor.compact

    def watched_compact(*arguments: Any) -> Manifest | None:
        done = False
        try:
            manifest = compact(*arguments)
            done = True
            return manifest
        finally:
            points.end(done=done)

    def watched_freeze(partition: PartitionReader, mono: int) -> PartitionBuffer:
        points.reach("before freeze")
        unsaved = freeze(partition, mono)
        points.reach("after freeze")
        return unsaved

    async def watched_report(*arguments: Any) -> None:
        points.reach("before report")
        await report(*arguments)
        points.reach("after report")

    _replace(pipeline.write.checkpoint.CheckpointWriter, "checkpoint", watched_checkpoint)
    _replace(TableCompactor, "compact", watched_compact)
    _replace(PartitionReader, "freeze", watched_freeze)
    _replace(WholeFetchConsumer, "commit_for_tools", watched_report)
    _replace(pipeline.worker, "Worker", partial(pipeline.worker.Worker, storage=storage, on_step=points.begin))


def _fill(is_full: Callable[[], bool]) -> None:
    """Make writes fail as on a full disk while `is_full()`; half of the data is still written."""
    put = sinks.storage.local._write_all  # noqa: SLF001  # below it there is only the kernel

    def put_what_fits(file: FileIO, path: Path, piece: memoryview) -> None:
        if not is_full():
            put(file, path, piece)
            return
        put(file, path, piece[: len(piece) // 2])
        with sinks.storage.local._translate_errors("write", path):  # noqa: SLF001
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    _replace(sinks.storage.local, "_write_all", put_what_fits)


def _jump(seed: int) -> None:
    """Make the wall clock jump every second."""

    def now(_: Clock) -> int:
        second = time.monotonic_ns() // 1_000_000_000
        jump = random.Random(f"{seed} {second}").uniform(-2, 2) * DAYS  # noqa: S311
        return time.time_ns() // 1_000 + round(jump)

    _replace(Clock, "now", now)


def _break_rules(fault_file: Path) -> None:
    """Make each look at the lake by the rollback rules die, hang, or fail to reach Kafka or the lake."""
    errors = {
        "killed": SystemExit(),
        "without Kafka": KafkaUnavailable("no Kafka broker answers; check the network"),
        "without the lake": StorageUnavailable("cannot list manifests: AccessDenied; check the permissions"),
    }
    record_offsets = WindowEvaluator.record_offsets

    def record_unless_broken(evaluator: WindowEvaluator) -> None:
        with suppress(FileNotFoundError):
            while (fault := fault_file.read_text()) not in errors:
                time.sleep(0.5)
            raise errors[fault]
        record_offsets(evaluator)

    _replace(WindowEvaluator, "record_offsets", record_unless_broken)


def _replace(place: object, name: str, by: Callable[..., object]) -> None:
    setattr(place, name, by)


def _inject_faults() -> None:
    variables = os.environ
    plan = Plan.from_environment()
    if plan is not None:
        _watch(plan)
    if "CHAOS_FULL" in variables:
        share, rng = float(variables["CHAOS_FULL"]), random.Random(os.getpid())  # noqa: S311
        _fill(lambda: rng.random() < share)
    if "CHAOS_FULL_WHILE" in variables:
        _fill(Path(variables["CHAOS_FULL_WHILE"]).exists)
    if "CHAOS_FILE_SIZE" in variables:
        sys.dont_write_bytecode = True  # or later processes read what was cut off
        resource.setrlimit(resource.RLIMIT_FSIZE, (int(variables["CHAOS_FILE_SIZE"]),) * 2)
    if "CHAOS_CLOCK" in variables:
        _jump(int(variables["CHAOS_CLOCK"]))
    if "CHAOS_RULES" in variables:
        _break_rules(Path(variables["CHAOS_RULES"]))
    if "CHAOS_LARGE_ROWS" in variables:
        for name in ("LARGE_IN_SEGMENTS", "LARGE_IN_TABLES"):
            setattr(sinks.formats.flag_groups, name, int(variables["CHAOS_LARGE_ROWS"]))
    if "CHAOS_HURRY" in variables:
        setattr(pipeline.schedule.scheduler, "RETRY_S", RETRY_S)  # noqa: B010  # it is Final
        setattr(runtime.kafka.producer, "RETRY_S", RETRY_S)  # noqa: B010
        setattr(pipeline.schedule.upkeep, "RECHECK_S", 1.0)  # noqa: B010
        setattr(pipeline.schedule.upkeep, "RELOAD_S", 1.0)  # noqa: B010


if __name__ == "__main__":
    _inject_faults()
    command()
