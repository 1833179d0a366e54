"""The cost of a model call. List prices are from the optional package genai-prices, which makes no requests."""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, lru_cache
from typing import Any, Final, SupportsFloat

from evidence_client.fields import count, get
from evidence_client.rates import Rates
from evidence_client.responses import Api, BillingDetails, ModelReply, Usage

Prices = Callable[[Usage], SupportsFloat | None]
"""Returns the cost of a call whose model and tokens are known; None if its price is unknown."""

_EXTRACTORS: Final[dict[Api, tuple[str, str]]] = {
    "chat": ("openai", "chat"),
    "responses": ("openai", "responses"),
    "messages": ("anthropic", "default"),
    "gemini": ("google", "default"),
    "converse": ("aws", "default"),
}
"""The provider and API flavor under which genai-prices reads each API's usage."""
_BEDROCK_ID: Final = re.compile(r"(?:[a-z-]+\.)+[a-z]|.+-v[0-9]+:[0-9]")

# The price list matches the start of a name, so it would bill `deepseek-r1:1.5b` on a laptop as DeepSeek's API.
_OWN_MODELS: Final = (
    r"^(?:[.~]*|[A-Za-z]:)[/\\]|//|\.(?:gguf|llamafile|safetensors|onnx|bin)$",  # a path or a file
    r"^(?:ollama|ollama_chat|hosted_vllm|vllm|lm_studio|llamafile)/",  # LiteLLM's prefixes of such servers
    r":(?:latest|e?[0-9.x]+[bm])\b",  # Ollama's tags
    r"^(?:openai/)?gpt-oss|^(?:mistralai|moonshotai)/[A-Z]",  # a vendor's repository on Hugging Face
    r"^deepseek/.*[0-9]b\b",  # a distilled model, which DeepSeek does not sell
)
_OWN_MODEL: Final = re.compile("|".join(_OWN_MODELS))
"""Names that have no list price."""

_OPEN_WEIGHTS: Final = re.compile(r"/[^/]*[A-Z][^/]*$|[0-9]B\b|(?i:deepseek.*[0-9]b\b|gguf|awq|gptq|fp8|q[0-9]_)")
"""A repository, a size or a quantisation. Anybody may host these, so only a prefix such as `groq/` gives a price."""


def cost_of(reply: ModelReply, model: str | None, own_prices: Prices | None) -> float | None:
    """Return the cost from the first source that knows it: `own_prices`, the response, the price list."""
    usage = reply.usage if model == reply.usage.model else replace(reply.usage, model=model)
    has_usage = None not in (usage.model, usage.input_tokens, usage.output_tokens)
    with suppress(Exception):  # a failing price list leaves the other metrics intact
        cost = own_prices(replace(usage)) if has_usage and own_prices is not None else None
        if cost is None:
            cost = reply.stated_cost
        if cost is None and has_usage:
            cost = _list_price(usage, reply.bill)
        return None if cost is None else float(cost)
    return None


def is_known_model(name: str) -> bool:
    """Return whether a route is in the price list, or is named like a model that services host."""
    if _OWN_MODEL.search(name):
        return True
    with suppress(Exception):  # the price list is missing, or fails
        return _find_model(name, is_bedrock=False) is not None
    return False


@cache
def load_list_prices() -> Any:  # noqa: ANN401 - the module
    """Return genai-prices, or None. Loading takes up to a second, so it is done before any request."""
    try:
        import genai_prices  # noqa: PLC0415 - an extra
    except ImportError:
        return None
    with suppress(Exception):  # another package may have installed an incompatible version
        genai_prices.calc_price(genai_prices.Usage(input_tokens=1), "gpt-4o")
    return genai_prices


def _list_price(usage: Usage, bill: BillingDetails) -> float | None:
    """Return the price in US dollars; None unless the list has a rate for everything that was billed."""
    library = load_list_prices()
    if library is None or not bill.is_complete or not (bill.report or bill.counts) or _caches_for_12_hours(bill):
        return None
    listing = _find_model(usage.model, is_bedrock=bill.api == "converse")
    if listing is None:
        return None

    name, provider, model = listing
    variants = [variant.when for variant in getattr(model, "price_variants", None) or ()]
    if any(value != "default" and {option: value} not in variants for option, value in bill.options.items()):
        return None

    counts = {"cache_read_tokens": usage.cache_read_tokens, "cache_write_tokens": usage.cache_write_tokens}
    counts |= bill.counts
    if bill.api is not None:
        counts |= vars(_extract(bill.api, bill, provider))
    counts = {unit: amount for unit, amount in counts.items() if amount or unit not in bill.counts}
    options = tuple(bill.options.items()) if variants else ()
    return _rates(name, provider.id, options, minute=int(time.time() // 60)).price(counts) or None


def _caches_for_12_hours(bill: BillingDetails) -> bool:
    """Return whether OpenAI has billed long cache writes. The price list has only the rate of short writes."""
    details = bill.report.get("input_tokens_details") or bill.report.get("prompt_tokens_details")
    return bool(count(get(details, "cache_write_tokens_details"), "ttl_12h_tokens"))


@lru_cache(maxsize=1024)
def _rates(name: str, provider_id: str, options: tuple[tuple[str, str], ...], minute: int) -> Rates:  # noqa: ARG001
    """Return a model's rates. They are cached by the minute, because some depend on the time of day."""
    library = load_list_prices()
    context = {"price_context": dict(options)} if options else {}
    return Rates(lambda counts: library.calc_price(library.Usage(**counts), name, provider_id=provider_id, **context))


def _extract(api: Api, bill: BillingDetails, provider: Any) -> object:  # noqa: ANN401
    """Parse the token usage with genai-prices.

    A provider with an OpenAI-compatible API may count tokens differently, so its own parser is preferred.
    """
    provider_id, flavor = _EXTRACTORS[api]
    if provider_id == "openai" and any(extractor.api_flavor == flavor for extractor in provider.extractors or ()):
        provider_id = provider.id
    body = {"usageMetadata" if api == "gemini" else "usage": bill.report}
    return load_list_prices().extract_usage(body, provider_id=provider_id, api_flavor=flavor).usage


@lru_cache(maxsize=1024)
def _find_model(name: str, *, is_bedrock: bool) -> tuple[str, Any, Any] | None:
    """Look a model up in the price list. Return its listed name, its provider, and its price data."""
    library = load_list_prices()
    for provider_id, spelling in _spellings(name, is_bedrock=is_bedrock):
        with suppress(LookupError):
            price = library.calc_price(library.Usage(), spelling, provider_id=provider_id)
            return spelling, price.provider, price.model
    return None


def _spellings(name: str, *, is_bedrock: bool) -> Iterator[tuple[str | None, str]]:
    """Yield the provider and model that a name may stand for, the most specific first."""
    if _OWN_MODEL.search(name):
        return
    base_name = name.rpartition("/")[2]
    if is_bedrock or _BEDROCK_ID.match(base_name):
        yield "aws", base_name
        return
    provider, slash, model = name.partition("/")
    if slash:
        yield provider, model
    if not _OPEN_WEIGHTS.search(name):
        yield None, base_name.removesuffix("@default")
    if base_name.startswith("text-embedding-"):  # the price list does not infer the vendor from this name
        yield "openai", base_name
