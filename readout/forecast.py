"""Foresees when a running test will have enough units, at the present rate."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from contracts.flags import Metric, Ratio
from readout.comparison import Comparison
from readout.format import to_second
from readout.observed import MetricSeen, Observed
from readout.plan import Design, units_to_show
from readout.statistics import Budget, Level
from readout.thresholds import FORECAST_DAYS, HOLIDAY, LEAST_CONTRAST
from unit_metrics.population.cohort import Both


@dataclass(frozen=True, slots=True)
class Forecast:
    """For one candidate against control. A time is None if it is unknown or too far."""

    observed: Observed
    names: Both[str]
    budget: Budget
    gains_units: bool

    def ready_at(self, metric: Metric | Ratio, seen: MetricSeen, comparison: Comparison) -> datetime | None:
        """Return when it will be known that a metric is within its margin."""
        needed = self._values_needed(metric, seen, comparison, self.budget.deciding(metric.role))
        values = sum(sample.arm.count for sample in seen.overall if sample.arm)
        waits_for_units = not comparison.has_enough or (needed or 0) > values
        last_entry = self._last_entry(seen, needed) if waits_for_units else None

        end = self.observed.planned_end
        if end and metric.role != "other" and (last_entry is None or last_entry > end):
            final_level = self.budget.deciding(metric.role, is_final=True)
            for_final = self._last_entry(seen, self._values_needed(metric, seen, comparison, final_level))
            if for_final and for_final <= end:
                last_entry = end
        return last_entry + timedelta(microseconds=metric.window_us) if last_entry else None

    def units_needed(self, metric: Metric | Ratio, seen: MetricSeen, comparison: Comparison) -> int | None:
        """Return how many units of both variations that takes in all."""
        values = self._values_needed(metric, seen, comparison, self.budget.deciding(metric.role))
        arms = [sample.arm for sample in seen.overall if sample.arm]
        return round(values / sum(arm.count for arm in arms) * sum(self._units)) if values else None

    def when(self, variation: str, missing: float) -> datetime | None:
        """Return when a variation will have so many units more."""
        trial = self.observed.trials[self.names.candidate]
        if not self.gains_units or not trial.periods or max(trial.calls.quiet_days) >= HOLIDAY.days:
            return None

        latest = trial.periods[-1]  # its split holds from now on
        own = latest.units if variation == self.names.candidate else latest.control_units
        share = own / max(latest.units + latest.control_units, 1)
        per_day = share * sum(self.observed.per_day.get(name, 0) for name in self.names)
        if not per_day or missing / per_day > FORECAST_DAYS:
            return None
        return to_second(self.observed.as_of + timedelta(days=missing / per_day))

    @property
    def _units(self) -> Both[int]:
        return self.observed.trials[self.names.candidate].units

    def _last_entry(self, seen: MetricSeen, needed: int | None) -> datetime | None:
        """Return when the last unit will enter of those that give a metric so many values."""
        known = seen.overall.control.known
        values_per_unit = known * (1 if seen.arrivals is None else seen.arrivals)
        if needed is None or not values_per_unit:
            return None

        on_the_way = (
            sum(sample.arm.count for sample in seen.overall if sample.arm) + seen.coverage.pending_units * known
        )
        share = self._units.candidate / sum(self._units)
        return self.when(self.names.candidate, max(needed - on_the_way, 0) / values_per_unit * share)

    def _values_needed(
        self, metric: Metric | Ratio, seen: MetricSeen, comparison: Comparison, level: Level
    ) -> int | None:
        """Return how many values show that a metric is within its margin, given the variance of each variation.

        That assumes no difference. Once there are so many and the metric is still open, it assumes the observed one.
        """
        control, candidate = seen.overall.control.arm, seen.overall.candidate.arm
        if control is None or candidate is None or not all(self._units):
            return None
        if seen.contrast < LEAST_CONTRAST or seen.coverage.problem:
            return None

        design = Design(metric.kind, level, self._units.candidate / sum(self._units), candidate.variance)
        allowed = comparison.allowed - comparison.hidden if comparison.hidden else comparison.allowed * seen.contrast
        needed = units_to_show(control, allowed, design)
        if needed is None or needed > control.count + candidate.count or comparison.effect is None:
            return needed

        flattery = sum(shortfall.flattery(metric.goal) for shortfall in comparison.shortfalls)
        harm = flattery - comparison.effect.absolute.towards(metric.goal).estimate
        return units_to_show(control, allowed - max(harm, 0), design)
