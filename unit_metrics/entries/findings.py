"""Marks each reading and each entry with its severe findings, as the bits of one number."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.metrics.findings import MIN_FINDING_SCORE
from sinks.formats.arrays import DictionaryColumn, Integers
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.kernel.arrays import is_set, list_ranges
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.ranges import EventRanges

_LAST_PAIR: Final = 30
"""The last pair of bits that fits into a signed integer. All further guardrails share it."""


@dataclass(frozen=True, slots=True)
class FindingBits:
    """Gives each guardrail two bits: one for any severe finding, and one for a confirmed severe finding."""

    guardrails: Sequence[str]

    @classmethod
    def of(cls, history: ExperimentHistory) -> Self:
        """Cover the reported guardrails, except those whose severe findings a primary or guardrail metric judges."""
        judged = {
            (part.reads, part.event)
            for metric in history.contract.all_metrics
            if metric.role != "other"
            for part in metric.parts
            if all(condition.matches("severe") for condition in part.where if condition.field == "severity")
        }
        return cls(sorted(name for kind, name in history.survey.events.keys() - judged if kind == "guardrail"))

    def bit(self, guardrail: str, *, is_confirmed: bool) -> int:
        pair = min(self.guardrails.index(guardrail), _LAST_PAIR)
        return 1 << (2 * pair + is_confirmed)

    def of_events(self, events: NamedEvents) -> Integers:
        """Return the bits of each event; 0 unless it is a severe finding."""
        is_severe = DictionaryColumn.encode(events.rows["severity"]).where(lambda severity: severity == "severe")
        is_finding = is_severe & (np.abs(events.numbers("value")) >= MIN_FINDING_SCORE)
        return self.of_findings(events.rows) * is_finding

    def of_findings(self, findings: pa.RecordBatch | pa.Table) -> Integers:
        """Return the bits of severe findings, given their columns `guardrail` and `confirmed`."""
        bits = DictionaryColumn.encode(findings["guardrail"]).map_to_integers(
            lambda name: self.bit(name, is_confirmed=False) if name in self.guardrails else 0
        )
        return np.where(is_set(findings["confirmed"]), bits | bits << 1, bits)


def combine_findings(bits: Integers, ranges: EventRanges) -> Integers:
    """Return the bits that any reading has in each range."""
    findings = ranges.among(bits != 0)
    owner, positions = list_ranges(findings.start, findings.stop - findings.start)
    combined = np.zeros(len(findings.start), np.int64)
    np.bitwise_or.at(combined, owner, bits[bits != 0][positions])
    return combined
