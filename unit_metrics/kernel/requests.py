"""The table of requests, which rules, readouts, exports and the doctor share. `lake/requests.sql` is its SQL form.

A request is what a user asked for. Most services publish it as one attempt. Gateways log each retry and each step, so
attempts of one unit, variation and trace are one request: the last attempt says how it ended, and costs add up.

A trace may also span a conversation, as on a WebSocket. That shows when an answer is followed by a pause. In such a
trace, every pause begins a new request:

    failed, 30 s, answered                   one request, which was retried after a backoff
    answered, 1 s, failed, 1 s, answered     one request with two steps
    answered, 30 s, failed, 30 s, answered   three requests
"""

from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Final, Self

import numpy as np

from contracts.durations import MINUTE, SECOND
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, hash_rows, unit_time_keys
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS, REPORTS_FAULTS, CallOutcomes, durations, has_any_fault
from unit_metrics.kernel.calls import NO_TRACE, Attempts, CallMark, Codes
from unit_metrics.kernel.duplicates import find_repeated

MAX_PAUSE: Final = 5 * SECOND
"""A program retries or takes its next step within this time. People take longer."""
MAX_UNMEASURED_PAUSE: Final = MINUTE
"""An answer without a latency has no known end. It shows a conversation only if nothing follows it for this long."""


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
    """A row of the events from which the table was made."""
    unit: Integers
    variation: Integers
    start: Integers
    """When the last attempt began. The request counts at this time."""
    end: Integers
    """When the last attempt was published."""
    attempts: Integers
    was_retried: Booleans
    """Whether an attempt before the last one failed, or gave an answer with a fault."""
    failed: Booleans
    cancelled: Booleans
    faults: Codes
    """The bits of `ANSWER_FAULTS` and `REPORTS_FAULTS`. An empty answer has usually failed too."""
    fallback: Booleans
    """Whether any attempt reports a fallback, or was answered by another model."""
    latency: Floats
    """The milliseconds from the start of the first attempt; NaN if unknown, as for `cost`."""
    cost: Floats
    is_cached: Booleans
    """Whether an outcome says that no model was called, and no other outcome has a cost."""

    @classmethod
    def of(cls, attempts: Attempts, outcomes: CallOutcomes) -> Self:
        """Assemble the requests, given events without duplicates."""
        attempt = outcomes.find_attempts(attempts)
        outcomes = outcomes.at(attempt >= 0)
        attempt = attempt[attempt >= 0]
        latency = outcomes.preferred(outcomes.latency)
        cost = outcomes.preferred(outcomes.cost)

        first, last = _find_first_and_last(attempts, _max_by_group(latency, attempt, len(attempts)))
        is_last = last == np.arange(len(attempts))
        final = attempts.at(is_last)
        count = len(final)
        request_of_attempt = (np.cumsum(is_last) - 1)[last]
        request = request_of_attempt[attempt]

        # An outcome of the whole request belongs to its first attempt, but lasts into its last attempt.
        began = attempts.time[attempt]
        tells_ending = is_last[attempt] | (began + durations(latency) > final.time[request])
        waited = (began - attempts.time[first[attempt]]) / 1_000 + latency
        tells_faults = tells_ending & outcomes.is_preferred(outcomes.faults > 0)

        def has_any(requests: Integers) -> Booleans:
            return np.bincount(requests, minlength=count) > 0

        went_wrong = CallMark.FAILED.is_in(attempts.marks)
        went_wrong[attempt[has_any_fault(outcomes.faults)]] = True

        has_cost = ~np.isnan(cost)
        fell_back = (CallMark.FALLBACK_USED | CallMark.OTHER_MODEL).is_in(attempts.marks)
        return cls(
            last_attempt=np.flatnonzero(is_last),
            unit=final.unit,
            variation=final.variation,
            start=final.time,
            end=final.arrival,
            attempts=np.bincount(request_of_attempt, minlength=count),
            was_retried=has_any(request_of_attempt[went_wrong & ~is_last]),
            failed=CallMark.FAILED.is_in(final.marks),
            cancelled=CallMark.CANCELLED.is_in(final.marks),
            faults=_latest_faults(outcomes.at(tells_faults), request[tells_faults], count),
            fallback=has_any(request_of_attempt[fell_back]),
            latency=_max_by_group(np.where(tells_ending, waited, np.nan), request, count),
            cost=np.where(has_any(request[has_cost]), np.bincount(request[has_cost], cost[has_cost], count), np.nan),
            is_cached=has_any(request[outcomes.is_cached]) & ~has_any(request[~outcomes.is_cached & has_cost]),
        )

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
        return type(self)(*(getattr(self, name)[rows] for name in self.__dataclass_fields__))


def find_shared_traces(attempts: Attempts) -> Integers:
    """Return the attempts that may share their request with another attempt. Most services have none."""
    traced = np.flatnonzero(attempts.trace != NO_TRACE)
    return traced[find_repeated(hash_rows(attempts.unit[traced], attempts.trace[traced]))]


def _find_first_and_last(attempts: Attempts, latency: Floats) -> tuple[Integers, Integers]:
    """Return for each attempt the rows of its request's first and last attempt, given each attempt's latency."""
    first, last = np.arange(len(attempts)), np.arange(len(attempts))
    rows = find_shared_traces(attempts)
    if not len(rows):
        return first, last

    shared = attempts.at(rows)
    traces = hash_rows(shared.unit, shared.variation, shared.trace)
    answered_last = [~CallMark.CANCELLED.is_in(shared.marks), ~CallMark.FAILED.is_in(shared.marks)]
    order = np.lexsort([*answered_last, shared.time, traces])
    rows = rows[order]

    is_first = _find_request_starts(shared.at(order), is_run_start(traces[order]), latency[rows])
    request = np.cumsum(is_first) - 1
    first[rows] = rows[is_first][request]
    last[rows] = rows[np.roll(is_first, -1)][request]
    return first, last


def _find_request_starts(attempts: Attempts, starts_trace: Booleans, latency: Floats) -> Booleans:
    """Return which attempts begin a request. They are in order of trace and time."""
    trace = np.cumsum(starts_trace) - 1
    busy_until = np.maximum.accumulate(unit_time_keys(trace, attempts.time + durations(latency))).imag
    pause_before = np.where(starts_trace, 0, attempts.time - np.roll(busy_until, 1))

    longest_step_pause = np.where(np.isnan(latency), MAX_UNMEASURED_PAUSE, MAX_PAUSE)
    ends_turn = ~CallMark.UNANSWERED.is_in(attempts.marks) & (np.roll(pause_before, -1) > longest_step_pause)
    is_conversation = np.bincount(trace, ends_turn) > 0
    return np.asarray(starts_trace | (is_conversation[trace] & (pause_before > MAX_PAUSE)))


def _latest_faults(outcomes: CallOutcomes, request: Integers, count: int) -> Codes:
    """Return the faults of each request's latest outcome. Among simultaneous outcomes, a usable answer counts."""
    fault_bits = 2 * REPORTS_FAULTS - 1
    latest = np.full(count, fault_bits)
    np.maximum.at(latest, request, outcomes.time * (fault_bits + 1) | ~outcomes.faults & fault_bits)
    return (~latest & fault_bits).astype(np.int8)


def _max_by_group(values: Floats, groups: Integers, count: int) -> Floats:
    maxima = np.full(count, np.nan)
    np.fmax.at(maxima, groups, values)
    return maxima
