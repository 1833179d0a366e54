"""The cost of a model call, from the optional package genai-prices. It uses bundled data and makes no requests."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from typing import SupportsFloat

from evidence_client.responses import Usage

Prices = Callable[[Usage], SupportsFloat | None]
"""Returns the cost of a call whose model and tokens are known; None if its price is unknown."""


@cache
def load_list_prices() -> Prices:
    """Return providers' list prices in US dollars. Loading takes up to a second, so it is done before any request."""
    try:
        import genai_prices  # noqa: PLC0415 - an extra
    except ImportError:
        return lambda _: None

    def price(usage: Usage) -> SupportsFloat | None:
        tokens = genai_prices.Usage(
            input_tokens=usage.input_tokens,
            output_tokens=usage.output_tokens,
            cache_read_tokens=usage.cache_read_tokens or None,
            cache_write_tokens=usage.cache_write_tokens or None,
        )
        for provider, model in _spellings(usage.model or ""):
            with suppress(LookupError):
                return float(genai_prices.calc_price(tokens, model, provider_id=provider).total_price) or None
        return None

    with suppress(Exception):  # another package may have installed an incompatible version
        price(Usage("gpt-4o", 1, 1))
    return price


def _spellings(name: str) -> Iterator[tuple[str | None, str]]:
    """Yield the provider and model that a name may stand for, the most specific first."""
    provider, slash, model = name.partition("/")
    if slash:
        yield provider, model
    yield None, name.rpartition("/")[2]
    if ":" in name:
        yield "aws", name
