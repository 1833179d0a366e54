"""Limits each unit's value of a metric that has a `cap`."""

from dataclasses import replace
from functools import partial

import numpy as np

from contracts.metrics.unit_options import Cap
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.distribution import WeightedDistribution


def apply_cap(cohort: Cohort, values: ReadValues, cap: Cap) -> tuple[ReadValues, float | None]:
    """Return the capped values, and their limit; None if a percentile has no values yet.

    A percentile is over both variations. It leaves out zeros, or a test with 1% buyers would have the cap 0. The
    histories are capped at the same percentile, since their largest values would otherwise set the slope of CUPED.
    """
    totals, histories = cohort.summarise_both(_tally_without_zeros, values)
    if totals is None:
        return values, None if cap.is_quantile else cap.amount
    limit = float(totals.quantiles(np.array(cap.amount))) if cap.is_quantile else cap.amount
    history_limit = float(histories.quantiles(np.array(totals.share_up_to(limit)))) if histories else np.inf
    return partial(_read_capped, read_values=values, limit=limit, history_limit=history_limit), limit


def _tally_without_zeros(
    group: UnitGroup, read_values: ReadValues
) -> tuple[WeightedDistribution | None, WeightedDistribution | None]:
    values = read_values(group)

    def tally(numbers: Floats) -> WeightedDistribution | None:
        numbers = numbers[values.is_due & np.isfinite(numbers) & (numbers != 0)]
        return WeightedDistribution.of(numbers).compact() if len(numbers) else None

    return tally(values.total), None if values.history is None else tally(values.history)


def _read_capped(group: UnitGroup, read_values: ReadValues, limit: float, history_limit: float) -> GroupValues:
    values = read_values(group)
    history = None if values.history is None else np.minimum(values.history, history_limit)
    return replace(values, total=np.minimum(values.total, limit), history=history)
