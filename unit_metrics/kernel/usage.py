"""Adds up the cost and the tokens of requests, and says whether a total is complete."""

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats, max_by_group, sum_by_group
from unit_metrics.kernel.call_outcomes import CallOutcomes, durations
from unit_metrics.kernel.calls import Attempts, CallMark


class RequestMembers(NamedTuple):
    """Aggregates attempts, or outcomes, by request. A maximum or a sum of no values is NaN."""

    request: Integers
    """The request of each attempt or outcome."""
    request_count: int

    def count_marked(self, is_marked: Booleans) -> Integers:
        return np.bincount(self.request[is_marked], minlength=self.request_count)

    def any(self, is_marked: Booleans) -> Booleans:
        return self.count_marked(is_marked) > 0

    def max(self, values: Floats | Integers, where: Booleans) -> Floats:
        return max_by_group(values[where].astype(float), self.request[where], self.request_count)

    def sum(self, values: Floats, where: Booleans) -> Floats:
        return sum_by_group(values[where], self.request[where], self.request_count)


@dataclass(frozen=True)
class RequestUsage:
    """Adds up a column of the outcomes by request.

    A total is complete if each attempt has a value, and so does each outcome with tokens or a list of calls. A late
    bill names only its request, so it may supply the value of any attempt. Failed attempts and cache hits need no
    value. Nor does an attempt without an outcome that began during the first attempt, since the first outcome covers
    it.
    """

    attempts: Attempts
    outcomes: CallOutcomes
    attempt: Integers
    """The row of each outcome's attempt."""
    by_attempt: RequestMembers
    first_start: Integers
    """When each request began."""

    def known_total(self, values: Floats) -> Floats:
        return sum_by_group(values, self.by_attempt.request[self.attempt], len(self.first_start))

    def complete_total(self, values: Floats) -> Floats:
        """Return each request's total; NaN if the total is incomplete."""
        known = self._of_attempts.count_marked(~np.isnan(values))
        lacks_part = self.by_attempt.any(known < self._reported_calls)
        lacks_part |= np.bincount(self.by_attempt.request, known, len(lacks_part)) < self._needed_values
        return np.where(lacks_part, np.nan, self.known_total(values))

    @property
    def _of_attempts(self) -> RequestMembers:
        """Aggregates the outcomes by attempt."""
        return RequestMembers(self.attempt, len(self.attempts))

    @cached_property
    def _reported_calls(self) -> Integers:
        """For each attempt, how many of its outcomes show that a model was called."""
        return self._of_attempts.count_marked(self.outcomes.shows_call & ~self.outcomes.is_cached)

    @cached_property
    def _needed_values(self) -> Floats:
        """For each request, how many values a complete total needs."""
        outcomes = self.outcomes
        by_outcome = RequestMembers(self.by_attempt.request[self.attempt], len(self.first_start))
        began = self.attempts.time[self.attempt]
        is_of_first = outcomes.has_usage & (began == self.first_start[by_outcome.request])
        covered_until = by_outcome.max(began + durations(outcomes.latency), where=is_of_first)

        is_covered = self.attempts.time < covered_until[self.by_attempt.request]
        is_covered &= ~self._of_attempts.any(np.ones(len(outcomes), bool))
        is_free = CallMark.FAILED.is_in(self.attempts.marks) | self._of_attempts.any(outcomes.is_cached) | is_covered
        needed = np.maximum(self._reported_calls, ~is_free)
        return np.asarray(np.bincount(self.by_attempt.request, needed, len(self.first_start)), float)
