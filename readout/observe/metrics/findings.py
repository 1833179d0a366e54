"""Counts the units with severe findings: for all guardrails together, and for each guardrail."""

from collections.abc import Iterator
from functools import partial

import numpy as np

from readout.observe.metrics.samples import MetricSampler
from readout.observed import SevereFindings
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.entries.findings import FindingBits


def sample_findings(cohort: Cohort) -> Iterator[SevereFindings]:
    """Yield all severe findings, then the confirmed findings; for all guardrails together, and for each guardrail."""
    bits = FindingBits.of(cohort.history)
    if not bits.guardrails:
        return
    marks_of_units = [marks for side in cohort.summarise(_count_marks) for marks in side or ()]

    for is_confirmed in (False, True):
        all_masks = {name: bits.bit(name, is_confirmed=is_confirmed) for name in bits.guardrails}
        masks = {name: mask for name, mask in all_masks.items() if any(marks & mask for marks in marks_of_units)}

        groups = {sum(set(masks.values())), *masks.values()} - {0}
        for group in sorted(groups, reverse=True):
            guardrails = [name for name, mask in masks.items() if mask & group]
            units = MetricSampler(cohort, partial(_mark_units, mask=group)).pair()
            per_request = MetricSampler(cohort, partial(_mark_per_request, mask=group)).pair()
            yield SevereFindings(guardrails, is_confirmed, units, per_request)


def _count_marks(group: UnitGroup) -> dict[int, int]:
    """Return how many units have each combination of findings."""
    marks, counts = np.unique(group["findings"], return_counts=True)
    return dict(zip(marks.tolist(), counts.tolist(), strict=True))


def _mark_units(group: UnitGroup, mask: int) -> GroupValues:
    has_finding = group["findings"] & mask > 0
    return GroupValues(is_due=np.ones(len(group), bool), has_rows=has_finding, total=has_finding.astype(float))


def _mark_per_request(group: UnitGroup, mask: int) -> GroupValues:
    marked = _mark_units(group, mask)
    return GroupValues(marked.is_due, marked.has_rows, marked.total / np.maximum(group["all_answers"], 1))
