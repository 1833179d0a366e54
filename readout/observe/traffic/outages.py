"""Finds the times in which one variation failed far more calls than usual, and than the other variation."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from contracts.durations import DAY
from readout.thresholds import OUTAGE_SHARE
from sinks.committing.manifest import merge_ranges
from sinks.formats.arrays import Integers
from unit_metrics.cohorts.periods import find_changes
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.history.traffic import SLOT
from unit_metrics.kernel.spans import TimeSpan, is_during

_MIN_RECURRING_DAYS: Final = 3


def outage_scope(candidate: str) -> str:
    """Return the name of the recount without the outages of a candidate and of control."""
    return f"without outages of {candidate}"


def find_outages(population: ExperimentPopulation, candidate: str) -> list[TimeSpan]:
    """Return the outages of control and of a candidate in the compared phase.

    Each variation's traffic is divided into times with a constant failure rate. The rate of its median call is usual,
    so a variation that always fails a fifth of its calls has no outage.
    """
    traffic = population.history.traffic
    spans = population.history.spans_of_states([population.phase], population.candidates[candidate])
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
        failures = [_span_of(traffic.slot_times[pieces[first].start : pieces[end - 1].stop]) for first, end in edges]
        outages += _without_daily(failures, days_of_traffic=len(np.unique(traffic.slot_times[slots] // DAY)))
    return [*map(TimeSpan._make, merge_ranges(outages))]


def _span_of(slot_times: Integers) -> TimeSpan:
    return TimeSpan(int(slot_times[0]), int(slot_times[-1]) + SLOT)


def _without_daily(failures: Sequence[TimeSpan], days_of_traffic: int) -> Sequence[TimeSpan]:
    """Leave out failures of under a day if they begin on most days, like a rate limit at each peak. They are usual."""
    days = {span.since // DAY for span in failures if span.length < DAY}
    is_daily = len(days) >= _MIN_RECURRING_DAYS and len(days) > days_of_traffic / 2
    return [span for span in failures if span.length >= DAY] if is_daily else failures
