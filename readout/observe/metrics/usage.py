"""Measures how much and how long units use a feature, which decides what kind of metric suits them."""

from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from contracts.flags import Metric, RatioMetric
from contracts.metrics.windows import MetricWindow
from readout.observe.metrics.samples import MetricSampler
from readout.observed import SamplePair, UnitUsage
from readout.statistics import ATTRITION_LEVEL, effect_of, mean_bounds
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup


class _RequestSums(NamedTuple):
    """Sums of the units' numbers of answered requests."""

    in_window: int
    squares_in_window: int
    at_any_time: int


def usage_of(cohort: Cohort, metric: Metric | RatioMetric) -> UnitUsage:
    """Return which share of control's answered requests is in the metric window, and how unevenly units make them.

    The unevenness is the mean square of the requests per unit, divided by the squared mean: 1 if all units are alike.
    """
    control = cohort.units.control
    requests = control.summarise(_sum_requests, metric.window)
    if not requests.in_window:
        return UnitUsage()
    return UnitUsage(
        counted_share=requests.in_window / max(requests.at_any_time, requests.in_window),
        unevenness=len(control) * requests.squares_in_window / requests.in_window**2,
    )


def sample_after_attrition(sampler: MetricSampler, metric: Metric | RatioMetric) -> SamplePair | None:
    """Return a per-call metric as a mean per unit, if the units of one variation leave sooner (attrition); else None.

    A candidate that drives unhappy users away has better events in later visits, because only happy users return. In a
    mean per unit, the users who left keep their weight.
    """
    if not metric.per_call or not metric.window.counts_later_visits:
        return None

    lifetimes = partial(_time_of_last_event, read_values=sampler.values, metric=metric.name)
    control, candidate = (sample.summary for sample in replace(sampler, values=lifetimes).pair())
    if control is None or candidate is None or min(control.count, candidate.count) <= 1:
        return None

    standard_errors = ATTRITION_LEVEL.critical_value(control.count + candidate.count)
    lifetime_difference = effect_of(*mean_bounds(control, candidate, standard_errors)).absolute
    may_stay_equally_long = lifetime_difference.low <= 0 <= lifetime_difference.high
    if may_stay_equally_long:
        return None
    return replace(sampler, values=partial(_mean_per_unit, read_values=sampler.values)).pair()


def sample_return_days(cohort: Cohort) -> SamplePair:
    """Return on how many later days the units of each variation were active."""
    return MetricSampler(cohort, _return_days, None).pair()


def _return_days(group: UnitGroup) -> GroupValues:
    everyone = np.ones(len(group), bool)
    return GroupValues(everyone, everyone, group["return_days"].astype(float))


def _sum_requests(group: UnitGroup, window: MetricWindow) -> _RequestSums:
    requests = group.answers(window)
    squares = np.square(requests, dtype=np.uint16)
    return _RequestSums(int(requests.sum()), int(squares.sum()), int(group["all_answers"].sum()))


def _time_of_last_event(group: UnitGroup, read_values: ReadValues, metric: str) -> GroupValues:
    """Return how long after its entry each unit had its last event of a metric."""
    values = read_values(group)
    return GroupValues(values.is_due, values.has_rows, group.metric_column(metric, "_last_age"))


def _mean_per_unit(group: UnitGroup, read_values: ReadValues) -> GroupValues:
    values = read_values(group)
    return replace(values, total=values.means, size=None, is_per_call=False)
