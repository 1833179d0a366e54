"""Counts the units with severe findings: for all guardrails together, and for each guardrail."""

from collections.abc import Iterator
from functools import partial, reduce
from operator import or_

import numpy as np

from contracts.metrics.findings import has_high_passes
from readout.observe.metrics.samples import MetricSampler
from readout.observed import SamplePair, SevereFindings
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.rows.findings import FindingBits


def sample_findings(cohort: Cohort) -> Iterator[SevereFindings]:
    """Yield all severe findings, then the confirmed findings; for all guardrails together, and for each guardrail."""
    bits = FindingBits.of(cohort.experiment)
    if not bits.guardrails:
        return
    for is_confirmed, masks in _find_masks(cohort, bits, "findings"):
        groups = {sum(set(masks.values())), *masks.values()} - {0}
        for group in sorted(groups, reverse=True):
            guardrails = [name for name, mask in masks.items() if mask & group]
            yield SevereFindings(guardrails, is_confirmed, *_sample_marks(cohort, "findings", group))


def sample_low_values(cohort: Cohort) -> Iterator[SevereFindings]:
    """Yield each doubted check's severe events that are too low for a finding, as if they were findings."""
    bits = FindingBits.of(cohort.experiment)
    if not bits.doubted:
        return
    for is_confirmed, masks in _find_masks(cohort, bits, "low_values"):
        for name, mask in masks.items():
            yield SevereFindings([name], is_confirmed, *_sample_marks(cohort, "low_values", mask))


def find_late_severities(experiment: FlagExperiment) -> list[str]:
    """Return `ObservedRelease.late_severities`."""
    used = [version.contract.flag.findings for version in experiment.experiment_versions if version.used]
    declared = (name for name, decides in experiment.contract.flag.findings.items() if decides == "severity")
    return [name for name in declared if any(findings.get(name) != "severity" for findings in used)]


def find_high_passes(experiment: FlagExperiment) -> list[str]:
    """Return the checks that have high passes, if the flag file does not say what makes their findings."""
    declared = experiment.contract.flag.findings
    checks = sorted(experiment.survey.checks.items())
    return [
        name for name, counts in checks if name not in declared and has_high_passes(counts.high_passes, counts.events)
    ]


def _find_masks(cohort: Cohort, bits: FindingBits, column: str) -> Iterator[tuple[bool, dict[str, int]]]:
    """Yield the bit of each guardrail that any unit has in a column: for all events, and then for confirmed events."""
    control, candidate = cohort.summarise(_count_marks, column)
    seen_bits = reduce(or_, [*(control or ()), *(candidate or ())], 0)
    for is_confirmed in (False, True):
        masks = {name: bits.bit(name, is_confirmed=is_confirmed) for name in bits.guardrails}
        yield is_confirmed, {name: mask for name, mask in masks.items() if mask & seen_bits}


def _sample_marks(cohort: Cohort, column: str, mask: int) -> Iterator[SamplePair]:
    """Yield `SevereFindings.units` and `per_request`."""
    for read_values in (_mark_units, _mark_per_request):
        yield MetricSampler(cohort, partial(read_values, column=column, mask=mask)).pair()


def _count_marks(group: UnitGroup, column: str) -> dict[int, int]:
    """Return how many units have each combination of bits."""
    marks, counts = np.unique(group[column], return_counts=True)
    return dict(zip(marks.tolist(), counts.tolist(), strict=True))


def _mark_units(group: UnitGroup, column: str, mask: int) -> GroupValues:
    has_finding = group[column] & mask > 0
    return GroupValues(is_due=np.ones(len(group), bool), has_rows=has_finding, total=has_finding.astype(float))


def _mark_per_request(group: UnitGroup, column: str, mask: int) -> GroupValues:
    marked = _mark_units(group, column, mask)
    return GroupValues(marked.is_due, marked.has_rows, marked.total / np.maximum(group["all_answers"], 1))
