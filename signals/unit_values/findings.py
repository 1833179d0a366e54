"""Selects the guardrail events that are findings, and says which variation each is about. Pure.

A finding without a flag belongs to the request that it names or is dated in, or else to its unit's only variation in
the release.
"""

from dataclasses import dataclass, field, replace
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.durations import MINUTE, Instant
from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.metrics.findings import MIN_FINDING_SCORE, MilderEvents
from signals.unit_values.observations import EventArrays
from signals.unit_values.observing import observe_rows
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set
from unit_metrics.kernel.event_rows import ANY_VARIATION

WARNING: Final = 1
INFO: Final = 2
"""The labels of guardrail events whose severity is too mild for the rule. All other events have the label 0."""

DURING_REQUEST: Final = MINUTE
"""A finding that is dated so soon after an exposure is about that request: a live check, or a review with its time."""


@dataclass
class FindingArrays(EventArrays):
    """Exposures and guardrail events.

    A guardrail event has the size of its value in `value`, its unit in `subject`, its event time in `rank`, and a hash
    of its guardrail in `key`. Its `time` is when it was published.
    """

    request: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    trace: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """Hashes of `userRequestId` and `traceId`; 0 without one."""
    partition: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """Of an event without a flag. Its unit's exposures are in the same partition."""
    is_confirmed: Booleans = field(default_factory=lambda: np.empty(0, bool))

    @classmethod
    def of(cls, contract: Contract, events: pa.Table) -> Self:
        """Return the events as if all were exposures."""
        request, trace = (hash_texts(events[name]) for name in ("user_request_id", "trace_id"))
        rows = cls(**vars(observe_rows(contract, events)), request=request, trace=trace)
        rows.is_confirmed = is_set(events["confirmed"])
        if "partition" in events.column_names:
            rows.partition = events["partition"].to_numpy().astype(np.int64)
        return rows

    @property
    def is_finding(self) -> Booleans:
        """Which events report an issue. What that takes depends on the milder events of the same guardrail."""
        is_milder = self.label > 0
        min_sizes = np.full(len(self), MIN_FINDING_SCORE)
        for guardrail in np.unique(self.key[is_milder]):
            is_own = self.key == guardrail
            milder = self.at(is_own & is_milder)
            counts = MilderEvents(
                infos=int(np.sum(milder.label == INFO)),
                zeros=int(np.sum(milder.value == 0)),
                low_scores=int(np.sum((milder.value > 0) & (milder.value < MIN_FINDING_SCORE))),
                high_scores=int(np.sum(milder.value >= MIN_FINDING_SCORE)),
            )
            min_sizes[is_own] = counts.min_finding_size(is_confirmed=False)
            min_sizes[is_own & self.is_confirmed] = counts.min_finding_size(is_confirmed=True)
        return np.asarray(~is_milder & (self.value >= min_sizes))

    @property
    def flagless_findings(self) -> Self:
        return self.at(self.is_finding & (self.variation == ANY_VARIATION))

    def sample_milder(self) -> Self:
        """Return a milder event of each guardrail, minute and severity with the value 0, and one with another value."""
        milder = self.at(self.label > 0)
        kinds = milder.label.astype(np.int64) * 2 + (milder.value == 0)
        _, rows = np.unique(hash_rows(milder.key, milder.time // MINUTE, kinds), return_index=True)
        return milder.at(rows)


def release_start(contract: Contract, time: Instant) -> Instant:
    """Return when the release began that was running at a time; 0 if the flag file does not say."""
    return min((since for state, since in contract.states if state != "offline" and since <= time), default=0)


def attribute_findings(contract: Contract, observations: FindingArrays) -> FindingArrays:
    """Return the findings about the flag. The variation is the number after the last if it could be one of several."""
    findings = observations.at(observations.is_finding)
    flagless = np.flatnonzero(findings.variation == ANY_VARIATION)
    exposures = observations.at(observations.is_exposure & np.isin(observations.unit, findings.subject[flagless]))
    exposures = exposures.by_unit()

    variation = findings.variation.copy()
    for row in flagless[np.isin(findings.subject[flagless], exposures.unit)]:
        of_unit = slice(*np.searchsorted(exposures.unit, findings.subject[row] + np.arange(2)))
        times = exposures.time[of_unit]
        is_before = times <= findings.rank[row] + ALLOWED_EARLINESS
        matches = (
            (exposures.request[of_unit] == findings.request[row]) & (findings.request[row] != 0),
            (exposures.trace[of_unit] == findings.trace[row]) & (findings.trace[row] != 0),
            is_before & (times >= findings.rank[row] - DURING_REQUEST),
            is_before & (times >= release_start(contract, findings.rank[row])),
        )
        if (best := next(filter(np.any, matches), None)) is not None:
            first, *others = np.unique(exposures.variation[of_unit][best])
            variation[row] = len(contract.variations) if others else first
    return replace(findings, variation=variation).at(variation != ANY_VARIATION)
