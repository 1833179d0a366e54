"""Finds the times in which one variation failed far more calls than usual, and than the other variation."""

from itertools import pairwise

import numpy as np

from contracts.metrics.intervals import ControlAndCandidate
from readout.thresholds import OUTAGE_SHARE
from unit_metrics.cohorts.periods import find_changes
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.history.traffic import SLOT
from unit_metrics.kernel.spans import TimeSpan, is_during


def find_outages(population: ExperimentPopulation, candidate: str) -> ControlAndCandidate[list[TimeSpan]]:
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

    outages = ControlAndCandidate[list[TimeSpan]]([], [])
    for own, other in ((0, 1), (1, 0)) if calls.any(axis=1).all() else ():
        slots = np.flatnonzero(calls[own])
        counts = np.array([failed[own], calls[own] - failed[own]])[:, slots]
        cuts = sorted({0, len(slots), *find_changes(counts, 0, len(slots))})
        pieces = [slice(slots[start], slots[stop - 1] + 1) for start, stop in pairwise(cuts)]
        sizes = np.array([calls[:, piece].sum(axis=1) for piece in pieces]).T
        rates = np.array([failed[:, piece].sum(axis=1) for piece in pieces]).T / np.maximum(sizes, 1)

        usual = np.quantile(rates[own], 0.5, weights=sizes[own], method="inverted_cdf")
        for number in np.flatnonzero(rates[own] > np.maximum(rates[other], usual) + OUTAGE_SHARE):
            times = traffic.slot_times[pieces[number]]
            outages[own].append(TimeSpan(int(times[0]), int(times[-1]) + SLOT))
    return outages
