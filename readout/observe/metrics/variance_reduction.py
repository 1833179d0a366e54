"""Describes what the history, a cap and a `minimumWindow` do to a metric."""

from dataclasses import replace

import numpy as np

from contracts.flags import Contract, Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats, tuned_to
from readout.observe.metrics.samples import MetricSampler
from readout.observed import CapEffect, SamplePair
from readout.statistics import BALANCE_LEVEL, ConfidenceLevel, effect_of, mean_bounds
from unit_metrics.cohorts.cohort import UnitWeights
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup


def differed_before(pair: SamplePair, contract: Contract) -> bool:
    """Return whether the variations' histories predict values that differ by more than chance."""
    predicted = [
        SummaryStats(
            sample.summary.count, -sample.adjustment.shift, sample.summary.variance * sample.adjustment.explained
        )
        for sample in pair
        if sample.summary and sample.adjustment
    ]
    if not predicted:
        return False
    control, candidate = predicted
    errors = ConfidenceLevel(BALANCE_LEVEL, tuned_to(contract)).critical_value(control.count + candidate.count)
    difference = effect_of(*mean_bounds(control, candidate, errors)).absolute
    return difference.low > 0 or difference.high < 0


def measure_cap(
    sampler: MetricSampler, metric: Metric | RatioMetric, limit: float | None, *, so_far: bool
) -> CapEffect | None:
    """Return a metric without its caps, given its own sampler and limit; None if it has no cap."""
    if not any(part.cap for part in metric.parts):
        return None
    parts = [replace(part, cap=None) for part in metric.parts]
    plain = replace(metric, numerator=parts[0], denominator=parts[1]) if isinstance(metric, RatioMetric) else parts[0]

    cohort = sampler.cohort
    values = measure(cohort, plain, so_far=so_far).values
    units = cohort.summarise(_count_above, values, cohort.weights, limit) if limit else ControlAndCandidate(0, 0)
    return CapEffect(replace(sampler, values=values).pair(), limit, units)


def measure_elapsed(sampler: MetricSampler, metric: Metric | RatioMetric) -> float | None:
    """Return `MetricStats.elapsed`."""
    if not metric.is_sum_so_far:
        return None
    shares, units = sampler.cohort.summarise_both(_sum_elapsed, sampler.values)
    return round(shares / units, 6) if units else None


def _count_above(group: UnitGroup, read_values: ReadValues, weights: UnitWeights, limit: float) -> int:
    values = read_values(group)
    return int(np.count_nonzero(values.is_due & (weights.of_units(group) > 0) & (values.total > limit)))


def _sum_elapsed(group: UnitGroup, read_values: ReadValues) -> tuple[float, int]:
    values = read_values(group)
    total = 0.0 if values.elapsed is None else float(values.elapsed[values.is_due].sum())
    return total, int(np.count_nonzero(values.is_due))
