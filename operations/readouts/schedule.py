"""Keeps the responder's newest readout of each flag, for release steps and for notifications."""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from contracts.durations import DAY, MINUTE, Duration, Instant
from contracts.flags import Contract
from operations.readouts.compute import ComputedReadout
from operations.readouts.inputs import MAX_DATA_GROWTH, ReadoutInputs, ReadoutInputsReader
from operations.readouts.lake_progress import LakeProgress
from operations.readouts.stored import (
    MAX_CPU_SHARE,
    MIN_STORED_COST,
    ComparisonStamp,
    StoredComparison,
    read_stored,
    stored_name,
    write_stored,
)
from pipeline.runtime.kafka.topic_reader import TopicReader
from pipeline.runtime.settings import Settings
from readout.result import BaseReadout
from signals.failures import Failures
from sinks.health_reader import HealthReader
from sinks.snapshot import active_flags
from sinks.storage import open_storage
from sinks.storage.shared_reads import SharedReads, sharing_reads, stop_sharing

_MAX_SHARED_AGE_S: Final = 60.0
"""The readouts of a round see the lake as it was at the round's start, unless the round takes longer than this."""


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


class ReadoutSchedule:
    """Computes each readout once per change of its inputs, in rounds. An approved stage does not wait for a round.

    A slow comparison is stored in the lake, and is repeated only when its stamp is due. `ReadoutRefresher` keeps the
    present of such a flag current.

    One thread calls `step`; any thread may read `newest`, `failing` and `stamps`.
    """

    def __init__(
        self,
        settings: Settings,
        reader: TopicReader,
        compute: Callable[[str], ComputedReadout],
        interval: Duration | None,
        health: HealthReader,
    ) -> None:
        """`interval` is the time between two rounds: by default a minute, or ten times the last round's CPU time."""
        self._compute = compute
        self._interval = interval
        self._storage = open_storage(settings.lake)
        self._inputs_reader = ReadoutInputsReader(settings.lake, health)
        self._lake = LakeProgress(reader, settings.topics, self._storage)
        self._queue: dict[str, ReadoutInputs] = {}
        """The flags that the current round has yet to compute."""
        self._round_flags: set[str] = set()
        self._round_began_at = 0
        self._round_cpu = 0
        self._round_reads = SharedReads()
        self._failed_at = 0
        self._rests_until = 0
        """Routine readouts wait until this time, so that `LakeProgress` can catch up after a slow readout."""
        self._uses_cluster = bool(settings.dask_scheduler)
        self._failures = Failures()
        self._lock = threading.Lock()
        self.stamps: dict[str, ComparisonStamp] = {}
        """The flags that have a stored comparison."""
        self._health = health
        self._unguarded: set[str] = set()
        self.newest: dict[str, ScheduledReadout] = {}
        self.failing: frozenset[str] = frozenset()
        """The flags whose last readout has failed. They have no entry in `newest`, so they take no step."""

    def step(self, demands: Mapping[str, ReadoutDemand], clock: Callable[[], Instant]) -> None:
        """Compute the readout that is needed most, if any is due."""
        now = clock()
        self._follow_health(demands, now)
        has_new_flag = not demands.keys() <= self._round_flags
        if not self._queue and (now >= self._next_round_at() or has_new_flag):
            self._begin_round(demands, now)

        for flag_key, demand in demands.items():
            if self._needs_readout_now(flag_key, demand, now):
                with sharing_reads(SharedReads()):
                    inputs = self._inputs_reader.read([demand.contract], now)[flag_key]
                    self._update(flag_key, inputs, clock)
                return

        if not self._queue or now < self._rests_until:
            return

        # A step relies on a plan's readout to have all records up to `read_through`, so it lists the lake anew.
        flag_key, inputs = next(iter(self._queue.items()))
        has_plan = flag_key in demands and demands[flag_key].has_plan
        self._round_reads = self._round_reads.or_new(_MAX_SHARED_AGE_S)
        with sharing_reads(SharedReads() if has_plan else self._round_reads):
            self._update(flag_key, inputs, clock)

    def accept_refresh(self, flag_key: str, refreshed: ScheduledReadout) -> None:
        """Keep a readout from a stored comparison, unless a later comparison has ended or failed meanwhile."""
        with self._lock:
            newest = self.newest.get(flag_key, refreshed)
            if refreshed.result.as_of >= newest.result.as_of and flag_key not in self.failing:
                self.newest[flag_key] = replace(newest, result=refreshed.result, inputs=refreshed.inputs)

    def _needs_readout_now(self, flag_key: str, demand: ReadoutDemand, now: Instant) -> bool:
        """Return whether a step waits for records that the lake has, but the newest readout lacks."""
        needed = max(demand.read_through, demand.current_at)
        if not needed or flag_key in self.failing or not self._lake.has_reached(needed, now):
            return False
        with self._lock:
            if newest := self.newest.get(flag_key):
                self.newest[flag_key] = newest = replace(newest, lake_through=self._lake.read_through)
        return newest is None or not newest.covers(demand.read_through, demand.current_at)

    def _follow_health(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> None:
        """Discard a flag's readout when the flag becomes unguarded, so that no step is taken on an earlier readout."""
        health = self._health.read(now)
        unguarded = {flag_key for flag_key in demands if health.guard_of(flag_key).problem}
        has_new_problem = not unguarded <= self._unguarded
        self._unguarded = unguarded
        if has_new_problem:
            with self._lock:
                self.newest = {key: readout for key, readout in self.newest.items() if key not in unguarded}
            self._begin_round(demands, now)

    def _next_round_at(self) -> Instant:
        interval = self._interval or max(MINUTE, round(self._round_cpu / MAX_CPU_SHARE))
        return max(self._round_began_at, self._failed_at) + interval

    def _begin_round(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> None:
        self._round_flags = {*demands}
        self._round_began_at = now
        self._round_cpu = 0
        self._round_reads = SharedReads()
        with sharing_reads(self._round_reads):
            self._queue_outdated(demands, now)

    def _queue_outdated(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> None:
        """Queue the flags that are in use and whose readout is outdated."""
        failed_before = self.failing
        self.failing = frozenset(demands)  # this stays if the lake cannot be read
        inputs = self._inputs_reader.read([demand.contract for demand in demands.values()], now)

        stored = {flag_key: read_stored(self._storage, flag_key) for flag_key in demands}
        stamps = {flag_key: comparison.stamp for flag_key, comparison in stored.items() if comparison}

        def is_outdated(flag_key: str) -> bool:
            if flag_key in stamps:
                return stamps[flag_key].is_due(inputs[flag_key])
            newest = self.newest.get(flag_key)
            has_lost_file = flag_key in self.stamps
            return has_lost_file or inputs[flag_key].outdate(
                newest.inputs if newest else None, demands[flag_key].growth
            )

        outdated = {flag_key: demand for flag_key, demand in demands.items() if is_outdated(flag_key)}
        self.stamps = stamps
        self._queue = {flag_key: inputs[flag_key] for flag_key in self._flags_in_use(outdated, now)}
        self.failing = failed_before.intersection(self._queue)

    def _flags_in_use(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> list[str]:
        """Return the flags that have a plan, are at their offline gate, or whose verdicts can still change."""
        planned = [flag_key for flag_key, demand in demands.items() if demand.has_plan]
        others = {flag_key: demand.contract for flag_key, demand in demands.items() if not demand.has_plan}
        if not others:
            return planned
        at_gate = [key for key, contract in others.items() if contract.offline_gate and now < contract.live_since]
        longest_window = max(contract.window.maximum for contract in others.values())
        return [*planned, *at_gate, *active_flags(self._storage, [*others], now - longest_window - DAY)]

    def _update(self, flag_key: str, inputs: ReadoutInputs, clock: Callable[[], Instant]) -> None:
        """Compute a flag's readout from all records, and keep it."""
        self._queue.pop(flag_key, None)
        began = clock()
        result, cpu, observed = self._compute(flag_key)
        duration = clock() - began
        if result is None:
            self._round_cpu += cpu
            self._failed_at = clock()
            with self._lock:
                self.failing |= {flag_key}
                self.newest.pop(flag_key, None)
            return

        stamp = ComparisonStamp(replace(inputs, present=None), duration if self._uses_cluster else cpu, duration)
        if not self._store(flag_key, StoredComparison(stamp, observed)):
            self._round_cpu += cpu  # a stored comparison has its own pause, and so delays no other flag
        self._rests_until = clock() + duration // 10
        with self._lock:
            self.failing -= {flag_key}
            self.newest[flag_key] = ScheduledReadout(result, inputs, self._lake.read_through, duration)

    def _store(self, flag_key: str, comparison: StoredComparison) -> bool:
        """Store a slow comparison, or delete the file of a flag that has become quick.

        Return whether the flag's comparisons are stored. That also holds if a deletion has overtaken this comparison.
        """
        had_file = self.stamps.pop(flag_key, None) is not None
        stop_sharing()  # the listings are as old as the comparison
        with self._failures.attempt(f"store the readout of {flag_key} for the pages and commands"):
            is_slow = bool(comparison.observed) and comparison.stamp.cost >= MIN_STORED_COST
            if is_slow and write_stored(self._storage, flag_key, comparison):
                self.stamps[flag_key] = comparison.stamp
            elif had_file and not is_slow:
                self._storage.delete(stored_name(flag_key))
            return is_slow
        return False
