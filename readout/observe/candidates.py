"""Reduces a candidate's cohorts to `CandidateStats`: each metric overall, over time, by segment and recently."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial
from typing import Final

import numpy as np

from contracts.comparison import ControlAndCandidate
from contracts.durations import DAY
from contracts.flags import Metric, RatioMetric
from contracts.times import to_datetime, to_microseconds
from readout.observe.calls import read_calls
from readout.observe.days import days_with_values
from readout.observe.dilution import contrast_of, undiluted_quantiles
from readout.observe.influential_units import InfluenceFinder
from readout.observe.live.values import provisional_values
from readout.observe.moves import count_moved, current_split
from readout.observe.samples import MetricSampler
from readout.observe.segments import SegmentMembers, find_segments
from readout.observe.sources import coverage_of
from readout.observe.splits import find_imbalance, period_rows
from readout.observe.usage import sample_after_attrition, usage_of
from readout.observed import (
    INCIDENTS,
    RECENT_SEGMENTS,
    CandidateStats,
    CumulativeSamples,
    MetricStats,
    SamplePair,
    SegmentSamples,
    SourceCoverage,
    metrics_by_role,
)
from readout.result import PeriodRow
from unit_metrics.population.cohort import Cohort, is_conversion_rate
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.population import PHASE_SCOPE, RECENT_SCOPES, ExperimentPopulation
from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.population.values import GroupValues

ARRIVAL_RATE_WINDOW: Final = 7 * DAY
"""The rate of new units is measured over this time before the last unit."""

_TREND_POINTS: Final = 24
# A large test gets fewer points, because each point is computed from all units that entered before it.
_TREND_POINTS_OF_LARGE_TEST: Final = 2
_LARGE_TEST_UNITS: Final = 2_000_000


@dataclass(frozen=True)
class CandidateReader:
    """Reads one candidate against control."""

    population: ExperimentPopulation
    candidate: str
    final_at: int | None
    """The planned end of the test in µs, if it has come and qualifies for a final analysis."""

    def read(self) -> CandidateStats:
        cohort = self._cohort
        contract = self.population.history.contract
        metrics = metrics_by_role(contract)
        listed = [name for name in self.population.attributes if name in (contract.attributes or ())]
        return CandidateStats(
            units=ControlAndCandidate(*(int(np.count_nonzero(weights)) for weights in cohort.weights)),
            metrics={metric.name: self._read_metric(metric) for metric in metrics},
            periods=self._periods,
            clean=self._sample_without_incidents(metrics[0]),
            calls=read_calls(self.population, cohort, self._dominance(None), self._recent_cohorts(None)),
            imbalance=find_imbalance(cohort, listed),
            current_split=current_split(cohort) if self.population.phase == "canary" else None,
            moved=count_moved(cohort) if self.population.phase == "ab" else ControlAndCandidate(0, 0),
        )

    @property
    def _cohort(self) -> Cohort:
        return self._cohort_of(PHASE_SCOPE, None)

    @cached_property
    def _cohort_of(self) -> Callable[[str, str | None], Cohort]:
        """Gives the cohort of a scope and unit, so that its periods and weights are computed once."""
        return cache(partial(self.population.cohort, self.candidate))

    @cached_property
    def _periods(self) -> list[PeriodRow]:
        allocations = self.population.history.allocations if self.population.phase == "ab" else ()
        entry_times = [group.entered_at for group in self._cohort.groups]
        return [*period_rows(self._cohort.periods, self._cohort.names, entry_times, allocations)]

    def _read_metric(self, metric: Metric | RatioMetric) -> MetricStats:
        cohort = self._cohort_of(PHASE_SCOPE, metric.unit)
        measured = cohort.measure(metric, so_far=self.population.is_provisional)
        sampler = MetricSampler(cohort, self._with_identified(measured.values, metric.unit), metric.quantile)
        sampler = replace(sampler, undiluted=undiluted_quantiles(sampler, metric))
        overall = sampler.pair()
        stats = MetricStats(
            overall=overall,
            provisional=self._sample_provisional(cohort, metric) if measured.pending_units else overall,
            declared=self._sample_declared_periods(sampler),
            contrast=contrast_of(sampler, metric),
            coverage=coverage_of(self.population, cohort, metric, measured),
            trend=[*_trend(replace(sampler, undiluted=None), overall)],
            dominant_units=self._dominance(metric.unit).of_metric(sampler, metric),
            usage=usage_of(cohort, metric),
            per_unit=sample_after_attrition(sampler, metric),
            alongside={rival: sampler.without(spans).pair() for rival, spans in self._spans_without_rival.items()},
        )
        if metric.unit:
            stats = replace(
                stats, customers=sum(map(len, cohort.groups)), new_customers_per_unit=_arrivals(cohort, self._cohort)
            )
        if metric.role == "primary":
            phase, known = self._entry_time(metric)
            unread = 0 if phase.until == ALL_TIME.until else phase.length - known.length
            stats = replace(stats, days=days_with_values(sampler, known), unread_days=unread / DAY)
        if metric.role != "other":
            stats = replace(stats, final=self._sample_final_analysis(sampler, metric, stats.coverage))
        if metric.role != "other" or metric is metrics_by_role(cohort.history.contract)[0]:
            stats = replace(stats, segments=self._segments(sampler, PHASE_SCOPE, metric.unit))
        if metric.role != "other" and not any(
            is_conversion_rate(part) and part.window_us > DAY for part in metric.parts
        ):
            stats = self._with_recent_traffic(stats, metric)
        return stats

    def _with_identified(
        self, values: ControlAndCandidate[GroupValues], unit: str | None
    ) -> ControlAndCandidate[GroupValues]:
        if unit is None:
            return values
        counts = ((int(np.count_nonzero(group.id_hashes(unit))), len(group)) for group in self._cohort.groups)
        return ControlAndCandidate(
            *(replace(side, identified=count) for side, count in zip(values, counts, strict=True))
        )

    @cached_property
    def _dominance(self) -> Callable[[str | None], InfluenceFinder]:
        return cache(lambda unit: InfluenceFinder(self.population, self._cohort_of(PHASE_SCOPE, unit)))

    def _entry_time(self, metric: Metric | RatioMetric) -> tuple[TimeSpan, TimeSpan]:
        """Return the span of the phase, and the part of that span whose units can have a value by now."""
        population = self.population
        spans = population.history.spans_of_states([population.phase], population.candidates[self.candidate]) or [
            ALL_TIME
        ]
        known_until = min(population.horizon.complete_until(part) for part in metric.parts)
        phase = TimeSpan(spans[0].since, spans[-1].until)
        return phase, phase.intersection(TimeSpan(0, known_until - metric.window.minimum))

    def _with_recent_traffic(self, stats: MetricStats, metric: Metric | RatioMetric) -> MetricStats:
        recent = {}
        segments = []
        for scope, cohort in self._recent_cohorts(metric.unit).items():
            if not cohort.is_concurrent:
                continue
            sampler = MetricSampler(cohort, cohort.measure(metric, so_far=True).values, metric.quantile)
            recent[scope] = sampler.pair()
            if scope == RECENT_SEGMENTS:
                segments = self._segments(sampler, scope, metric.unit)
        return replace(stats, recent=recent, recent_segments=segments)

    @cached_property
    def _undeclared_spans(self) -> list[TimeSpan]:
        periods = [period for period in self._periods if period.is_declared is False]
        return [TimeSpan(to_microseconds(period.from_), to_microseconds(period.until)) for period in periods]

    @cached_property
    def _spans_without_rival(self) -> dict[str, list[TimeSpan]]:
        """For each other candidate: the times in which that candidate was not compared with control."""
        spans = {}
        for rival in (name for name in self.population.candidates if name != self.candidate):
            periods = [period for period in self.population.cohort(rival).periods if period.weight]
            limits = [0, *(time for period in periods for time in (period.since, period.until)), ALL_TIME.until]
            spans[rival] = [*map(TimeSpan, limits[::2], limits[1::2])]
        return spans

    def _sample_provisional(self, cohort: Cohort, metric: Metric | RatioMetric) -> SamplePair:
        values = (provisional_values(self.population, group, metric) for group in cohort.groups)
        return MetricSampler(cohort, ControlAndCandidate(*values), metric.quantile).pair()

    def _sample_declared_periods(self, sampler: MetricSampler) -> SamplePair | None:
        return sampler.without(self._undeclared_spans).pair() if self._undeclared_spans else None

    def _sample_final_analysis(
        self, sampler: MetricSampler, metric: Metric | RatioMetric, coverage: SourceCoverage
    ) -> SamplePair | None:
        """Return the samples for the final analysis: the units that entered by the planned end of the test.

        Returns None until all their values have arrived.
        """
        horizon = self.population.horizon
        if self.final_at is None:
            return None

        # If no window is open, there is nothing to wait for. A full rollout, for example, drops the open windows.
        last_value_at = self.final_at + (metric.window.minimum if coverage.pending_units else 0)
        if min(horizon.complete_until(part) for part in metric.parts) < last_value_at:
            return None
        if coverage.has_open_gap and to_microseconds(coverage.gaps[-1][0]) < self.final_at:
            return None
        return sampler.without([*self._undeclared_spans, TimeSpan(self.final_at, ALL_TIME.until)]).pair()

    def _segments(self, sampler: MetricSampler, scope: str, unit: str | None) -> list[SegmentSamples]:
        return [
            SegmentSamples(attribute, value, sampler.pair(rows), exclusion)
            for attribute, value, rows, exclusion in self._members(scope, unit)
        ]

    @cached_property
    def _members(self) -> Callable[[str, str | None], list[SegmentMembers]]:
        """Gives the segments of a scope and unit, so that they are found once for all metrics."""
        return cache(lambda scope, unit: find_segments(self._cohort_of(scope, unit)))

    def _recent_cohorts(self, unit: str | None) -> dict[str, Cohort]:
        return {scope: self._cohort_of(scope, unit) for scope in RECENT_SCOPES}

    def _sample_without_incidents(self, metric: Metric | RatioMetric) -> SamplePair:
        cohort = self._cohort_of(PHASE_SCOPE, metric.unit)
        values = cohort.measure(metric, so_far=self.population.is_provisional).values
        incidents = (np.logical_or.reduce([group[mark] for mark in INCIDENTS.values()]) for group in cohort.groups)
        clean = (replace(side, is_due=side.is_due & ~marked) for side, marked in zip(values, incidents, strict=True))
        sampler = MetricSampler(cohort, ControlAndCandidate(*clean), metric.quantile)
        return replace(sampler, undiluted=undiluted_quantiles(sampler, metric)).pair()


def units_per_day(group: UnitGroup, entered: TimeSpan) -> float:
    """Return how many units have come per day lately, given the span in which units could enter."""
    latest = group.rows_in(_last_third(entered))
    if latest.stop == latest.start:  # all recent traffic is from returning units
        return 0.0
    span = entered.intersection(TimeSpan(entered.until - ARRIVAL_RATE_WINDOW, ALL_TIME.until))
    rows = group.rows_in(span)
    return float((rows.stop - rows.start) * DAY / span.length) if span.length > 1 else 0.0


def entry_span(groups: Sequence[UnitGroup]) -> TimeSpan | None:
    """Return the span from the first to the last entry; None without units."""
    times = [group.entered_at for group in groups if len(group)]
    if not times:
        return None
    return TimeSpan(
        min(int(entered_at[0]) for entered_at in times), max(int(entered_at[-1]) for entered_at in times) + 1
    )


def _trend(sampler: MetricSampler, overall: SamplePair) -> Iterator[CumulativeSamples]:
    groups = sampler.cohort.groups
    span = entry_span(groups)
    if span is None or not sampler.cohort.is_concurrent:
        return
    points = _TREND_POINTS_OF_LARGE_TEST if sum(map(len, groups)) > _LARGE_TEST_UNITS else _TREND_POINTS
    # The number of units up to the last unit whose value is due.
    due = [len(values.is_due) - int(values.is_due[::-1].argmax()) for values in sampler.values]
    pair_of = cache(lambda *counts: sampler.pair([slice(count) for count in counts]))
    for number in range(1, points):
        until = span.since + span.length * number // points
        entered = (group.rows_in(TimeSpan(0, until)).stop for group in groups)
        yield CumulativeSamples(to_datetime(until), pair_of(*map(min, entered, due)))
    yield CumulativeSamples(to_datetime(span.until), overall)


def _arrivals(others: Cohort, assigned: Cohort) -> float | None:
    """Return how many new customers, or similar units, have recently come per assigned unit.

    This rate falls over time, as more customers are returning customers.
    """
    span = entry_span(assigned.groups)
    if span is None:
        return None
    lately = _last_third(span)
    new, units = (
        sum(len(group.entered_at[group.rows_in(lately)]) for group in cohort.groups) for cohort in (others, assigned)
    )
    return new / units


def _last_third(span: TimeSpan) -> TimeSpan:
    return TimeSpan(span.until - min(span.length // 3 + 1, ARRIVAL_RATE_WINDOW), span.until)
