"""Repeats an export until it is stopped.

Five lanes work side by side: the daily tables, their sweeps, quick comparisons, slow comparisons, and deletions. Sweeps
and comparisons run in child processes. The main thread looks for deletions, which make all lanes due at once.
"""

import logging
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from contracts.durations import HOUR, MINUTE, SECOND, Duration, Instant
from contracts.errors import LakeError, StorageUnavailable
from export.comparisons.comparison_files import ComparisonFiles, ComparisonTask
from export.comparisons.tables import ComparisonLane
from export.export import TableExport
from export.lake_state import read_erasure
from export.specs import MODEL_CALLS
from export.spend import TodaysSpend
from operations.readout_jobs.freshness import last_deletion
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from runtime.settings import Settings
from signals.failures import Failures
from sinks.allocator import releasing_memory
from sinks.committing.lineage import newest_manifests
from unit_metrics.cache.store_directory import StoreDirectory

log = logging.getLogger(__name__)

PORT: Final = 6063
"""The default for `EVIDENCE_WEB_PORT`."""

POLL_INTERVAL: Final = 30 * SECOND
"""How often it looks for deletions, and retries a round that has failed, unless rounds are more frequent."""

CPU_SHARES: Final = {"quick": 0.15, "slow": 0.1}
"""The share of a core for each lane of comparisons. For 9 s of CPU time, the quick lane rests for 51 s."""

MAX_SAVED_REST: Final = HOUR
"""A lane saves the share that it does not use, and starts with this much, which pays for filling its store."""

_RECORD_INTERVAL: Final = MINUTE
_TIDY_INTERVAL: Final = 5 * MINUTE


@dataclass(eq=False)
class Lane:
    """A thread that repeats one kind of round."""

    task: str
    """A phrase that can follow "cannot"."""
    advance: Callable[[], bool]
    """Continues the round, and returns whether it is complete."""
    problems: Callable[[], Collection[str]]
    """What the last round could not update."""
    succeeded_at: Instant
    """When the last round without a problem began, by the monotonic clock, plus its rests; at first, the start."""
    pause: Duration
    """From the start of one round to the next."""
    may_take_long: bool = False
    is_resting: Callable[[], bool] = lambda: False
    """Whether its next step must wait, to stay within a share of the CPU."""
    wake: threading.Event = field(default_factory=threading.Event)


