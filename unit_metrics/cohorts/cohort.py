"""Pairs a candidate with control: their units, the periods of their split, and the units' weights."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import SECOND, Duration
from contracts.metrics.intervals import ControlAndCandidate
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.cohorts.horizon import DataHorizon
from unit_metrics.cohorts.periods import Period, find_periods
from unit_metrics.cohorts.unit_sets import UnitSet
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.tasks.summaries import TimeCounts, merge_all


@dataclass(frozen=True, slots=True)
class UnitWeights:
    """The weight of a unit, which depends on its variation and on the period in which it entered."""

    period_starts: Sequence[int] = (0,)
    by_variation: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """The weight in each period. The units of a variation that is not listed have the weight 1."""

    def of_units(self, group: UnitGroup) -> Floats:
        first_rows = group.entered_at.searchsorted(self.period_starts)
        return np.repeat(self.by_variation.get(group.variation, [1.0]), np.diff(first_rows, append=len(group)))

    def of_requesting_units(self, group: UnitGroup) -> Floats:
        """Like `of_units`, but 0 for units that were only assigned, and made no request."""
        weights: Floats = self.of_units(group) * (group["requests"] > 0)
        return weights


EQUAL_WEIGHTS: Final = UnitWeights()


class _CallMoments(NamedTuple):
    """The sum of the units' numbers of calls, and the sum of their squares."""

    calls: float
    squares: float


@dataclass(frozen=True)
class Cohort:
    """The units that entered control or one candidate in one scope."""

    experiment: FlagExperiment
    horizon: DataHorizon
    names: ControlAndCandidate[str]
    units: ControlAndCandidate[UnitSet]

    @property
    def query(self) -> EntryQuery:
        return self.units.control.entries.layout.query

    def summarise[Summary](self, function: Callable[..., Summary], *arguments: object) -> ControlAndCandidate[Summary]:
        """Return a summary of each variation's units.

        Tasks call `function(group, *arguments)` with each `UnitGroup`, and the results are merged.
        """
        control = self.units.control
        return ControlAndCandidate(*control.entries.summarise_groups(self.names, control.scope, function, *arguments))

    def summarise_both[Summary](self, function: Callable[..., Summary], *arguments: object) -> Summary:
        """Like `summarise`, but return one summary of the units of both variations."""
        return merge_all(self.summarise(function, *arguments))

    @cached_property
    def periods(self) -> list[Period]:
        edits = [allocation.used.until for allocation in self.experiment.allocations[:-1] if allocation.used]
        edits += self.experiment.shared_changes(self.names.candidate)
        return find_periods(self.units.control.minutes, self.units.candidate.minutes, edits)

    @property
    def is_concurrent(self) -> bool:
        """Whether both variations ever got units at the same time. If not, their values are shown but not compared."""
        return any(period.weight for period in self.periods)

    @cached_property
    def weights(self) -> UnitWeights:
        """The units' weights. Within a period, each variation's weights add up to the period's weight."""
        if not self.is_concurrent:
            return EQUAL_WEIGHTS
        control = [period.weight / max(period.control, 1) for period in self.periods]
        candidate = [period.weight / max(period.candidate, 1) for period in self.periods]
        starts = [period.since for period in self.periods]
        return UnitWeights(starts, {self.names.control: control, self.names.candidate: candidate})

    def is_compared(self, entry_times: Integers) -> Booleans:
        """Return for each entry time whether its units have a weight. After a rollback, for example, they have none."""
        if not self.is_concurrent:
            return np.ones(len(entry_times), bool)
        has_weight = np.array([period.weight > 0 for period in self.periods])
        return has_weight[np.searchsorted(self.weights.period_starts, entry_times, "right") - 1]

    def count_compared(self, minutes: TimeCounts) -> int:
        """Return how many units have a weight, given their number in each minute of entry."""
        return int(minutes.counts[self.is_compared(minutes.starts)].sum())

    @cached_property
    def stops(self) -> ControlAndCandidate[list[TimeSpan]]:
        """The spans in which each variation got no traffic while another variation did, as after a rollback."""
        return ControlAndCandidate(*(self.experiment.stops_of(name, self.burst) for name in self.names))

    @cached_property
    def burst(self) -> float:
        """The number of calls that the unit of a typical call makes."""
        moments = self.summarise_both(_sum_calls)
        return float(moments.squares / moments.calls) if moments.calls else 1.0

    @cached_property
    def active_duration(self) -> Duration:
        """The time after entry by which 99% of units have made their last call."""
        durations = self.summarise_both(_count_active_durations)
        rank = durations.total - durations.total // 100
        return int(durations.starts[np.searchsorted(durations.counts.cumsum(), rank)]) if durations.total else 0


def _sum_calls(group: UnitGroup) -> _CallMoments:
    calls = (group["attempts"] + group["evaluations"]).astype(float)
    return _CallMoments(float(calls.sum()), float(np.square(calls).sum()))


def _count_active_durations(group: UnitGroup) -> TimeCounts:
    seconds = np.sort(group["active_seconds"]).clip(0).astype(np.int64)
    return TimeCounts.of(seconds * SECOND, SECOND)
