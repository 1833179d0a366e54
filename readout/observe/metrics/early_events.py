"""Samples the events that shortly precede their unit's first call. They count for no metric."""

from dataclasses import replace
from functools import partial

import numpy as np

from contracts.flags import Metric, RatioMetric
from readout.observe.metrics.samples import MetricSampler
from readout.observed import EarlyEvents
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.entries.entries import UnitGroup


def sample_early_events(cohort: Cohort, metric: Metric | RatioMetric) -> dict[str, EarlyEvents]:
    """Sample each part of a metric that has such events, unless its `after` leaves them out."""
    parts = [part for part in metric.parts if not part.after_us]
    units = {part.name: MetricSampler(cohort, partial(_mark_units, metric=part)).pair() for part in parts}
    return {
        part.name: EarlyEvents(MetricSampler(cohort, partial(_early_values, metric=part)).pair(), units[part.name])
        for part in parts
        if any(sample.units_with_rows for sample in units[part.name])
    }


def _mark_units(group: UnitGroup, metric: Metric) -> GroupValues:
    values = _early_values(group, metric)
    return replace(values, total=values.has_rows.astype(float))


def _early_values(group: UnitGroup, metric: Metric) -> GroupValues:
    total = group.metric_column(metric.name, "_early").astype(float)
    has_rows = ~np.isnan(total)
    if metric.missing is not None:
        total[~has_rows] = metric.missing
    return GroupValues(np.ones(len(group), bool), has_rows, total)
