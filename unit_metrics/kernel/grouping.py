"""Decides which attempts are one request.

Attempts of one unit and variation with the same `userRequestId` are one request, whatever their times and traces.

Without that field, a trace is one request. But if an answer is followed by a pause, the trace is taken to span a whole
conversation, as on a WebSocket. Every pause in such a trace begins a new request:

    failed, 30 s, answered                   one request, which was retried after a backoff
    answered, 1 s, failed, 1 s, answered     one request of an agent, with a retry
    answered, 30 s, failed, 30 s, answered   three requests
"""

from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np

from contracts.durations import MINUTE, SECOND
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, hash_rows, number_hashes, unit_time_keys
from unit_metrics.kernel.call_outcomes import durations
from unit_metrics.kernel.calls import NO_KEY, Attempts, CallMark
from unit_metrics.kernel.duplicates import find_repeated

MAX_PAUSE: Final = 5 * SECOND
"""A program retries or takes its next step within this time. People take longer."""
MAX_UNMEASURED_PAUSE: Final = MINUTE
"""Replaces `MAX_PAUSE` after an answer without a latency, whose end is unknown."""


@dataclass(frozen=True)
class AttemptGroups:
    """The request of each attempt. Columns have an element for each attempt."""

    first: Integers
    last: Integers
    """The rows of the first and the last attempt of the request."""
    following: Integers
    """The row of the request's next attempt. The last attempt has its own row."""
    is_guessed: Booleans
    """Whether the grouping depends on pauses: the request has no ID, and its trace goes on after an answer."""
    in_order: Integers
    """The rows of the attempts that may share their request, in order of request and time."""

    @classmethod
    def of(cls, attempts: Attempts, latency: Floats) -> Self:
        """Group attempts without duplicates, given the latency of each; NaN if it is unknown."""
        own = np.arange(len(attempts))
        rows = find_shared_keys(attempts)
        groups = cls(own, last=own.copy(), following=own.copy(), is_guessed=np.zeros(len(own), bool), in_order=rows)
        if not len(rows):
            return groups

        shared = attempts.at(rows)
        hashes = hash_rows(shared.unit, shared.variation, shared.request_key)
        keys = number_hashes(hashes)
        order = shared.order_by(keys, CallMark.FAILED.is_in(shared.marks), CallMark.CANCELLED.is_in(shared.marks))
        rows = rows[order]

        starts_key = is_run_start(keys[order])
        starts_turn, groups.is_guessed[rows] = _find_turns(shared.at(order), starts_key, latency[rows])
        is_first = starts_key | starts_turn
        is_last = np.roll(is_first, -1)

        request = np.cumsum(is_first) - 1
        groups.first[rows] = rows[is_first][request]
        groups.last[rows] = rows[is_last][request]
        groups.following[rows] = np.where(is_last, rows, np.roll(rows, -1))
        return replace(groups, in_order=rows)


def find_shared_keys(attempts: Attempts) -> Integers:
    """Return the attempts that may share their request with another attempt. Most services have none."""
    with_key = np.flatnonzero(attempts.request_key != NO_KEY)
    return with_key[find_repeated(hash_rows(attempts.unit[with_key], attempts.request_key[with_key]))]


def _find_turns(attempts: Attempts, starts_key: Booleans, latency: Floats) -> tuple[Booleans, Booleans]:
    """Return which attempts begin a further request in their trace, and `AttemptGroups.is_guessed`.

    The attempts are in order of request key and time.
    """
    key = np.cumsum(starts_key) - 1
    busy_until = np.maximum.accumulate(unit_time_keys(key, attempts.time + durations(latency))).imag
    pause_before = np.where(starts_key, 0, attempts.time - np.roll(busy_until, 1))
    pause_after = np.roll(pause_before, -1)

    is_followed = ~np.roll(starts_key, -1)
    may_end_turn = ~attempts.has_request_id & is_followed & ~CallMark.UNANSWERED.is_in(attempts.marks)
    ends_turn = may_end_turn & (pause_after > np.where(np.isnan(latency), MAX_UNMEASURED_PAUSE, MAX_PAUSE))

    is_conversation = np.bincount(key, ends_turn)[key] > 0
    return is_conversation & (pause_before > MAX_PAUSE), np.bincount(key, may_end_turn)[key] > 0
