"""Finds the times in which one variation failed far more calls than usual, and than the other variation."""

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY
from readout.thresholds import OUTAGE_SHARE
from sinks.committing.manifest import merge_ranges
from sinks.formats.arrays import Integers
from unit_metrics.cohorts.periods import find_changes
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.traffic import SLOT
from unit_metrics.kernel.spans import TimeSpan, is_during

_MIN_RECURRING_DAYS: Final = 3
_MAX_USUAL_FACTOR: Final = 2


class _Failure(NamedTuple):
    """A time in which one variation failed far more calls than the other."""

    span: TimeSpan
    rate: float

    @property
    def size(self) -> float:
        return self.span.length * self.rate


def outage_scope(candidate: str) -> str:
    """Return the name of the recount without the outages of a candidate and of control."""
    return f"without outages of {candidate}"


def find_outages(population: ExperimentPopulation, candidate: str) -> list[TimeSpan]:
    """Return the outages of control and of a candidate in the compared phase.

    Each variation's traffic is divided into times with a constant failure rate. The rate of its median call is usual,
    so a variation that always fails a fifth of its calls has no outage.
    """
    traffic = population.experiment.traffic
    spans = population.experiment.spans_of_states([population.phase], population.candidates[candidate])
    is_compared = is_during(spans, traffic.last) & ~traffic.is_evaluation
    rows = [is_compared & traffic.is_variation(name) for name in (population.control, candidate)]
    calls = np.array([traffic.by_slot(of_variation) for of_variation in rows])
    failed = np.array([traffic.by_slot(of_variation & traffic.is_unanswered) for of_variation in rows])

    outages: list[TimeSpan] = []
    for own, other in ((0, 1), (1, 0)) if calls.any(axis=1).all() else ():
        slots = np.flatnonzero(calls[own])
        counts = np.array([failed[own], calls[own] - failed[own]])[:, slots]
        cuts = sorted({0, len(slots), *find_changes(counts, 0, len(slots))})
        pieces = [slice(slots[start], slots[stop - 1] + 1) for start, stop in pairwise(cuts)]
        sizes = np.array([calls[:, piece].sum(axis=1) for piece in pieces]).T
        rates = np.array([failed[:, piece].sum(axis=1) for piece in pieces]).T / np.maximum(sizes, 1)

        usual = np.quantile(rates[own], 0.5, weights=sizes[own], method="inverted_cdf")
        is_failing = rates[own] > np.maximum(rates[other], usual) + OUTAGE_SHARE
        # Adjoining pieces are one failure, whose rate has changed.
        edges = np.flatnonzero(np.diff(is_failing, prepend=False, append=False)).reshape(-1, 2).tolist()
        failures = [
            _Failure(
                _span_of(traffic.slot_times[pieces[first].start : pieces[end - 1].stop]),
                rate=float(np.average(rates[own, first:end], weights=sizes[own, first:end])),
            )
            for first, end in edges
        ]
        outages += _find_unusual(failures, days_of_traffic=len(np.unique(traffic.slot_times[slots] // DAY)))
    return [*map(TimeSpan._make, merge_ranges(outages))]


def _span_of(slot_times: Integers) -> TimeSpan:
    return TimeSpan(int(slot_times[0]), int(slot_times[-1]) + SLOT)


def _find_unusual(failures: Sequence[_Failure], days_of_traffic: int) -> list[TimeSpan]:
    """Return the times of the failures that are not usual.

    If short failures begin on most days, like a rate limit at each peak, a failure is usual up to twice the median
    failure's length times its rate. After daily 8 hours at 15%, that is 2.4 hours in which all calls fail.
    """
    days = {failure.span.since // DAY for failure in failures if failure.span.length < DAY}
    is_daily = len(days) >= _MIN_RECURRING_DAYS and len(days) > days_of_traffic / 2
    usual_size = _MAX_USUAL_FACTOR * median(failure.size for failure in failures) if is_daily else 0
    return [failure.span for failure in failures if failure.size > usual_size]
