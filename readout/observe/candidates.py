"""Reduces a candidate's cohorts to `CandidateStats`: each metric overall, over time, by segment and recently."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from itertools import product, starmap
from typing import Final, Self

import numpy as np

from contracts.durations import DAY, Instant
from contracts.flag_files.fields import EventSubject
from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from contracts.times import to_datetime, to_microseconds
from readout.observe.data_quality.absurd_values import is_absurd, without_figures
from readout.observe.data_quality.doubted_ids import read_doubted_ids
from readout.observe.data_quality.identified_units import count_identified
from readout.observe.data_quality.sources import coverage_of
from readout.observe.live.values import provisional_values
from readout.observe.metrics.arrivals import new_customers_per_unit
from readout.observe.metrics.days import days_with_values
from readout.observe.metrics.early_events import sample_early_events
from readout.observe.metrics.field_use import read_field_use
from readout.observe.metrics.findings import sample_findings, sample_low_values
from readout.observe.metrics.history_use import HistoryUse, choose_history_use
from readout.observe.metrics.influential_units import InfluenceFinder
from readout.observe.metrics.over_time import TimeSampler
from readout.observe.metrics.samples import MetricSampler
from readout.observe.metrics.segments import Segment, find_segments
from readout.observe.metrics.usage import sample_return_days, usage_of
from readout.observe.metrics.variance_reduction import measure_cap, measure_elapsed
from readout.observe.second_readings import SecondSampler
from readout.observe.traffic.calls import read_calls, with_recounted_rates
from readout.observe.traffic.dependence import find_dependent_flags
from readout.observe.traffic.dilution import measure_dilution, measure_paused_share
from readout.observe.traffic.moves import count_moved, current_split
from readout.observe.traffic.outages import outage_scope
from readout.observe.traffic.splits import count_entry_seconds, find_imbalance, period_rows
from readout.observed import (
    INCIDENTS,
    RECENT_SEGMENTS,
    CandidateStats,
    CumulativeSamples,
    DoubtedIds,
    MetricStats,
    SamplePair,
    SegmentSamples,
    SourceCoverage,
    metrics_by_role,
)
from readout.result import PeriodRow
from unit_metrics.cohorts.cohort import EQUAL_WEIGHTS, Cohort
from unit_metrics.cohorts.measurement import CohortMeasurement, is_slow_conversion, measure
from unit_metrics.cohorts.population import PHASE_SCOPE, RECENT_SCOPES, ExperimentPopulation
from unit_metrics.cohorts.unit_sets import entry_span
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.rows.entry_query import BILL_RECOUNTS, ID_RECOUNTS, OUTSIDE_RECOUNTS, recount_in
from unit_metrics.tasks.progress import report_each

_TREND_POINTS: Final = 24


@dataclass(frozen=True)
class CandidateReader:
    """Reads one candidate against control."""

    population: ExperimentPopulation
    candidate: str
    final_at: Instant | None
    """The planned end of the test, if it has come and qualifies for a final analysis."""
    scope: str = PHASE_SCOPE
    """The scope of the compared units. Only a recount has others."""
    outside_recount: str | None = None
    """One of `OUTSIDE_RECOUNTS`, which then applies to every scope."""
    _measurements: dict[str, CohortMeasurement] = field(default_factory=dict)
    _adjusted: set[str] = field(default_factory=set)
    """The metrics whose samples use the history. `_read_metric` decides that, also for the recounts."""

    def read(self) -> CandidateStats:
        """Return the candidate's statistics against control: its metrics, its calls, and the checks of its split."""
        population = self.population
        contract = population.experiment.contract
        cohort = self._cohort()
        metrics = metrics_by_role(contract)
        listed_attributes = [name for name in population.attributes if name in (contract.attributes or ())]
        step = f"Comparing {self.candidate} with {population.control}"
        metric_stats = [*report_each(map(self._read_metric, metrics), len(metrics), population.reader.progress, step)]
        stats = CandidateStats(
            units=ControlAndCandidate(*(cohort.count_compared(units.minutes) for units in cohort.units)),
            metrics={metric.name: stats for metric, stats in zip(metrics, metric_stats, strict=True)},
            periods=self._periods,
            clean=self._sample_without_incidents(metrics[0]),
            without_weights=self._samples_without_weights(metrics),
            calls=read_calls(population, cohort, self._influence_finder(None), self._recent_cohorts(None)),
            imbalance=find_imbalance(cohort, listed_attributes, self._influence_finder(None)),
            current_split=current_split(cohort) if population.phase == "canary" else None,
            return_days=sample_return_days(cohort) if population.phase == "ab" else None,
            findings=[*sample_findings(cohort)],
            low_values=[*sample_low_values(cohort)],
            doubted_ids=self._doubted_ids,
            outages=[(to_datetime(span.since), to_datetime(span.until)) for span in self._outages],
            moved=count_moved(cohort) if population.phase == "ab" else ControlAndCandidate(0, 0),
            earlier_splits=self._earlier_splits,
            alike_splits=find_dependent_flags(cohort, population.context.other_assignments, among_exposed=True),
        )
        if not self._doubted_ids:
            return stats
        return replace(stats, calls=with_recounted_rates(stats.calls, self._cohort(ID_RECOUNTS[0])))

    @cached_property
    def _doubted_ids(self) -> list[DoubtedIds]:
        """The doubted IDs of the compared units."""
        recounts = [
            (scope, unit) for scope in ID_RECOUNTS for unit in self._kinds_of_unit if self._changes(scope, unit)
        ]
        return read_doubted_ids(self.population.reader, starmap(self._cohort, recounts))

    @cached_property
    def _earlier_splits(self) -> list[str]:
        return find_dependent_flags(self._cohort(), self.population.context.earlier_assignments, among_exposed=False)

    def _choose_history_use(self, metric: Metric | RatioMetric) -> HistoryUse:
        """Decide whether a metric's samples use its history. Obstacles for all metrics have notes of their own."""
        context = self.population.context
        is_biased = self._earlier_splits and any(part.history_us for part in metric.parts)
        if self.population.phase != "ab" or context.problem or is_biased:
            return HistoryUse()
        use = choose_history_use(self._sampler(metric, self._measure(metric).values), metric, context.histories)
        if use.adjusts:
            self._adjusted.add(metric.name)
        return use

    @cached_property
    def _second_sampler(self) -> SecondSampler:
        all_events, *copies = ID_RECOUNTS
        drops_events = any(doubted.drops_events for doubted in self._doubted_ids)
        id_scopes = [all_events, *copies] if drops_events else [all_events]
        scopes = {
            "doubted_ids": id_scopes if self._doubted_ids else [],
            "bills": [*filter(self._changes, [BILL_RECOUNTS[BillRule.COPIES]])],
            "equal_calls": [*filter(self._changes, [BILL_RECOUNTS[BillRule.FURTHER_CALLS]])],
            "outage": [outage_scope(self.candidate)] if self._outages else [],
        }
        recounts = {cause: [*map(self._recount_sampler, own_scopes)] for cause, own_scopes in scopes.items()}
        return SecondSampler(recounts, _find_undeclared(self._periods))

    @cached_property
    def _outside_readers(self) -> dict[EventSubject, Self]:
        """The readers for each value of `about` that would change a unit, in the compared phase or lately."""
        cohorts = [*product([self.scope, *RECENT_SCOPES], self._kinds_of_unit)]
        return {
            about: replace(self, outside_recount=recount, _measurements={})
            for about, recount in OUTSIDE_RECOUNTS.items()
            if any(self._changes(recount_in(scope, recount), unit) for scope, unit in cohorts)
        }

    def _read_with_outside_events(self, metric: Metric | RatioMetric) -> dict[EventSubject, MetricStats]:
        """Return the readings of a metric with events without a flag, unless the flag file says what they are about."""
        flagless = self.population.horizon.flagless_events
        if not any(part.about is None and part.reads_any(flagless) for part in metric.parts):
            return {}
        return {about: reader._read_briefly(metric) for about, reader in self._outside_readers.items()}  # noqa: SLF001

    def _read_briefly(self, metric: Metric | RatioMetric) -> MetricStats:
        sampler, contrast = self._prepare_sampler(metric)
        stats = MetricStats(sampler.pair(), contrast=contrast)
        return stats if metric.role == "other" else self._with_subgroups(stats, sampler, metric)

    def _recount_sampler(self, scope: str) -> Callable[[Metric | RatioMetric], SamplePair]:
        return replace(self, scope=scope, _measurements={})._sample  # noqa: SLF001 - own class

    @property
    def _outages(self) -> Sequence[TimeSpan]:
        return self.population.outages.get(outage_scope(self.candidate), ())

    def _changes(self, recount: str, unit: str | None = None) -> bool:
        """Return whether a recount changes any unit."""
        return recount in self._cohort(unit=unit).units.control.entries.changed_scopes

    @property
    def _kinds_of_unit(self) -> list[str | None]:
        return [*dict.fromkeys([None, *(metric.unit for metric in self.population.experiment.contract.all_metrics)])]

    def _sample(self, metric: Metric | RatioMetric) -> SamplePair:
        sampler, _ = self._prepare_sampler(metric)
        return sampler.pair()

    def _prepare_sampler(self, metric: Metric | RatioMetric) -> tuple[MetricSampler, float]:
        """Return the sampler of a metric in the compared phase, and the contrast between the routes that ran."""
        sampler = self._sampler(metric, self._measure(metric).values)
        dilution = measure_dilution(sampler, metric)
        paused = measure_paused_share(sampler, metric)
        return replace(sampler, undiluted=dilution.undiluted_quantiles), dilution.contrast * (1 - paused)

    def _read_metric(self, metric: Metric | RatioMetric) -> MetricStats:
        """Return all statistics of a metric. Those that only a decision needs are left out for the role `other`."""
        cohort = self._cohort(unit=metric.unit)
        measured = self._measure(metric)
        history = self._choose_history_use(metric)
        with_history = {"history": [history.second_reading]} if history.second_reading else {}
        sampler, contrast = self._prepare_sampler(metric)

        overall = sampler.pair()
        provisional = MetricSampler(cohort, provisional_values(self.population, metric), metric.quantile)
        so_far = provisional.pair() if measured.pending_units else overall
        if is_absurd(overall) or is_absurd(so_far):
            return without_figures(overall, [measured.values, provisional.values], self._influence_finder(metric.unit))

        stats = MetricStats(
            overall=overall,
            provisional=so_far,
            second_readings=self._second_sampler.sample(sampler, metric) | with_history,
            outside=self._read_with_outside_events(metric),
            contrast=contrast,
            coverage=coverage_of(self.population, cohort, metric, measured),
            trend=_read_trend(replace(sampler, undiluted=None), overall),
            dominant_units=self._influence_finder(metric.unit).of_metric(sampler, metric),
            field_use=read_field_use(cohort, metric, measured.values),
            usage=usage_of(cohort, metric),
            alongside={rival: sampler.without(spans).pair() for rival, spans in self._spans_without_rival.items()},
            cap=measure_cap(sampler, metric, measured.cap, so_far=self.population.is_provisional),
            unused_history=history.unused,
            elapsed=measure_elapsed(sampler, metric),
        )

        if metric.unit:
            arrivals = new_customers_per_unit(cohort, self._cohort())
            stats = replace(stats, customers=sum(map(len, cohort.units)), new_customers_per_unit=arrivals)
        if metric.role == "primary":
            stats = self._with_days(stats, metric, measured)
        if metric.role != "other":
            final = self._sample_final_analysis(sampler, metric, stats.coverage)
            stats = replace(stats, final=final, early=sample_early_events(cohort, metric))
            return self._with_subgroups(stats, sampler, metric)
        if metric is metrics_by_role(cohort.experiment.contract)[0]:
            return replace(stats, segments=self._sample_segments(sampler, PHASE_SCOPE, metric.unit))
        return stats

    def _with_subgroups(self, stats: MetricStats, sampler: MetricSampler, metric: Metric | RatioMetric) -> MetricStats:
        """Add the samples in which harm may hide: those of segments, of recent traffic, and over time."""
        stats = replace(stats, segments=self._sample_segments(sampler, PHASE_SCOPE, metric.unit))
        if not is_slow_conversion(metric):
            stats = self._with_recent_traffic(stats, metric)
        if self.population.phase == "ab":
            over_time = TimeSampler(sampler.cohort, metric, [*map(self._measure, metric.parts)]).sample()
            stats = replace(stats, over_time=over_time)
        return stats

    def _with_days(self, stats: MetricStats, metric: Metric | RatioMetric, measured: CohortMeasurement) -> MetricStats:
        """Add the days that a metric's values cover, and the days of an ended phase that workers have not yet read."""
        population = self.population
        spans = population.experiment.spans_of_states([population.phase], population.candidates[self.candidate])
        phase = TimeSpan(spans[0].since, spans[-1].until) if spans else ALL_TIME

        known_until = min(population.horizon.complete_until(part) for part in metric.parts)
        due_entries = phase.intersection(TimeSpan(0, known_until - metric.window.minimum))
        has_phase_ended = phase.until != ALL_TIME.until
        unread_time = phase.length - due_entries.length if has_phase_ended else 0
        days = days_with_values(self._cohort(unit=metric.unit), measured.due, due_entries)
        return replace(stats, days=days, unread_days=unread_time / DAY)

    def _with_recent_traffic(self, stats: MetricStats, metric: Metric | RatioMetric) -> MetricStats:
        """Add the samples of the last days, in which a returning unit counts like a new unit."""
        recent = {}
        segments = []
        for scope, cohort in self._recent_cohorts(metric.unit).items():
            if not cohort.is_concurrent:  # the variations never got units at the same time
                continue
            sampler = MetricSampler(cohort, measure(cohort, metric, so_far=True).values, metric.quantile)
            recent[scope] = sampler.pair()
            if scope == RECENT_SEGMENTS:
                segments = self._sample_segments(sampler, scope, metric.unit)
        return replace(stats, recent=recent, recent_segments=segments)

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
        if coverage.has_open_gap:
            gap_start, _ = coverage.gaps[-1]
            if to_microseconds(gap_start) < self.final_at:  # the source has yet to deliver for some of these units
                return None
        return sampler.without(outside_final_analysis(self._periods, self.final_at)).pair()

    def _sample_segments(self, sampler: MetricSampler, scope: str, unit: str | None) -> list[SegmentSamples]:
        """Return a metric's samples in each segment of the cohort with this scope and kind of unit."""
        segments = self._find_segments(scope, unit)
        pairs = sampler.pairs([segment.members for segment in segments])
        return [
            SegmentSamples(segment.attribute, segment.value, pair, segment.exclusion)
            for segment, pair in zip(segments, pairs, strict=True)
        ]

    def _sample_without_incidents(self, metric: Metric | RatioMetric) -> SamplePair:
        """Return the samples of the units that had no incident, such as a fallback or a failure."""
        values = partial(_values_without_incidents, read_values=self._measure(metric).values)
        sampler = self._sampler(metric, values)
        if metric.quantile:
            sampler = replace(sampler, undiluted=measure_dilution(sampler, metric).undiluted_quantiles)
        return sampler.pair()

    def _samples_without_weights(self, metrics: Sequence[Metric | RatioMetric]) -> dict[str, SamplePair]:
        if len(self._periods) <= 1:
            return {}
        explained = [metric for metric in metrics if metric is metrics[0] or metric.role == "guardrail"]
        return {metric.name: self._sample_unweighted(metric) for metric in explained}

    def _sample_unweighted(self, metric: Metric | RatioMetric) -> SamplePair:
        sampler = self._sampler(metric, self._measure(metric).values)
        return replace(sampler, weights=EQUAL_WEIGHTS.of_units, uses_history=False).pair()

    def _sampler(self, metric: Metric | RatioMetric, values: ReadValues) -> MetricSampler:
        cohort = self._cohort(unit=metric.unit)
        sampler = MetricSampler(cohort, values, metric.quantile, uses_history=metric.name in self._adjusted)
        return replace(sampler, identified=count_identified(self._cohort(), metric.unit)) if metric.unit else sampler

    def _cohort(self, scope: str | None = None, unit: str | None = None) -> Cohort:
        scope = scope or self.scope
        if self.outside_recount:
            scope = recount_in(scope, self.outside_recount)
        return self.population.cohort(self.candidate, scope, unit)

    def _recent_cohorts(self, unit: str | None) -> dict[str, Cohort]:
        return {scope: self._cohort(scope, unit) for scope in RECENT_SCOPES}

    def _measure(self, metric: Metric | RatioMetric) -> CohortMeasurement:
        """Return which values of a metric are due in the compared phase. Each metric is measured once."""
        if metric.name not in self._measurements:
            cohort = self._cohort(unit=metric.unit)
            self._measurements[metric.name] = measure(cohort, metric, so_far=self.population.is_provisional)
        return self._measurements[metric.name]

    @cached_property
    def _find_segments(self) -> Callable[[str, str | None], list[Segment]]:
        """A function from a scope and a kind of unit to their segments, which are found once for all metrics."""
        return cache(lambda scope, unit: find_segments(self._cohort(scope, unit)))

    @cached_property
    def _influence_finder(self) -> Callable[[str | None], InfluenceFinder]:
        """A function from a kind of unit to its finder, which all metrics share."""
        return cache(lambda unit: InfluenceFinder(self.population, self._cohort(unit=unit)))

    @cached_property
    def _periods(self) -> list[PeriodRow]:
        cohort = self._cohort()
        allocations = self.population.experiment.allocations if self.population.phase == "ab" else ()
        return [*period_rows(cohort.periods, cohort.names, partial(cohort.summarise, count_entry_seconds), allocations)]

    @cached_property
    def _spans_without_rival(self) -> dict[str, list[TimeSpan]]:
        """For each other candidate: the times in which that candidate was not compared with control."""
        rivals = [name for name in self.population.candidates if name != self.candidate]
        return {rival: _uncompared_spans(self.population.cohort(rival)) for rival in rivals}


