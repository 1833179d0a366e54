"""Estimates when a running test will have enough units, at the current rate."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric, RatioMetric
from readout.decide.comparison import MetricComparison
from readout.decide.plan import IntervalDesign, units_to_show
from readout.format import to_second
from readout.observed import MetricStats, ObservedRelease
from readout.statistics import ConfidenceLevel, ErrorBudget
from readout.thresholds import MAX_FORECAST_DAYS, MAX_HOLIDAY, MIN_CONTRAST


@dataclass(frozen=True, slots=True)
class SampleSizeForecast:
    """The forecast for one candidate against control. A time is None if it is unknown or too far away."""

    observed: ObservedRelease
    names: ControlAndCandidate[str]
    budget: ErrorBudget
    gains_units: bool

    def ready_at(
        self, metric: Metric | RatioMetric, stats: MetricStats, comparison: MetricComparison
    ) -> datetime | None:
        """Return when it will be known that a metric is within its margin."""
        # If later visits count, the variance falls at an unknown rate as units return, so no forecast is possible.
        if metric.window.grows:
            return None

        needed = self._values_needed(metric, stats, comparison, self.budget.deciding(metric.role))
        values = sum(sample.summary.count for sample in stats.overall if sample.summary)
        waits_for_units = not comparison.has_enough or (needed or 0) > values
        last_entry = self._last_entry(stats, needed) if waits_for_units else None

        end = self.observed.planned_end
        if end and metric.role != "other" and (last_entry is None or last_entry > end):
            final_level = self.budget.deciding(metric.role, is_final=True)
            for_final = self._last_entry(stats, self._values_needed(metric, stats, comparison, final_level))
            if for_final and for_final <= end:
                last_entry = end
        return last_entry + timedelta(microseconds=metric.window.minimum) if last_entry else None

    def units_needed(
        self, metric: Metric | RatioMetric, stats: MetricStats, comparison: MetricComparison
    ) -> int | None:
        """Return the total units of both variations that are needed to show that a metric is within its margin."""
        values = self._values_needed(metric, stats, comparison, self.budget.deciding(metric.role))
        summaries = [sample.summary for sample in stats.overall if sample.summary]
        return round(values / sum(summary.count for summary in summaries) * sum(self._units)) if values else None

    def time_to_gain(self, variation: str, missing: float) -> datetime | None:
        """Return when a variation will have gained the `missing` units."""
        candidate_stats = self.observed.candidates[self.names.candidate]
        if (
            not self.gains_units
            or not candidate_stats.periods
            or max(candidate_stats.calls.quiet_days) >= MAX_HOLIDAY.days
        ):
            return None

        latest = candidate_stats.periods[-1]  # assume that its split continues
        variation_units = latest.units if variation == self.names.candidate else latest.control_units
        share = variation_units / max(latest.units + latest.control_units, 1)
        per_day = share * sum(self.observed.per_day.get(name, 0) for name in self.names)
        if not per_day or missing / per_day > MAX_FORECAST_DAYS:
            return None
        return to_second(self.observed.as_of + timedelta(days=missing / per_day))

    @property
    def _units(self) -> ControlAndCandidate[int]:
        return self.observed.candidates[self.names.candidate].units

    def _last_entry(self, stats: MetricStats, needed: int | None) -> datetime | None:
        """Return when enough units will have entered to give a metric the `needed` number of values."""
        known = stats.overall.control.value_share
        values_per_unit = known * (1 if stats.new_customers_per_unit is None else stats.new_customers_per_unit)
        if needed is None or not values_per_unit:
            return None

        expected_values = (
            sum(sample.summary.count for sample in stats.overall if sample.summary)
            + stats.coverage.pending_units * known
        )
        share = self._units.candidate / sum(self._units)
        return self.time_to_gain(self.names.candidate, max(needed - expected_values, 0) / values_per_unit * share)

    def _values_needed(
        self, metric: Metric | RatioMetric, stats: MetricStats, comparison: MetricComparison, level: ConfidenceLevel
    ) -> int | None:
        """Return how many values are needed to show that a metric is within its margin, given both variances.

        This assumes no true difference. If the metric is still open at that size, it assumes the observed effect.
        """
        control = stats.overall.control.summary
        candidate = stats.overall.candidate.summary
        if control is None or candidate is None or not all(self._units):
            return None
        if stats.contrast < MIN_CONTRAST or stats.coverage.problem:
            return None

        design = IntervalDesign(metric.kind, level, self._units.candidate / sum(self._units), candidate.variance)
        allowed = (
            comparison.absolute_margin - comparison.hidden_loss
            if comparison.hidden_loss
            else comparison.absolute_margin * stats.contrast
        )
        needed = units_to_show(control, allowed, design)
        if needed is None or needed > control.count + candidate.count or comparison.effect is None:
            return needed

        favourable_bias = sum(missing.max_favourable_bias(metric.goal) for missing in comparison.missing_data)
        harm = favourable_bias - comparison.effect.absolute.towards(metric.goal).estimate
        return units_to_show(control, allowed - max(harm, 0), design)
