"""Marks each reading and each entry with its severe findings, as the bits of one number."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.metrics.findings import min_finding_size
from sinks.formats.arrays import DictionaryColumn, Integers
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.arrays import Floats, is_set, list_ranges
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.ranges import EventRanges

FINDING_COLUMNS: Final = ("findings", "low_values")
"""The bits of severe findings, and of the severe events of doubted checks whose value is too low for a finding."""

_LAST_PAIR: Final = 30
"""The last pair of bits that fits into a signed integer. All further guardrails share it."""


@dataclass(frozen=True, slots=True)
class FindingBits:
    """Gives each guardrail two bits: one for any severe event, and one for a confirmed severe event."""

    guardrails: Sequence[str]
    min_sizes: Mapping[str, float] = field(default_factory=dict)
    """The least value of each guardrail that is a finding."""
    doubted: Collection[str] = ()
    """The guardrails whose severity varies, if the flag file does not say what makes their findings."""

    @classmethod
    def of(cls, experiment: FlagExperiment) -> Self:
        """Cover the reported guardrails, except those whose severe findings a primary or guardrail metric judges."""
        contract = experiment.contract
        judged = {
            (part.reads, part.event)
            for metric in contract.all_metrics
            if metric.role != "other"
            for part in metric.parts
            if all(condition.matches("severe") for condition in part.where if condition.field == "severity")
        }
        guardrails = sorted(name for kind, name in experiment.survey.events.keys() - judged if kind == "guardrail")
        milder = {name for name, counts in experiment.survey.checks.items() if counts.milder}
        doubted = [name for name in guardrails if name in milder - contract.flag.findings.keys()]
        return cls(guardrails, {name: min_finding_size(contract, name) for name in guardrails}, doubted)

    @property
    def columns(self) -> Sequence[str]:
        """The `FINDING_COLUMNS` that can have any bit."""
        return FINDING_COLUMNS[: bool(self.guardrails) + bool(self.doubted)]

    def bit(self, guardrail: str, *, is_confirmed: bool) -> int:
        pair = min(self.guardrails.index(guardrail), _LAST_PAIR)
        return 1 << (2 * pair + is_confirmed)

    def of_events(self, events: NamedEvents) -> dict[str, Integers]:
        """Return the `FINDING_COLUMNS` of events; 0 unless they are severe."""
        is_severe = DictionaryColumn.encode(events.rows["severity"]).where(lambda severity: severity == "severe")
        return self.of_severe(events.rows, np.where(is_severe, events.numbers("value"), np.nan))

    def of_severe(self, events: pa.RecordBatch | pa.Table, values: Floats) -> dict[str, Integers]:
        """Return the `FINDING_COLUMNS`, given the columns `guardrail` and `confirmed`, and NaN for other events."""
        names = DictionaryColumn.encode(events["guardrail"])
        bits = names.map_to_integers(lambda name: self.bit(name, is_confirmed=False) if name in self.guardrails else 0)
        bits = np.where(is_set(events["confirmed"]), bits | bits << 1, bits)

        min_sizes = np.array([self.min_sizes.get(name, np.inf) for name in names.values])[names.codes]
        is_low = (np.abs(values) < min_sizes) & names.where(self.doubted.__contains__)
        return {"findings": bits * (np.abs(values) >= min_sizes), "low_values": bits * is_low}


def combine_findings(bits: Integers, named: Integers, ranges: EventRanges, variations: Integers) -> Integers:
    """Return the bits that any reading has in each range, unless it has `named` another variation than the range's."""
    findings = ranges.among(bits != 0)
    owner, positions = list_ranges(findings.start, findings.stop - findings.start)
    named = named[bits != 0][positions]
    is_own = (named < 0) | (named == variations[owner])
    combined = np.zeros(len(findings.start), np.int64)
    np.bitwise_or.at(combined, owner, bits[bits != 0][positions] * is_own)
    return combined
