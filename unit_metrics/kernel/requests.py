"""The table of requests, which rules, readouts, exports and the doctor share.

A request is what a user asked for. Most services publish it as one attempt. Gateways log each retry and each step, and
`grouping` says which attempts belong together. Their costs add up, and `endings` says which of them is final.
`bills` add what a gateway knows, and `usage` says whether a total is complete.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Self

import numpy as np

from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats, max_by_group
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS, REPORTS_FAULTS, CallOutcomes, durations, has_any_fault
from unit_metrics.kernel.calls import Attempts, CallMark, Codes
from unit_metrics.kernel.endings import find_final_attempts
from unit_metrics.kernel.grouping import AttemptGroups
from unit_metrics.kernel.usage import RequestMembers, RequestUsage


class Ending(IntEnum):
    """How a request ended. All endings but the first are *unusable*. If several apply, the highest counts."""

    USABLE = 0
    FAILED = 1
    CANCELLED = 2
    REFUSED = 3
    FILTERED = 4
    TRUNCATED = 5
    EMPTY = 6


@dataclass(frozen=True)
class Requests:
    """Columns with an element for each request, in the order of `last_attempt`. Times are in µs."""

    last_attempt: Integers
    """The final attempt, as a row of the events from which the table was made."""
    unit: Integers
    variation: Integers
    first_start: Integers
    """When the first attempt began."""
    start: Integers
    """When the final attempt began. The request counts at this time."""
    end: Integers
    """When the final attempt was published."""
    attempts: Integers
    is_guessed: Booleans
    """Whether the pauses in a trace have decided which attempts belong to the request."""
    has_parts: Booleans
    """Whether its `userRequestId` shows that the service publishes single attempts, so that a retry may follow."""
    retry_time: Floats
    """The longest time from the publication of an unusable attempt or a helper call to that of the next attempt."""
    failed: Booleans
    cancelled: Booleans
    faults: Codes
    """The bits of `ANSWER_FAULTS` and `REPORTS_FAULTS`. An empty answer has usually failed too."""
    fallback: Booleans
    """Whether any attempt reports a fallback, or another model answered in place of the planned model."""
    has_other_model: Booleans
    """Whether only the model shows that fallback. The planned model may still answer, as after an embedding."""
    latency: Floats
    """The milliseconds from the start of the first attempt; NaN if unknown, as for `cost`."""
    cost: Floats
    """The known part of the cost."""
    is_cached: Booleans
    """Whether an outcome says that no model was called, and no other outcome has a cost."""

    @classmethod
    def of(cls, attempts: Attempts, outcomes: CallOutcomes) -> tuple[Self, RequestUsage]:
        """Assemble the requests, given events without duplicates."""
        attempt = outcomes.find_attempts(attempts)
        paired = outcomes.at(attempt >= 0).settle_bills(attempts, attempt[attempt >= 0])
        return cls.of_paired(attempts, paired, attempt[attempt >= 0])

    @classmethod
    def of_paired(cls, attempts: Attempts, outcomes: CallOutcomes, attempt: Integers) -> tuple[Self, RequestUsage]:
        """Return the requests and their usage, given outcomes after `settle_bills`, and the row of their `attempt`."""
        latency = outcomes.preferred_values(outcomes.latency)
        cost = outcomes.preferred_values(outcomes.cost)

        groups = AttemptGroups.of(attempts, max_by_group(latency, attempt, len(attempts)))
        final_attempt = find_final_attempts(attempts, groups, outcomes, attempt)
        is_final = final_attempt == np.arange(len(attempts))
        final = attempts.at(is_final)
        first_start = attempts.time[groups.first[is_final]]
        request_of_attempt = (np.cumsum(is_final) - 1)[final_attempt]
        by_attempt = RequestMembers(request_of_attempt, len(final))
        by_outcome = RequestMembers(request_of_attempt[attempt], len(final))

        # An outcome of the whole request belongs to its first attempt, but lasts into its final attempt.
        began = attempts.time[attempt]
        final_start = final.time[by_outcome.request]
        tells_ending = is_final[attempt] | (began + durations(latency) > final_start)
        waited = (began - first_start[by_outcome.request]) / 1_000 + latency

        # Side calls and lost hedges say nothing about the answer's faults.
        describes_answer = is_final[attempt] | ((outcomes.faults > 0) & (began <= final_start))
        tells_faults = tells_ending & describes_answer & outcomes.is_preferred(outcomes.faults > 0)

        needs_next = (CallMark.FAILED | CallMark.OTHER_MODEL).is_in(attempts.marks)
        needs_next[attempt[has_any_fault(outcomes.faults)]] = True
        retry_time = attempts.arrival[groups.following] - attempts.arrival

        usage = RequestUsage(attempts, outcomes, attempt, by_attempt, first_start)
        has_cost = ~np.isnan(cost)
        reports_fallback = by_attempt.any(CallMark.FALLBACK_USED.is_in(attempts.marks))
        is_helper = find_helpers(usage, is_final)
        has_other_model = by_attempt.any(CallMark.OTHER_MODEL.is_in(attempts.marks) & ~is_helper) & ~reports_fallback
        requests = cls(
            last_attempt=np.flatnonzero(is_final),
            unit=final.unit,
            variation=final.variation,
            first_start=first_start,
            start=final.time,
            end=final.arrival,
            attempts=np.bincount(request_of_attempt, minlength=len(final)),
            is_guessed=groups.is_guessed[is_final],
            has_parts=final.is_part_of_request,
            retry_time=by_attempt.max(retry_time, where=needs_next & ~is_final),
            failed=CallMark.FAILED.is_in(final.marks),
            cancelled=CallMark.CANCELLED.is_in(final.marks),
            faults=_latest_faults(outcomes.at(tells_faults), by_outcome.request[tells_faults], len(final)),
            fallback=reports_fallback | has_other_model,
            has_other_model=has_other_model,
            latency=by_outcome.max(waited, where=tells_ending),
            cost=usage.known_total(cost),
            is_cached=by_outcome.any(outcomes.is_cached) & ~by_outcome.any(has_cost & ~outcomes.is_cached),
        )
        return requests, usage

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Return the requests of all parts. Each `last_attempt` remains a row of its own part's events."""
        return cls(*(np.concatenate([getattr(part, name) for part in parts]) for name in cls.__dataclass_fields__))

    @property
    def is_answered(self) -> Booleans:
        return ~self.failed & ~self.cancelled

    @cached_property
    def is_usable(self) -> Booleans:
        return np.equal(self.ending, Ending.USABLE)

    @cached_property
    def ending(self) -> Integers:
        """The `Ending` of each request."""
        ending = np.where(self.cancelled, Ending.CANCELLED.value, self.failed * Ending.FAILED.value)
        for fault in ANSWER_FAULTS:
            ending[self.has_fault(fault)] = Ending[fault.upper()]
        return ending

    def has_fault(self, fault: str) -> Booleans:
        return self.faults & ANSWER_FAULTS[fault] > 0

    def at(self, rows: Integers | Booleans) -> Self:
        if rows.dtype == bool and rows.all():
            return self
        return type(self)(*(getattr(self, name)[rows] for name in self.__dataclass_fields__))


