"""Estimates when a running test will have enough units, at the current rate."""

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.comparison import MetricComparison, has_margin
from readout.decide.plan import IntervalDesign, minimum_detectable_effect, units_to_show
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
        """Return when a metric should be shown to be within its margin.

        That is one metric window after the last unit that it needs has entered. The final analysis needs fewer units
        than the sequential test, so the planned end of the test may give an earlier time.
        """
        # If later visits count, the variance falls at an unknown rate as units return, so no forecast is possible.
        if metric.window.counts_later_visits:
            return None

        needed = self._values_needed(metric, stats, comparison, self.budget.deciding(metric.role))
        waits_for_units = not comparison.has_enough or (needed or 0) > _count_values(stats)
        last_entry = self._time_of_last_entry(stats, needed) if waits_for_units else None

        planned_end = self.observed.planned_end
        is_deciding = metric.role != "other"  # only these metrics get a final analysis
        if planned_end and is_deciding and (last_entry is None or last_entry > planned_end):
            final_level = self.budget.deciding(metric.role, is_final=True)
            needed_for_final = self._values_needed(metric, stats, comparison, final_level)
            last_entry_for_final = self._time_of_last_entry(stats, needed_for_final)
            if last_entry_for_final and last_entry_for_final <= planned_end:
                last_entry = planned_end
        return last_entry + timedelta(microseconds=metric.window.minimum) if last_entry else None

    def units_needed(
        self, metric: Metric | RatioMetric, stats: MetricStats, comparison: MetricComparison
    ) -> int | None:
        """Return the total units of both variations that a metric needs for a verdict.

        It must be within its margin. A primary metric without one has no such verdict, so its observed change must
        become significant. A change within one standard error of 0 has no forecast: it may need any number of units.
        """
        level = self.budget.deciding(metric.role)
        if has_margin(metric) or comparison.effect is None or not comparison.has_enough:
            needed = self._values_needed(metric, stats, comparison, level)
        elif inputs := self._design(metric, stats, level):
            control, design = inputs
            change = abs(comparison.effect.absolute.estimate)
            needed = units_to_show(control, change, design) if change > _standard_error(stats) else None
        else:
            needed = None
        if not needed:
            return None
        return round(needed / _count_values(stats) * self._counted_units(metric, stats))

    def days_until(self, metric: Metric | RatioMetric, stats: MetricStats, units: int) -> int | None:
        """Return in how many days a metric will have the values of the result of `units_needed`."""
        values = round(units * _count_values(stats) / self._counted_units(metric, stats))
        if values <= _count_values(stats) or (last_entry := self._time_of_last_entry(stats, values)) is None:
            return None
        wait = last_entry - self.observed.as_of + timedelta(microseconds=metric.window.minimum)
        return math.ceil(wait / timedelta(days=1))

    def time_to_gain(self, variation: str, missing: float) -> datetime | None:
        """Return when a variation will have gained the `missing` units, at the current rate and the latest split.

        Returns None if no units are entering, or if it would take more than a year.
        """
        stats = self.observed.candidates[self.names.candidate]
        is_idle = max(stats.calls.quiet_days) >= MAX_HOLIDAY.days  # no calls for longer than a holiday would explain
        if not self.gains_units or not stats.periods or is_idle:
            return None

        latest = stats.periods[-1]  # assume that its split continues
        variation_units = latest.units if variation == self.names.candidate else latest.control_units
        share = variation_units / max(latest.units + latest.control_units, 1)
        per_day = share * sum(self.observed.per_day.get(name, 0) for name in self.names)
        if not per_day or missing / per_day > MAX_FORECAST_DAYS:
            return None
        return to_second(self.observed.as_of + timedelta(days=missing / per_day))

    @property
    def _units(self) -> ControlAndCandidate[int]:
        return self.observed.candidates[self.names.candidate].units

    def _counted_units(self, metric: Metric | RatioMetric, stats: MetricStats) -> int:
        """Return how many assigned units have given the metric's present values."""
        return sum(self._units) if metric.unit else sum(sample.units for sample in stats.overall)

    def _time_of_last_entry(self, stats: MetricStats, values_needed: int | None) -> datetime | None:
        """Return when enough units will have entered to give a metric this number of values."""
        value_share = stats.overall.control.value_share
        values_per_unit = value_share
        if stats.new_customers_per_unit is not None:  # a metric per customer gains values only from new customers
            values_per_unit *= stats.new_customers_per_unit
        if values_needed is None or not values_per_unit:
            return None

        pending_values = stats.coverage.pending_units * value_share
        missing_values = max(values_needed - (_count_values(stats) + pending_values), 0)
        missing_units = missing_values / values_per_unit
        return self.time_to_gain(self.names.candidate, missing_units * self._candidate_share)

    @property
    def _candidate_share(self) -> float:
        return self._units.candidate / sum(self._units)

    def _values_needed(
        self, metric: Metric | RatioMetric, stats: MetricStats, comparison: MetricComparison, level: ConfidenceLevel
    ) -> int | None:
        """Return how many values are needed to show that a metric is within its margin, given both variances.

        Harm that is significant so far is assumed to last. Any other part of today's loss fades as new units
        come. No assumption depends on the margin, so a wider margin is never due later.
        """
        inputs = self._design(metric, stats, level)
        if inputs is None:
            return None
        control, design = inputs

        # Calls of other routes may hide harm, which leaves less of the margin for the interval.
        def undiluted(loss: float) -> float:
            return loss - comparison.hidden_loss if comparison.hidden_loss else loss * stats.contrast

        usable_margin = undiluted(comparison.absolute_margin)
        if comparison.effect is None or comparison.loss is None or not comparison.has_enough:
            return units_to_show(control, usable_margin, design)

        bias = sum(missing.max_favourable_bias(metric.goal) for missing in comparison.missing_data)
        gain = comparison.effect.absolute.towards(metric.goal)
        lasting = max(bias - (gain.estimate if gain.high < 0 else 0), 0)
        values = _count_values(stats)
        plain_value = summary.value if (summary := comparison.pair.control.summary) else 0  # as in `absolute_margin`
        today = replace(design, level=self.budget.deciding(metric.role))
        loss = undiluted(replace(comparison.margin, amount=comparison.loss).in_unit_of(plain_value))
        fading = max(loss - lasting - minimum_detectable_effect(control, values, today), 0)
        return units_to_show(control, usable_margin - lasting, design, fading * values)

    def _design(
        self, metric: Metric | RatioMetric, stats: MetricStats, level: ConfidenceLevel
    ) -> tuple[SummaryStats, IntervalDesign] | None:
        """Return control's statistics, and all else that the interval depends on; None if no forecast is possible."""
        control, candidate = (sample.adjusted for sample in stats.overall)
        if control is None or candidate is None or not all(self._units):
            return None
        if stats.contrast < MIN_CONTRAST or stats.coverage.problem:
            return None
        return control, IntervalDesign(metric.kind, level, self._candidate_share, candidate.variance)


def _standard_error(stats: MetricStats) -> float:
    """Return the standard error of the difference between the variations."""
    summaries = filter(None, (sample.adjusted for sample in stats.overall))
    return math.sqrt(sum(summary.variance / summary.count for summary in summaries))


def _count_values(stats: MetricStats) -> int:
    """Return how many units of both variations have a value."""
    return sum(sample.summary.count for sample in stats.overall if sample.summary)
