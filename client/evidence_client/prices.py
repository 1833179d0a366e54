"""The cost of a model call. List prices are from the optional package genai-prices, which makes no requests."""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, lru_cache
from typing import Any, Final, SupportsFloat

from evidence_client.fees import billed_tool, further_counts, model_fee
from evidence_client.guard import warn_once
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

_DEAR_COUNT: Final = re.compile("audio|ttl_12h", re.IGNORECASE)
_US_SURCHARGE: Final = 0.1
"""What Anthropic adds to the price of tokens for `inference_geo="us"`."""

_FIX: Final = "pass prices= to Evidence or cost= to answered()"
_UNKNOWN: Final = f"a price is unknown; {_FIX}"
_first_errors: Final[dict[tuple[str | None, type], str]] = {}


class NoPrice(Exception):
    """The cost of a call is unknown. The message has the reason and the fix."""


def cost_of(reply: ModelReply, model: str | None, route: str | None, own_prices: Prices | None) -> float:
    """Return the cost from the first source that knows it: `own_prices`, the response, the price list.

    `route` is the model that the service has asked for. Raises NoPrice.
    """
    usage = reply.usage if model == reply.usage.model else replace(reply.usage, model=model)
    has_usage = None not in (usage.model, usage.input_tokens, usage.output_tokens)
    if has_usage and own_prices is not None and (cost := _own_price(own_prices, usage)) is not None:
        return cost
    try:
        if reply.stated_cost is not None:
            return float(reply.stated_cost)
        if has_usage and model is not None:
            return _list_price(_sold_as(model, route, reply.id), usage, reply.bill)
    except NoPrice:
        raise
    except Exception:  # noqa: BLE001, S110 - a failing price list leaves the other metrics intact
        pass
    raise NoPrice(_UNKNOWN)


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


def _own_price(own_prices: Prices, usage: Usage) -> float | None:
    """Call the service's function. After an error, a list price would hide that the service has other rates."""
    try:
        cost = own_prices(replace(usage))
        return None if cost is None else float(cost)
    except Exception as error:
        # Messages may differ from call to call, and the first says enough.
        message = _first_errors.setdefault((usage.model, type(error)), f"{type(error).__name__}: {error}")
        raise NoPrice(f"the function passed as prices= has raised {message}") from error


def _sold_as(model: str, route: str | None, response_id: object) -> str:
    """Return the name that decides the price. On Bedrock, Claude's response omits the region that its route names."""
    if not str(response_id).startswith("msg_bdrk_") or not model.startswith("claude"):
        return model
    if route and model in route and _BEDROCK_ID.match(route.rpartition("/")[2]):
        return route
    warn_once(f"a call of {model} on Bedrock has the global price; name its profile as the route, or {_FIX}")
    return model


def _list_price(model: str, usage: Usage, bill: BillingDetails) -> float:
    """Return the price in US dollars. Raises NoPrice unless the list has a rate for everything that was billed."""
    if load_list_prices() is None:
        raise NoPrice(f"{_UNKNOWN}; for a vendor's prices, install the extra `prices`")
    if fee := bill.unlisted_fee or billed_tool(bill.tools) or model_fee(model):
        raise NoPrice(f"{fee} has no list price; {_FIX}")
    listing = _find_model(model, is_bedrock=bill.api == "converse") if bill.report or bill.counts else None
    if listing is None:
        raise NoPrice(_UNKNOWN)

    name, provider, listed = listing
    variants = [variant.when for variant in getattr(listed, "price_variants", None) or ()]
    for option, value in bill.options.items():
        if value != "default" and {option: value} not in variants:
            raise NoPrice(f"{option}={value} has no list price; {_FIX}")
    options = tuple(bill.options.items()) if variants else ()
    rates = _rates(name, provider.id, options, minute=int(time.time() // 60))

    counts = _billed_counts(usage, bill, provider)
    price = rates.price(counts)
    if not price:
        raise NoPrice(_UNKNOWN)
    if bill.report.get("inference_geo") == "us":
        price += _US_SURCHARGE * (rates.price(counts | {"web_searches": 0}) or 0)
    return price


def _billed_counts(usage: Usage, bill: BillingDetails, provider: Any) -> dict[str, float]:  # noqa: ANN401
    """Return the published tokens, and the further counts that the price list reads. Warns of any other count.

    Raises NoPrice if such a count is known to have a much higher rate.
    """
    counts: dict[str, float] = {unit: amount for unit, amount in bill.counts.items() if amount}
    unread = {*further_counts(bill.report)}
    if unread and bill.api is not None:
        provider_id, flavor = _parser_of(bill.api, provider)
        body = {"usageMetadata" if bill.api == "gemini" else "usage": bill.report}
        counts |= vars(load_list_prices().extract_usage(body, provider_id=provider_id, api_flavor=flavor).usage)
        unread -= _parsed_counts(provider_id, flavor)

    if dear := min(filter(_DEAR_COUNT.search, unread), default=None):
        raise NoPrice(f"{dear} has no list price; {_FIX}")
    for name in unread:
        warn_once(f"list prices ignore the count {name}; if it is billed, {_FIX}")

    outputs = usage.output_tokens or 0
    return counts | {
        "input_tokens": usage.input_tokens or 0,
        "cache_read_tokens": usage.cache_read_tokens or counts.get("cache_read_tokens", 0),
        "cache_write_tokens": usage.cache_write_tokens,
        "output_tokens": outputs,
        "output_reasoning_tokens": min(usage.reasoning_tokens, outputs),
    }


@lru_cache(maxsize=1024)
def _rates(name: str, provider_id: str, options: tuple[tuple[str, str], ...], minute: int) -> Rates:  # noqa: ARG001
    """Return a model's rates. They are cached by the minute, because some depend on the time of day."""
    library = load_list_prices()
    context = {"price_context": dict(options)} if options else {}
    return Rates(lambda counts: library.calc_price(library.Usage(**counts), name, provider_id=provider_id, **context))


def _parser_of(api: Api, provider: Any) -> tuple[str, str]:  # noqa: ANN401
    """Return the provider and flavor that parse a usage. A provider with OpenAI's API may have counts of its own."""
    provider_id, flavor = _EXTRACTORS[api]
    if provider_id == "openai" and any(extractor.api_flavor == flavor for extractor in provider.extractors or ()):
        return provider.id, flavor
    return provider_id, flavor


@cache
def _parsed_counts(provider_id: str, flavor: str) -> frozenset[str]:
    """Return the counts that a parser reads, named as in `further_counts`."""
    from genai_prices.data_snapshot import get_snapshot  # noqa: PLC0415 - an extra

    extractors = get_snapshot().find_provider(None, provider_id, None).extractors or ()
    paths = [mapping.path for parser in extractors if parser.api_flavor == flavor for mapping in parser.mappings]
    return frozenset(
        path if isinstance(path, str) else ".".join(step for step in path if isinstance(step, str)) for path in paths
    )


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