def outside_final_analysis(periods: Iterable[PeriodRow], final_at: Instant) -> list[TimeSpan]:
    """Return the entry times of the units that the final analysis leaves out."""
    return [*_find_undeclared(periods), TimeSpan(final_at, ALL_TIME.until)]


def _find_undeclared(periods: Iterable[PeriodRow]) -> list[TimeSpan]:
    """Return the periods whose observed split differs from the split that the flag file declares."""
    undeclared = [period for period in periods if period.is_declared is False]
    return [TimeSpan(to_microseconds(period.from_), to_microseconds(period.until)) for period in undeclared]


def _uncompared_spans(cohort: Cohort) -> list[TimeSpan]:
    """Return the times before, between and after the periods of a cohort that have a weight."""
    compared = [period for period in cohort.periods if period.weight]
    starts = [0, *(period.until for period in compared)]
    ends = [*(period.since for period in compared), ALL_TIME.until]
    return [*map(TimeSpan, starts, ends, strict=True)]


def _read_trend(sampler: MetricSampler, overall: SamplePair) -> list[CumulativeSamples]:
    """Return the samples as they grew, at evenly spaced times from the first entry to the last."""
    span = entry_span(sampler.cohort.units)
    if span is None or not sampler.cohort.is_concurrent:
        return []
    times = [span.since + span.length * number // _TREND_POINTS for number in range(1, _TREND_POINTS)]
    pairs = [*sampler.cumulative_pairs(times), overall]
    return [*map(CumulativeSamples, map(to_datetime, [*times, span.until]), pairs, strict=True)]


def _values_without_incidents(group: UnitGroup, read_values: ReadValues) -> GroupValues:
    values = read_values(group)
    has_incident = np.logical_or.reduce([group[mark] for mark in INCIDENTS.values()])
    return replace(values, is_due=values.is_due & ~has_incident)
