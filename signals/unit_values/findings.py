"""Selects the guardrail events that are findings, and says which variation each is about. Pure.

A finding without a flag belongs to the request that it names or is dated in, or else to its unit's only variation in
the release. A finding that names a request never belongs to an exposure that names another request. But if no request
has that ID, it may be a provider's ID of any answer: the finding then has no variation, if its unit had a candidate.
The finding of a run without an assignment belongs only to an exposure with its request's ID, as when a judge has a run.
If it only shares a trace with a candidate's exposure, it has no variation either: a trace may span several requests.
"""

from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import HOUR, MINUTE, Instant
from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.metrics.findings import MIN_EVENTS_TO_ASK, has_high_passes
from signals.unit_values.observations import EventArrays
from signals.unit_values.observing import observe_rows
from sinks.formats.arrays import Booleans, Integers, has_unassigned_mark
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.kernel.outside_events import event_codes, is_marked

DURING_REQUEST: Final = MINUTE
"""A finding that is dated so soon after an exposure is about that request: a live check, or a review with its time."""


class CheckResult(IntEnum):
    """What a guardrail event means to a rule. All results after `LOW_VALUE` have a milder severity."""

    OTHER_REQUEST = -1
    """Repeats a finding whose request has no variation, or belongs to another flag."""
    IGNORED = 0
    FINDING = 1
    LOW_VALUE = 2
    """Severe, but too low for a finding. The flag file does not say whether the check's value or severity decides."""
    LOW_WARNING = 3
    """The same for a warning, if the rule counts warnings."""
    WARNING = 4
    INFO = 5
    """The other events of such a check that are not severe."""
    HIGH_INFO = 6
    """An `info` event of such a check, whose value would be a finding."""


