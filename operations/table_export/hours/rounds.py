"""The rounds and sweeps of the daily tables."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from contracts.durations import HOUR, SECOND, Instant
from contracts.errors import DamagedFile
from operations.table_export.destination.cache_file import CacheFile
from operations.table_export.destination.folder import TableDestination
from operations.table_export.hours.hour_plan import PARTS, Damage, HourPlan
from operations.table_export.hours.hour_writer import HourWriter, key_of
from operations.table_export.index.lake_index import IndexState, LakeIndex, StartTimer
from operations.table_export.lake_state import read_erasure
from sinks.committing.lineage import read_lake_id
from sinks.snapshot import take_snapshot
from sinks.storage import open_storage
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.supervision import report_progress

CACHE_INTERVAL: Final = HOUR
"""How often rounds store the index. A start reads the files that are newer, as it reads the recent days anyway."""


@dataclass(frozen=True)
class SweepTask:
    """A sweep for a child process. It continues from a stored index, and returns the new one."""

    lake: str
    state: IndexState | None
    now: Instant

    def __call__(self) -> IndexState:
        began_s, began_cpu_s = time.monotonic(), time.process_time()
        index = LakeIndex(self.lake, lambda: self.now + round((time.monotonic() - began_s) * SECOND))
        index.adopt(self.state)
        index.sweep(read_erasure(open_storage(self.lake)), lambda _step, _share: report_progress())
        index.state.sweep_cost = round((time.process_time() - began_cpu_s) * SECOND)
        return index.state


class DailyExport:
    """Brings the daily tables up to date, any number of times. One thread may call `sweep_with`, and one the rest."""

    def __init__(self, lake: str, destination: TableDestination, clock: Callable[[], Instant]) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._destination = destination
        self._clock = clock
        self._index = LakeIndex(lake, clock)
        self._cache = CacheFile(destination.storage, "index", IndexState)
        self._cached_at: Instant | None = None
        """None until the cache is read."""
        self._swept: IndexState | None = None
        """The result of a sweep, until the next round adopts it."""
        self._is_sweep_due = False

        self.problems: dict[str, str] = {}
        """Why some rows could not be updated, by the file of the lake."""
        self.is_current = False
        """Whether the last update has left no hour of any table behind."""
        self.erasure: str | None = None
        """The last `evidence forget` that all files are known to reflect."""

    def update(self, start_timer: StartTimer, progress: Progress = no_progress) -> bool:
        """Continue a round while there is time. Return whether it is over: the rest, if any, needs a sweep."""
        self.is_current = False
        self._prepare_index()
        errors = set[str]()
        while True:
            try:
                return retry_on_compaction(lambda: self._write_due_hours(start_timer, progress))
            except DamagedFile as error:  # since the index has read it; the next attempt works around the file
                self._index.distrust(error)
                if str(error) in errors:
                    raise
                errors.add(str(error))

    def sweep(self, progress: Progress = no_progress) -> None:
        """Sweep in this thread."""
        self._prepare_index()
        self._index.sweep(read_erasure(self._storage), progress)
        self._store_index()

    def sweep_with(self, run: Callable[[SweepTask], IndexState]) -> bool:
        """Run a sweep elsewhere if one is due, and return whether one was. The next round uses its result."""
        if not self._is_sweep_due or self._swept:
            return False
        stored = CacheFile(self._destination.storage, "index", IndexState).read()
        self._swept = run(SweepTask(self._lake, stored, self._clock()))
        return True

    def _prepare_index(self) -> None:
        if self._swept:
            self._index.adopt(self._swept)
            self._is_sweep_due = False
            self._swept = None
            self._store_index()
        elif self._cached_at is None:
            self._index.adopt(self._cache.read())
            self._cached_at = self._clock() if self._index.state.shards else 0

    def _store_index(self) -> None:
        self._destination.claim(read_lake_id(self._storage))
        self._cache.write(self._index.state)
        self._cached_at = self._clock()

    def _write_due_hours(self, start_timer: StartTimer, progress: Progress) -> bool:
        tables = self._destination.tables
        existing = {spec: tables[spec.name].files() for spec in PARTS if spec.name in tables}
        erasure = read_erasure(self._storage)  # before the snapshot, so that it claims no more
        snapshot = take_snapshot(self._storage)
        self._destination.claim(read_lake_id(self._storage))  # a lake that has just vanished must not seem empty

        shards = self._index.update(snapshot, erasure, start_timer, progress)
        plan = HourPlan(snapshot, shards, erasure, was_ever_swept=self._index.state.swept_at is not None)
        self.problems = {damage.name: self._describe(damage, erasure) for damage in plan.damage}
        is_written = HourWriter(self._lake, self._destination, plan, existing).write(start_timer(), progress)

        if abs(self._clock() - (self._cached_at or 0)) >= CACHE_INTERVAL:
            self._store_index()
        self._is_sweep_due = self._index.is_sweep_due()
        self.is_current = is_written and not plan.first_known_hour
        if self.is_current:
            self.erasure = erasure
        return self.is_current or (is_written and not plan.was_ever_swept)

    def _describe(self, damage: Damage, erasure: str) -> str:
        problem = f"some rows are not updated: {damage.error}"
        if not erasure:
            return problem
        first, last = key_of(damage.hours[0]), key_of(damage.hours[-1])
        tables = " and ".join(spec.name for spec in damage.tables)
        return f"{problem}. Until then, a text in the files {first} to {last} of {tables} may mention a forgotten ID"