def find_helpers(usage: RequestUsage, is_final: Booleans) -> Booleans:
    """Return which attempts are helper calls, such as embeddings: another model ran, but did not replace the planned.

    It replaces the planned model only if that gave no answer; a refused, filtered or empty reply is none. A model that
    no variation declares must also give the request's final answer, or follow a failure that was repaired. So an
    embedding before a cache hit, or between two failures, replaces nothing.
    """
    marks = usage.attempts.marks
    is_other_model = (CallMark.OTHER_MODEL | CallMark.UNKNOWN_MODEL).is_in(marks)
    if not is_other_model.any():
        return is_other_model

    by_attempt = usage.by_attempt
    is_planned_answer = CallMark.PLANNED_MODEL.is_in(marks)
    is_planned_answer[usage.attempt[has_any_fault(usage.outcomes.faults & ~ANSWER_FAULTS["truncated"])]] = False
    has_planned_answer = by_attempt.any(is_planned_answer)[by_attempt.request]

    is_failed = CallMark.FAILED.is_in(marks)
    was_repaired = by_attempt.any(is_final & ~is_failed)[by_attempt.request]
    first_failure = -by_attempt.max(-usage.attempts.time, where=is_failed & was_repaired)
    follows_failure = usage.attempts.time > first_failure[by_attempt.request]
    gives_answer = ~CallMark.UNKNOWN_MODEL.is_in(marks) | is_final | follows_failure
    return is_other_model & (has_planned_answer | ~gives_answer)


def _latest_faults(outcomes: CallOutcomes, request: Integers, count: int) -> Codes:
    """Return the faults of each request's latest outcome. Among simultaneous outcomes, a usable answer counts."""
    all_faults = 2 * REPORTS_FAULTS - 1

    # The key has the time in its high bits, and the inverted faults in its low bits. So the highest key is that of the
    # latest outcome, and in a tie that of the fewest faults.
    sort_key = outcomes.time * (all_faults + 1) | (outcomes.faults ^ all_faults)
    highest_key = np.full(count, all_faults)  # no faults, for a request without outcomes
    np.maximum.at(highest_key, request, sort_key)
    return ((highest_key & all_faults) ^ all_faults).astype(np.int8)
