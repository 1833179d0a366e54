"""Finds request IDs that may name several requests, such as a turn's number or a session's ID.

A request is *doubted* if it goes on after a pause, and shows one of these signs:

1. The pause follows an answer, and other units have the same ID, so the ID was not made for one request.
2. The pause lasts an hour, or it follows an answer and the unit begins another request meanwhile.
3. The pause follows an answer, and no answer is followed quickly by another attempt, as in a conversation.

An agent with slow tools, parallel tasks or approvals also shows signs 2 and 3, so a doubt only causes a note. A recount
splits a request at its pauses only if its ID is *contradicted*. That takes sign 1, or sign 2 with an ID that is not
random like a UUID, or any sign with an ID that equals the unit's ID.

A pause of under an hour is ignored if the attempts before and after it also share a `traceId`.
"""

from dataclasses import dataclass
from enum import IntFlag
from typing import Final, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, hash_rows, is_set, max_by_group, unit_time_keys
from unit_metrics.kernel.call_outcomes import TimedOutcomes, durations
from unit_metrics.kernel.calls import IS_REQUEST_ID, NO_KEY, Attempts, CallMark, Codes, keys_of_parts
from unit_metrics.kernel.duplicates import find_repeated
from unit_metrics.kernel.grouping import MAX_PAUSE, MAX_UNMEASURED_PAUSE, find_shared_keys

MAX_REST: Final = HOUR
"""A request that goes on after a pause of this length is always doubted."""

_RANDOM_ENDING: Final = r"([0-9a-fA-F]{4}-[0-9a-fA-F]{12}|[0-9A-Za-z]{16})$"
"""How a UUID ends, or an ID like `req_01J9ZQ4K8M3T7V2XW5`."""


class IdForm(IntFlag):
    """What a request's ID says about its origin."""

    RANDOM = 1
    UNIT_ID = 2
    """It equals the unit's ID."""
    REUSED = 4
    """Another unit has it too; see `find_reused`."""

    def is_in(self, forms: Codes) -> Booleans:
        return forms & self.value > 0


def read_id_forms(request_ids: pa.Array, is_unit_id: Booleans, assignment_unit: str | None) -> Codes:
    """Return the `IdForm` of each ID. An ID that equals the unit's ID is normal if the assignment unit is `request`."""
    is_random = is_set(pc.match_substring_regex(request_ids.cast(pa.string()), _RANDOM_ENDING))
    is_unit_id = is_unit_id & (assignment_unit != "request")
    return (is_random * IdForm.RANDOM.value | is_unit_id * IdForm.UNIT_ID.value).astype(np.uint8)


def find_reused(units: Codes, request_keys: Integers) -> Booleans:
    """Return which attempts have a request ID that an attempt of another unit has too."""
    is_reused = np.zeros(len(units), bool)
    rows = np.flatnonzero(request_keys & IS_REQUEST_ID)
    rows = rows[find_repeated(request_keys[rows])]
    rows = rows[np.argsort(request_keys[rows])]

    starts_key = is_run_start(request_keys[rows])
    key = np.cumsum(starts_key) - 1
    is_of_other_unit = units[rows] != units[rows[starts_key]][key]
    is_reused[rows] = np.bincount(key, is_of_other_unit)[key] > 0
    return is_reused


