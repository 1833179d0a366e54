"""The fields of a call outcome, and how the steps of one request combine in each of them."""

from collections.abc import Mapping
from typing import Final, Literal

from contracts.metrics.aggregates import Aggregate, aggregate_traits

LATENCY_FIELD: Final = "latencyMs"
COST_FIELD: Final = "estimatedCost"
TOKEN_FIELDS: Final = ("inputTokens", "outputTokens")
TOKEN_PART_FIELDS: Final = ("cachedInputTokens", "cacheWriteTokens", "reasoningTokens")
"""Parts of the input and output tokens."""
FAULT_FIELDS: Final = ("refused", "filtered", "truncated", "empty")
"""The boolean fields that make an answer unusable."""

FREE_FIELD: Final = "freeCall"
"""True if a cost of 0 is known. Gateways also report 0 for a model without a price."""

ABANDONED_FIELD: Final = "abandoned"
"""True if the user stopped reading the answer. It is not among `CALL_FIELDS`, because a cart can be abandoned too."""

StepRule = Literal["add", "span", "last"]
"""How the values of a request's steps become the request's value.

They add up; or they span the time from the request's start to its end; or the value of the last step counts.
"""

_STEP_RULES: Final[Mapping[str, StepRule]] = {
    LATENCY_FIELD: "span",
    **dict.fromkeys([COST_FIELD, *TOKEN_FIELDS, "modelCalls"], "add"),
    **dict.fromkeys(FAULT_FIELDS, "last"),
}

CALL_FIELDS: Final = (*_STEP_RULES, "timeToFirstTokenMs", *TOKEN_PART_FIELDS, "hedged")
"""All standard fields of a call outcome. `contracts.wire.spellings` has their other spellings."""


def is_usage(field: str | None) -> bool:
    """Return whether a field of the call outcome adds up, as a cost does."""
    return _STEP_RULES.get(field or "") == "add" or field in TOKEN_PART_FIELDS


def step_rule_of(field: str | None, aggregate: Aggregate) -> StepRule | None:
    """Return how a metric on this field of the call outcome combines steps; None if it reads each outcome as it is.

    A count counts events, and a sum of costs is the same however the costs are grouped.
    """
    rule = _STEP_RULES.get(field or "")
    is_plain_sum = aggregate == "sum" and rule == "add"
    return rule if aggregate_traits(aggregate).reads_values and not is_plain_sum else None
