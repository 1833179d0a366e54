"""Measures how fast new units arrive, from which a readout forecasts the end of a test."""

from typing import Final

from contracts.durations import DAY
from readout.observe.metrics.samples import entered_in
from readout.observe.metrics.segments import count_members
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.unit_sets import UnitSet, entry_span
from unit_metrics.kernel.spans import TimeSpan

ARRIVAL_RATE_WINDOW: Final = 7 * DAY
"""The rate of new units is measured over this time before the last unit."""


def units_per_day(units: UnitSet, enrolment: TimeSpan) -> float:
    """Return how many new units have recently come per day. `enrolment` is the span in which units could enter."""
    window = TimeSpan(max(enrolment.since, enrolment.until - ARRIVAL_RATE_WINDOW), enrolment.until)
    in_window, in_last_third = units.summarise(count_members, [entered_in(window), entered_in(_last_third(enrolment))])
    if not in_last_third:  # all recent traffic is from returning units
        return 0.0
    if window.length <= 1:  # a single instant, in µs, has no rate
        return 0.0
    return in_window * DAY / window.length


def new_customers_per_unit(customers: Cohort, assigned: Cohort) -> float | None:
    """Return how many new customers, or similar units, have recently come per new assigned unit; None without units.

    This rate falls over time, as more customers are returning customers.
    """
    span = entry_span(assigned.units)
    if span is None:
        return None
    recent = [entered_in(_last_third(span))]
    [new_customers] = customers.summarise_both(count_members, recent)
    [new_units] = assigned.summarise_both(count_members, recent)
    return new_customers / new_units


def _last_third(span: TimeSpan) -> TimeSpan:
    """Return the last third of a span, but at most its last `ARRIVAL_RATE_WINDOW`."""
    return TimeSpan(span.until - min(span.length // 3 + 1, ARRIVAL_RATE_WINDOW), span.until)
