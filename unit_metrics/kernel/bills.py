"""Decides which bills repeat a call that the service has reported itself.

A *bill* is a call outcome without a flag that names its request, such as a gateway's log. It belongs to that request.
It is the same call as one of the request's own outcomes if it has that outcome's tokens. So are the request's first or
last bills, if their tokens add up to them. Other amounts stand in where the tokens cannot be compared:

- the cost, if either side has no tokens;
- the output tokens, if the outcome has several calls, since an embedding may bypass the gateway;
- the output tokens with the cost, since gateways count cached input in their own ways.

Any other bill is a further call:

    own outcome          bills                  the request costs
    1,200 tokens, 0.01   1,200 tokens, 0.012    0.01
    1,200 tokens         1,200 tokens, 0.012    0.012
    1,200 tokens, 0.01   300 tokens, 0.50       0.51

That includes the bills of only some of an outcome's calls. The outcome has just their total, so a bill of 300 tokens
looks the same whether or not it is a part of the 1,200.
"""

from typing import Final

import numpy as np

from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, find_hashes, hash_rows, latest_marked_row

NO_CALL: Final = -1

_INPUT_TOKEN: Final = 2**24
"""More than the output tokens of any request."""
_COST_UNIT: Final = 1e-12
"""Costs are added up as multiples of this amount, so that their sums are exact."""


def bill_names(*call_events: str) -> set[str]:
    """Return the names of the outcomes that may be bills, given the names that a flag has for its call outcome."""
    return {DEFAULT_CALL_EVENT, *call_events}


def pack_tokens(input_tokens: Floats, output_tokens: Floats) -> Floats:
    """Return both counts as one number, which can be compared and added; NaN if both are unknown."""
    packed = np.nan_to_num(input_tokens) * _INPUT_TOKEN + np.nan_to_num(output_tokens)
    return np.where(np.isnan(input_tokens) & np.isnan(output_tokens), np.nan, packed)


class BillMatcher:
    """Finds the outcome that each bill repeats. Arrays have an element for each outcome, with or without a flag."""

    def __init__(self, request: Integers, time: Integers, is_bill: Booleans) -> None:
        """`request` is a hash of each outcome's request."""
        self._request = request
        self._time = time
        self._is_bill = is_bill
        self._call = np.where(is_bill, NO_CALL, np.arange(len(request)))

    def find_calls(self, tokens: Floats, cost: Floats, has_many_calls: Booleans) -> Integers:
        """Return for each outcome with a flag its own row, and for each bill the row that it repeats, or `NO_CALL`."""
        token_count, cost_count = _as_counts(tokens), _as_counts(cost / _COST_UNIT)
        output = token_count % _INPUT_TOKEN
        has_tokens, has_cost = token_count > 0, cost_count > 0
        rounded_cost = hash_rows(cost.astype(np.float32).astype(np.float64))  # another program may have stored it so
        bill_rows = np.flatnonzero(self._is_bill)
        order = np.zeros(len(tokens), np.int64)
        order[bill_rows] = np.argsort(np.lexsort([each[bill_rows] for each in (cost_count, token_count, self._time)]))

        for key, amount, own, bills in (
            (token_count, token_count, has_tokens, has_tokens),
            (rounded_cost, cost_count, has_cost & ~has_tokens, has_cost),
            (rounded_cost, cost_count, has_cost & has_tokens, has_cost & ~has_tokens),
            (output, output, has_many_calls & (output > 0), has_tokens),
        ):
            self._match_singly(key, own, bills)
            self._match_totals(amount, own, bills, order)
            self._match_totals(amount, own, bills, -order)
        self._match_singly(hash_rows(rounded_cost, output), has_cost & (output > 0), has_cost)
        return self._call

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
