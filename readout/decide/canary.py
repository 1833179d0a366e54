"""Says when a canary is large and long enough. It can exclude only gross harm, so it need not be large."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, Self

from contracts.flags import Contract
from contracts.text.formatting import duration
from contracts.times import to_microseconds
from readout.decide.objections import Cause, ReleaseObjection
from readout.format import unit_name
from readout.observed import ObservedRelease
from readout.thresholds import MIN_CANARY_TIME, MIN_UNITS_FOR_ABSENCE, MIN_UNITS_FOR_ROUTE

SMALL_CANARY_DAYS: Final = 3
"""After this many days, 20 units suffice instead of 100. At 5% of 300 returning users per day, 100 take a month."""

_DAY: Final = timedelta(days=1)


@dataclass(frozen=True, slots=True)
class CanarySize:
    """What a canary has seen so far."""

    candidate: str
    units: int
    unit_name: str
    traffic_time: timedelta
    planned_time: timedelta | None
    """The plan's `canaryTime`."""

    @classmethod
    def of(cls, observed: ObservedRelease, contract: Contract, candidate: str) -> Self:
        plan = observed.plan
        first = observed.first_entry or observed.as_of
        # With a fixed set of accounts, the traffic goes on after the last new unit.
        last = max(filter(None, [first, observed.last_entry, plan.candidate_seen_at if plan else None]))
        units = observed.units.get(candidate, 0)
        paused = timedelta(microseconds=contract.offline_time(to_microseconds(first), to_microseconds(last)))
        planned_time = plan.canary_time if plan else None
        return cls(candidate, units, unit_name(contract.assignment_unit), last - first - paused, planned_time)

    def shortfalls(self) -> Iterator[ReleaseObjection]:
        """Yield what the canary still lacks."""
        is_old = self.traffic_time >= MIN_CANARY_TIME + (SMALL_CANARY_DAYS - 1) * _DAY
        minimum = MIN_UNITS_FOR_ROUTE if is_old else MIN_UNITS_FOR_ABSENCE
        if self.units < minimum:
            figures = {"candidate": self.candidate, "units": self.units, "minimum": minimum, "unit": self.unit_name}
            later = {"later_minimum": MIN_UNITS_FOR_ROUTE, "days": SMALL_CANARY_DAYS}
            yield ReleaseObjection(Cause.FEW_UNITS if is_old else Cause.SMALL_CANARY, figures | later)

        if self.traffic_time < (self.planned_time or MIN_CANARY_TIME):
            length = duration(self.planned_time / timedelta(microseconds=1)) if self.planned_time else "a whole day"
            yield ReleaseObjection(Cause.SHORT_CANARY, {"length": length})


def canary_days(units_a_day: float, planned_time: timedelta | None) -> float:
    """Return how many days a healthy canary takes, if the candidate gets this many new units per day."""
    as_small_canary = max(SMALL_CANARY_DAYS, MIN_UNITS_FOR_ROUTE / units_a_day)
    return max((planned_time or _DAY) / _DAY, min(MIN_UNITS_FOR_ABSENCE / units_a_day, as_small_canary))
