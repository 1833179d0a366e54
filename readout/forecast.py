"""Foresees when a running test will have enough units, at the present rate."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from contracts.flags import Metric, Ratio
from contracts.margins import Margin
from readout.format import to_second
from readout.observed import MetricSeen, Observed
from readout.plan import Design, units_to_show
from readout.statistics import Budget, Level
from readout.verdicts import contrast_needed
from sinks.population.cohort import Both

_LONGEST_DAYS: Final = 365
"""From now. A later date says no more than that something takes too long."""

_WEEKEND_DAYS: Final = 2


@dataclass(frozen=True, slots=True)
class Forecast:
    """For one candidate against control. A time is None if it is unknown or too far."""

    observed: Observed
    names: Both[str]
    budget: Budget
    gains_units: bool

    def ready_at(self, metric: Metric | Ratio, seen: MetricSeen, margin: Margin) -> datetime | None:
        """Return when it will be known that a metric is within its margin, if there is no difference."""
        if seen.contrast < contrast_needed(metric):
            return None
        last_entry = self._last_entry(metric, seen, margin, self.budget.deciding(metric.role))

        end = self.observed.planned_end
        if end and metric.role != "other" and (last_entry is None or last_entry > end):
            for_final = self._last_entry(metric, seen, margin, self.budget.deciding(metric.role, is_final=True))
            if for_final and for_final <= end:
                last_entry = end
        return last_entry + timedelta(microseconds=metric.window_us) if last_entry else None

    def when(self, variation: str, missing: float) -> datetime | None:
        """Return when a variation will have so many units more."""
        trial = self.observed.trials[self.names.candidate]
        if not self.gains_units or not trial.periods or max(trial.calls.quiet_days) > _WEEKEND_DAYS:
            return None

        latest = trial.periods[-1]  # its split holds from now on
        own = latest.units if variation == self.names.candidate else latest.control_units
        share = own / max(latest.units + latest.control_units, 1)
        per_day = share * sum(self.observed.per_day.get(name, 0) for name in self.names)
        if not per_day or missing / per_day > _LONGEST_DAYS:
            return None
        return to_second(self.observed.as_of + timedelta(days=missing / per_day))

    def _last_entry(self, metric: Metric | Ratio, seen: MetricSeen, margin: Margin, level: Level) -> datetime | None:
        """Return when the last of the units will enter that a metric needs at a level."""
        units = self.observed.trials[self.names.candidate].units
        control, candidate = seen.overall.control.arm, seen.overall.candidate.arm
        if control is None or candidate is None or not all(units):
            return None

        design = Design(metric.kind, level, units.candidate / sum(units))
        needed = units_to_show(control, margin.in_unit_of(control.value) * seen.contrast, design)
        known = seen.overall.control.known
        values_per_unit = known * (1 if seen.arrivals is None else seen.arrivals)
        if needed is None or not values_per_unit:
            return None

        on_the_way = control.count + candidate.count + seen.coverage.pending_units * known
        return self.when(self.names.candidate, max(needed - on_the_way, 0) / values_per_unit * design.share)