@dataclass
class FindingArrays(EventArrays):
    """Exposures and guardrail events.

    A guardrail event has its `CheckResult` in `label`, its unit in `subject`, its event time in `rank`, and a hash of
    its guardrail in `key`. Its `time` is when it was published. A row of `tally` has its count in `value`.
    """

    request: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    trace: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """Hashes of `userRequestId` and `traceId`; 0 without one."""
    partition: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """Of an event without a flag. Its unit's exposures are in the same partition."""
    is_confirmed: Booleans = field(default_factory=lambda: np.empty(0, bool))
    has_unknown_request: Booleans = field(default_factory=lambda: np.empty(0, bool))
    """Set by `attribute_findings`."""
    guardrail: npt.NDArray[np.object_] = field(default_factory=lambda: np.empty(0, object))
    """The name of a guardrail event's check. Rows share their texts."""

    @classmethod
    def of(cls, contract: Contract, events: pa.Table) -> Self:
        """Return the events as if all were exposures."""
        request, trace = (hash_texts(events[name]) for name in ("user_request_id", "trace_id"))
        rows = cls(**vars(observe_rows(contract, events)), request=request, trace=trace)
        rows.is_confirmed = is_set(events["confirmed"])
        if "variation" not in events.column_names:
            rows.request_code = event_codes(request, trace, has_unassigned_mark(events))
        if "partition" in events.column_names:
            rows.partition = events["partition"].to_numpy().astype(np.int64)
        return rows

    @property
    def findings(self) -> Self:
        return self.at(self.label == CheckResult.FINDING)

    @property
    def unit_requests(self) -> Integers:
        """A hash of each guardrail event's unit and request."""
        return hash_rows(self.subject, self.request)

    @property
    def is_low(self) -> Booleans:
        """Which events would be findings if their severity decided."""
        return np.isin(self.label, [CheckResult.LOW_VALUE, CheckResult.LOW_WARNING])

    @property
    def is_doubted(self) -> Booleans:
        """Which events have a low value, although other events of their check have a milder severity."""
        has_milder = np.isin(self.key, self.key[self.label > CheckResult.LOW_VALUE])
        has_info = np.isin(self.key, self.key[self.label >= CheckResult.INFO])
        return self.is_low & np.where(self.label == CheckResult.LOW_VALUE, has_milder, has_info)

    @property
    def flagless_findings(self) -> Self:
        """The findings without a flag, and the doubted events that a person has confirmed. They may be days late."""
        is_reported = (self.label == CheckResult.FINDING) | (self.is_doubted & self.is_confirmed)
        return self.at(is_reported & (self.variation == ANY_VARIATION))

    def tally(self) -> Self:
        """Return one event of each guardrail, minute and milder result, with their count. All others are `IGNORED`."""
        labels = np.where(self.label >= CheckResult.WARNING, self.label, CheckResult.IGNORED).astype(np.int16)
        kinds = hash_rows(self.key, self.time // MINUTE, self.rank // HOUR, labels.astype(np.int64))
        _, rows, counts = np.unique(kinds, return_index=True, return_counts=True)
        return replace(self.at(rows), label=labels[rows], value=counts.astype(float))

    def high_passes(self, guardrail: str) -> Self:
        """Return a check's tallies of `HIGH_INFO` if it `has_high_passes`, from the event on that shows it."""
        is_tally = (self.label >= CheckResult.WARNING) | ((self.label == CheckResult.IGNORED) & ~self.is_exposure)
        tallies = self.at(is_tally)
        tallies = tallies.at(tallies.guardrail == guardrail)
        tallies = tallies.at(np.argsort(tallies.rank))

        is_high = tallies.label == CheckResult.HIGH_INFO
        is_most = has_high_passes(tallies.value[is_high].sum(), tallies.value.sum())
        has_enough = tallies.value.cumsum() >= MIN_EVENTS_TO_ASK
        return tallies.at(is_high & has_enough & is_most)


def release_start(contract: Contract, time: Instant) -> Instant:
    """Return when the release began that was running at a time; 0 if the flag file does not say."""
    return min((since for state, since in contract.states if state != "offline" and since <= time), default=0)


def attribute_findings(contract: Contract, findings: FindingArrays, observations: FindingArrays) -> FindingArrays:
    """Return the findings that may be about the flag. The variation is the number after the last if it is uncertain."""
    flagless = np.flatnonzero(findings.variation == ANY_VARIATION)
    exposures = observations.by_unit(observations.is_exposure & np.isin(observations.unit, findings.subject[flagless]))
    is_candidate = np.isin(sorted(contract.variations), contract.candidates)[exposures.variation]
    elsewhere = observations.at(observations.label == CheckResult.OTHER_REQUEST)
    is_elsewhere = np.isin(findings.unit_requests, elsewhere.unit_requests)

    has_mark = is_marked(findings.request_code)

    variation = findings.variation.copy()
    has_unknown_request = np.zeros(len(findings), bool)
    for row in flagless[np.isin(findings.subject[flagless], exposures.unit)]:
        of_unit = slice(*np.searchsorted(exposures.unit, findings.subject[row] + np.arange(2)))
        times = exposures.time[of_unit]
        is_other_request = (exposures.request[of_unit] != 0) & (findings.request[row] != 0)
        is_earlier = times <= findings.rank[row] + ALLOWED_EARLINESS
        is_in_release = is_earlier & (times >= release_start(contract, findings.rank[row]))
        has_request = (exposures.request[of_unit] == findings.request[row]) & (findings.request[row] != 0)
        has_trace = (exposures.trace[of_unit] == findings.trace[row]) & (findings.trace[row] != 0)
        if has_mark[row]:
            matches = [has_request]
            may_be_about = has_trace
        else:
            is_just_before = is_earlier & (times >= findings.rank[row] - DURING_REQUEST)
            matches = [has_request, has_trace, ~is_other_request & is_just_before, ~is_other_request & is_in_release]
            may_be_about = is_in_release & ~is_elsewhere[row]

        if (best := next(filter(np.any, matches), None)) is not None:
            first, *others = np.unique(exposures.variation[of_unit][best])
            variation[row] = len(contract.variations) if others else first
        elif (may_be_about & is_candidate[of_unit]).any():
            variation[row] = len(contract.variations)
            has_unknown_request[row] = True
    return replace(findings, variation=variation, has_unknown_request=has_unknown_request).at(
        variation != ANY_VARIATION
    )
