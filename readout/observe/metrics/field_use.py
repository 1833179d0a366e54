"""Counts which values a metric's field has, and how often it is absent. That reveals omitted zeros."""

import numpy as np

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.traits import counts_absent_field_as_zero, is_expense, may_ignore_zeros
from readout.observed import FieldUse
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.entries.measuring import ReadingForm


def read_field_use(
    cohort: Cohort, metric: Metric | RatioMetric, read_values: ReadValues
) -> dict[str, ControlAndCandidate[FieldUse]]:
    """Return the use of the field by the name of each part of a metric, for the parts that `may_ignore_zeros`."""
    call_event = cohort.experiment.contract.call_event
    return {
        part.name: cohort.summarise(_sum_field_use, part, read_values, call_event)
        for part in metric.parts
        if may_ignore_zeros(part)
    }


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
