"""Applies `--price` and `--scale` to the calls of one model, whether an outcome lists them or is such a call. Pure.

A price fills in a missing cost. It replaces a cost only if the former rates reproduce it, since any other cost has a
part that the tokens do not show. With `--was input=2,output=80 --price input=2,output=8`:

    1,000 input and 200 output tokens cost    afterwards
    nothing                                   0.0036
    0.018                                     0.0036
    0.028, with a fee for a search            0.028, and the command names the call
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec

from contracts.metrics.request_fields import COST_FIELD, FREE_FIELD
from contracts.wire.markers import CALLS_FIELD, UNREADABLE_PREFIX
from contracts.wire.spellings import find_number, other_spellings
from operations.correcting.calls import CallContext, ListedFields
from operations.correcting.prices import (
    CannotPrice,
    count_tokens,
    former_cost,
    is_same_cost,
    new_cost,
    rounded,
    shows_answer,
)
from sinks.correction_ledger import NumberChange

RemarkCode = Literal["billed", "no_usage", "unpriced", "undivided"]

_Fields = dict[str, Any]


class Remark(NamedTuple):
    """Why a call of the model keeps its number."""

    code: RemarkCode
    problem: str = ""


Report = Callable[[Remark], object]

_BILLED: Final = Remark("billed")
_UNDIVIDED: Final = Remark("undivided")
_TIED: Final = Remark("unpriced", "a bill without tokens repeats its cost, and would then count too")


def has_model(outcome: _Fields, model: str, context: CallContext) -> bool:
    """Return whether an outcome has a call of the model, or its bill."""
    listed = map(context.name_model, msgspec.json.decode(outcome.get(CALLS_FIELD, b"[]")))
    return model == context.model or model in context.shared_by or model in listed


def is_whole(outcome: _Fields, model: str, context: CallContext) -> bool:
    """Return whether all of an outcome's calls are of the model."""
    if CALLS_FIELD not in outcome:
        return context.model == model
    calls = msgspec.json.decode(outcome[CALLS_FIELD])
    return {context.name_model(call) for call in calls if not _is_unbilled(call)} == {model}


def scale_part(outcome: _Fields, change: NumberChange, context: CallContext, report: Report) -> _Fields:
    """Scale the model's calls in an outcome that has other calls too. The total follows. Raises OverflowError."""
    if change.model in context.shared_by:
        report(_UNDIVIDED)
    calls = msgspec.json.decode(outcome.get(CALLS_FIELD, b"[]"))
    own = [call for call in calls if context.name_model(call) == change.model and not _is_unbilled(call)]
    if not own:
        return outcome

    total = find_number(outcome, change.field)
    is_tied = context.is_tied and change.field == COST_FIELD
    if is_tied or (total is not None and not _adds_up(calls, change.field, total)):
        report(_UNDIVIDED)
        return outcome

    scaled = [call for call in own if call.get(change.field) and change.number != 1]
    for call in scaled:
        call[change.field] = rounded(call[change.field] * (change.number or 0))
    if not scaled:
        return outcome
    outcome = _with_calls(outcome, calls)
    return outcome if total is None else _with_total(outcome, change.field, _sum(calls, change.field))


def reprice(outcome: _Fields, change: NumberChange, context: CallContext, report: Report) -> _Fields:
    """Return an outcome with new costs for the model's calls. Raises OverflowError."""
    total = find_number(outcome, COST_FIELD)
    if total is not None and (total < 0 or (total == 0 and not outcome.get(FREE_FIELD))):
        total = None  # gateways report 0 for a model without a price

    if CALLS_FIELD in outcome:
        repriced = _reprice_list(outcome, total, change, context, report)
    elif context.model == change.model and find_number(outcome, "modelCalls") != 0:
        repriced = _reprice_single(outcome, total, change, context, report)
    else:
        return outcome

    if context.is_tied and repriced is not outcome:
        report(_TIED)
        return outcome
    return repriced


def _reprice_single(
    outcome: _Fields, cost: float | None, change: NumberChange, context: CallContext, report: Report
) -> _Fields:
    if cost is None and context.is_covered:
        report(_BILLED)
        return outcome
    if cost is None and (find_number(outcome, "modelCalls") or 1) > 1:
        report(Remark("unpriced", "it has several calls, and no list of their models"))
        return outcome

    is_gateways_cost = context.is_bill and bool(cost)
    report_kept_cost: Report = (lambda _: report(_BILLED)) if is_gateways_cost else report
    price = _price_call(outcome, cost, change, report_kept_cost)
    return outcome if price is None else _with_cost(outcome, price)


