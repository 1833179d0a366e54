"""Counts which values a metric's field has, and how often it is absent. That reveals omitted zeros, and scales."""

import numpy as np

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.traits import counts_absent_field_as_zero, is_expense, may_ignore_zeros, reads_yes_or_no
from readout.observed import FieldUse
from readout.thresholds import COMPLETE_SHARE
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.entries.measuring import ReadingForm


def read_field_use(
    cohort: Cohort, metric: Metric | RatioMetric, read_values: ReadValues
) -> dict[str, ControlAndCandidate[FieldUse]]:
    """Return the use of the field by the name of each part of a metric, for the parts that `may_ignore_zeros`."""
    call_event = cohort.history.contract.call_event
    return {
        part.name: cohort.summarise(_sum_field_use, part, read_values, call_event)
        for part in metric.parts
        if may_ignore_zeros(part)
    }


def reads_scale(cohort: Cohort, metric: Metric | RatioMetric) -> bool:
    """Return whether a yes-or-no metric gets grades from 1 upwards, such as stars. Even the lowest counts as a yes.

    Counts also have such values. But they often are 0, and the metric asks for `any` or `all` of them, or for few.
    Quantities have no event instead of a 0, as `missing: 0` declares, and are mostly 1 in each variation.
    """
    for part in filter(reads_yes_or_no, metric.parts):
        counts = np.array(cohort.summarise(_count_grades, part))
        units, with_one, above_one, with_no = counts.sum(axis=0)
        is_quantity = part.missing == 0 and all(ones >= larger for _, ones, larger, _ in counts)
        few_units = (1 - COMPLETE_SHARE) * units
        may_be_count = aggregate_traits(part.aggregate).is_boolean or part.goal == "decrease"
        if with_one and above_one > few_units and not (may_be_count and (with_no > few_units or is_quantity)):
            return True
    return False


def _count_grades(group: UnitGroup, metric: Metric) -> list[int]:
    """Count the units with any reading, a reading of 1, above 1, and of at most 0."""
    forms = group.metric_column(metric.name, "_forms")
    masks = (forms, ReadingForm.ONE, ReadingForm.ABOVE_ONE, ReadingForm.ZERO | ReadingForm.NEGATIVE)
    return [int(np.count_nonzero(forms & mask)) for mask in masks]


def _sum_field_use(group: UnitGroup, metric: Metric, read_values: ReadValues, call_event: str) -> FieldUse:
    forms = group.metric_column(metric.name, "_forms")
    absent = group.metric_column(metric.name, "_lacking").astype(float)
    has_events = read_values(group).is_due & ((forms > 0) | (absent > 0))

    # A request without an answer has nothing to report. Nor has a call that was repeated or came from a cache.
    excused = group["unanswered"] / np.maximum(group["requests"], 1)
    if metric.event == call_event or is_expense(metric):
        excused += np.add(group["retried_attempts"], group["cache_hits"], dtype=float) / np.maximum(
            group["attempts"], 1
        )
    ignored = np.maximum(absent - excused, 0)
    if counts_absent_field_as_zero(metric):
        ignored *= forms > 0

    forms = forms[has_events]
    return FieldUse(
        units=len(forms),
        with_field=int(np.count_nonzero(forms)),
        with_zero=int(np.count_nonzero(forms & ReadingForm.ZERO)),
        with_one=int(np.count_nonzero(forms & ReadingForm.ONE)),
        with_amount=int(np.count_nonzero(forms & ReadingForm.AMOUNT)),
        absent=round(float(absent[has_events].sum()), 3),
        ignored=round(float(ignored[has_events].sum()), 3),
        with_repeats=int(np.count_nonzero(forms & ReadingForm.REPEATED)),
    )
