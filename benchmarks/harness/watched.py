"""Runs the worker and records how long its event loops are blocked, and how long its checkpoints take.

python -m benchmarks.harness.watched READINGS ARGUMENTS..., with arguments and environment of `evidence worker`.
Appends the readings to the file, one JSON object a line.
If a loop is blocked for more than 0.2 s, the stacks go to stderr.
"""

import asyncio
import faulthandler
import json
import math
import sys
import threading
import time
from asyncio.base_events import BaseEventLoop
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from typing import Any, Final

from cli.main import command as evidence

MOMENT_S: Final = 0.001
"""Interval of the moments for which it is measured how long a callback that becomes due has to wait."""
LIMIT_S: Final = 0.2
BLOCKED: Final = "the event loop is blocked"


def readings(file: Path, what: str) -> Iterator[dict[str, Any]]:
    """Yield the readings of a kind: `checkpoint` or `loop`. Skips a line that is still being written."""
    for line in file.read_text(encoding="utf-8").splitlines(keepends=True) if file.exists() else ():
        if line.endswith("\n") and (reading := json.loads(line)).pop("what") == what:
            yield reading


class LoopMonitor:
    """Measures how long an event loop is blocked, from `start` to `stop`; can be started again.

    Meanwhile nothing else in the loop runs, not even heartbeats and fetches.

    It wraps `select` of the loop's selector: the loop is blocked from the time when `select` should have returned to
    the next call. A timer would need the GIL for each tick: 100 ticks a second take 4% more CPU time of a worker.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """`clock` returns seconds."""
        self._clock = clock
        self._blocks: list[float] = []
        self._watched = 0.0  # seconds
        self._selector: Any = None
        self._since = math.inf  # when `select` should return at the latest, or did

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start measuring; call it in the loop's thread, or before the loop runs."""
        self._selector = loop._selector  # noqa: SLF001 - of each loop of asyncio on Unix
        select = self._selector.select

        def watched(timeout: float | None = None) -> Any:
            now = self._end_block()
            self._since = math.inf if timeout is None else now + max(timeout, 0.0)
            try:
                return select(timeout)
            finally:
                self._since = min(self._since, self._clock())

        self._selector.select = watched
        self._since = self._clock()
        self._watched -= self._since

    def stop(self) -> None:
        """Stop measuring; call it in the loop's thread, or when the loop does not run."""
        if self._selector is not None:
            del self._selector.select  # restores the method of the class
            self._watched += self._end_block()
            self._selector, self._since = None, math.inf

    def late(self) -> float:
        """Return for how many seconds the loop has been blocked; any thread may call it."""
        return max(self._clock() - self._since, 0.0)

    def wait(self, share: float) -> float:
        """Return the time in seconds for which a callback waits at most, at this share of all moments."""
        waits = sorted(block - moment * MOMENT_S for block in self._blocks for moment in range(int(block / MOMENT_S)))
        rank = math.ceil((1 - share) * self._watched / MOMENT_S) + 1  # counted from the longest
        return waits[-rank] if rank <= len(waits) else 0.0

    def _end_block(self) -> float:
        now = self._clock()
        if now - self._since >= MOMENT_S:
            self._blocks.append(now - self._since)
        return now


class _Instruments:
    """Writes the readings."""

    def __init__(self, file: Path) -> None:
        self._file = file.open("a", encoding="utf-8")
        self._lock = threading.Lock()
        self._loops: dict[str, LoopMonitor] = {}

    def write(self, what: str, **reading: object) -> None:
        """Write a reading."""
        with self._lock:
            self._file.write(json.dumps({"what": what, "at": time.time(), **reading}) + "\n")
            self._file.flush()

    def watch_loops(self) -> None:
        """Measure every event loop that starts from now on."""
        run_forever = BaseEventLoop.run_forever

        @wraps(run_forever)
        def watched(loop: BaseEventLoop) -> None:
            name = "worker" if threading.current_thread() is threading.main_thread() else "consumer"
            monitor = self._loops.setdefault(name, LoopMonitor())
            monitor.start(loop)
            try:
                run_forever(loop)
            finally:
                monitor.stop()

        setattr(BaseEventLoop, "run_forever", watched)  # noqa: B010
        threading.Thread(target=self._look, name="look", daemon=True).start()

    def _look(self) -> None:
        while True:
            time.sleep(LIMIT_S / 2)
            for name, monitor in list(self._loops.items()):
                if (late := monitor.late()) > LIMIT_S:
                    print(f"{BLOCKED}, that of the {name}, for {late:.1f} s", file=sys.stderr, flush=True)
                    faulthandler.dump_traceback()

    def watch_checkpoints(self) -> None:
        """Write a reading for each checkpoint."""
        from pipeline.write.checkpoint import CheckpointWriter  # noqa: PLC0415 - only a worker needs it

        checkpoint = CheckpointWriter.checkpoint

        @wraps(checkpoint)
        def timed(checkpointer: CheckpointWriter, base: Any, *arguments: Any, **options: Any) -> Any:
            began = time.monotonic()
            done = checkpoint(checkpointer, base, *arguments, **options)
            closed = done.closed_through != base.closed_through
            self.write("checkpoint", closed=closed, seconds=time.monotonic() - began)
            return done

        setattr(CheckpointWriter, "checkpoint", timed)  # noqa: B010

    def finish(self) -> None:
        """Write the readings of the event loops."""
        for name, monitor in self._loops.items():
            self.write("loop", loop=name, longest=monitor.wait(1.0), p999=monitor.wait(0.999))


def main() -> None:
    """Run the worker."""
    file, *arguments = sys.argv[1:]
    instruments = _Instruments(Path(file))
    instruments.watch_loops()
    instruments.watch_checkpoints()
    sys.argv = ["evidence", "worker", *arguments]
    try:
        evidence()
    finally:
        instruments.finish()


if __name__ == "__main__":
    main()
