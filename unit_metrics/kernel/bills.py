"""Decides which bills repeat a call that the service has reported itself.

A *bill* is a call outcome from a second source, such as a gateway's log, that names its request. It belongs to that
request. It repeats one of the request's own outcomes if it has that outcome's output tokens; gateways count cached
input in their own ways. So do the request's first or last bills, if they add up to that outcome. If either side has no
tokens, the cost stands in. Any other bill is a further call:

    own outcome               bills                      the request costs
    200 output tokens, 0.01   200 output tokens, 0.012   0.01
    200 output tokens         200 output tokens, 0.012   0.012
    200 output tokens, 0.01   50 output tokens, 0.50     0.51

The last bill is *doubted*: it would look the same if it were a part of the 200 tokens. So is a copy whose input
tokens differ, since two calls may stop at the same limit. A flag's `bills` ends these doubts.
"""

from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np

from contracts.flag_files.fields import DEFAULT_CALL_EVENT, BillMeaning
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, find_hashes, hash_rows, latest_marked_row
from unit_metrics.kernel.calls import Codes

NO_CALL: Final = -1

_INPUT_TOKEN: Final = 2**24
"""More than the output tokens of any request."""
_COST_UNIT: Final = 1e-12
"""Costs are added up as multiples of this amount, so that their sums are exact."""


class BillRule(IntEnum):
    """A flag's `bills`, as a column of its own call outcomes."""

    UNDECLARED = 0
    COPIES = 1
    FURTHER_CALLS = 2
    MIXED = 3

    @classmethod
    def of(cls, declared: BillMeaning | None) -> BillRule:
        return cls[declared.upper()] if declared else cls.UNDECLARED


class BillMatches(NamedTuple):
    """Columns with an element for each call outcome."""

    is_bill: Booleans
    call: Integers
    """For a bill, the row of the outcome that it repeats, or `NO_CALL`. Any other outcome has its own row."""
    is_doubted: Booleans


def bill_names(*call_events: str) -> set[str]:
    """Return the names of the outcomes that may be bills, given the names that a flag has for its call outcome."""
    return {DEFAULT_CALL_EVENT, *call_events}


def pack_tokens(input_tokens: Floats, output_tokens: Floats) -> Floats:
    """Return both counts as one number, which can be compared and added; NaN if both are unknown."""
    packed = np.nan_to_num(input_tokens) * _INPUT_TOKEN + np.nan_to_num(output_tokens)
    return np.where(np.isnan(input_tokens) & np.isnan(output_tokens), np.nan, packed)


