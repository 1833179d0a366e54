"""A call's cost comes from its response or from the price list. It is absent if any billed part has no price."""

import json
from types import SimpleNamespace

import genai_prices
import pytest

from evidence_client import Assignment, Evidence, MemoryPublisher, Route
from evidence_client.rates import Rates
from examples.rollback_loop.model_server import responses
from tests.support import ROOT
from tests.support.client.assignments import assigned

BILLS = [*map(json.loads, (ROOT / "tests/support/client/bills.ndjson").read_text().splitlines())]
"""Responses and their bills at the vendors' rates. The TypeScript client's tests read them too."""


@pytest.mark.parametrize("case", BILLS, ids=lambda case: case["name"])
def test_a_response_has_its_bill(case):
    published = MemoryPublisher()
    with Evidence(published).run(Assignment("route", "u", "a", "user", promised=Route(case["model"]))) as run:
        run.answered(case["response"])
    assert {name: published.outcomes[0].get(name) for name in case["bill"]} == pytest.approx(case["bill"])


def cost_of(response, prices=None, cost=None):
    published = MemoryPublisher()
    with Evidence(published, prices=prices).run(assigned()) as run:
        run.answered(response, cost=cost)
    return published.outcomes[0].get("estimatedCost")


def completion(model, tier=None, **usage):
    usage = {"prompt_tokens": 20_000, "completion_tokens": 500, "total_tokens": 20_500, **usage}
    return {"object": "chat.completion", "model": model, "service_tier": tier, "usage": usage}


def message(model, **usage):
    return {"type": "message", "model": model, "usage": {"input_tokens": 3000, "output_tokens": 300, **usage}}


HOUR = {"cache_creation_input_tokens": 20_000, "cache_creation": {"ephemeral_1h_input_tokens": 20_000}}
REASONING = {"total_tokens": 22_500, "completion_tokens_details": {"reasoning_tokens": 2000}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("vendor", "body", "context"),
    [
        ("openai", completion("gpt-5.4", "priority"), {"service_tier": "priority"}),
        ("openai", completion("gpt-5.4", "flex"), {"service_tier": "flex"}),
        ("openai", completion("gpt-4o-mini", "default"), None),
        ("openai", completion("gpt-5.6-sol", prompt_tokens_details={"cache_write_tokens": 19_000}), None),
        ("openai", completion("gpt-audio", prompt_tokens_details={"audio_tokens": 900}), None),
        ("x-ai", completion("grok-4.3", **REASONING), None),
        ("anthropic", message("claude-sonnet-4-6", **HOUR), None),
        ("anthropic", message("claude-sonnet-4-6", server_tool_use={"web_search_requests": 3}), None),
        ("anthropic", message("claude-sonnet-4-6", service_tier="batch"), {"processing": "batch"}),
        ("anthropic", message("claude-opus-5", speed="fast", service_tier="standard"), {"speed": "fast"}),
    ],
)
def test_the_list_price_covers_what_was_billed(vendor, body, context):
    from anthropic.types.beta import BetaMessage  # noqa: PLC0415 - the quick tests do without the SDKs
    from openai.types.chat import ChatCompletion  # noqa: PLC0415

    flavor, parsed = ("default", BetaMessage) if vendor == "anthropic" else ("chat", ChatCompletion)
    usage = genai_prices.extract_usage(body, provider_id=vendor, api_flavor=flavor).usage
    price = genai_prices.calc_price(usage, body["model"], provider_id=vendor, price_context=context).total_price
    assert cost_of(body) == cost_of(parsed.construct(**body)) == pytest.approx(float(price))


def test_a_web_search_of_the_responses_api_costs_a_cent():
    plain = responses("gpt-5.4")[0]
    assert cost_of(plain | {"output": [{"type": "web_search_call"}] * 2}) - cost_of(plain) == pytest.approx(0.02)


def test_cached_tokens_of_claude_behind_a_gateway_cost_the_same():
    direct = message("claude-sonnet-4-6", input_tokens=1000, output_tokens=500, cache_read_input_tokens=19_000)
    assert cost_of(completion("anthropic/claude-sonnet-4-6", cache_read_input_tokens=19_000)) == cost_of(direct)


def test_an_embedding_has_no_output_tokens():
    embedding = {"model": "text-embedding-3-small", "usage": {"prompt_tokens": 1000, "total_tokens": 1000}}
    assert cost_of(embedding | {"model": "openai/text-embedding-3-small"}) == pytest.approx(0.00002)


@pytest.mark.parametrize(
    "body",
    [
        completion("gpt-5.4", "scale"),
        completion("our-own-model"),
        message("claude-sonnet-4-6", speed="warp"),
        message("claude-sonnet-4-6", iterations=[{"type": "compaction", "input_tokens": 9, "output_tokens": 9}]),
        responses("gpt-4.1")[0] | {"output": [{"type": "image_generation_call"}]},
        {"model": "gpt-4.1", "usage": {"input_tokens": 100, "output_tokens": 20, "gpu_seconds": 3}},
    ],
)
def test_cost_is_unknown_if_any_part_of_the_usage_has_no_price(body):
    assert cost_of(body) is None


@pytest.mark.parametrize(
    ("body", "cost"),
    [
        (completion("openai/gpt-4.1", cost=0.5), 0.5),
        (completion("openai/gpt-4.1", cost=0), 0),
        (completion("a/b", cost=0.25, is_byok=True, cost_details={"upstream_inference_cost": 0.5}), 0.75),
        (completion("sonar", cost={"total_cost": 0.5}), 0.5),
        (completion("grok-4.3", cost_in_usd_ticks=5 * 10**9), 0.5),
        (completion("gpt-4.1") | {"_hidden_params": {"response_cost": 0.5}}, 0.5),
    ],
)
def test_a_stated_cost_is_preferred_to_the_list_price(body, cost):
    assert cost_of(body) == cost


