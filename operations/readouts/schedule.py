"""Keeps the responder's newest readout of each flag, for release steps and for notifications. Times are µs."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from contracts.durations import DAY, MINUTE
from contracts.flags import Contract
from operations.readouts.compute import ComputedReadout
from operations.readouts.inputs import MAX_DATA_GROWTH, ReadoutInputs, ReadoutInputsReader
from operations.readouts.lake_progress import LakeProgress
from pipeline.runtime.kafka.topic_reader import TopicReader
from pipeline.runtime.settings import Settings
from readout.result import BaseReadout
from sinks.health_reader import HealthReader
from sinks.snapshot import active_flags
from sinks.storage import open_storage
from sinks.storage.shared_reads import SharedReads, sharing_reads

MAX_CPU_SHARE: Final = 0.1
"""The share of one core that routine readouts may use."""

_MAX_SHARED_AGE_S: Final = 60.0
"""The readouts of a round see the lake as it was at the round's start, unless the round takes longer than this."""


class ReadoutDemand(NamedTuple):
    """How fresh the readout of a flag must be."""

    contract: Contract
    has_plan: bool = False
    """A release plan needs a readout even while its flag has no traffic."""
    awaits_traffic: bool = False
    """Whether a step is not verified yet, so that any new record matters."""
    read_through: int = 0
    """An approved stage needs one readout with all records that were published before this time."""


@dataclass(frozen=True, slots=True)
class ScheduledReadout:
    """A readout, and what it was computed from."""

    result: BaseReadout
    inputs: ReadoutInputs
    read_through: int
    """The lake had all records that were published before this time; 0 if that is unknown."""


class ReadoutSchedule:
    """Computes each readout once per change of its inputs, in rounds. An approved stage does not wait for a round.

    One thread calls `step`; any thread may read `newest` and `failing`.
    """

    def __init__(
        self,
        settings: Settings,
        reader: TopicReader,
        compute: Callable[[str], ComputedReadout],
        interval: int | None,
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
        self._health = health
        self._unguarded: set[str] = set()
        self.newest: dict[str, ScheduledReadout] = {}
        self.failing: frozenset[str] = frozenset()
        """The flags whose last readout has failed. They have no entry in `newest`, so they take no step."""

    def step(self, demands: Mapping[str, ReadoutDemand], clock: Callable[[], int]) -> BaseReadout | None:
        """Compute and return the readout that is needed most; None if no readout is due, or if it has failed."""
        now = clock()
        self._follow_health(demands, now)
        has_new_flag = not demands.keys() <= self._round_flags
        if not self._queue and (now >= self._next_round_at() or has_new_flag):
            self._begin_round(demands, now)

        for flag_key, demand in demands.items():
            newest = self.newest.get(flag_key)
            awaits_lake = demand.read_through > (newest.read_through if newest else 0) and flag_key not in self.failing
            if awaits_lake and self._lake.has_reached(demand.read_through, now):
                with sharing_reads(SharedReads()):
                    inputs = self._inputs_reader.read([demand.contract], now)[flag_key]
                    return self._update(flag_key, inputs, clock)

        if not self._queue:
            return None

        # A step relies on a plan's readout to have all records up to `read_through`, so it lists the lake anew.
        flag_key, inputs = next(iter(self._queue.items()))
        has_plan = flag_key in demands and demands[flag_key].has_plan
        self._round_reads = self._round_reads.or_new(_MAX_SHARED_AGE_S)
        with sharing_reads(SharedReads() if has_plan else self._round_reads):
            return self._update(flag_key, inputs, clock)

    def _follow_health(self, demands: Mapping[str, ReadoutDemand], now: int) -> None:
        """Discard a flag's readout when the flag becomes unguarded, so that no step is taken on an earlier readout."""
        health = self._health.read(now)
        unguarded = {flag_key for flag_key in demands if health.guard_of(flag_key).problem}
        has_new_problem = not unguarded <= self._unguarded
        self._unguarded = unguarded
        if has_new_problem:
            self.newest = {key: readout for key, readout in self.newest.items() if key not in unguarded}
            self._begin_round(demands, now)

    def _next_round_at(self) -> int:
        interval = self._interval or max(MINUTE, round(self._round_cpu / MAX_CPU_SHARE))
        return max(self._round_began_at, self._failed_at) + interval

    def _begin_round(self, demands: Mapping[str, ReadoutDemand], now: int) -> None:
        self._round_flags = {*demands}
        self._round_began_at = now
        self._round_cpu = 0
        self._round_reads = SharedReads()
        with sharing_reads(self._round_reads):
            self._queue_outdated(demands, now)

    def _queue_outdated(self, demands: Mapping[str, ReadoutDemand], now: int) -> None:
        """Queue the flags that are in use and whose readout is outdated."""
        failed_before = self.failing
        self.failing = frozenset(demands)  # this stays if the lake cannot be read
        inputs = self._inputs_reader.read([demand.contract for demand in demands.values()], now)

        outdated = {}
        for flag_key, demand in demands.items():
            newest = self.newest.get(flag_key)
            growth = 0 if demand.awaits_traffic else MAX_DATA_GROWTH
            if newest is None or inputs[flag_key].outdate(newest.inputs, growth):
                outdated[flag_key] = demand
        self._queue = {flag_key: inputs[flag_key] for flag_key in self._flags_in_use(outdated, now)}
        self.failing = failed_before.intersection(self._queue)

    def _flags_in_use(self, demands: Mapping[str, ReadoutDemand], now: int) -> list[str]:
        """Return the flags that have a plan, are at their offline gate, or whose verdicts can still change."""
        planned = [flag_key for flag_key, demand in demands.items() if demand.has_plan]
        others = {flag_key: demand.contract for flag_key, demand in demands.items() if not demand.has_plan}
        if not others:
            return planned
        at_gate = [key for key, contract in others.items() if contract.offline_gate and now < contract.live_since]
        longest_window = max(contract.window.maximum for contract in others.values())
        return [*planned, *at_gate, *active_flags(self._storage, [*others], now - longest_window - DAY)]

    def _update(self, flag_key: str, inputs: ReadoutInputs, clock: Callable[[], int]) -> BaseReadout | None:
        self._queue.pop(flag_key, None)
        result, cpu = self._compute(flag_key)
        self._round_cpu += cpu
        if result is None:
            self._failed_at = clock()
            self.failing |= {flag_key}
            self.newest.pop(flag_key, None)
        else:
            self.failing -= {flag_key}
            self.newest[flag_key] = ScheduledReadout(result, inputs, self._lake.read_through)
        return result
