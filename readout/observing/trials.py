"""Reduces the cohorts of a candidate to a `Trial`: each metric overall, over time, by segment and in recent traffic."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial
from typing import Final

import numpy as np

from contracts.durations import DAY, HOUR
from contracts.flags import Metric, Ratio
from contracts.times import to_datetime, to_microseconds
from readout.observed import INCIDENTS, Calls, Coverage, MetricSeen, Pair, Point, Segment, Trial, ordered
from readout.observing.samples import EVERY_UNIT, Rows, sample_of, share_of
from readout.observing.sources import coverage_of
from readout.observing.splits import find_imbalance, period_rows
from readout.result import PeriodRow
from sinks.formats.arrays import Booleans, Integers, is_first
from sinks.population.cohort import Both, Cohort, Floats, Values, is_awaited
from sinks.population.entries import Group, Percentages
from sinks.population.population import PHASE, RECENT, Population
from sinks.population.traffic import ALWAYS, Span

LATELY: Final = 7 * DAY
"""Before the last unit: the time that counts for how fast units come."""

_SEGMENTS: Final = 20  # values of an attribute that are compared, the most frequent ones
_NO_VALUE: Final = "(none)"  # the segment of the units that lack an attribute
_POINTS: Final = 24  # of a metric over time
_FEW_POINTS: Final = 2  # for a large test, since each point reads all units before it
_FEWEST_LATELY: Final = 20  # units that show which route runs
_LARGE: Final = 2_000_000


@dataclass(frozen=True)
class TrialReader:
    """Reads one candidate against control."""

    population: Population
    candidate: str
    final_at: int | None
    """The decision date in µs, if it qualifies for a final analysis."""

    def read(self) -> Trial:
        cohort, contract = self._cohort, self.population.history.contract
        metrics = ordered(contract)
        listed = [name for name in self.population.attributes if name in (contract.attributes or ())]
        return Trial(
            units=Both(*(int(np.count_nonzero(weights)) for weights in cohort.weights)),
            metrics={metric.name: self._metric(metric) for metric in metrics},
            periods=self._periods,
            clean=self._clean(metrics[0]),
            calls=self._calls(),
            imbalance=find_imbalance(cohort, listed),
        )

    @property
    def _cohort(self) -> Cohort:
        return self._cohort_of(PHASE, None)

    @cached_property
    def _cohort_of(self) -> Callable[[str, str | None], Cohort]:
        """Gives the cohort of a scope and unit, so that its periods and weights are computed once."""
        return cache(partial(self.population.cohort, self.candidate))

    @cached_property
    def _periods(self) -> list[PeriodRow]:
        allocations = self.population.history.allocations if self.population.phase == "ab" else ()
        return [*period_rows(self._cohort, allocations)]

    def _metric(self, metric: Metric | Ratio) -> MetricSeen:
        cohort = self._cohort_of(PHASE, metric.unit)
        measured = cohort.measure(metric, so_far=self.population.is_provisional)
        measure = _Measure(cohort, measured.values, metric.quantile)
        overall = measure.pair()
        seen = MetricSeen(
            overall=overall,
            declared=self._declared(measure),
            contrast=_contrast(measure, metric),
            coverage=coverage_of(self.population, cohort, metric, measured),
            trend=[*_trend(measure, overall)],
        )
        if metric.unit:
            seen = replace(seen, entered=sum(map(len, cohort.groups)), arrivals=_arrivals(cohort, self._cohort))
        if metric.role == "primary":
            seen = replace(seen, days=_days_with_values(measure))
        if metric.role != "other":
            seen = replace(seen, final=self._final(measure, metric, seen.coverage))
        if metric.role != "other" or metric is ordered(cohort.history.contract)[0]:
            seen = replace(seen, segments=[*self._segments(measure)])
        if metric.role != "other" and not any(is_awaited(part) and part.window_us > DAY for part in metric.parts):
            recent = self._recent(metric, lambda cohort: cohort.measure(metric, so_far=True).values)
            seen = replace(seen, recent=recent)
        return seen

    @cached_property
    def _undeclared(self) -> list[Span]:
        periods = [period for period in self._periods if period.is_declared is False]
        return [Span(to_microseconds(period.from_), to_microseconds(period.until)) for period in periods]

    def _declared(self, measure: "_Measure") -> Pair | None:
        return measure.without(self._undeclared).pair() if self._undeclared else None

    def _final(self, measure: "_Measure", metric: Metric | Ratio, coverage: Coverage) -> Pair | None:
        """Return the units that entered by the decision date, once all their values have come."""
        horizon = self.population.horizon
        if self.final_at is None or self.population.phase != "ab":
            return None
        if min(horizon.complete_until(part) for part in metric.parts) < self.final_at + metric.window_us:
            return None
        if coverage.has_tail and to_microseconds(coverage.gaps[-1][0]) < self.final_at:
            return None
        return measure.without([*self._undeclared, Span(self.final_at, ALWAYS.until)]).pair()

    def _segments(self, measure: "_Measure") -> Iterator[Segment]:
        for attribute in self.population.attributes:
            columns = [group.attribute(attribute) for group in measure.cohort.groups]
            values = [_NO_VALUE if value is None else value for value in columns[0].values]
            units = np.sum([np.bincount(column.codes, minlength=len(values)) for column in columns], axis=0)
            present = np.flatnonzero(units).tolist()
            if [values[code] for code in present] == [_NO_VALUE]:
                continue
            for code in sorted(present, key=lambda code: (-units[code], values[code]))[:_SEGMENTS]:
                rows = [np.flatnonzero(column.codes == code) for column in columns]
                yield Segment(attribute, values[code], measure.pair(rows))

    def _recent(self, metric: Metric | Ratio | None, values: Callable[[Cohort], Both[Values]]) -> dict[str, Pair]:
        unit, quantile = (metric.unit, metric.quantile) if metric else (None, None)
        cohorts = {scope: self._cohort_of(scope, unit) for scope in RECENT}
        return {
            scope: _Measure(cohort, values(cohort), quantile).pair()
            for scope, cohort in cohorts.items()
            if cohort.is_concurrent
        }

    def _clean(self, metric: Metric | Ratio) -> Pair:
        cohort = self._cohort_of(PHASE, metric.unit)
        values = cohort.measure(metric, so_far=self.population.is_provisional).values
        incidents = (np.logical_or.reduce([group[mark] for mark in INCIDENTS.values()]) for group in cohort.groups)
        clean = (replace(own, is_due=own.is_due & ~marked) for own, marked in zip(values, incidents, strict=True))
        return _Measure(cohort, Both(*clean), metric.quantile).pair()

    def _calls(self) -> Calls:
        cohort, history = self._cohort, self.population.history
        group, weights = cohort.groups.candidate, cohort.weights.candidate
        marks = {
            "fallback": group["fallback"],
            "failure": group["failed"],
            "unanswered": group["failed"] | group["cancelled"],
        }
        return Calls(
            unanswered=MetricSeen(_Measure(cohort, _unanswered(cohort)).pair(), recent=self._recent(None, _unanswered)),
            rates={name: share_of(is_marked, weights) for name, is_marked in marks.items()},
            own_route=_share(self._ran_own_route(group), weights),
            control_route=_share(group.ran(cohort.names.control, history.contract.window_us), weights),
            own_route_lately=self._own_route_lately(),
            is_running=Both(*map(self._is_running, cohort.names, cohort.stops)),
            quiet_days=Both(*map(self._quiet_days, cohort.names)),
        )

    def _own_route_lately(self) -> float:
        group = self._cohort_of(next(iter(RECENT)), None).groups.candidate
        return round(float(self._ran_own_route(group).mean()) / 100, 9) if len(group) >= _FEWEST_LATELY else 1.0

    def _ran_own_route(self, group: Group) -> Percentages:
        percentages = group.ran(self.candidate, self.population.history.contract.window_us)
        return np.where(group["route_drift"], np.uint8(0), percentages)

    def _is_running(self, variation: str, stops: Sequence[Span]) -> bool:
        allocation = self.population.history.contract.allocation if self.population.phase == "ab" else None
        has_stopped = bool(stops) and stops[-1].until == ALWAYS.until
        return not has_stopped and (not allocation or variation in allocation)

    def _quiet_days(self, variation: str) -> int:
        traffic = self.population.history.traffic
        used = traffic.extent(traffic.of(variation)) or traffic.extent(traffic.calls > 0)
        return max(self.population.horizon.watermark - used.until, 0) // DAY if used else 0


@dataclass(frozen=True)
class _Measure:
    """The values of a metric in a cohort."""

    cohort: Cohort
    values: Both[Values]
    quantile: float | None = None

    def pair(self, rows: Sequence[Rows] = (EVERY_UNIT, EVERY_UNIT)) -> Pair:
        sides = zip(self.values, self.cohort.weights, rows, strict=True)
        return Both(*(sample_of(values, weights, self.quantile, own) for values, weights, own in sides))

    def without(self, spans: Sequence[Span]) -> "_Measure":
        """Leave out the units that entered in these spans."""
        kept = Both(*(replace(values, is_due=values.is_due.copy()) for values in self.values))
        for group, values in zip(self.cohort.groups, kept, strict=True):
            for span in spans:
                values.is_due[group.rows_in(span)] = False
        return replace(self, values=kept)


def units_per_day(group: Group, entered: Span) -> float:
    """Return how many units have come per day lately, given the span in which all units entered."""
    span = entered.within(Span(entered.until - LATELY, ALWAYS.until))
    rows = group.rows_in(span)
    return float((rows.stop - rows.start) * DAY / span.length) if span.length > 1 else 0.0


def entry_span(groups: Sequence[Group]) -> Span | None:
    """Return the span from the first to the last entry; None without units."""
    times = [group.entered_at for group in groups if len(group)]
    if not times:
        return None
    return Span(min(int(each[0]) for each in times), max(int(each[-1]) for each in times) + 1)


def _trend(measure: _Measure, overall: Pair) -> Iterator[Point]:
    groups = measure.cohort.groups
    span = entry_span(groups)
    if span is None or not measure.cohort.is_concurrent:
        return
    points = _FEW_POINTS if sum(map(len, groups)) > _LARGE else _POINTS
    for number in range(1, points):
        until = span.since + span.length * number // points
        yield Point(to_datetime(until), measure.pair([group.rows_in(Span(0, until)) for group in groups]))
    yield Point(to_datetime(span.until), overall)


def _contrast(measure: _Measure, metric: Metric | Ratio) -> float:
    """Return by how much more the candidate's units ran its route than control's, in the metric's own window."""
    cohort = measure.cohort
    control, candidate = (
        _share(group.ran(cohort.names.candidate, metric.window_us), weights, values.is_due)
        for group, weights, values in zip(cohort.groups, cohort.weights, measure.values, strict=True)
    )
    return round(candidate - control, 6) if measure.values.candidate.is_due.any() else 1.0