class ExportProcess:
    """Keeps the tables up to date. Any thread may read its state."""

    def __init__(self, settings: Settings, export: TableExport, every: Duration) -> None:
        self._export = export
        self._every = every
        self._poll_interval = min(every, POLL_INTERVAL)
        self.clock = export.clock
        self._failures = Failures()
        self._store = StoreDirectory(settings.lake, settings.readout_disk_limit)
        self._children = [
            ReadoutProcesses(1, settings.readout_disk_limit, self._store),
            ReadoutProcesses(1, settings.readout_disk_limit, self._store, has_low_priority=True),
        ]
        # Unlike a readout, a sweep cannot do with less disk, and older days would wait for it forever.
        self._new_sweeper = partial(ReadoutProcesses, 1, disk_limit=None, has_low_priority=True)
        self._sweeper = self._new_sweeper()
        self._began = self.clock.mono()
        quick = ComparisonLane("quick", partial(_compute_in_child, self._children[0]))
        slow = ComparisonLane("slow", partial(_compute_in_child, self._children[1]))
        self.lanes: Mapping[str, Lane] = {
            "events": Lane(
                "export events", self._advance_events, lambda: [*export.daily.problems.values()], self._began, every
            ),
            "sweep": Lane("sweep the lake", self._sweep, list, self._began, every, may_take_long=True),
            "deletions": Lane(
                "delete old files", self._delete, lambda: export.erasure.problems, self._began, self._poll_interval
            ),
            "quick": self._comparison_lane("export comparisons", quick),
            "slow": self._comparison_lane("export slow comparisons", slow),
        }

        self._threads: list[threading.Thread] = []
        self._erasure = ""
        self._deleted_at: Instant | None = None
        self._recorded_at: Instant | None = None
        self._recorded_problem = ""
        self._tidied_at: Instant | None = None
        self.events_through: Instant | None = None
        self.spend = TodaysSpend()
        self.polled_at = self._began
        self.events_progressed_at: Instant | None = None
        """When the present round of events last made progress; None between rounds."""

    def run(self, stop: threading.Event) -> None:
        """Export until `stop` is set. Waits for a missing lake. Raises SettingsError for a wrong destination."""
        if not self._await_lake(stop):
            return
        self._poll()
        for name, lane in self.lanes.items():
            self._threads.append(threading.Thread(target=self._repeat, args=(lane, stop), name=name, daemon=True))
            self._threads[-1].start()
        try:
            while not stop.wait(self._poll_interval / SECOND):
                self._poll()
        finally:
            stop.set()
            for lane in self.lanes.values():
                lane.wake.set()
            for children in (*self._children, self._sweeper):
                children.stop()
            self._store.close()
            self._record(has_stopped=True)

    def await_lanes(self, timeout_s: float) -> bool:
        """Wait after `run` for each lane's present work, and return whether all lanes have ended."""
        for thread in self._threads:
            thread.join(timeout_s)
        return not any(thread.is_alive() for thread in self._threads)

    def delay_of(self, lane: Lane) -> Duration:
        """Return by how much a lane's round is overdue. A sweep or a slow comparison is late only while it fails."""
        if lane.may_take_long and not self._problems_of(lane):
            return 0
        return max(self.clock.mono() - lane.succeeded_at - lane.pause, 0)

    @property
    def problems(self) -> list[str]:
        return [problem for lane in self.lanes.values() for problem in self._problems_of(lane)]

    @property
    def _first_problem(self) -> str:
        return next(iter(self.problems), "")

    def _problems_of(self, lane: Lane) -> list[str]:
        return [*filter(None, [self._failures.problem(lane.task)]), *lane.problems()]

    def _comparison_lane(self, task: str, lane: ComparisonLane) -> Lane:
        """Return a lane that rests to stay within its share, unless its experiments may have a forgotten ID."""
        share = CPU_SHARES[lane.speed]
        ready_at = self._began - MAX_SAVED_REST

        def advance() -> bool:
            nonlocal ready_at
            began, cpu_before, own_cpu_before_s = self.clock.mono(), lane.cpu, time.thread_time()
            try:
                return self._export.update_comparisons(lane, share)
            finally:
                used = lane.cpu - cpu_before + (time.thread_time() - own_cpu_before_s) * SECOND
                saved = min(max(began - ready_at, 0), MAX_SAVED_REST)  # a rest that a deletion has ended is not owed
                ready_at = began + round(used / share) - saved

        return Lane(
            task,
            advance,
            lambda: [*lane.problems.values()],
            self._began,
            self._every,
            may_take_long=lane.speed == "slow",
            is_resting=lambda: self.clock.mono() < ready_at and lane.erasure == self._erasure,
        )

    def _await_lake(self, stop: threading.Event) -> bool:
        """Open the lake and the destination, and return whether that has succeeded before the stop."""
        reported = ""
        while not stop.is_set():
            self.polled_at = self.clock.mono()
            try:
                self._export.open()
            except (LakeError, StorageUnavailable) as error:
                if str(error) != reported:
                    reported = str(error)
                    log.warning("the export waits: %s", error)
                stop.wait(self._poll_interval / SECOND)
            else:
                return True
        return False

    def _repeat(self, lane: Lane, stop: threading.Event) -> None:
        reported: Collection[str] = ()
        while not stop.is_set():
            self._rest(lane, stop)
            lane.wake.clear()
            began = self.clock.mono()
            rested = 0
            with self._failures.attempt(lane.task), releasing_memory():
                while not stop.is_set() and not lane.advance():
                    rested += self._rest(lane, stop)
            if stop.is_set():  # it has aborted the comparisons
                return

            if not self._problems_of(lane):
                lane.succeeded_at = began + rested
            for problem in {*lane.problems()}.difference(reported):
                log.warning("%s", problem)
            reported = lane.problems()

            pause = self._poll_interval if self._failures.problem(lane.task) else lane.pause
            lane.wake.wait(max(began + pause - self.clock.mono(), 0) / SECOND)

    def _rest(self, lane: Lane, stop: threading.Event) -> Duration:
        """Wait while a lane rests, and return for how long. That is no delay, unless the lane has problems."""
        rested = 0
        while lane.is_resting() and not stop.is_set():
            began = self.clock.mono()
            stop.wait(min(self._poll_interval / SECOND, 1))
            waited = self.clock.mono() - began
            rested += waited
            if not self._problems_of(lane):
                lane.succeeded_at += waited
        return rested

    def _advance_events(self) -> bool:
        self._note_progress("", None)
        try:
            is_over = self._export.update_events(self._note_progress)
        finally:
            self.events_progressed_at = None
        if self._export.daily.reflected and is_over and not self._export.daily.problems:
            self.events_through = self._export.daily.reflected.complete_through
        self.lanes["sweep"].wake.set()
        if calls := self._export.destination.tables.get(MODEL_CALLS.name):
            self.spend.update(calls, self.clock.now())
        return is_over

    def _sweep(self) -> bool:
        if self._export.daily.sweep_with(partial(self._sweeper.run, "the sweep")):
            self.lanes["events"].wake.set()
            self._sweeper.stop()  # an idle child would keep its memory for a day
            self._sweeper = self._new_sweeper()
        return True

    def _delete(self) -> bool:
        now = self.clock.mono()
        is_tidy_due = self._tidied_at is None or now - self._tidied_at >= _TIDY_INTERVAL
        if self._export.erasure.notice() or is_tidy_due:
            for message in self._export.erasure.enforce():
                log.warning("%s", message)
        if is_tidy_due:
            self._export.tidy()
            self._tidied_at = now
        return True

    def _note_progress(self, _step: str, _share: float | None) -> None:
        self.events_progressed_at = self.clock.mono()

    def _poll(self) -> None:
        """Wake all lanes after a deletion, and tell the lake that this export runs."""
        now = self.polled_at = self.clock.mono()
        is_due = self._recorded_at is None or now - self._recorded_at >= _RECORD_INTERVAL - POLL_INTERVAL // 2
        if is_due or self._first_problem != self._recorded_problem:
            self._recorded_at = now
            self._record()

        with self._failures.attempt("follow deletions"):
            deletions = read_erasure(self._export.lake), last_deletion(newest_manifests(self._export.lake))
            if deletions != (self._erasure, self._deleted_at):
                self._erasure, self._deleted_at = deletions
                for lane in self.lanes.values():
                    lane.wake.set()

    def _record(self, *, has_stopped: bool = False) -> None:
        self._recorded_problem = self._first_problem
        self._export.record(
            every=self._every,
            complete_through=self._export.daily.complete_through,
            events_through=self.events_through,
            has_stopped=has_stopped,
            delay=max(map(self.delay_of, self.lanes.values())),
            problem=self._recorded_problem,
        )


def _compute_in_child(children: ReadoutProcesses, task: ComparisonTask) -> ComparisonFiles:
    return children.run(task.experiment.flag_key, task)
