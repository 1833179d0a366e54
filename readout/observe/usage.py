"""Measures how much and how long units use a feature, which decides what kind of metric suits them."""

from dataclasses import replace

import numpy as np

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric, RatioMetric
from readout.observe.samples import MetricSampler
from readout.observed import SamplePair, UnitUsage
from readout.statistics import ATTRITION_LEVEL, effect_of, mean_bounds
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.values import GroupValues


def usage_of(cohort: Cohort, metric: Metric | RatioMetric) -> UnitUsage:
    """Return how the answered requests of control's units are distributed."""
    group = cohort.groups.control
    requests = group.answers(metric.window)
    total = int(requests.sum())
    if not total:
        return UnitUsage()

    squares = int(np.square(requests, dtype=np.uint16).sum())
    counted_share = total / max(int(group["all_answers"].sum()), total)
    return UnitUsage(counted_share, unevenness=len(requests) * squares / total**2)


def sample_after_attrition(sampler: MetricSampler, metric: Metric | RatioMetric) -> SamplePair | None:
    """Return the mean per unit, if a metric compares the events of later visits and one variation's units leave sooner.

    A candidate that drives unhappy users away has better events afterwards. In a mean per unit, those users keep their
    weight.
    """
    if not metric.per_call or not metric.window.grows:
        return None

    lifetimes = (
        GroupValues(values.is_due, values.has_rows, group.metric_column(metric.name, "_last_age"))
        for group, values in zip(sampler.cohort.groups, sampler.values, strict=True)
    )
    control, candidate = (sample.summary for sample in replace(sampler, values=ControlAndCandidate(*lifetimes)).pair())
    if control is None or candidate is None or min(control.count, candidate.count) <= 1:
        return None

    errors = ATTRITION_LEVEL.critical_value(control.count + candidate.count)
    difference = effect_of(*mean_bounds(control, candidate, errors)).absolute
    if difference.low <= 0 <= difference.high:
        return None

    means = (replace(values, total=values.means, size=None, is_per_call=False) for values in sampler.values)
    return replace(sampler, values=ControlAndCandidate(*means)).pair()
