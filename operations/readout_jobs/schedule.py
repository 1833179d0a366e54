"""Keeps the responder's newest readout of each flag, for release steps and for notifications."""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from contracts.durations import DAY, MINUTE, Duration, Instant
from contracts.flags import Contract
from operations.readout_jobs.compute import ComputedReadout
from operations.readout_jobs.freshness import (
    MAX_CPU_SHARE,
    MAX_DATA_GROWTH,
    MAX_QUICK_COST,
    ReadoutInputs,
    choose_refresh,
)
from operations.readout_jobs.inputs import ReadoutInputsReader
from operations.readout_jobs.lake_progress import LakeProgress
from operations.readout_jobs.stored import MIN_STORED_COST, StoredComparison, stored_name, write_stored
from readout.result import BaseReadout
from runtime.kafka.topic_reader import TopicReader
from runtime.settings import Settings
from signals.failures import Failures
from sinks.health_reader import HealthReader
from sinks.snapshot import count_recent_rows
from sinks.storage import open_storage
from sinks.storage.shared_reads import SharedReads, sharing_reads

_MAX_SHARED_AGE_S: Final = 60.0
"""Routine readouts reuse the last listings of the lake, unless those are older than this."""

StartReadout = Callable[[Callable[[], ComputedReadout]], Future[ComputedReadout]]


def run_at_once[Result](work: Callable[[], Result]) -> Future[Result]:
    """Compute in the calling thread: a `StartReadout` for simulated time."""
    future = Future[Result]()
    future.set_result(work())
    return future


class ReadoutDemand(NamedTuple):
    """How fresh the readout of a flag must be."""

    contract: Contract
    has_plan: bool = False
    """A release plan needs a readout even while its flag has no traffic."""
    awaits_traffic: bool = False
    """Whether a step is not verified yet, so that any new record matters."""
    read_through: Instant = 0
    """An approved stage needs one readout with all records that were published before this time."""
    current_at: Instant = 0
    """It also needs a readout that was still current at this time."""

    @property
    def growth(self) -> float:
        """The growth in records that makes the readout outdated."""
        return 0 if self.awaits_traffic else MAX_DATA_GROWTH


@dataclass(frozen=True, slots=True)
class ScheduledReadout:
    """A readout, and what it was computed from."""

    result: BaseReadout
    inputs: ReadoutInputs
    read_through: Instant
    """The comparison has all records that were published before this time; 0 if that is unknown."""
    duration: Duration = 0
    """How long the comparison took."""
    lake_through: Instant = 0
    """Workers are known to have read up to this time since."""

    def covers(self, read_through: Instant, current_at: Instant) -> bool:
        """Return whether the comparison has all records up to one time, and was still current at another time.

        It does not age while it is computed, as long as workers keep reading. For example, a comparison of the records
        up to 12:00 that takes 40 minutes is current at 12:40, but only at 12:05 if the workers have stalled then.
        """
        current_until = max(self.read_through, min(self.read_through + self.duration, self.lake_through))
        return self.read_through >= read_through and current_until >= current_at


class _Job(NamedTuple):
    flag_key: str
    inputs: ReadoutInputs
    read_through: Instant
    computed: Future[ComputedReadout]


@dataclass(eq=False)
class _Lane:
    """Computes one readout at a time, in rounds. A round takes all flags that are due, and its cost delays the next."""

    compute: Callable[[str], ComputedReadout]
    job: _Job | None = None
    due: list[str] = field(default_factory=list)
    in_round: set[str] = field(default_factory=set)
    next_round_at: Instant = 0

    def next_flag(self, now: Instant, cooldown_until: Mapping[str, Instant]) -> str | None:
        ready = [flag_key for flag_key in self.due if cooldown_until.get(flag_key, 0) <= now]
        if self.in_round.isdisjoint(ready) and now >= self.next_round_at:
            self.in_round = {*ready}
            self.next_round_at = now
        return next((flag_key for flag_key in ready if flag_key in self.in_round), None)


