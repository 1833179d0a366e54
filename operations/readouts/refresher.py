"""Keeps the responder's readouts of large flags current between their comparisons."""

from collections.abc import Callable, Mapping

from contracts.durations import MINUTE, Duration, Instant
from contracts.times import to_datetime
from operations.readouts.compute import ComputedReadout
from operations.readouts.inputs import ReadoutInputs, ReadoutInputsReader
from operations.readouts.schedule import ReadoutDemand, ReadoutSchedule, ScheduledReadout
from operations.readouts.stored import MAX_CPU_SHARE, ComparisonStamp
from readout.format import to_second
from sinks.storage.shared_reads import SharedReads, sharing_reads


class ReadoutRefresher:
    """Adds the present to stored comparisons, in its own thread, so that no exclusion waits for a comparison."""

    def __init__(
        self,
        schedule: ReadoutSchedule,
        inputs_reader: ReadoutInputsReader,
        refresh: Callable[[str], ComputedReadout],
        interval: Duration | None,
    ) -> None:
        """`interval` is as for the schedule."""
        self._schedule = schedule
        self._inputs_reader = inputs_reader
        self._refresh = refresh
        self._interval = interval
        self._next_at = 0

    def step(self, demands: Mapping[str, ReadoutDemand], now: Instant) -> None:
        """Refresh the readouts whose inputs have changed, if a round is due."""
        stamps = self._schedule.stamps.copy()
        usable = [key for key, stamp in stamps.items() if key in demands and not stamp.has_expired(now)]
        if not usable or now < self._next_at:
            return

        cpu = 0
        try:
            with sharing_reads(SharedReads()):
                inputs = self._inputs_reader.read([demands[key].contract for key in usable], now)
                cpu = sum(self._update(demands[key], inputs[key], stamps[key]) for key in usable)
        finally:
            self._next_at = now + (self._interval or max(MINUTE, round(cpu / MAX_CPU_SHARE)))

    def _update(self, demand: ReadoutDemand, inputs: ReadoutInputs, stamp: ComparisonStamp) -> Duration:
        """Refresh a readout if it is outdated, or if another responder has a later comparison. Return the CPU time."""
        flag_key = demand.contract.flag_key
        newest = self._schedule.newest.get(flag_key)
        is_superseded = newest and to_second(to_datetime(stamp.inputs.at)) > newest.result.as_of
        if not is_superseded and not inputs.outdate(newest.inputs if newest else None, demand.growth):
            return 0

        result, cpu, _ = self._refresh(flag_key)
        if result:
            refreshed = ScheduledReadout(result, inputs, read_through=0, duration=stamp.duration)
            self._schedule.accept_refresh(flag_key, refreshed)
        return cpu
