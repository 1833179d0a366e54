"""Finds the *final* attempt of each request, which says whether the request was answered.

That is its last attempt, unless attempts overlap. A failure is repaired only by an attempt that begins after it has
ended. A *hedge*, which is a second call that races for the same answer, is ignored if it loses:

    failed 0-3 s, answered 3-5 s        answered: a retry
    failed 0-3 s, answered 0.1-0.6 s    failed: the answer is a side call, such as for a title
    answered 0-3 s, cancelled 1-3 s     answered: the hedge has lost
    cancelled 0-30 s, answered 1-3 s    cancelled: the first call timed out, long after the side call

If an attempt's end is unknown, it is assumed to overlap no later attempt. The end comes from the attempt's outcome. An
outcome that is paired by time is trusted only if it is dated at the attempt's start, or within a second of its end. The
last attempt must then also have a latency, and a `timestamp` with fractions of a second.
"""

from typing import Final

import numpy as np

from contracts.durations import SECOND
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats, max_by_group
from unit_metrics.kernel.call_outcomes import CallOutcomes, durations
from unit_metrics.kernel.calls import Attempts, CallMark
from unit_metrics.kernel.grouping import MAX_PAUSE, AttemptGroups

MAX_SKEW: Final = SECOND
"""How much the clocks of two machines may differ, if one machine retries the other's attempt."""


def find_final_attempts(
    attempts: Attempts, groups: AttemptGroups, outcomes: CallOutcomes, attempt: Integers
) -> Integers:
    """Return for each attempt the row of its request's final attempt, given the row of each outcome's `attempt`."""
    if not CallMark.UNANSWERED.is_in(attempts.marks[groups.in_order]).any():
        return groups.last

    is_hedged = np.bincount(attempt[outcomes.is_hedged], minlength=len(attempts)) > 0
    is_named = (outcomes.call_id != 0) & (outcomes.call_id == attempts.call_id[attempt])
    fits = is_named | _fits_start(outcomes, attempts.time[attempt])
    named_duration = _shortest_durations(outcomes.at(is_named), attempt[is_named], len(attempts))
    fitting_duration = _shortest_durations(outcomes.at(fits), attempt[fits], len(attempts))
    duration = _shortest_durations(outcomes, attempt, len(attempts))

    has_lost, has_met_deadline = _judge_races(attempts, groups, duration, is_hedged)
    last = _last_in_request(groups, ~has_lost, default=groups.last)

    # Pairing by time needs exact times. And if the last attempt has no outcome, one outcome may span the whole request.
    is_well_paired = ~np.isnan(duration[last]) & (_rounding(attempts.time[last]) == 0)
    known_duration = np.where(is_well_paired, fitting_duration, named_duration)

    # Skew explains no overlap of more than a tenth of the failed attempt, or more than the whole retry.
    skew = np.fmin(np.fmin(known_duration / 10, duration[last]), MAX_SKEW)
    outlasts_retry = attempts.time + known_duration > _latest_start(attempts)[last] + skew

    went_wrong = CallMark.FAILED.is_in(attempts.marks) | has_met_deadline
    return _last_in_request(groups, went_wrong & outlasts_retry & ~is_hedged, default=last)


def _judge_races(
    attempts: Attempts, groups: AttemptGroups, duration: Floats, is_hedged: Booleans
) -> tuple[Booleans, Booleans]:
    """Return two masks: the hedges that have lost their race, and the attempts that were cancelled by a deadline.

    A service cancels a lost hedge as soon as it has the answer. A cancellation over `MAX_PAUSE` later is a deadline.
    """
    is_answered = ~CallMark.UNANSWERED.is_in(attempts.marks)
    end = attempts.time + duration
    answered_at = max_by_group(end[is_answered], groups.first[is_answered], len(attempts))[groups.first]

    began_before_answer = _latest_start(attempts) < answered_at
    outlasts_answer = end > answered_at + MAX_PAUSE
    is_cancelled = CallMark.CANCELLED.is_in(attempts.marks)
    has_lost = ~is_answered & began_before_answer & ((is_cancelled & ~outlasts_answer) | is_hedged)
    return np.asarray(has_lost), np.asarray(is_cancelled & outlasts_answer)


def _last_in_request(groups: AttemptGroups, is_eligible: Booleans, default: Integers) -> Integers:
    """Return for each attempt the last eligible attempt of its request, or else its `default`."""
    eligible = groups.in_order[is_eligible[groups.in_order]]
    by_request = default.copy()
    by_request[groups.first[eligible]] = eligible  # the last assignment to an element stays
    return by_request[groups.first]


def _fits_start(outcomes: CallOutcomes, start: Integers) -> Booleans:
    """Return which outcomes are dated at `start`, or at `start` plus their latency. Others may be wrongly paired."""
    age = outcomes.time - start
    return np.asarray((age == 0) | (np.abs(age - durations(outcomes.latency)) <= MAX_SKEW))


def _shortest_durations(outcomes: CallOutcomes, attempt: Integers, count: int) -> Floats:
    """Return each attempt's shortest latency in µs, or NaN. A longer latency may cover the whole request."""
    return -1_000 * max_by_group(-outcomes.preferred_values(outcomes.latency).clip(0), attempt, count)


def _latest_start(attempts: Attempts) -> Integers:
    return attempts.time + _rounding(attempts.time)


def _rounding(time: Integers) -> Integers:
    """Return how much later than these times events may have happened: some logs have only whole seconds."""
    return np.where(time % SECOND == 0, SECOND - 1, 0)
