"""A model's rates per token, derived from genai-prices, whose own calculation takes half of a measured call's time."""

from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import Any, Final

_UNITS: Final = {
    "input_tokens": None,
    "output_tokens": None,
    "cache_read_tokens": "input_tokens",
    "cache_write_tokens": "input_tokens",
    "output_reasoning_tokens": "output_tokens",
}
"""The usual billed quantities, each with the quantity that it is a part of."""


class Rates:
    """Prices the usual tokens by multiplication, and leaves all other bills to genai-prices.

    A price is linear in the tokens, as long as the input stays within one tier. So the rate of a unit is the price of
    one more such token, which is calculated once per tier.
    """

    def __init__(self, calculate: Callable[[Mapping[str, float]], Any]) -> None:
        """`calculate` returns the `PriceCalculation` of genai-prices for the counts of a bill."""
        self._calculate = calculate
        self._model_price = calculate({}).model_price
        tiers = [tier for price in vars(self._model_price).values() for tier in getattr(price, "tiers", ())]
        self._tier_starts = sorted({0, *(tier.start for tier in tiers)})
        self._by_tier: dict[int, tuple[float, dict[str, float]]] = {}

    def price(self, counts: Mapping[str, float]) -> float | None:
        """Return the price in US dollars; None if web searches have no rate."""
        if counts.get("web_searches") and self._model_price.web_searches_kcount is None:
            return None
        if not _is_usual(counts):
            return float(self._calculate(counts).total_price)

        tier_start = self._tier_starts[bisect_left(self._tier_starts, counts["input_tokens"]) - 1]
        if tier_start not in self._by_tier:
            self._by_tier[tier_start] = self._derive(tier_start)
        fee, rates = self._by_tier[tier_start]
        return round(fee + sum(rate * counts.get(unit, 0) for unit, rate in rates.items()), 15)

    def _derive(self, tier_start: int) -> tuple[float, dict[str, float]]:
        """Return the fee per request, and the rate of each unit. A part's rate is its surcharge or discount."""
        base = {"input_tokens": tier_start + 1, "output_tokens": 1}
        base_price = self._calculate(base).total_price
        rates = {
            unit: self._calculate(base | {unit: base.get(unit, 0) + 1}).total_price - base_price for unit in _UNITS
        }
        fee = base_price - sum(rates[unit] * tokens for unit, tokens in base.items())
        return float(fee), {unit: float(rate) for unit, rate in rates.items()}


def _is_usual(counts: Mapping[str, float]) -> bool:
    """Return whether a bill has input, only the usual units, and no parts that exceed their whole."""
    remaining = {"input_tokens": counts.get("input_tokens", 0), "output_tokens": counts.get("output_tokens", 0)}
    for unit, amount in counts.items():
        if amount and unit not in _UNITS:
            return False
        if whole := _UNITS.get(unit):
            remaining[whole] -= amount
    return bool(counts.get("input_tokens")) and min(remaining.values()) >= 0
