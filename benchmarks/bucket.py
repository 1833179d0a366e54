"""Measures a worker whose lake is in a bucket where each request takes 20 ms.

- `python -m benchmarks.bucket partitions`: a worker takes over 100 partitions, makes a checkpoint of each, closes one.
- `python -m benchmarks.bucket backlog`: a worker catches up, with its lake in a directory and in a bucket, in turns.

The bucket is a directory behind the same client, with a delay before each request. So the figures do not depend on the
CPU time of a server on this machine.
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeVar

import numpy as np
from obstore.store import LocalStore

from benchmarks import watched
from benchmarks.open_events import START, TOPICS, open_events
from benchmarks.open_units import OPEN_FOR, SPREAD, freeze, open_writer
from benchmarks.stream import EXAMPLE, SHAPES, Stream
from benchmarks.testbed import start_testbed
from pipeline.scheduler import PARALLEL_CHECKPOINTS
from sinks.committing.commit import recover_partition
from sinks.storage import bucket, open_storage
from tests.support.pipeline.lab import new_partition

LAKE: Final = "s3://slow/lake"
LATENCY_S: Final = 0.02
PARTITIONS: Final = 100

T = TypeVar("T")


class SlowStore:
    """An object store in a directory that sleeps before each request."""

    def __init__(self, directory: Path, latency: float) -> None:
        """Open the directory; `latency` is in seconds."""
        self._store, self._latency = LocalStore(directory, mkdir=True), latency

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Return the store's method, with a sleep before it."""

        def slow(*arguments: Any, **options: Any) -> Any:
            time.sleep(self._latency)
            return getattr(self._store, name)(*arguments, **options)

        return slow


def partitions(units: int) -> None:
    """Measure a worker with `PARTITIONS` partitions that have `units` open units in total."""
    with TemporaryDirectory(prefix="bucket-") as home:
        _use(Path(home), 0.0)
        numbers, offsets = np.arange(units // PARTITIONS), dict.fromkeys(TOPICS.values(), 0)
        events = open_events(numbers, START + numbers * SPREAD // len(numbers), offsets)
        first = freeze(events, dict.fromkeys(offsets, 0), offsets, START)
        writer = open_writer(LAKE).checkpointer
        for number in range(PARTITIONS):
            writer.checkpoint(new_partition(number, PARTITIONS), first)
        _use(Path(home), LATENCY_S)
        writer, storage = open_writer(LAKE).checkpointer, open_storage(LAKE)
        with ThreadPoolExecutor(6) as pool:  # asyncio's default on two cores
            found, recovery_s = _timed(lambda: [*pool.map(partial(recover_partition, storage), range(PARTITIONS))])
        before, some = dict(offsets), np.arange(units, units + 1_000)
        events = open_events(some, np.full(len(some), START + SPREAD), offsets)
        unsaved = freeze(events, before, offsets, START + SPREAD)
        with ThreadPoolExecutor(PARALLEL_CHECKPOINTS) as pool:
            bases, checkpoints_s = _timed(lambda: [*pool.map(lambda base: writer.checkpoint(base, unsaved), found)])
        watermark = START + OPEN_FOR + SPREAD // 10
        _, close_s = _timed(lambda: writer.checkpoint(bases[0], freeze(None, offsets, offsets, watermark), "due"))
    print(
        f"{PARTITIONS} partitions with {units:,} open units: taken over in {recovery_s:.1f} s, a checkpoint of each in "
        f"{checkpoints_s:.1f} s, the first close of one in {close_s:.1f} s"
    )


def _timed(work: Callable[[], T]) -> tuple[T, float]:
    began = time.monotonic()
    return work(), time.monotonic() - began


def backlog(events: int) -> None:
    """Measure how fast a worker reads a backlog of `events` events."""
    stream = Stream(SHAPES["plain"], events, EXAMPLE)
    print("| lake | events/s | CPU µs/event | checkpoints | a checkpoint, ms |\n|---|---:|---:|---:|---:|")
    with start_testbed() as testbed:
        settings = testbed.prepare("backlog", stream, partitions=6)
        for lake in ("directory", "bucket") * 2:
            with testbed.run(settings | ({"EVIDENCE_LAKE": LAKE} if lake == "bucket" else {})) as run:
                module = ["benchmarks.bucket", "worker", str(run.home)] if lake == "bucket" else ["benchmarks.watched"]
                run.start(*module, str(run.readings()), "--stop-at-end")
                [usage] = run.wait()
                took = [reading["seconds"] for reading in watched.readings(run.readings(), "checkpoint")]
            print(
                f"| {lake} | {stream.count / usage.wall:,.0f} | {usage.cpu / stream.count * 1e6:.2f} | {len(took)} "
                f"| {median(took) * 1000:.0f} |",
                flush=True,
            )


def _use(directory: Path, latency: float) -> None:
    """Make this process use the directory as its bucket."""
    setattr(bucket, "from_url", lambda _url, **_: SlowStore(directory / "bucket", latency))  # noqa: B010


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["partitions", *sizes]:
            partitions(*map(int, sizes or ["10000000"]))
        case ["backlog", *sizes]:
            backlog(*map(int, sizes or ["3000000"]))
        case ["worker", home, *arguments]:
            _use(Path(home), LATENCY_S)
            sys.argv[1:] = arguments
            watched.main()
        case _:
            sys.exit(__doc__)