class ReadoutSchedule:
    """Computes each readout when `choose_refresh` says so. An approved stage does not wait for a round.

    Three lanes work side by side: quick comparisons, slow comparisons, and refreshes of stored comparisons.
    One thread calls `step`, which waits for no readout. Any thread may read `newest` and `failing`.
    """

    def __init__(  # noqa: PLR0913 - what the responder provides, one argument each
        self,
        settings: Settings,
        reader: TopicReader,
        health: HealthReader,
        *,
        compute: Callable[[str], ComputedReadout],
        compute_slow: Callable[[str], ComputedReadout],
        refresh: Callable[[str], ComputedReadout],
        start: StartReadout,
        interval: Duration | None,
    ) -> None:
        """`interval` is the time between two rounds: by default a minute, or ten times the last round's CPU time."""
        self._start = start
        self._interval = interval
        self._health = health
        self._uses_cluster = bool(settings.dask_scheduler)
        self._storage = open_storage(settings.lake)
        self._inputs_reader = ReadoutInputsReader(settings.lake, health)
        self._lake = LakeProgress(reader, settings.topics, self._storage)
        self._failures = Failures()

        self._quick = _Lane(compute)
        self._slow = _Lane(compute_slow)
        self._refreshing = _Lane(refresh)
        self._estimates: dict[str, Duration] = {}
        self._costs: dict[str, Duration] = {}
        self._cooldown_until: dict[str, Instant] = {}
        self._reads = SharedReads()
        self._next_poll_at = 0
        self._is_guarded: dict[str, bool] = {}
        self._unguarded_at: dict[str, Instant] = {}

        self.newest: dict[str, ScheduledReadout] = {}
        self.failing: frozenset[str] = frozenset()
        """The flags whose last readout has failed. They have no entry in `newest`, so they take no step."""

    def step(self, demands: Mapping[str, ReadoutDemand], clock: Callable[[], Instant]) -> None:
        """Start the readout that is needed most in each free lane, and keep the readouts that have ended."""
        self._follow_flags(demands, clock())
        if clock() >= self._next_poll_at:
            self._next_poll_at = clock() + (self._interval or MINUTE)
            self._reads = SharedReads()
            self._reads.run(partial(self._find_due, demands, clock()))

        urgent = [flag_key for flag_key, demand in demands.items() if self._is_awaited(flag_key, demand, clock())]
        for lane in (self._quick, self._slow, self._refreshing):
            if lane.job is None:
                first_urgent = next((flag_key for flag_key in urgent if self._lane_of(flag_key) is lane), None)
                flag_key = first_urgent or lane.next_flag(clock(), self._cooldown_until)
                if flag_key and flag_key in demands:
                    self._begin(lane, demands[flag_key], clock())
            if (job := lane.job) and job.computed.done():
                lane.job = None
                self._finish(lane, job, clock())
                urgent = [flag_key for flag_key in urgent if flag_key != job.flag_key]

    def _follow_flags(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> None:
        """Begin a round for a new flag. Discard the readout of a flag that becomes unguarded, so it takes no step."""
        health = self._health.read(now)
        is_guarded = {flag_key: not health.hold_of(flag_key) for flag_key in demands}
        unguarded = [flag_key for flag_key in demands if self._is_guarded.get(flag_key) and not is_guarded[flag_key]]
        for flag_key in unguarded:
            self._unguarded_at[flag_key] = now
            self.newest.pop(flag_key, None)
        if unguarded or is_guarded.keys() != self._is_guarded.keys():
            self._next_poll_at = self._quick.next_round_at = now
        self._is_guarded = is_guarded

    def _find_due(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> None:
        """Tell each lane which of the flags in use are due."""
        failed_before = self.failing
        self.failing = frozenset(demands)  # this stays if the lake cannot be read
        inputs = self._inputs_reader.read([demand.contract for demand in demands.values()], now)
        outdated = []
        refreshable = []
        for flag_key, demand in demands.items():
            seen = self.newest[flag_key].inputs if flag_key in self.newest else None
            if choose_refresh(seen, inputs[flag_key], "store", demand.growth) == "recompute":
                outdated.append(flag_key)
            if choose_refresh(seen, inputs[flag_key], "show", demand.growth) == "refresh":
                refreshable.append(flag_key)
        due = self._flags_in_use(outdated, demands, now)

        self._estimates = {flag_key: current.cost for flag_key, current in inputs.items()}
        for lane in (self._quick, self._slow):
            lane.due = [flag_key for flag_key in due if self._lane_of(flag_key) is lane]
        self._quick.due.sort(key=lambda flag_key: not demands[flag_key].has_plan)
        self._refreshing.due = refreshable
        self.failing = failed_before.intersection(due)

    def _flags_in_use(self, flags: list[str], demands: Mapping[str, ReadoutDemand], now: Instant) -> list[str]:
        """Return the `flags` that have a plan, are at their offline gate, or whose verdicts can still change."""
        contracts = {flag_key: demand.contract for flag_key, demand in demands.items()}
        in_use = {key for key, contract in contracts.items() if contract.offline_gate and now < contract.live_since}
        in_use |= {flag_key for flag_key, demand in demands.items() if demand.has_plan}

        if others := {*flags} - in_use:  # counting their rows reads the archives
            longest_window = max(contract.window.maximum for contract in contracts.values())
            rows = count_recent_rows(self._storage, self._inputs_reader.manifests, others, now - longest_window - DAY)
            in_use |= {flag_key for flag_key in others if rows[flag_key]}
        return [flag_key for flag_key in flags if flag_key in in_use]

    def _is_awaited(self, flag_key: str, demand: ReadoutDemand, now: Instant) -> bool:
        """Return whether a step waits for records that the lake has, but the newest readout lacks."""
        needed = max(demand.read_through, demand.current_at)
        if not needed or flag_key in self.failing or not self._lake.has_reached(needed, now):
            return False
        if newest := self.newest.get(flag_key):
            self.newest[flag_key] = newest = replace(newest, lake_through=self._lake.read_through)
        return newest is None or not newest.covers(demand.read_through, demand.current_at)

    def _lane_of(self, flag_key: str) -> _Lane:
        cost = self._costs.get(flag_key, self._estimates.get(flag_key, 0))
        return self._slow if cost > MAX_QUICK_COST else self._quick

    def _begin(self, lane: _Lane, demand: ReadoutDemand, now: Instant) -> None:
        flag_key = demand.contract.flag_key
        lane.in_round.discard(flag_key)
        if lane is not self._refreshing:
            self._costs.setdefault(flag_key, self._estimates.get(flag_key, 0))  # no new estimate changes its lane now

        # A step relies on a plan's comparison to have all records up to `read_through`, so it lists the lake anew.
        self._reads = self._reads.or_new(_MAX_SHARED_AGE_S)
        reads = SharedReads() if demand.has_plan and lane is not self._refreshing else self._reads
        with sharing_reads(reads):
            inputs = self._inputs_reader.read([demand.contract], now)[flag_key]
        work = partial(reads.run, partial(lane.compute, flag_key))
        lane.job = _Job(flag_key, inputs, self._lake.read_through, self._start(work))

    def _finish(self, lane: _Lane, job: _Job, now: Instant) -> None:
        flag_key = job.flag_key
        lane.due = [other for other in lane.due if other != flag_key]
        result, cpu, observed = job.computed.result()
        pause = 0 if self._interval else round(cpu / MAX_CPU_SHARE)

        if lane is self._refreshing:
            lane.next_round_at += pause
            if result:
                self._keep_refreshed(job, result)
            return

        duration = now - job.inputs.at
        cost = duration if self._uses_cluster else cpu
        if result is None:
            self._costs[flag_key] = max(cost, self._costs[flag_key])
            self._cooldown_until[flag_key] = now + (self._interval or max(MINUTE, pause))
            self.failing |= {flag_key}
            self.newest.pop(flag_key, None)
            return

        self._costs[flag_key] = cost
        self._cooldown_until[flag_key] = now + duration // 10  # leaves the lane free for a step that awaits the lake
        self.failing -= {flag_key}
        stored = self._store(flag_key, replace(job.inputs, cost=cost, duration=duration), observed)
        lane.next_round_at += 0 if stored else pause  # a stored comparison has its own pause
        self._keep(job, ScheduledReadout(result, replace(job.inputs, stored=stored), job.read_through, duration))

    def _keep_refreshed(self, job: _Job, result: BaseReadout) -> None:
        """Keep a readout from a stored comparison, unless a later comparison has ended or failed meanwhile."""
        newest = self.newest.get(job.flag_key) or ScheduledReadout(result, job.inputs, read_through=0)
        if result.as_of >= newest.result.as_of and job.flag_key not in self.failing:
            self._keep(job, replace(newest, result=result, inputs=job.inputs))

    def _keep(self, job: _Job, readout: ScheduledReadout) -> None:
        if job.inputs.at >= self._unguarded_at.get(job.flag_key, 0):
            self.newest[job.flag_key] = readout

    def _store(self, flag_key: str, inputs: ReadoutInputs, observed: bytes) -> ReadoutInputs | None:
        """Store a slow comparison and return its inputs, or delete the file of a flag that has become quick."""
        with self._failures.attempt(f"store the readout of {flag_key} for the pages and commands"):
            if observed and inputs.cost >= MIN_STORED_COST:
                compared = replace(inputs, present=None, stored=None)
                write_stored(self._storage, flag_key, StoredComparison(compared, observed))
                return compared
            if inputs.stored:
                self._storage.delete(stored_name(flag_key))
        return None
