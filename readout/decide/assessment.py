"""A candidate's metrics with their verdicts, and the other properties that proofs and decisions need."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cached_property
from typing import Self

from contracts.flag_files.fields import State
from contracts.flags import Contract, Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate, tuned_to
from contracts.times import to_microseconds
from readout.decide.changed_data import find_open_changes
from readout.decide.checks import exposed_unequally, refused_unequally, strays_differ
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, compare, has_enough_values
from readout.decide.effect_change import SpanPair, find_change, limit_by_latest
from readout.decide.forecast import SampleSizeForecast
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.omissions import find_metrics_sent_for_no
from readout.decide.remedies import suggest_remedy
from readout.decide.rows import metric_row, segment_row
from readout.decide.second_readings import find_readings
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading
from readout.decide.verdicts import MetricVerdict, VerdictContext, judge
from readout.format import round_significant, to_second
from readout.observed import (
    CandidateStats,
    MetricStats,
    ObservedChange,
    ObservedRelease,
    SamplePair,
    SpanSamples,
    StrayRecords,
    metrics_by_role,
)
from readout.result import EffectTrend, MetricRow, SegmentRow, TrendPoint, UnitDeficit, Verdict
from readout.statistics import ConfidenceLevel, ErrorBudget
from readout.thresholds import DAY_TOLERANCE, MAX_MISSING_SHARE, MAX_SOURCE_DELAY


@dataclass(frozen=True)
class CandidateAssessment:
    """The assessment of one candidate against control."""

    contract: Contract
    observed: ObservedRelease
    names: ControlAndCandidate[str]
    presumes_best_answers: bool = False
    """Whether each verdict is the best that an answer to its questions could give."""

    @property
    def stats(self) -> CandidateStats:
        """The observed statistics of this candidate and of control."""
        return self.observed.candidates[self.names.candidate]

    @cached_property
    def budget(self) -> ErrorBudget:
        """How the readout's error rate is divided among its candidates and metrics."""
        observed = self.observed
        return ErrorBudget(
            candidates=len(observed.candidates),
            metrics=len(self.contract.all_metrics),
            tuned_to=tuned_to(self.contract),
            has_planned_end=observed.planned_end is not None,
        )

    @cached_property
    def deciding_metrics(self) -> list[Metric | RatioMetric]:
        """The primary metric and the guardrail metrics."""
        return [metric for metric in metrics_by_role(self.contract) if metric.role != "other"]

    @cached_property
    def verdicts(self) -> dict[str, MetricVerdict]:
        """The verdict of each metric, by the metric's name."""
        return {
            metric.name: self._judge(metric, self.stats.metrics[metric.name])
            for metric in metrics_by_role(self.contract)
        }

    def verdict(self, metric: Metric | RatioMetric) -> Verdict:
        return self.verdicts[metric.name].name

    @property
    def primary(self) -> Metric | RatioMetric | None:
        return next((metric for metric in self.deciding_metrics if metric.role == "primary"), None)

    @property
    def comparison_context(self) -> ComparisonContext:
        return ComparisonContext(self.contract, self.observed, self.names)

    @cached_property
    def data_changes(self) -> list[ObservedChange]:
        """The changes of data that are neither repaired nor acknowledged."""
        return [] if self.presumes_best_answers else find_open_changes(self.comparison_context)

    def second_readings(self, metric: Metric | RatioMetric, stats: MetricStats) -> list[SecondReading]:
        return find_readings(self.comparison_context, metric, stats)

    def with_stats(self, metric: Metric | RatioMetric, stats: MetricStats) -> Self:
        """Return the assessment that other statistics of one metric would give."""
        own = replace(self.stats, metrics={**self.stats.metrics, metric.name: stats})
        candidates = {**self.observed.candidates, self.names.candidate: own}
        return replace(self, observed=replace(self.observed, candidates=candidates))

    @property
    def is_concurrent(self) -> bool:
        """Whether control and the candidate ever got units at the same time."""
        return any(period.weight for period in self.stats.periods)

    @property
    def is_comparable(self) -> bool:
        """Whether a difference can be attributed to the candidate. Internal traffic is not a random sample."""
        return self.is_concurrent and self.observed.phase != "internal"

    @property
    def strays(self) -> StrayRecords:
        return self.observed.losses.strays.get(self.names.candidate, StrayRecords())

    @cached_property
    def unequal_strays(self) -> list[StrayRecords]:
        """The stray records that depend on the variation, which another team's records do not.

        Each fault is compared by itself, so that much junk with another fault hides nothing. If none differs, all stray
        records are compared together.
        """
        units = sum(self.observed.units[name] for name in self.names)
        by_fault = self.observed.losses.strays_by_fault.get(self.names.candidate, ())
        unequal = [strays for strays in by_fault if strays_differ(strays, units)]
        if not unequal and strays_differ(self.strays, units):
            return [self.strays]
        return unequal

    @property
    def refused(self) -> ControlAndCandidate[int]:
        """How many rejected records of each variation are missing. Stray records count only if they are unequal."""
        control, candidate = (self.observed.losses.refused.get(name, 0) for name in self.names)
        for strays in self.unequal_strays:
            records = strays.count()
            control += records.control
            candidate += records.candidate
        return ControlAndCandidate(control, candidate)

    @property
    def has_unequal_refusals(self) -> bool:
        """Whether one variation lost more records than the other, which may bias the result for the candidate."""
        units = [self.observed.units[name] for name in self.names]
        return bool(self.unequal_strays) or refused_unequally(self.refused, units)

    @property
    def dropped_events(self) -> int:
        """How many different events were dropped as duplicates, or as corrections of an uncertain original."""
        return sum(doubted.count for doubted in self.stats.doubted_ids if doubted.drops_events)

    @property
    def unexposed(self) -> ControlAndCandidate[int]:
        """How many units of each variation have outcomes before any exposure."""
        return ControlAndCandidate(*(self.observed.losses.unexposed.get(name, 0) for name in self.names))

    @cached_property
    def _exposed_shares(self) -> ControlAndCandidate[float]:
        """The share of each variation's units that have an exposure; 1 for both unless the shares differ significantly.

        Refused records can cause such a difference too. They have their own objection, so the shares are then also 1.
        """
        exposed = ControlAndCandidate(*(self.observed.units[name] for name in self.names))
        unexposed = self.unexposed
        if self.has_unequal_refusals or not exposed_unequally(unexposed, exposed):
            return ControlAndCandidate(1.0, 1.0)
        return ControlAndCandidate(
            control=exposed.control / max(exposed.control + unexposed.control, 1),
            candidate=exposed.candidate / max(exposed.candidate + unexposed.candidate, 1),
        )

    @property
    def state(self) -> State | None:
        return state_of(self.contract, self.observed)

    @property
    def is_decided(self) -> bool:
        """Whether the test is over: its state is `decision` or `cleanup`, or a later experiment has replaced it."""
        return self.state in {"decision", "cleanup"}

    @property
    def gains_units(self) -> bool:
        """Whether new units still enter the comparison: the test is live, and both variations get traffic."""
        return not self.is_decided and all(self.stats.calls.is_running) and self.observed.imported is None

    @property
    def has_final_analysis(self) -> bool:
        """Whether the final analysis has taken place, with enough units."""
        if self.primary is None:
            return False
        final = self.stats.metrics[self.primary.name].final
        if final is None:
            return False
        has_values = all(has_enough_values(sample, self.primary) for sample in final)
        return has_values and min(sample.units for sample in final) >= self._minimum_units

    @cached_property
    def unit_deficit(self) -> UnitDeficit | None:
        """The variation that is furthest below `minimumUnits`; None if both variations have enough units."""
        minimum = self._minimum_units
        count = min(self.stats.units)
        if count >= minimum:
            return None
        variation = self.names[self.stats.units.index(count)]
        return UnitDeficit(variation, count, minimum, self._forecast.time_to_gain(variation, minimum - count))

    @cached_property
    def runs_until(self) -> datetime | None:
        """When the primary metric's values will cover `minimumDays` of traffic; None if they already do."""
        if self.primary is None:
            return None
        covered_days = self.stats.metrics[self.primary.name].days
        if self.has_minimum_days(covered_days):
            return None

        now = self.observed.as_of
        first_value_at = (self.observed.first_entry or now) + timedelta(microseconds=self.primary.window.minimum)
        remaining = timedelta(days=self._minimum_days - covered_days)
        return to_second(max(now, first_value_at) + remaining)  # no day counts before the first window has ended

    def has_minimum_days(self, days: float) -> bool:
        """Return whether this many days of traffic satisfy the flag file's `minimumDays`."""
        return days + DAY_TOLERANCE >= self._minimum_days

    def objection(
        self, cause: Cause, metrics: Sequence[str] = (), *, stops_rollout: bool = False, **figures: object
    ) -> ReleaseObjection:
        """Return an objection about these metrics. `figures` fill in the sentence of the cause.

        The names of control and of the candidate are added to the figures. Unless it `stops_rollout`, an objection only
        delays the next step.
        """
        return ReleaseObjection(cause, self.names._asdict() | figures, metrics, stops_rollout)

    def usable_spans(self, metric: Metric | RatioMetric) -> Sequence[SpanSamples]:
        """Return a metric's samples over time; none if its values cannot be trusted."""
        stats = self.stats.metrics[metric.name]
        is_doubted = self.verdict(metric) == "unfit" or self.subgroup_context.is_guessed
        return () if is_doubted or stats.coverage.problem else stats.over_time

    def effect_change(self, metric: Metric | RatioMetric) -> SpanPair | None:
        """Return the two spans that show a clear change of a metric's effect, if any do."""
        return self._find_change(metric, self.usable_spans(metric))

    def best_lasting_finding(self, metric: Metric | RatioMetric) -> IntervalFinding:
        """Return `better`, unless a metric's gain has faded."""
        spans = self.stats.metrics[metric.name].over_time
        experiment = self.contract.experiment
        if experiment and experiment.fewer_visits == "intended":  # only the hard cases return
            spans = [span for span in spans if span.basis == "calendar"]
        return limit_by_latest(self._find_change(metric, spans), metric)

    def _find_change(self, metric: Metric | RatioMetric, spans: Sequence[SpanSamples]) -> SpanPair | None:
        return find_change(spans, metric, self.budget.change(len(self.deciding_metrics)))

    def judge_subgroup(self, metric: Metric | RatioMetric, pair: SamplePair, level: ConfidenceLevel) -> MetricVerdict:
        """Judge a metric for a subgroup of the units, such as a segment, with the metric's usual margin."""
        criteria = ComparisonCriteria(level, contrast=self.stats.metrics[metric.name].contrast)
        return judge(metric, MetricStats(pair), criteria, self.subgroup_context)

    @cached_property
    def subgroup_context(self) -> VerdictContext:
        """The context for judging a subgroup. It omits missing data, which is judged once, for all units."""
        imported = self.observed.imported
        return VerdictContext(
            is_comparable=self.is_comparable,
            has_minimum_units=self.unit_deficit is None,
            is_guessed=imported is not None and bool(imported.open_questions),
            is_single_look=imported is not None and imported.single_look,
            sent_for_no=find_metrics_sent_for_no(self.contract.all_metrics, self.stats.metrics),
        )

    def row(self, metric: Metric | RatioMetric) -> MetricRow:
        """Return a metric's row in the readout's table."""
        return self._row(metric, self.verdicts[metric.name])

    def row_of(self, metric: Metric | RatioMetric, pair: SamplePair) -> MetricRow:
        """Return a metric's row for other samples, such as those of the units that had no incident."""
        stats = replace(
            self.stats.metrics[metric.name],
            overall=pair,
            final=None,
            dominant_units=(),
            second_readings={},
            outside={},
            cap=None,
        )
        return self._row(metric, self._judge(metric, stats))

    def segment_rows(self, metric: Metric | RatioMetric) -> Iterator[SegmentRow]:
        """Yield a row with the metric's effect and verdict for each segment."""
        level = self.budget.segments(self.segment_count)
        for segment in self.stats.metrics[metric.name].segments:
            yield segment_row(metric, self.names.candidate, self.judge_subgroup(metric, segment.pair, level), segment)

    @property
    def segment_count(self) -> int:
        """The number of segment comparisons over all metrics, for the multiple-testing correction."""
        return sum(len(stats.segments) for stats in self.stats.metrics.values())

    def trends(self) -> Iterator[EffectTrend]:
        """Yield for each metric how its effect has developed over time."""
        for metric in metrics_by_role(self.contract):
            yield EffectTrend(metric.name, self.names.candidate, [*self._trend_points(metric)])

    def _trend_points(self, metric: Metric | RatioMetric) -> Iterator[TrendPoint]:
        """Yield the effect on all units that had entered by each time, except where there are too few values."""
        for samples in self.stats.metrics[metric.name].trend:
            effect = compare(samples.pair, metric, self.criteria(metric)).effect
            if effect:
                yield TrendPoint(
                    at=to_second(samples.at),
                    units=sum(sample.units for sample in samples.pair),
                    effect=round_significant(effect.absolute.estimate),
                    low=round_significant(effect.absolute.low),
                    high=round_significant(effect.absolute.high),
                )

    def count_relay_losses(self, metric: Metric | RatioMetric) -> int:
        """Return how many of a metric's records the relay lost; 0 if they are too few to matter."""
        lost = max(self.observed.losses.unrelayed_readings.get(part.name, 0) for part in metric.parts)
        read = sum(sample.units_with_rows for sample in self.stats.metrics[metric.name].overall)
        return lost if lost > MAX_MISSING_SHARE * read else 0

    def criteria(self, metric: Metric | RatioMetric) -> ComparisonCriteria:
        """Return the criteria that a metric must meet in the sequential test.

        A metric that decides nothing has no final analysis, so with a single look it gets a fixed-horizon level here.
        """
        level = self.budget.metric(metric.role)
        is_fixed = metric.role == "other" and self.subgroup_context.is_single_look
        return ComparisonCriteria(
            level=replace(level, tuned_to=None) if is_fixed else level,
            limit=self.budget.guardrail_limit if metric.role == "guardrail" else None,
            contrast=self.stats.metrics[metric.name].contrast,
            exposed=self._exposed_shares,
        )

    def _judge(self, metric: Metric | RatioMetric, stats: MetricStats) -> MetricVerdict:
        """Judge a metric for all units, taking lost records and the final analysis into account."""
        first_entry = self.observed.first_entry
        last_entry = self.observed.last_entry
        entry_span = last_entry - first_entry if first_entry and last_entry else timedelta(0)
        context = replace(
            self.subgroup_context,
            has_unequal_refusals=self.has_unequal_refusals or self.count_relay_losses(metric) > 0,
            has_changed_data=any(metric.name in change.metrics for change in self.data_changes),
            best_lasting_finding=self.best_lasting_finding(metric),
            has_waited=entry_span > MAX_SOURCE_DELAY,
            readings=self.second_readings(metric, stats),
        )
        final_criteria = self._final_criteria(metric) if self.has_final_analysis else None
        verdict = judge(metric, stats, self.criteria(metric), context, final_criteria)
        return verdict.at_best() if self.presumes_best_answers else verdict

    def _final_criteria(self, metric: Metric | RatioMetric) -> ComparisonCriteria:
        """Return the criteria that a metric must meet in the single analysis at the planned end of the test."""
        if metric.role == "primary":
            return replace(self.criteria(metric), level=self.budget.final)
        return replace(self.criteria(metric), limit=self.budget.final_guardrail_limit)

    def _row(self, metric: Metric | RatioMetric, verdict: MetricVerdict) -> MetricRow:
        """Return a metric's row. An open metric also gets a forecast, and advice on how to settle it sooner."""
        stats = self.stats.metrics[metric.name]
        comparison = verdict.comparison
        is_open = verdict.name in {"open", "too_few"}
        needs_remedy = verdict.is_inconclusive and self.observed.phase == "ab"
        needs_sample_size = is_open and self.observed.phase == "ab"
        ready_at = self._forecast.ready_at(metric, stats, comparison) if is_open else None
        units_needed = self._forecast.units_needed(metric, stats, comparison) if needs_sample_size else None
        criteria = self._final_criteria(metric) if verdict.is_final else self.criteria(metric)

        return metric_row(
            metric,
            self.names.candidate,
            verdict,
            stats,
            chosen_later=metric.name in self.observed.chosen_later,
            is_provisional=self.observed.phase != "ab",
            confidence=round_significant(1 - criteria.level.alpha),
            margin_confidence=criteria.limit and round_significant(1 - criteria.limit.alpha / 2),
            ready_at=ready_at,
            units_needed=units_needed,
            days_needed=self._forecast.days_until(metric, stats, units_needed) if units_needed else None,
            remedy=suggest_remedy(metric, stats.usage) if needs_remedy else None,
        )

    @property
    def _forecast(self) -> SampleSizeForecast:
        return SampleSizeForecast(self.observed, self.names, self.budget, self.gains_units)

    @property
    def _minimum_days(self) -> float:
        experiment = self.contract.experiment
        return experiment.minimum_days if experiment and experiment.minimum_days else 0

    @property
    def _minimum_units(self) -> int:
        experiment = self.contract.experiment
        return experiment.minimum_units if experiment and experiment.minimum_units else 0


def state_of(contract: Contract, observed: ObservedRelease) -> State | None:
    """Return the release state that the readout is for.

    If a later experiment of the flag has begun, this experiment counts as being in the state `decision`.
    """
    if observed.is_superseded:
        return "decision"
    return contract.state_at(to_microseconds(observed.as_of)) if contract.states else "ab"


def assess(contract: Contract, observed: ObservedRelease, control: str) -> list[CandidateAssessment]:
    """Return the assessment of each candidate."""
    return [CandidateAssessment(contract, observed, ControlAndCandidate(control, name)) for name in observed.candidates]