def test_custom_prices_take_precedence():
    body = completion("gpt-4.1", cost=0.5)
    assert [cost_of(body, lambda _: 2, 1), cost_of(body, lambda _: 2), cost_of(body, lambda _: None)] == [1, 2, 0.5]


@pytest.mark.parametrize(
    ("name", "vendor"),
    [
        ("us.anthropic.claude-opus-4-6-v1", "aws"),
        ("global.anthropic.claude-opus-4-6-v1", "aws"),
        ("bedrock/converse/us.moonshotai.kimi-k3", "aws"),
        ("arn:aws:bedrock:us-east-1:1:inference-profile/us.amazon.nova-pro-v1:0", "aws"),
        ("google.gemma-3-27b-it", "aws"),
        ("claude-opus-4-6@default", "anthropic"),
    ],
)
def test_bedrock_and_vertex_model_names_have_list_prices(name, vendor):
    usage = genai_prices.Usage(input_tokens=3000, output_tokens=300)
    price = genai_prices.calc_price(usage, name.rpartition("/")[2].removesuffix("@default"), provider_id=vendor)
    assert cost_of(message(name)) == pytest.approx(float(price.total_price))


@pytest.mark.parametrize("model", ["gpt-5.4", "gpt-5.6-sol", "gemini-2.5-pro", "claude-sonnet-4-5", "o3"])
@pytest.mark.parametrize("inputs", [1, 9_000, 200_000, 200_001, 271_999, 272_000, 272_001])
def test_cached_rates_give_the_list_price_in_every_tier(model, inputs):
    def calculate(counts):
        calculations.append(counts)
        return genai_prices.calc_price(genai_prices.Usage(**counts), model)

    calculations = []
    rates = Rates(calculate)
    counts = {"input_tokens": inputs, "cache_read_tokens": inputs // 2, "cache_write_tokens": inputs // 3}
    counts |= {"output_tokens": 700, "output_reasoning_tokens": 300}
    assert rates.price(counts) == pytest.approx(float(calculate(counts).total_price), rel=1e-9)
    calculations.clear()
    rates.price(counts | {"output_tokens": 900})
    assert calculations == []


def test_an_unread_count_is_named_once_and_a_time_is_not(caplog):
    costs = [cost_of(completion("gpt-4.1", details={"hops": hops}, queue_ms=7)) for hops in (0, 1, 2)]
    assert costs == [pytest.approx(0.044)] * 3
    assert [record.message.partition(";")[0] for record in caplog.records] == [
        "list prices ignore the count details.hops"
    ]


def test_an_error_of_the_own_function_is_logged_once_as_that_error(caplog):
    class RateError(Exception):
        pass

    def prices(usage):
        raise RateError(f"no rate for {usage.input_tokens} tokens")

    assert [cost_of(completion("gpt-4.1", prompt_tokens=tokens), prices) for tokens in (1, 2)] == [None, None]
    [record] = caplog.records
    assert record.message.endswith("the function passed as prices= has raised RateError: no rate for 1 tokens")


def test_claude_on_bedrock_warns_if_no_route_names_its_region(caplog):
    assert cost_of(message("claude-sonnet-4-6") | {"id": "msg_bdrk_1"}) == cost_of(message("claude-sonnet-4-6"))
    assert caplog.text.count("on Bedrock has the global price") == 1


def langchain_message(content="Yes.", **metadata):
    usage = {"input_tokens": 1000, "output_tokens": 100, "output_token_details": {"reasoning": 40}}
    metadata |= {"model_name": "gemini-2.5-flash", "finish_reason": "STOP"}
    return {"type": "ai", "content": content, "response_metadata": metadata, "usage_metadata": usage}


def pydantic_ai_response(tool, provider, model="gpt-4.1"):
    usage = SimpleNamespace(input_tokens=1000, output_tokens=100, cost=0.5)
    parts = [{"part_kind": "builtin-tool-call", "tool_name": tool}, {"part_kind": "text", "content": "Yes."}]
    fields = {"kind": "response", "model_name": model, "provider_name": provider, "parts": parts, "usage": usage}
    return SimpleNamespace(**fields, cost=lambda: SimpleNamespace(total_price=0.5))


@pytest.mark.parametrize(
    ("response", "cost"),
    [
        (langchain_message(), pytest.approx(0.00055)),
        (langchain_message([{"type": "tool_call"}], grounding_metadata={}), pytest.approx(0.00055)),
        (langchain_message(grounding_metadata={"web_search_queries": ["a"]}), None),
        (langchain_message(grounding_metadata={"grounding_chunks": [{"maps": {"uri": "a"}}]}), None),
        (langchain_message([{"type": "image_url"}]), None),
        (langchain_message([{"type": "video_generation_call"}]), None),
        (pydantic_ai_response("web_search", "openai"), 0.5),
        (pydantic_ai_response("mcp_server:github", "openai"), 0.5),
        (pydantic_ai_response("code_execution", "google-gla"), 0.5),
        (pydantic_ai_response("code_execution", "openai"), None),
        (pydantic_ai_response("image_generation", "openai"), None),
        (pydantic_ai_response("mcp_server:github", "openai", "gpt-4o-mini-audio-preview"), None),
        (pydantic_ai_response("mcp_server:github", "openai", "gpt-audio"), 0.5),
    ],
)
def test_a_framework_has_no_cost_if_its_counts_omit_a_billed_part(response, cost):
    assert cost_of(response) == cost


def test_a_model_without_a_price_gives_one_warning(caplog):
    assert [cost_of(completion("our-own-model")) for _ in range(2)] == [None, None]
    assert caplog.text.count("a call of our-own-model has no cost") == 1
