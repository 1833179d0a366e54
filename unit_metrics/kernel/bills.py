"""Decides which bills repeat a call that the service has reported itself.

A *bill* is a call outcome without a flag that names its request, such as a gateway's log. It belongs to that request.
If it has the tokens of one of the request's own outcomes, it is the same call. So are several bills whose tokens add up
to those of one outcome. Costs say so in the same way if either side has no tokens. Gateways count cached input in their
own ways, so equal output tokens with an equal cost suffice too. Any other bill is a further call:

    own outcome          bills                  the request costs
    1,200 tokens, 0.01   1,200 tokens, 0.012    0.01
    1,200 tokens         1,200 tokens, 0.012    0.012
    1,200 tokens, 0.01   300 tokens, 0.50       0.51
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np

from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats, find_hashes, hash_rows, number_hashes

NO_CALL: Final = -1

_INPUT_TOKEN: Final = 2**24
"""More than the output tokens of any request."""


def pack_tokens(input_tokens: Floats, output_tokens: Floats) -> Floats:
    """Return both counts as one number, which can be compared and added; NaN if both are unknown."""
    packed = np.nan_to_num(input_tokens) * _INPUT_TOKEN + np.nan_to_num(output_tokens)
    return np.where(np.isnan(input_tokens) & np.isnan(output_tokens), np.nan, packed)


def find_billed_calls(request: Integers, is_bill: Booleans, tokens: Floats, cost: Floats) -> Integers:
    """Return for each outcome with a flag its own row, and for each bill the row that it repeats, or `NO_CALL`.

    `request` is a hash of each outcome's request.
    """
    call = np.where(is_bill, NO_CALL, np.arange(len(request)))
    has_tokens = tokens > 0

    def match(keys: Integers, own: Booleans, bills: Booleans) -> Integers:
        """Give each of some bills another of the outcomes with its key that no bill repeats yet."""
        own = own & ~is_bill
        own[call[is_bill & (call != NO_CALL)]] = False
        own_rows = np.flatnonzero(own)
        found = np.full(len(call), NO_CALL)
        if len(own_rows) and bills.any():
            rows = find_hashes(_number_repeats(keys[bills]), _number_repeats(keys[own_rows]))
            found[bills] = np.where(rows >= 0, own_rows[rows], NO_CALL)
        return found

    def match_amounts(amounts: Floats, key_of: Callable[[Floats], Integers], own: Booleans, bills: Booleans) -> None:
        """Match some bills singly. Then the first of a request's remaining bills stands for all, with their total."""
        np.maximum(call, match(key_of(amounts), own, bills & (call == NO_CALL)), out=call)
        rows = np.flatnonzero(bills & (call == NO_CALL))
        group = number_hashes(request[rows])
        first = rows[np.unique(group, return_index=True)[1]]
        totals = amounts.copy()
        totals[first] = np.bincount(group, amounts[rows])
        call[rows] = match(key_of(totals), own, np.isin(np.arange(len(call)), first))[first[group]]

    def by_cost(costs: Floats) -> Integers:
        """Costs have passed through other programs' arithmetic, so their last digits may differ."""
        return hash_rows(request, costs.astype(np.float32).astype(np.float64))

    match_amounts(tokens, partial(hash_rows, request), has_tokens, has_tokens)
    match_amounts(cost, by_cost, ~has_tokens, cost > 0)
    match_amounts(cost, by_cost, has_tokens, (cost > 0) & ~has_tokens)

    output = tokens % _INPUT_TOKEN
    is_left = (call == NO_CALL) & (cost > 0) & (output > 0)
    return np.maximum(call, match(hash_rows(by_cost(cost), output), has_tokens, is_left))


def without_repeats(values: Floats, is_bill: Booleans, group: Integers) -> Floats:
    """Return values with NaN for each bill in whose group an outcome with a flag has a value. -1 is no group."""
    has_value = np.isfinite(values)
    is_repeat = is_bill & has_value & np.isin(group, group[has_value & ~is_bill & (group >= 0)])
    return np.where(is_repeat, np.nan, values)


def _number_repeats(keys: Integers) -> Integers:
    """Return a hash of each key and of how often it has occurred before."""
    order = np.argsort(keys, kind="stable")
    positions = np.arange(len(keys))
    earlier = np.empty_like(positions)
    earlier[order] = positions - np.maximum.accumulate(positions * is_run_start(keys[order]))
    return hash_rows(keys, earlier)
