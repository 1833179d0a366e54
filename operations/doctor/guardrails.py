"""Checks whether the values of guardrail events mean what rollback rules and readouts assume."""

from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from contracts.metrics.findings import (
    LOW_VALUE_QUESTION,
    MIN_FINDING_SCORE,
    describe_high_passes,
    has_high_passes,
    low_value_answers,
)
from operations.doctor.findings import CheckResult, DoctorFinding, FindingDetail
from operations.doctor.sample import FlagSample
from signals.unit_values.observing import filter_by_kind
from sinks.formats.arrays import number_lookup


def check_guardrail_values(flag: FlagSample) -> Iterator[CheckResult]:
    """Ask what a finding is, for each check that seems to send its passes as high values."""
    is_high_pass = defaultdict[str, list[bool]](list)
    for events in _guardrail_events(flag):
        sizes = np.abs(number_lookup(events["values"], "value").fill_null(0).to_numpy()).tolist()
        names, severities, units = (events[name].to_pylist() for name in ("guardrail", "severity", "unit_id"))
        for name, severity, unit, size in zip(names, severities, units, sizes, strict=True):
            if unit in flag.first_exposures and name not in flag.contract.flag.findings:
                is_high_pass[name].append(severity == "info" and size >= MIN_FINDING_SCORE)

    for name, marks in sorted(is_high_pass.items()):
        if has_high_passes(sum(marks), len(marks)):
            question = FindingDetail(f"{LOW_VALUE_QUESTION} {low_value_answers(name)}")
            yield DoctorFinding("high_passes", f"{describe_high_passes(name)}.", [question])


def _guardrail_events(flag: FlagSample) -> Iterator[pa.Table]:
    """Yield the flag's guardrail events, and those without a flag."""
    yield filter_by_kind(flag.rows, "guardrail")
    yield from map(pa.table, flag.topics.guardrails.unit_columns)
