"""Measures how long partitions stand still after their worker is killed: `python -m benchmarks.recovery [UNITS…]`.

Two workers share the partitions of a lake with so many open units, while a few events arrive. One is killed; the time
runs until the other has made a checkpoint of each of its partitions. Detection is the time until the other worker has
taken them over: the session timeout and the rebalance. The rest is the wait for the first checkpoints.
"""

import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Final

from benchmarks.soak import manifests
from benchmarks.stream import SHAPES, Stream
from benchmarks.testbed import Run, child_of, start_testbed
from operations.demo.traffic import SyntheticMessage
from tests.support.waiting import until

UNITS: Final = (100_000, 1_000_000)
PARTITIONS: Final = 6
RATE: Final = 200  # events a second during the measurement
SETTINGS: Final = {
    "EVIDENCE_SESSION_TIMEOUT": "6s",
    "EVIDENCE_CHECKPOINT_INTERVAL": "500ms",  # the first checkpoint waits for one interval
    "EVIDENCE_CLOSE_INTERVAL": "5m",
}


def main(units: int) -> None:
    """Print the row of one run."""
    stream = Stream(SHAPES["plain"], int(units * 2.2), hours=24)  # so no window has ended
    stop = threading.Event()

    def again() -> Iterator[SyntheticMessage]:
        for message in stream.messages(time.time_ns() // 1_000_000):
            if stop.wait(1 / RATE):
                return
            yield message

    with start_testbed() as testbed:
        settings = testbed.prepare("recovery", stream, partitions=PARTITIONS) | SETTINGS
        with testbed.run(settings) as run:
            run.start_worker()
            until(lambda: sum(_passed(run).values()) == stream.count, 3_600, "all units in the lake")
            run.start_worker()
            until(lambda: _taken_over(run), 60, "a share for the second worker")
            publishing = threading.Thread(target=testbed.publish, args=("recovery", again()))
            publishing.start()
            try:
                _wait_for_progress(run, set(range(PARTITIONS)))
                lost = set(range(PARTITIONS)) - _taken_over(run).keys()
                os.killpg(run.processes[0].pid, signal.SIGKILL)
                killed = time.time()
                until(lambda: lost <= _taken_over(run).keys(), 120, "another owner")
                _wait_for_progress(run, lost)
                rest = time.time() - max(_taken_over(run)[number] for number in lost)
            finally:
                stop.set()
                publishing.join()
            status = Path(f"/proc/{child_of(run.processes[1].pid)}/status").read_text(encoding="utf-8")
            peak = int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1024
            detection = max(_taken_over(run)[number] for number in lost) - killed
    print(f"| {units:,} | {detection:.1f} s | {rest:.1f} s | {peak:.0f} MB |", flush=True)


def _passed(run: Run) -> dict[int, int]:
    """Return how many records the newest checkpoint of each partition covers."""
    return {each.partition: sum(topic.next_offset for topic in each.topics.values()) for each in manifests(run.lake)}


def _wait_for_progress(run: Run, partitions: set[int]) -> None:
    """Wait until each of the partitions has a new checkpoint."""
    before = _passed(run)
    until(lambda: all(_passed(run)[number] > before[number] for number in partitions), 120, "checkpoints")


def _taken_over(run: Run) -> dict[int, float]:
    """Return when the second worker took over each partition, by its log, in seconds since the epoch."""
    found = re.findall(r"^(\S+) .*partition (\d+): continuing from", run.log(1), re.MULTILINE)
    return {int(number): datetime.fromisoformat(at).timestamp() for at, number in found}


if __name__ == "__main__":
    print("| open units | detection | the rest | peak memory of the worker that takes over |\n|---|---|---|---|")
    for count in map(int, sys.argv[1:]) if sys.argv[1:] else UNITS:
        main(count)
