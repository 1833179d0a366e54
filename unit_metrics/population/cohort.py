"""Pairs a candidate with control: their units, the units' weights, and which metric values count."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TypeVar

import numpy as np

from contracts.aggregates import aggregate_traits
from contracts.comparison import ControlAndCandidate
from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import Metric, RatioMetric
from contracts.metric_traits import silence_counts_as_gap
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.horizon import DataHorizon
from unit_metrics.population.periods import EntryMinutes, Period, find_periods
from unit_metrics.population.silences import find_one_sided_silences, find_silences, find_stops
from unit_metrics.population.threads import map_in_threads
from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.population.values import Floats, GroupValues, ratio_of, reports_each_step, values_of

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class CohortMeasurement:
    """A metric in a cohort."""

    values: ControlAndCandidate[GroupValues]
    uncovered: Sequence[TimeSpan] = ()
    """The entry times of units for which the source delivered no matching rows. Their values are unknown."""
    uncovered_units: int = 0
    pending_units: int = 0
    """Units whose window has not ended yet."""
    stopped_since: ControlAndCandidate[int | None] = ControlAndCandidate(None, None)  # noqa: RUF009 - immutable
    """For each variation, the entry time since which it has had no rows while the other variation has had rows."""
    interrupted: Sequence[TimeSpan] = ()
    """The entry times of units whose window was cut short; their values are left out."""


@dataclass(frozen=True)
class Cohort:
    """The units that entered control or one candidate in one scope."""

    history: ExperimentHistory
    horizon: DataHorizon
    names: ControlAndCandidate[str]
    groups: ControlAndCandidate[UnitGroup]

    @cached_property
    def periods(self) -> list[Period]:
        edits = [allocation.used.until for allocation in self.history.allocations[:-1] if allocation.used]
        edits += self.history.shared_changes(self.names.candidate)
        return find_periods(self.groups.control.entered_at, self.groups.candidate.entered_at, edits)

    @property
    def is_concurrent(self) -> bool:
        """Whether both variations ever got units at the same time. If not, their values are shown but not compared."""
        return any(period.weight for period in self.periods)

    @cached_property
    def weights(self) -> ControlAndCandidate[Floats]:
        """The weight of each unit. Within a period, each variation's weights add up to the period's weight."""
        if not self.is_concurrent:
            return ControlAndCandidate(*(np.ones(len(group)) for group in self.groups))
        weights = np.array([period.weight for period in self.periods])
        units = np.array([[period.control, period.candidate] for period in self.periods]).T
        return ControlAndCandidate(*(np.repeat(weights / np.maximum(counts, 1), counts) for counts in units))

    @cached_property
    def request_weights(self) -> ControlAndCandidate[Floats]:
        """Like `weights`, but 0 for units that were only assigned, and made no request."""
        if all(group["calls"].all() for group in self.groups):
            return self.weights
        return ControlAndCandidate(
            *(weights * (group["calls"] > 0) for group, weights in zip(self.groups, self.weights, strict=True))
        )

    @cached_property
    def stops(self) -> ControlAndCandidate[list[TimeSpan]]:
        """The spans in which each variation got no traffic while another variation did, as after a rollback."""
        traffic = self.history.traffic
        times = self.history.traffic.slot_times
        all_calls = traffic.by_slot(np.ones(len(traffic.calls), bool))

        # A unit's calls come in bursts, so more calls must be absent before a stop is significant.
        calls = np.concatenate([group["attempts"] + group["evaluations"] for group in self.groups]).astype(np.float32)
        burst = float(calls @ calls / max(calls.sum(), 1)) or 1.0

        def stops_of(name: str) -> Iterator[TimeSpan]:
            for run in find_stops(all_calls, traffic.by_slot(traffic.is_variation(name)), burst):
                yield TimeSpan(int(times[run.start]), int(times[run.stop]) if run.stop < len(times) else ALL_TIME.until)

        return ControlAndCandidate(*([*stops_of(name)] for name in self.names))

    def map(self, function: Callable[..., _T], *arguments: Iterable[object]) -> ControlAndCandidate[_T]:
        """Call a function with control's arguments and with the candidate's, in parallel."""
        return ControlAndCandidate(*map_in_threads(function, *arguments, rows=min(len(group) for group in self.groups)))

    def measure(self, metric: Metric | RatioMetric, *, so_far: bool = False) -> CohortMeasurement:
        """Return the values of the units whose window has ended, was not interrupted, and is covered by its source.

        For a metric with a `minimumWindow`, only that minimum must have ended. With `so_far`, unfinished and
        interrupted windows count too, so that harm is found early.
        """
        if isinstance(metric, RatioMetric):
            numerator, denominator = (self.measure(part, so_far=so_far) for part in metric.parts)
            worse = max(numerator, denominator, key=lambda part: (part.uncovered_units, part.pending_units))
            stopped_since = ControlAndCandidate(
                *(
                    first or second
                    for first, second in zip(numerator.stopped_since, denominator.stopped_since, strict=True)
                )
            )
            return replace(
                worse,
                values=ControlAndCandidate(*map(ratio_of, numerator.values, denominator.values)),
                stopped_since=stopped_since,
            )

        duration = time_until_due(metric, so_far=so_far)
        interrupted = [] if so_far else self._find_interrupted(metric)
        left_out = [TimeSpan(0, self.horizon.known_since(metric, self.history)), *interrupted]

        per_step = reports_each_step(self.groups.control, metric)

        def measure_group(group: UnitGroup, weights: Floats) -> tuple[GroupValues, int]:
            is_included = np.ones(len(group), bool)
            for span in left_out:
                is_included[group.rows_in(span)] = False
            has_ended = group.entered_at <= self.horizon.known_until(metric, group["partition"]) - duration
            pending_units = int(np.count_nonzero(weights[is_included & ~has_ended]))
            return values_of(group, metric, is_included & has_ended, per_step=per_step), pending_units

        measured = self.map(measure_group, self.groups, self.weights)
        values = ControlAndCandidate(*(group_values for group_values, _ in measured))
        pending_units = sum(pending for _, pending in measured)
        uncovered, stopped_since = self._find_uncovered(metric, values)
        uncovered_units = 0
        for group, group_values, weights in zip(self.groups, values, self.weights, strict=True):
            for rows in map(group.rows_in, uncovered):
                uncovered_units += int(np.count_nonzero(weights[rows][group_values.is_due[rows]]))
                group_values.is_due[rows] = False
        return CohortMeasurement(values, uncovered, uncovered_units, pending_units, stopped_since, interrupted)

    def _find_interrupted(self, metric: Metric) -> list[TimeSpan]:
        """Return the entry times of the units that may still have been active when a variation's traffic stopped.

        Their values may be incomplete, so these units are left out of both variations.
        """
        active_time = min(metric.window.minimum, self._active_duration)
        times = [self.history.span.until, *(stop.since for stops in self.stops for stop in stops)]
        return [TimeSpan(time - active_time, time) for time in times]

    @cached_property
    def _active_duration(self) -> int:
        """The time after entry by which 99% of units have made their last call, in µs."""
        seconds = np.concatenate([group["active_seconds"] for group in self.groups])
        active = seconds[seconds > 0]
        rank = len(active) - len(seconds) // 100 - 1
        return int(np.partition(active, rank)[rank]) * 1_000_000 if rank >= 0 else 0

    @cached_property
    def _minutes(self) -> EntryMinutes:
        return EntryMinutes.of(*(group.entered_at for group in self.groups))

    def _find_uncovered(
        self, metric: Metric, values: ControlAndCandidate[GroupValues]
    ) -> tuple[list[TimeSpan], ControlAndCandidate[int | None]]:
        """Return the entry times for which a source lacks rows, and the value of `stopped_since`."""
        units, rows = np.zeros((2, 2, len(self._minutes.starts)), np.int64)
        for side, (group, group_values) in enumerate(zip(self.groups, values, strict=True)):
            units[side] = self._minutes.count(group.entered_at, group_values.is_due)
            rows[side] = self._minutes.count(group.entered_at, group_values.is_due & group_values.has_rows)

        has_units = units.any(axis=0)
        starts = self._minutes.starts[has_units]
        units = units[:, has_units]
        rows = rows[:, has_units]
        runs = find_silences(units.sum(axis=0), rows.sum(axis=0))

        stopped_since: list[int | None] = [None, None]
        has_cleared = any((group_values.has_rows & (group_values.total == 0)).any() for group_values in values)
        for side in np.flatnonzero(silence_counts_as_gap(metric, has_cleared=has_cleared)).tolist():
            own_runs = find_one_sided_silences(units[side], rows[side], units[1 - side], rows[1 - side])
            if metric.missing is not None:  # otherwise, units without rows have no value anyway
                runs += own_runs
            if own_runs and own_runs[-1].stop == len(starts):
                stopped_since[side] = int(starts[own_runs[-1].start])
        spans = [TimeSpan(int(starts[run.start]), int(starts[run.stop - 1]) + MINUTE) for run in runs]

        # A long metric window may include days on which the source delivered nothing. A unit's value is unknown if
        # these days make up over a quarter of its window.
        quarter = metric.window_us // 4
        for days in self.horizon.missing_days.get(metric.name, ()) if len(starts) else ():
            span = TimeSpan(days.since - 3 * quarter, days.until - quarter).intersection(
                TimeSpan(int(starts[0]), int(starts[-1]) + MINUTE)
            )
            if days.length > quarter and span.length:
                spans.append(span)
        return _merge_overlapping(spans), ControlAndCandidate(*stopped_since)


def _merge_overlapping(spans: Sequence[TimeSpan]) -> list[TimeSpan]:
    merged: list[TimeSpan] = []
    for span in sorted(spans):
        if merged and span.since <= merged[-1].until:
            merged[-1] = TimeSpan(merged[-1].since, max(merged[-1].until, span.until))
        else:
            merged.append(span)
    return merged


def is_conversion_rate(metric: Metric) -> bool:
    """Return whether a metric is the share of units with a success.

    Until the metric windows end, a variation whose successes come later looks worse than it is.
    """
    return metric.kind == "proportion" and metric.goal == "increase" and aggregate_traits(metric.aggregate).grows


def time_until_due(metric: Metric, *, so_far: bool) -> int:
    """Return how long after its entry a unit's value can be compared, in µs. See `Cohort.measure` for `so_far`."""
    if not so_far:
        return metric.window.minimum
    return min(metric.window.minimum, metric.after_us + (DAY if is_conversion_rate(metric) else HOUR))
