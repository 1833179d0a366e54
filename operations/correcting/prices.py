"""Rates per million tokens, as `--price` and `--was` give them, and the cost of a call at these rates. Pure."""

import math
from collections.abc import Mapping
from typing import Any, Final

from contracts.errors import SettingsError
from contracts.wire.spellings import find_number
from sinks.correction_ledger import Rates

_CACHE_FIELDS: Final = {"cached": "cachedInputTokens", "cache_write": "cacheWriteTokens"}
_RATE_NAMES: Final = ("input", *_CACHE_FIELDS, "output")
_PER_MILLION: Final = 1e-6


class CannotPrice(Exception):
    """A call's tokens and the rates give no cost. The message says why."""


def parse_rates(option: str, text: str) -> Rates:
    """Parse `input=2,cached=0.5,output=8`. Raises SettingsError."""
    fix = f"write dollars per million tokens, as in {option} input=2,cached=0.5,cache_write=2.5,output=8"
    rates: dict[str, float] = {}
    for part in text.split(","):
        name, _, number = (word.strip() for word in part.partition("="))
        if name not in _RATE_NAMES or name in rates:
            raise SettingsError(f"{option} has an unknown or repeated rate {name[:80]!r}; {fix}")
        try:
            rates[name] = float(number)
        except ValueError:
            rates[name] = math.nan
        if not 0 <= rates[name] < math.inf:
            raise SettingsError(f"{option} has no number from 0 up for {name}; {fix}")
    if "input" not in rates:
        raise SettingsError(f"{option} lacks the rate of input; {fix}")
    return tuple((name, rates[name]) for name in _RATE_NAMES if name in rates)


def format_rates(rates: Rates) -> str:
    return ",".join(f"{name}={repr(rate).removesuffix('.0')}" for name, rate in rates)


def count_tokens(call: Mapping[str, Any], rates: Rates) -> dict[str, float] | None:
    """Return a call's tokens by the name of their rate; None if the input, or an output that has a rate, is unknown."""
    inputs, outputs = find_number(call, "inputTokens"), find_number(call, "outputTokens")
    if inputs is None or (outputs is None and dict(rates).get("output")):
        return None
    tokens = {name: find_number(call, field) or 0 for name, field in _CACHE_FIELDS.items()}
    return tokens | {"input": inputs - sum(tokens.values()), "output": outputs or 0}


def shows_answer(tokens: Mapping[str, float], rates: Rates) -> bool:
    """Return whether a model has answered. Gateways also count the input of a call that the provider has refused."""
    return bool(tokens["output"]) if dict(rates).get("output") else any(tokens.values())


def new_cost(tokens: Mapping[str, float], rates: Rates) -> float:
    """Return the cost at the rates of `--price`. Raises CannotPrice."""
    if min(tokens.values()) < 0:
        raise CannotPrice("a count is negative, or inputTokens lacks the tokens of the cache")
    rate_of = dict(rates)
    if missing := [name for name, count in tokens.items() if count and name not in rate_of]:
        raise CannotPrice(f"it has tokens without a rate; add {missing[0]}=RATE to --price")
    return rounded(sum(count * rate_of.get(name, 0) for name, count in tokens.items()) * _PER_MILLION)


def former_cost(tokens: Mapping[str, float], rates: Rates) -> float:
    """Return the cost at the rates of `--was`. Tokens of the cache that have no rate were priced as input."""
    rate_of = dict(rates)
    rate_of = dict.fromkeys(_CACHE_FIELDS, rate_of["input"]) | rate_of
    return sum(count * rate_of.get(name, 0) for name, count in tokens.items()) * _PER_MILLION


def is_same_cost(cost: float, other: float) -> bool:
    """Return whether two costs differ only as if one was rounded to six decimals, or stored in single precision."""
    return math.isclose(cost, other, rel_tol=1e-6, abs_tol=5.01e-7)


def rounded(number: float) -> float:
    """Return a sum or product without its rounding errors. Raises OverflowError."""
    if math.isinf(number):
        raise OverflowError
    return float(f"{number:.12g}")