@dataclass(frozen=True)
class RequestDoubts:
    """The doubted requests. Columns have an element for each attempt."""

    is_doubted: Booleans
    """True for one attempt of each doubted request: the first attempt that may begin another request."""
    split_keys: Integers
    """The request keys with which a recount splits the contradicted requests."""

    @classmethod
    def of(cls, attempts: Attempts, outcomes: TimedOutcomes, traces: Codes, forms: Codes) -> Self:
        """Check attempts and call outcomes without duplicates. `traces` has a hash of each attempt's trace, or 0."""
        doubts = cls(np.zeros(len(attempts), bool), attempts.request_key.copy())
        rows = find_shared_keys(attempts)
        if not len(rows):
            return doubts

        keys = hash_rows(attempts.unit[rows], attempts.variation[rows], attempts.request_key[rows])
        order = np.lexsort([attempts.call_id[rows], attempts.time[rows], keys])
        rows = rows[order]
        gaps = _Gaps(attempts.at(rows), is_run_start(keys[order]), _latencies(attempts, outcomes)[rows], traces[rows])

        has_long_rest = gaps.in_same_key(gaps.is_long_rest)
        has_rest = gaps.in_same_key(gaps.is_rest)
        is_reused = gaps.in_same_key(gaps.is_rest & IdForm.REUSED.is_in(forms[rows]))
        is_interrupted = has_long_rest | gaps.in_same_key(gaps.find_overtaken(attempts))
        is_conversation = has_rest & ~gaps.in_same_key(gaps.is_quick_step)
        # A trace without a request ID is split at its pauses anyway, once an answer is followed by a pause.
        is_retried_late = has_long_rest & ~has_rest
        has_request_id = gaps.attempts.has_request_id
        is_doubted = np.where(has_request_id, is_reused | is_interrupted | is_conversation, is_retried_late)

        is_pause = is_doubted & (gaps.is_pause | gaps.is_long_rest)
        pauses = np.flatnonzero(is_pause)
        doubts.is_doubted[rows[pauses[is_run_start(gaps.key[pauses])]]] = True

        is_random, is_unit_id = (form.is_in(forms[rows]) for form in (IdForm.RANDOM, IdForm.UNIT_ID))
        is_contradicted = is_reused | (is_interrupted & ~is_random) | is_unit_id
        is_split = is_doubted & (is_contradicted | ~has_request_id)
        part = np.cumsum(is_pause)[is_split]
        split = rows[is_split]
        doubts.split_keys[split] = keys_of_parts(attempts.request_key[split], part) | IS_REQUEST_ID
        return doubts


class _Gaps:
    """The idle time before each attempt, among the attempts with its key. They must be in order of key and time."""

    def __init__(self, attempts: Attempts, starts_key: Booleans, latency: Floats, traces: Codes) -> None:
        self.attempts = attempts
        self.key: Integers = np.cumsum(starts_key) - 1
        busy_until = np.maximum.accumulate(unit_time_keys(self.key, attempts.time + durations(latency))).imag
        self._idle_since = np.where(starts_key, attempts.time, np.roll(busy_until, 1)).astype(np.int64)
        length = attempts.time - self._idle_since

        is_confirmed = attempts.has_request_id & (traces != NO_KEY) & (traces == np.roll(traces, 1))
        is_open = ~starts_key & ~is_confirmed
        follows_answer = np.roll(~CallMark.UNANSWERED.is_in(attempts.marks), 1)
        max_pause = np.where(follows_answer & np.isnan(np.roll(latency, 1)), MAX_UNMEASURED_PAUSE, MAX_PAUSE)

        self.is_long_rest = length >= MAX_REST
        self.is_pause = is_open & (length > max_pause)
        self.is_rest: Booleans = self.is_pause & follows_answer
        """Whether the attempt follows a *rest*, which is a pause after an answer."""
        self.is_quick_step = is_open & follows_answer & (length <= MAX_PAUSE)

    def in_same_key(self, is_marked: Booleans) -> Booleans:
        """Return for each attempt whether any attempt with its key is marked."""
        return np.asarray(np.bincount(self.key, is_marked)[self.key] > 0)

    def find_overtaken(self, all_attempts: Attempts) -> Booleans:
        """Mark the attempts after a rest during which their unit began another attempt."""
        is_overtaken = self.is_rest.copy()
        if is_overtaken.any():
            starts = np.sort(unit_time_keys(all_attempts.unit, all_attempts.time))
            resumed = self.attempts.at(self.is_rest)
            before_rest = starts.searchsorted(unit_time_keys(resumed.unit, self._idle_since[self.is_rest]), "right")
            is_overtaken[self.is_rest] = starts.searchsorted(unit_time_keys(resumed.unit, resumed.time)) > before_rest
        return is_overtaken


def _latencies(attempts: Attempts, outcomes: TimedOutcomes) -> Floats:
    """Return the latency of each attempt; NaN if it is unknown."""
    attempt = outcomes.find_attempts(attempts)
    return max_by_group(outcomes.latency[attempt >= 0], attempt[attempt >= 0], len(attempts))
