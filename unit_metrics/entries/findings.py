"""Marks each reading and each entry with its severe findings, as the bits of one number."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.metrics.findings import MIN_FINDING_SCORE, MilderEvents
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
    milder: Mapping[str, MilderEvents] = field(default_factory=dict)
    """For the guardrails whose severity varies."""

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
        return cls(guardrails, {name: MilderEvents(*counts) for name, counts in history.survey.milder_checks.items()})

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
        is_confirmed = is_set(events["confirmed"])
        min_sizes = np.where(
            is_confirmed, self._min_sizes(names, is_confirmed=True), self._min_sizes(names, is_confirmed=False)
        )
        bits *= np.abs(values) >= min_sizes
        return np.where(is_confirmed, bits | bits << 1, bits)

    def _min_sizes(self, names: DictionaryColumn, *, is_confirmed: bool) -> Floats:
        sizes = {name: milder.min_finding_size(is_confirmed=is_confirmed) for name, milder in self.milder.items()}
        return np.array([sizes.get(name, MIN_FINDING_SCORE) for name in names.values])[names.codes]


def combine_findings(bits: Integers, named: Integers, ranges: EventRanges, variations: Integers) -> Integers:
    """Return the bits that any reading has in each range, unless it has `named` another variation than the range's."""
    findings = ranges.among(bits != 0)
    owner, positions = list_ranges(findings.start, findings.stop - findings.start)
    named = named[bits != 0][positions]
    is_own = (named < 0) | (named == variations[owner])
    combined = np.zeros(len(findings.start), np.int64)
    np.bitwise_or.at(combined, owner, bits[bits != 0][positions] * is_own)
    return combined
