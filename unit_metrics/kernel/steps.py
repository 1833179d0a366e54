"""Combines the call outcomes of a request, its *steps*, so that a metric has one value per request.

Facts, views, readouts and rollback rules all use this module. For example:

    step   begins   latencyMs   estimatedCost
    1      0 s      2,000       0.01
    2      8 s      3,000       0.02
    ───────────────────────────────────────────
    the request     11,000      0.03             at the time of the last step's outcome

A bill counts as a step of the request that it names, except in facts, which have no bills.
"""

from dataclasses import dataclass
from typing import Final, Self, assert_never

import numpy as np

from contracts.flags import Metric
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, hash_rows, max_by_group
from unit_metrics.kernel.bills import NO_CALL, without_repeats
from unit_metrics.kernel.call_outcomes import TimedOutcomes
from unit_metrics.kernel.calls import Attempts, CallMark
from unit_metrics.kernel.grouping import AttemptGroups, find_shared_keys

NO_STEP: Final = -1
"""The request of an outcome that needs no combining, because its request has one attempt and no bill."""


@dataclass(frozen=True)
class Steps:
    """Says which call outcomes are steps of one request. Columns have an element for each outcome."""

    request: Integers
    """A number for each request with several attempts or a bill, or `NO_STEP`."""
    delay: Floats
    """The milliseconds from the start of the request to the start of the step."""
    is_bill: Booleans
    call: Integers
    """A number that an outcome shares with the bills that repeat it."""
    is_doubted: Booleans
    """Whether the outcome counts as a further call but may be a copy, or the other way round."""

    @classmethod
    def none(cls, count: int) -> Self:
        """Return the columns for outcomes of which none is a step."""
        is_bill, is_doubted = np.zeros((2, count), bool)
        return cls(np.full(count, NO_STEP), np.zeros(count), is_bill, np.full(count, NO_CALL), is_doubted)

    @classmethod
    def of(cls, exposures: Attempts, outcomes: TimedOutcomes) -> Self:
        """Find the steps, given exposures and call outcomes without duplicates."""
        steps = cls.none(len(outcomes))
        may_be_bill = outcomes.may_be_bill
        units = np.append(exposures.unit[find_shared_keys(exposures)], outcomes.unit[may_be_bill])
        if not len(units):
            return steps

        kept = np.flatnonzero(np.isin(exposures.unit, units))
        kept = kept[~_find_evaluations(exposures.at(kept))]
        attempts = exposures.at(kept)
        rows = np.flatnonzero(np.isin(outcomes.unit, units))
        attempt = outcomes.at(rows).find_attempts(attempts)
        rows = rows[attempt >= 0]
        attempt = attempt[attempt >= 0]

        groups = AttemptGroups.of(attempts, max_by_group(outcomes.latency[rows], attempt, len(attempts)))
        first = groups.first[attempt]
        is_step = first != groups.last[attempt]
        if may_be_bill.any():
            matches = outcomes.at(rows).match_bills(attempts, attempt)
            steps.is_bill[rows], steps.call[rows], steps.is_doubted[rows] = matches
            is_step |= np.isin(first, first[steps.is_bill[rows]])
        steps.request[rows] = np.where(is_step, first, NO_STEP)
        steps.delay[rows] = (attempts.time[attempt] - attempts.time[first]) / 1_000
        return steps

    @property
    def is_step(self) -> Booleans:
        return np.not_equal(self.request, NO_STEP)

    @property
    def is_copy(self) -> Booleans:
        return self.is_bill & np.not_equal(self.call, NO_CALL)

    def at(self, rows: Integers | Booleans) -> Self:
        return type(self)(*(column[rows] for column in vars(self).values()))

    def spread(self, is_call: Booleans) -> Self:
        """Return the columns for a table of events, given which of its rows are these outcomes."""
        steps = self.none(len(is_call))
        for name, column in vars(self).items():
            getattr(steps, name)[is_call] = column
        return steps

    def combine(self, metric: Metric, readings: Floats) -> Floats:
        """Return a metric's readings with each request's value on its last step, and NaN on its earlier steps.

        The outcomes of a request must be in order of time. Readings that are not finite are unchanged. Bills may come
        days later, so a bill gets the value only if no other step has one: the first bill, for a cost or tokens.
        """
        if self.is_bill.any():
            calls = np.where((readings == 0) & ~self.is_bill, NO_CALL, self.call)  # 0 may be a missing price
            readings = without_repeats(readings, self.is_bill, calls if metric.reads_usage else self.request)
        rows = np.flatnonzero(self.is_step & np.isfinite(readings))
        if metric.step_rule is None or not len(rows):
            return readings
        is_bill = self.is_bill[rows]
        if metric.reads_usage:
            rows[is_bill] = rows[is_bill][::-1]
        rows = rows[np.argsort(2 * self.request[rows] - is_bill, kind="stable")]
        is_first = is_run_start(self.request[rows])
        firsts = np.flatnonzero(is_first)
        last_rows = rows[np.roll(is_first, -1)]

        match metric.step_rule:
            case "add":
                values = np.add.reduceat(readings[rows], firsts)
            case "span":
                values = np.maximum.reduceat(self.delay[rows] + readings[rows], firsts)
                if metric.where:  # the time of the selected steps begins with the first of them
                    values -= np.minimum.reduceat(self.delay[rows], firsts)
            case "last":
                values = readings[last_rows]
            case _:
                assert_never(metric.step_rule)

        combined = readings.copy()
        combined[rows] = np.nan
        combined[last_rows] = values
        return combined


def _find_evaluations(exposures: Attempts) -> Booleans:
    """Return which exposures are flag evaluations: they report no route or incident, in a unit that has routes.

    Unlike `find_evaluations`, this looks at one unit at a time, because a fact must not depend on other units.
    """
    owner = hash_rows(exposures.unit, exposures.variation)
    reports_routes = np.isin(owner, owner[CallMark.NAMES_ROUTE.is_in(exposures.marks)])
    return np.asarray(reports_routes & ~(CallMark.NAMES_ROUTE | CallMark.INCIDENT).is_in(exposures.marks))