def _reprice_list(
    outcome: _Fields, total: float | None, change: NumberChange, context: CallContext, report: Report
) -> _Fields:
    calls = msgspec.json.decode(outcome[CALLS_FIELD])
    own = [call for call in calls if context.name_model(call) == change.model]
    if not own:
        return outcome
    if total is None and context.is_covered:
        report(_BILLED)
        return outcome

    if total is None and find_number(outcome, COST_FIELD) == 0:  # these zeros are no prices either
        for call in calls:
            call.pop(COST_FIELD, None)
    elif total is not None and not _adds_up(calls, COST_FIELD, total) and not _divide_total(calls, own, total, change):
        report(_UNDIVIDED)
        return outcome

    prices = [_price_call(call, call.get(COST_FIELD), change, report) for call in own]
    for call, price in zip(own, prices, strict=True):
        if price is not None:
            call[COST_FIELD] = price
    if all(price is None for price in prices):
        return outcome

    outcome = _with_calls(outcome, calls)
    if total is None and not _has_all_costs(outcome, calls):
        return _without(outcome, COST_FIELD)
    return _with_cost(outcome, _sum(calls, COST_FIELD))


def _price_call(call: _Fields, stored: float | None, change: NumberChange, report: Report) -> float | None:
    """Return the new cost of a call; None if it keeps its cost, or stays without one."""
    tokens = count_tokens(call, change.rates)
    if tokens is None or not (stored or shows_answer(tokens, change.rates)):
        report(Remark("unpriced", "it has a cost, but no tokens") if stored else Remark("no_usage"))
        return None
    try:
        price = new_cost(tokens, change.rates)
    except CannotPrice as error:
        report(Remark("unpriced", str(error)))
        return None
    if stored is None:
        return price

    former = former_cost(tokens, change.former_rates) if change.former_rates else None
    if former is not None and is_same_cost(stored, former) and abs(stored - former) < abs(stored - price):
        return price
    if not is_same_cost(stored, price):
        other = "--was does not give its cost, which may have a tier or a fee, or be stated"
        report(
            Remark(
                "unpriced", "it has another cost; name the rates of that cost with --was" if former is None else other
            )
        )
    return None


def _divide_total(
    calls: Sequence[ListedFields], own: Sequence[ListedFields], total: float, change: NumberChange
) -> bool:
    """Give the model's unpriced calls their cost at the former or the new rates, if that explains the total."""
    unpriced = [(call, count_tokens(call, change.rates)) for call in own if COST_FIELD not in call]
    rest = total - _sum(calls, COST_FIELD)
    for rates in filter(None, (change.former_rates, change.rates)):
        costs = [(call, former_cost(tokens, rates)) for call, tokens in unpriced if tokens]
        if is_same_cost(rest, sum(cost for _, cost in costs)):
            for call, cost in costs:
                call[COST_FIELD] = rounded(cost)
            return True
    return False


def _has_all_costs(outcome: _Fields, calls: Sequence[ListedFields]) -> bool:
    """Return whether the listed costs are the whole bill.

    A call that failed without usage cost nothing, unless a client has left out the total of tokens because of it.
    """
    counts_failures = "modelCalls" in outcome and find_number(outcome, "outputTokens") is None
    return all(COST_FIELD in call or (_is_unbilled(call) and not counts_failures) for call in calls)


def _is_unbilled(call: ListedFields) -> bool:
    return call.get("ending") == "failed" and "inputTokens" not in call and COST_FIELD not in call


def _adds_up(calls: Sequence[ListedFields], field: str, total: float) -> bool:
    return is_same_cost(_sum(calls, field), total)


def _sum(calls: Sequence[ListedFields], field: str) -> float:
    return rounded(sum(call.get(field, 0) for call in calls))


def _with_calls(outcome: _Fields, calls: Sequence[ListedFields]) -> _Fields:
    return outcome | {CALLS_FIELD: msgspec.Raw(msgspec.json.encode(calls))}


def _with_cost(outcome: _Fields, cost: float) -> _Fields:
    """Return an outcome with this total. A cost of 0 is declared free."""
    priced = _with_total(outcome, COST_FIELD, cost)
    priced.pop(FREE_FIELD, None)
    return priced if cost else priced | {FREE_FIELD: 1.0}


def _with_total(outcome: _Fields, field: str, total: float) -> _Fields:
    return _without(outcome, field) | {field: total}


def _without(outcome: _Fields, field: str) -> _Fields:
    """Return an outcome without any spelling of a field, or the mark that its value was unreadable."""
    unreadable = UNREADABLE_PREFIX + field
    rest = dict(outcome)
    for name in (field, unreadable, *other_spellings(field, outcome)):
        rest.pop(name, None)
    return rest
