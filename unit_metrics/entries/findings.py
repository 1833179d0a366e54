"""Marks each reading and each entry with its severe findings, as the bits of one number."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.metrics.findings import MIN_FINDING_SCORE, min_finding_size
from sinks.formats.arrays import DictionaryColumn, Integers
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.kernel.arrays import Floats, is_set, list_ranges
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.ranges import EventRanges

_LAST_PAIR: Final = 30
"""The last pair of bits that fits into a signed integer. All further guardrails share it."""


@dataclass(frozen=True, slots=True)
class FindingBits:
    """Gives each guardrail two bits: one for any severe finding, and one for a confirmed severe finding."""

    guardrails: Sequence[str]
    min_sizes: Mapping[str, float] = field(default_factory=dict)
    """For the guardrails whose severity varies, the `min_finding_size`."""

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
        guardrails = sorted(name for kind, name in history.survey.events.keys() - judged if kind == "guardrail")
        min_sizes = {
            name: min_finding_size(has_info=infos > 0, has_milder_zero=zeros > 0)
            for name, (infos, zeros) in history.survey.milder_checks.items()
        }
        return cls(guardrails, min_sizes)

    def bit(self, guardrail: str, *, is_confirmed: bool) -> int:
        pair = min(self.guardrails.index(guardrail), _LAST_PAIR)
        return 1 << (2 * pair + is_confirmed)

    def of_events(self, events: NamedEvents) -> Integers:
        """Return the bits of each event; 0 unless it is a severe finding."""
        is_severe = DictionaryColumn.encode(events.rows["severity"]).where(lambda severity: severity == "severe")
        return self.of_severe(events.rows, events.numbers("value")) * is_severe

    def of_severe(self, events: pa.RecordBatch | pa.Table, values: Floats) -> Integers:
        """Return the bits of severe events, given their values, and their columns `guardrail` and `confirmed`."""
        names = DictionaryColumn.encode(events["guardrail"])
        bits = names.map_to_integers(lambda name: self.bit(name, is_confirmed=False) if name in self.guardrails else 0)
        min_sizes = np.array([self.min_sizes.get(name, MIN_FINDING_SCORE) for name in names.values])
        bits *= np.abs(values) >= min_sizes[names.codes]
        return np.where(is_set(events["confirmed"]), bits | bits << 1, bits)


def combine_findings(bits: Integers, named: Integers, ranges: EventRanges, variations: Integers) -> Integers:
    """Return the bits that any reading has in each range, unless it has `named` another variation than the range's."""
    findings = ranges.among(bits != 0)
    owner, positions = list_ranges(findings.start, findings.stop - findings.start)
    named = named[bits != 0][positions]
    is_own = (named < 0) | (named == variations[owner])
    combined = np.zeros(len(findings.start), np.int64)
    np.bitwise_or.at(combined, owner, bits[bits != 0][positions] * is_own)
    return combined
