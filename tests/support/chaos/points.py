"""Named points at which a worker kills or suspends itself.

`before STEP` and `after STEP` are points at the seven steps of a checkpoint and the four of a compaction. Within a
step, `before STEP/OPERATION N` and `after STEP/OPERATION N` are points at the N-th call of a storage operation, and
`within STEP/write N` is reached when a file has its content but is not synced. Outside of checkpoints, the step is
`recover`.
"""

import itertools
import os
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from signal import SIGKILL, Signals
from typing import Final

from sinks.storage import ChecksummedWriter, Storage, StoredFile

CHECKPOINT_STEPS: Final = ("freeze", "stage", "flush", "commit", "publish", "prune", "report")

STEP_ENDS: Final = (*(f"before {step}" for step in CHECKPOINT_STEPS), f"after {CHECKPOINT_STEPS[-1]}")
"""`after` any other step is the same as `before` the next."""

BETWEEN_FILES: Final = (
    "before stage/write 2",
    "within stage/write 1",
    "within stage/write 3",
    "after stage/write 3",
    "after stage/write 4",
    "before commit/create_once 1",
    "after commit/create_once 1",
    "after publish/copy 1",
    "before publish/copy 2",
    "after publish/copy 2",
    "after publish/copy 3",
    "after prune/delete 1",
    "before recover/read 2",
)

COMPACTING: Final = (
    "within compact stage/write 1",
    "after compact commit/create_once 1",
    "after compact publish/copy 1",
    "before compact publish/delete 1",
    "after compact publish/delete 5",
)


@dataclass(frozen=True, slots=True)
class Plan:
    """The `nth` time that a worker reaches `point`, it sends itself the signal (SIGKILL or SIGSTOP)."""

    point: str
    nth: int = 1
    signal: Signals = SIGKILL

    def variables(self) -> dict[str, str]:
        """Return the plan as environment variables."""
        return {"CHAOS_POINT": self.point, "CHAOS_NTH": str(self.nth), "CHAOS_SIGNAL": self.signal.name}

    @classmethod
    def from_environment(cls) -> Plan | None:
        """Return the plan in the environment variables, or None."""
        point = os.environ.get("CHAOS_POINT")
        if point is None:
            return None
        return cls(point, int(os.environ["CHAOS_NTH"]), Signals[os.environ["CHAOS_SIGNAL"]])


class Points:
    """Counts how often the worker reaches the planned point, and sends the signal."""

    def __init__(self, plan: Plan | None) -> None:
        """Watch for the plan's point in all threads."""
        self._plan = plan
        self._times = itertools.count(1)
        self._here = threading.local()

    @property
    def step(self) -> str:
        """The step that the calling thread is in."""
        return getattr(self._here, "step", "recover")

    def begin(self, step: str) -> None:
        """Note that a step of a checkpoint begins, which ends the one before it."""
        if self.step != "recover":
            self.reach(f"after {self.step}")
        self._enter(step)
        self.reach(f"before {step}")

    def end(self, *, done: bool) -> None:
        """Note that the last step has ended; `done` is false if it failed."""
        if done:
            self.reach(f"after {self.step}")
        self._enter("recover")

    @contextmanager
    def call(self, operation: str) -> Iterator[str]:
        """Reach the points before and after one call of a storage operation; yield its name."""
        calls: Counter[str] = self._here.__dict__.setdefault("calls", Counter())
        calls[operation] += 1
        name = f"{self.step}/{operation} {calls[operation]}"
        self.reach(f"before {name}")
        yield name
        self.reach(f"after {name}")

    def reach(self, point: str) -> None:
        """Send the signal if this is the planned point."""
        if self._plan is None or point != self._plan.point or next(self._times) != self._plan.nth:
            return
        sys.stderr.write(f"chaos: {self._plan.signal.name} {point}\n")
        sys.stderr.flush()
        os.kill(os.getpid(), self._plan.signal)

    def _enter(self, step: str) -> None:
        self._here.step = step
        self._here.calls = Counter()


class WatchedStorage:
    """Storage whose calls are points."""

    def __init__(self, storage: Storage, points: Points) -> None:
        """Wrap a storage."""
        self._storage = storage
        self._points = points

    def __getattr__(self, name: str) -> object:
        """Pass on all other calls, which are no points."""
        return getattr(self._storage, name)

    def create_once(self, name: str, data: bytes) -> bool:
        with self._points.call("create_once"):
            return self._storage.create_once(name, data)

    @contextmanager
    def write(self, name: str) -> Iterator[ChecksummedWriter]:
        with self._points.call("write") as here, self._storage.write(name) as sink:
            yield sink
            self._points.reach(f"within {here}")

    def read(self, name: str) -> bytes:
        with self._points.call("read"):
            return self._storage.read(name)

    def source(self, file: StoredFile) -> str:
        with self._points.call("read"):
            return self._storage.source(file)

    def partial_source(self, file):
        with self._points.call("read"):
            return self._storage.partial_source(file)

    def copy(self, sources: Mapping[str, str]) -> None:
        for name, source in sources.items():
            with self._points.call("copy"):
                self._storage.copy({name: source})

    def delete(self, *names: str) -> None:
        for name in names:
            with self._points.call("delete"):
                self._storage.delete(name)
