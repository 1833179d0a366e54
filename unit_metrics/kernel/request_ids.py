"""Finds the requests whose attempts may be several requests with one ID, such as a turn's number or a session's ID.

A request is *doubted* if it goes on after a pause, and one of these holds:

- The pause lasts an hour.
- The pause follows an answer, and the unit begins another request meanwhile.
- The pause follows an answer, and other units have the same ID, so it was not made for one request.
- The pause follows an answer, and no answer is followed by a quick step. That is how a conversation looks.

The first three contradict the ID. The last may as well be an agent with slow tools, whose steps are no requests. So a
recount splits only the first three at each pause. Of the last, it leaves out the time of the pauses after answers.

A `traceId` that two attempts share besides their `userRequestId` confirms the step between them, unless it takes an
hour. A doubt is no proof, because a slow tool or a wait for approval can look the same. So it regroups no request.
"""

from dataclasses import dataclass
from typing import Final, Self

import numpy as np

from contracts.durations import HOUR
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, hash_rows, max_by_group, unit_time_keys
from unit_metrics.kernel.call_outcomes import TimedOutcomes, durations
from unit_metrics.kernel.calls import IS_REQUEST_ID, NO_KEY, Attempts, CallMark, Codes
from unit_metrics.kernel.grouping import MAX_PAUSE, MAX_UNMEASURED_PAUSE, find_shared_keys

MAX_REST: Final = HOUR
"""A request that goes on after a pause of this length is always doubted."""


@dataclass(frozen=True)
class RequestDoubts:
    """The doubted requests. Columns have an element for each attempt."""

    is_doubted: Booleans
    """True for one attempt of each doubted request: the first attempt that may begin another request."""
    split_keys: Integers
    """The request keys with which a recount splits the doubted requests."""
    skipped_time: Integers
    """The length of the pauses that a recount leaves out before the attempt, in µs."""

    @classmethod
    def of(cls, attempts: Attempts, outcomes: TimedOutcomes, traces: Codes) -> Self:
        """Check attempts and call outcomes without duplicates. `traces` has a hash of each attempt's trace, or 0."""
        doubts = cls(np.zeros(len(attempts), bool), attempts.request_key.copy(), np.zeros(len(attempts), np.int64))
        rows = find_shared_keys(attempts)
        if not len(rows):
            return doubts

        keys = hash_rows(attempts.unit[rows], attempts.variation[rows], attempts.request_key[rows])
        order = np.lexsort([attempts.call_id[rows], attempts.time[rows], keys])
        rows = rows[order]
        gaps = _Gaps(attempts.at(rows), is_run_start(keys[order]), _latencies(attempts, outcomes)[rows], traces[rows])

        has_long_rest = gaps.in_same_key(gaps.is_long_rest)
        has_rest = gaps.in_same_key(gaps.is_rest)
        is_contradicted = has_long_rest | gaps.in_same_key(gaps.find_overtaken(attempts) | gaps.find_reused(attempts))
        is_conversation = has_rest & ~gaps.in_same_key(gaps.is_quick_step)
        # A trace without a request ID is split at its pauses anyway, once an answer is followed by a pause.
        is_retried_late = has_long_rest & ~has_rest
        is_doubted = np.where(gaps.attempts.has_request_id, is_contradicted | is_conversation, is_retried_late)

        is_pause = is_doubted & (gaps.is_pause | gaps.is_long_rest)
        pauses = np.flatnonzero(is_pause)
        doubts.is_doubted[rows[pauses[is_run_start(gaps.key[pauses])]]] = True

        is_skipped = is_pause & gaps.is_rest & ~is_contradicted
        doubts.skipped_time[rows] = gaps.total_in_key(gaps.length * is_skipped)

        part = np.cumsum(is_pause & ~is_skipped)[is_doubted]
        doubted = rows[is_doubted]
        doubts.split_keys[doubted] = hash_rows(attempts.request_key[doubted], part) | IS_REQUEST_ID
        return doubts


class _Gaps:
    """What precedes each attempt among the attempts with its key. The attempts are in order of key and time."""

    def __init__(self, attempts: Attempts, starts_key: Booleans, latency: Floats, traces: Codes) -> None:
        self.attempts = attempts
        self.key: Integers = np.cumsum(starts_key) - 1
        busy_until = np.maximum.accumulate(unit_time_keys(self.key, attempts.time + durations(latency))).imag
        self._idle_since = np.where(starts_key, attempts.time, np.roll(busy_until, 1)).astype(np.int64)
        self.length = length = attempts.time - self._idle_since

        is_confirmed = attempts.has_request_id & (traces != NO_KEY) & (traces == np.roll(traces, 1))
        is_open = ~starts_key & ~is_confirmed
        follows_answer = np.roll(~CallMark.UNANSWERED.is_in(attempts.marks), 1)
        max_pause = np.where(follows_answer & np.isnan(np.roll(latency, 1)), MAX_UNMEASURED_PAUSE, MAX_PAUSE)

        self.is_long_rest = length >= MAX_REST
        self.is_pause = is_open & (length > max_pause)
        self.is_rest: Booleans = self.is_pause & follows_answer
        """A pause after an answer."""
        self.is_quick_step = is_open & follows_answer & (length <= MAX_PAUSE)

    def in_same_key(self, is_marked: Booleans) -> Booleans:
        """Return for each attempt whether any attempt with its key is marked."""
        return np.asarray(np.bincount(self.key, is_marked)[self.key] > 0)

    def total_in_key(self, values: Integers) -> Integers:
        """Return for each attempt the sum of the values up to it, among the attempts with its key."""
        total = np.cumsum(values)
        before_key = (total - values)[is_run_start(self.key)]
        return np.asarray(total - before_key[self.key])

    def find_overtaken(self, all_attempts: Attempts) -> Booleans:
        """Return the rests during which their unit has begun another attempt."""
        is_overtaken = self.is_rest.copy()
        if is_overtaken.any():
            starts = np.sort(unit_time_keys(all_attempts.unit, all_attempts.time))
            resumed = self.attempts.at(self.is_rest)
            before_rest = starts.searchsorted(unit_time_keys(resumed.unit, self._idle_since[self.is_rest]), "right")
            is_overtaken[self.is_rest] = starts.searchsorted(unit_time_keys(resumed.unit, resumed.time)) > before_rest
        return is_overtaken

    def find_reused(self, all_attempts: Attempts) -> Booleans:
        """Return the rests whose key is also that of another unit's attempt.

        A readout sees the units in slices. A constant or a turn's number is frequent enough to repeat in each slice.
        """
        is_reused = self.is_rest.copy()
        if is_reused.any():
            keys, key_of_rest = np.unique(self.attempts.request_key[self.is_rest], return_inverse=True)
            key_of_attempt = keys.searchsorted(all_attempts.request_key).clip(max=len(keys) - 1)
            has_key = keys[key_of_attempt] == all_attempts.request_key

            any_unit = np.empty(len(keys), np.int64)
            any_unit[key_of_rest] = self.attempts.unit[self.is_rest]
            is_of_other_unit = has_key & (all_attempts.unit != any_unit[key_of_attempt])
            is_reused[self.is_rest] = np.bincount(key_of_attempt, is_of_other_unit)[key_of_rest] > 0
        return is_reused


def _latencies(attempts: Attempts, outcomes: TimedOutcomes) -> Floats:
    """Return the latency of each attempt; NaN if it is unknown."""
    attempt = outcomes.find_attempts(attempts)
    return max_by_group(outcomes.latency[attempt >= 0], attempt[attempt >= 0], len(attempts))
