"""Counts the assigned units that name a customer, to see whether the candidate changes who becomes a customer."""

from typing import NamedTuple

import numpy as np

from contracts.metrics.intervals import ControlAndCandidate
from unit_metrics.cohorts.cohort import Cohort, UnitWeights
from unit_metrics.entries.entries import UnitGroup


class _WeightSums(NamedTuple):
    with_id: float
    total: float
    squares: float


def count_identified(assigned: Cohort, attribute: str) -> ControlAndCandidate[tuple[int, int]]:
    """Return the effective number of units that have an ID attribute in any exposure, and of all units.

    Units are weighted as in the comparison. After a ramp from 10% to 50%, control has most of the early users, who have
    had more time to sign up.
    """
    return ControlAndCandidate(*map(_effective_counts, assigned.summarise(_sum_weights, attribute, assigned.weights)))


def _sum_weights(group: UnitGroup, attribute: str, unit_weights: UnitWeights) -> _WeightSums:
    weights = unit_weights.of_units(group)
    with_id = weights[group.ever_has_id(attribute)]
    return _WeightSums(float(with_id.sum()), float(weights.sum()), float(np.square(weights).sum()))


def _effective_counts(sums: _WeightSums) -> tuple[int, int]:
    units_per_weight = sums.total / sums.squares if sums.squares else 0
    return round(sums.with_id * units_per_weight), round(sums.total * units_per_weight)