def _share(percentages: Percentages, weights: Floats, is_counted: Booleans | None = None) -> float:
    """Return the weighted mean of the units' percentages, from 0 to 1."""
    if len(percentages) and percentages.min() == percentages.max():  # the usual case
        return int(percentages[0]) / 100
    if is_counted is not None:
        weights = weights * is_counted
    return round(float(np.average(percentages, weights=weights)) / 100, 9) if weights.any() else 0.0


def _unanswered(cohort: Cohort) -> Both[Values]:
    """Return the share of calls that failed or were cancelled."""

    def values_of(group: Group) -> Values:
        unanswered = group["unanswered"].astype(float)
        return Values(np.ones(len(group), bool), unanswered > 0, unanswered, group["calls"].astype(float))

    return Both(*map(values_of, cohort.groups))


def _days_with_values(measure: _Measure) -> float:
    """Return for how many days of entry a metric is known. A day without any such unit does not count."""
    hours: list[Integers] = []
    for group, weights, values in zip(measure.cohort.groups, measure.cohort.weights, measure.values, strict=True):
        entered = group.entered_at[values.is_due & (weights > 0)] // HOUR
        hours.append(entered[is_first(entered)])

    steps = np.diff(np.unique(np.concatenate(hours)))
    if not len(steps):
        return 0.0
    usual = min(float(np.median(steps)), 24)
    return float(np.where(steps <= 24, steps, usual).sum() + usual) / 24  # noqa: PLR2004 - hours of a day


def _arrivals(others: Cohort, assigned: Cohort) -> float | None:
    """Return how many new customers, or other such units, come per assigned unit; ever more of them only return."""
    span = entry_span(assigned.groups)
    if span is None:
        return None
    lately = Span(span.until - min(span.length // 3 + 1, LATELY), span.until)
    new, units = (
        sum(len(group.entered_at[group.rows_in(lately)]) for group in each.groups) for each in (others, assigned)
    )
    return new / units
