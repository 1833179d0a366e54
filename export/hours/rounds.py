"""The rounds and sweeps of the daily tables."""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from contracts.durations import HOUR, SECOND, Instant
from contracts.errors import DamagedFile
from export.destination.cache_file import CacheFile
from export.destination.folder import TableDestination
from export.destination.layout import folder_of, key_of_hour
from export.hours.backlog import Backlog
from export.hours.file_plan import FilePlan, PlannedFile
from export.hours.hour_plan import Damage, HourPlan
from export.hours.hour_writer import HourWriter
from export.hours.tables import HOURLY_TABLES, HourlyTable
from export.index.lake_index import IndexState, LakeIndex, StartTimer
from export.lake_state import LakeState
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
        index.sweep(lambda _step, _share: report_progress())
        index.state.sweep_cost = round((time.process_time() - began_cpu_s) * SECOND)
        return index.state


class _Round(NamedTuple):
    first_step: int
    state: LakeState
    swept_through: Instant | None


class DailyExport:
    """Brings the daily tables up to date, any number of times. One thread may call `sweep_with`, and one the rest.

    A round takes steps until it has written each hour that was due in its first step. So it ends even if new records
    make further hours due all the time.
    """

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
        self._backlog = Backlog()
        self._round: _Round | None = None
        self._frozen: Mapping[HourlyTable, Mapping[str, str | None]] = {}
        """Files from before the first sweep, with the digests that its first step has planned for them.

        They may reflect links that only a sweep finds, so they wait for it, unless their inputs change meanwhile.
        """

        self.problems: dict[str, str] = {}
        """Why some rows could not be updated, by the file of the lake."""
        self.reflected: LakeState | None = None
        """The state of the lake at the start of the last complete round. No file is older."""
        self.complete_through: Instant | None = None
        """The tables have each record from before this time, and have it once. Only a sweep can tell the latter."""

    @property
    def erasure(self) -> str | None:
        """The last `evidence forget` that all files are known to reflect."""
        return self.reflected.erasure if self.reflected else None

    def update(self, start_timer: StartTimer, progress: Progress = no_progress) -> bool:
        """Take a step of a round. Return whether it is over: the rest, if any, needs a sweep."""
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
        self._index.sweep(progress)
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
        existing = {table: tables[table.spec.name].files() for table in HOURLY_TABLES if table.spec.name in tables}
        state = LakeState.read(self._storage)  # before the snapshot, so that it claims no more
        snapshot = take_snapshot(self._storage)
        self._destination.claim(read_lake_id(self._storage))  # a lake that has just vanished must not seem empty

        shards = self._index.update(snapshot, state, start_timer, progress)
        was_ever_swept = self._index.state.swept_at is not None
        plan = HourPlan(snapshot, shards, state.erasure, was_ever_swept=was_ever_swept)
        self.problems = {damage.name: self._describe(damage, state.erasure) for damage in plan.damage}
        since = self._destination.whole_days_since
        with_whole_days = since is not None and since <= self._clock() and self._destination.can_swap_days()
        planned = {table: plan.files(table, keys, with_whole_days=with_whole_days) for table, keys in existing.items()}
        self._frozen = {} if was_ever_swept else self._still_frozen(planned, existing)
        files = {
            table: FilePlan(existing[table], planned[table], plan.first_known_hour, self._frozen.get(table, ()))
            for table in existing
        }
        HourWriter(self._lake, self._destination, plan, files).write(self._backlog, start_timer, progress)

        if abs(self._clock() - (self._cached_at or 0)) >= CACHE_INTERVAL:
            self._store_index()
        self._is_sweep_due = self._index.is_sweep_due()
        if plan.first_known_hour:  # a step cannot tell which of the earlier hours are due
            self._round = None  # the backlog has dropped them, so that round would end without them
            return not was_ever_swept and not self._backlog.has_hours_since(self._backlog.step)

        self._round = self._round or _Round(self._backlog.step, state, self._index.state.swept_through)
        if self._backlog.has_hours_since(self._round.first_step):
            return False
        if not self.problems:
            self.complete_through = min(self._round.swept_through or 0, self._round.state.complete_through or 0) or None
        self.reflected, self._round = self._round.state, None
        return True

    def _still_frozen(
        self, files: Mapping[HourlyTable, Mapping[str, PlannedFile]], existing: Mapping[HourlyTable, Collection[str]]
    ) -> dict[HourlyTable, dict[str, str | None]]:
        frozen = {}
        for table, keys in existing.items():
            planned = {key: file.digest for key, file in files[table].items()}
            before = self._frozen.get(table, {key: planned.get(key) for key in keys})
            frozen[table] = {key: digest for key, digest in before.items() if planned.get(key) == digest}
        return frozen

    def _describe(self, damage: Damage, erasure: str) -> str:
        problem = f"some rows are not updated: {damage.error}"
        if not erasure:
            return problem
        first, last = (folder_of(key_of_hour(hour)) for hour in (damage.hours[0], damage.hours[-1]))
        tables = " and ".join(table.spec.name for table in damage.tables)
        return f"{problem}. Until then, a text in the folders {first} to {last} of {tables} may mention a forgotten ID"