class BillMatcher:
    """Finds the outcome that each bill repeats. Arrays have an element for each call outcome."""

    def __init__(self, request: Integers, time: Integers, is_bill: Booleans) -> None:
        """`request` is a hash of each outcome's request."""
        self._request = request
        self._time = time
        self._is_bill = is_bill
        self._call = np.where(is_bill, NO_CALL, np.arange(len(request)))

    def match(self, tokens: Floats, cost: Floats, rule: Codes) -> BillMatches:
        """Match the bills, given each outcome's usage and `BillRule`."""
        token_count, cost_count = _as_counts(tokens), _as_counts(cost / _COST_UNIT)
        is_doubted = self._match_amounts(token_count, cost_count, cost, may_be_repeated=rule != BillRule.FURTHER_CALLS)
        is_doubted &= rule[self._call] == BillRule.UNDECLARED

        has_usage: Booleans = (token_count > 0) | (cost_count > 0)
        own = np.flatnonzero(has_usage & ~self._is_bill)
        precedence: list[Integers] = [self._time[own], -token_count[own], -cost_count[own], self._request[own]]
        own = own[np.lexsort(precedence)]
        requests, dearest = np.unique(self._request[own], return_index=True)
        is_unmatched: Booleans = has_usage & np.equal(self._call, NO_CALL)
        bills = np.flatnonzero(is_unmatched & np.isin(self._request, requests))
        originals: Integers = own[dearest][requests.searchsorted(self._request[bills])]

        is_copy: Booleans = rule[originals] == BillRule.COPIES
        self._call[bills[is_copy]] = originals[is_copy]
        is_doubted[bills] = rule[originals] == BillRule.UNDECLARED
        return BillMatches(self._is_bill, self._call, is_doubted)

    def _match_amounts(
        self, tokens: Integers, cost: Integers, exact_cost: Floats, may_be_repeated: Booleans
    ) -> Booleans:
        """Match bills by all their tokens, by their cost, and by their output tokens alone. Return those last bills."""
        output = tokens % _INPUT_TOKEN
        has_tokens, has_cost = tokens > 0, cost > 0
        rounded_cost = hash_rows(exact_cost.astype(np.float32).astype(np.float64))  # as another program may store it
        bill_rows = np.flatnonzero(self._is_bill)
        order = np.zeros(len(tokens), np.int64)
        by_time: Integers = np.lexsort([each[bill_rows] for each in (cost, tokens, self._time)])
        order[bill_rows[by_time]] = np.arange(len(bill_rows))

        for key, amount, own, bills in (
            (tokens, tokens, has_tokens, has_tokens),
            (rounded_cost, cost, has_cost & ~has_tokens, has_cost),
            (rounded_cost, cost, has_cost & has_tokens, has_cost & ~has_tokens),
            (output, output, output > 0, has_tokens),
        ):
            was_unmatched: Booleans = np.equal(self._call, NO_CALL)
            self._match_singly(key, own & may_be_repeated, bills)
            self._match_totals(amount, own & may_be_repeated, bills, order)
            self._match_totals(amount, own & may_be_repeated, bills, -order)
        return was_unmatched & np.not_equal(self._call, NO_CALL)

    def _unmatched(self, own: Booleans, bills: Booleans) -> tuple[Integers, Integers]:
        """Return the rows of some outcomes with a flag that no bill repeats yet, and of some bills that repeat none."""
        is_left = own & ~self._is_bill
        is_left[self._call[self._is_bill & (self._call != NO_CALL)]] = False
        return np.flatnonzero(is_left), np.flatnonzero(bills & (self._call == NO_CALL))

    def _match_singly(self, key: Integers, own: Booleans, bills: Booleans) -> None:
        """Give each bill another of its request's outcomes with the same key."""
        own_rows, rows = self._unmatched(own, bills)
        if len(own_rows) and len(rows):
            keys = hash_rows(self._request, key)
            found = find_hashes(_number_repeats(keys[rows]), _number_repeats(keys[own_rows]))
            self._call[rows] = np.where(found >= 0, own_rows[found], NO_CALL)

    def _match_totals(self, amount: Integers, own: Booleans, bills: Booleans, order: Integers) -> None:
        """Give an outcome the first bills of its request, by `order`, if they add up to its amount."""
        own_rows, rows = self._unmatched(own, bills)
        if not len(own_rows) or not len(rows):
            return
        rows = rows[np.lexsort([order[rows], self._request[rows]])]
        request = self._request[rows]
        first = latest_marked_row(is_run_start(request))
        running_total = np.cumsum(amount[rows])
        total = running_total - running_total[first] + amount[rows[first]]
        found = find_hashes(hash_rows(request, total), hash_rows(self._request[own_rows], amount[own_rows]))

        last_of_first = np.full(len(rows), -1)
        np.maximum.at(last_of_first, first[found >= 0], np.flatnonzero(found >= 0))
        last = last_of_first[first]
        self._call[rows] = np.where(np.arange(len(rows)) <= last, own_rows[found[last]], NO_CALL)


def without_repeats(values: Floats, is_bill: Booleans, group: Integers) -> Floats:
    """Return values with NaN for each bill in whose group an outcome with a flag has a value. -1 is no group."""
    has_value = np.isfinite(values)
    is_repeat = is_bill & has_value & np.isin(group, group[has_value & ~is_bill & (group >= 0)])
    return np.where(is_repeat, np.nan, values)


def _as_counts(amounts: Floats) -> Integers:
    """Return whole numbers; 0 for NaN."""
    return np.asarray(np.rint(np.fmin(np.fmax(amounts, 0), 2**62)), np.int64)


def _number_repeats(keys: Integers) -> Integers:
    """Return a hash of each key and of how often it has occurred before."""
    order = np.argsort(keys, kind="stable")
    earlier = np.empty_like(order)
    earlier[order] = np.arange(len(keys)) - latest_marked_row(is_run_start(keys[order]))
    return hash_rows(keys, earlier)
