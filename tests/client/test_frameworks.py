"""Runs measure Gemini, Bedrock Converse, Ollama, LangChain and pydantic-ai, with their real packages.

These take seconds to import, so fixtures import them: collecting the tests does not.
"""
# ruff: noqa: PLR0917 - fixtures and parameters

import json
import struct
import zlib
from contextlib import closing
from importlib import import_module

import pytest

from examples.rollback_loop.model_server import WORDS, chat, messages, responses
from tests.support.client.responses import GPT_CALL, ending_with

pytestmark = pytest.mark.slow


CLAUDE_CALL = ("claude-haiku-4-5", 100, 20, pytest.approx(164e-6))
WAYS = ["whole", "stream", "chunk by chunk"]


def read(run, way, whole, stream):
    """Report one answer in one of the ways that services do."""
    if way == "whole":
        run.answered(whole())
    elif way == "stream":
        list(run.answered(stream()))
    else:
        for chunk in stream():
            run.answered(chunk)


# Gemini


@pytest.fixture
def gemini(provider):
    with import_module("google.genai").Client(api_key="none", http_options={"base_url": provider.url}) as client:
        yield client


def gemini_chunks(reason="STOP", **usage):
    head = {"modelVersion": "gemini-2.5-flash", "responseId": "r1", "usageMetadata": {"promptTokenCount": 100}}
    chunks = [head | {"candidates": [{"content": {"role": "model", "parts": [{"text": word}]}}]} for word in WORDS]
    chunks[-1]["candidates"][0]["finishReason"] = reason
    chunks[-1]["usageMetadata"] = {"promptTokenCount": 100, "candidatesTokenCount": 8, "thoughtsTokenCount": 12} | usage
    return chunks


GEMINI = {"model": "gemini-2.5-flash", "contents": "Hello"}
GEMINI_CALL = ("gemini-2.5-flash", 100, 20, pytest.approx((100 * 0.3 + 20 * 2.5) / 1e6))


@pytest.mark.parametrize("way", WAYS)
def test_gemini_calls_are_measured(provider, gemini, recorder, way):
    provider.answers_with(gemini_chunks()[-1] if way == "whole" else gemini_chunks())
    models = gemini.models
    with recorder.run() as run:
        read(run, way, lambda: models.generate_content(**GEMINI), lambda: models.generate_content_stream(**GEMINI))
    assert (recorder.measured, recorder.marks) == (GEMINI_CALL, set())


@pytest.mark.parametrize(
    ("chunks", "mark"),
    [
        (gemini_chunks("SAFETY"), "filtered"),
        ([{"promptFeedback": {"blockReason": "OTHER"}}], "filtered"),
        (gemini_chunks("MAX_TOKENS"), "truncated"),
        (gemini_chunks()[:2], "failed"),
    ],
)
def test_gemini_finish_reasons_are_mapped(provider, gemini, recorder, chunks, mark):
    provider.answers_with(chunks)
    with recorder.run() as run:
        list(run.answered(gemini.models.generate_content_stream(**GEMINI)))
    assert recorder.marks == {mark}


@pytest.mark.parametrize("as_json", [False, True])
def test_gemini_audio_tokens_are_priced_higher_than_text(provider, gemini, recorder, as_json):
    body = gemini_chunks(promptTokensDetails=[{"modality": "AUDIO", "tokenCount": 100}], trafficType="ON_DEMAND")[-1]
    body["modelVersion"] = "gemini-2.0-flash"
    provider.answers_with(body)
    with recorder.run() as run:
        run.answered(body if as_json else gemini.models.generate_content(**GEMINI))
    assert recorder.call["estimatedCost"] == pytest.approx((100 * 0.7 + 20 * 0.4) / 1e6)


# Bedrock Converse

NOVA = "us.amazon.nova-pro-v1:0"
NOVA_USAGE = {"usage": {"inputTokens": 60, "cacheReadInputTokens": 40, "outputTokens": 20, "totalTokens": 120}}
NOVA_CALL = (NOVA, 100, 20, pytest.approx((60 * 0.8 + 40 * 0.2 + 20 * 3.2) / 1e6))


@pytest.fixture
def bedrock(provider, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    login = {"aws_access_key_id": "none", "aws_secret_access_key": "none", "region_name": "us-east-1"}
    with closing(
        import_module("boto3").Session(**login).client("bedrock-runtime", endpoint_url=provider.url)
    ) as client:
        yield client


def send_converse_stream(provider, reason="end_turn", until=None):
    events = [
        ("messageStart", {"role": "assistant"}),
        *(("contentBlockDelta", {"contentBlockIndex": 0, "delta": {"text": word}}) for word in WORDS),
        ("messageStop", {"stopReason": reason}),
        ("metadata", NOVA_USAGE),
    ]
    provider.sends("application/vnd.amazon.eventstream", b"".join(frame(*event) for event in events[:until]))


def frame(name, body):
    """Return one message of Amazon's binary event stream."""
    headers = b""
    for key, value in ((b":message-type", b"event"), (b":event-type", name.encode())):
        headers += bytes([len(key)]) + key + struct.pack(">BH", 7, len(value)) + value
    payload = json.dumps(body).encode()
    prelude = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
    message = prelude + struct.pack(">I", zlib.crc32(prelude)) + headers + payload
    return message + struct.pack(">I", zlib.crc32(message))


@pytest.mark.parametrize("way", WAYS)
def test_converse_is_priced_as_the_assigned_model(provider, bedrock, recorder, way):
    if way == "whole":
        provider.answers_with(
            {"output": {"message": {"content": [{"text": "Yes."}]}}, "stopReason": "end_turn", **NOVA_USAGE}
        )
    else:
        send_converse_stream(provider)
    with recorder.run(NOVA) as run:
        read(run, way, lambda: bedrock.converse(modelId=NOVA), lambda: bedrock.converse_stream(modelId=NOVA)["stream"])
    assert (recorder.measured, recorder.marks) == (NOVA_CALL, set())


@pytest.mark.parametrize(
    ("options", "marks"), [({}, set()), ({"reason": "guardrail_intervened"}, {"filtered"}), ({"until": 3}, {"failed"})]
)
def test_the_response_of_converse_stream_holds_the_observed_stream(provider, bedrock, recorder, options, marks):
    send_converse_stream(provider, **options)
    with recorder.run("a_route_name") as run:
        run.executed(model_route=NOVA)
        response = run.answered(bedrock.converse_stream(modelId=NOVA))
    list(response["stream"])
    assert recorder.marks == marks
    assert recorder.measured == ((NOVA, None, None, None) if "failed" in marks else NOVA_CALL)


# Ollama

OLLAMA_CALL = ("deepseek-r1", 100, 20, None)


def send_ollama(provider, part=slice(None), reason="stop"):
    head = {"model": "deepseek-r1", "done": False}
    lines = [head | {"message": {"role": "assistant", "content": word}} for word in WORDS]
    lines[-1] |= {"done": True, "done_reason": reason, "prompt_eval_count": 100, "eval_count": 20}
    provider.sends("application/x-ndjson", "\n".join(map(json.dumps, lines[part])).encode())


@pytest.mark.parametrize("way", WAYS)
def test_ollama_has_no_list_price(provider, recorder, way):
    send_ollama(provider, slice(-1 if way == "whole" else 0, None))
    with import_module("ollama").Client(provider.url) as client, recorder.run() as run:
        read(run, way, lambda: client.chat("m"), lambda: client.chat("m", stream=True))
    assert (recorder.measured, recorder.marks) == (OLLAMA_CALL, set())


@pytest.mark.parametrize(("options", "mark"), [({"part": slice(2)}, "failed"), ({"reason": "length"}, "truncated")])
def test_ollama_finish_reasons_are_mapped(provider, recorder, options, mark):
    send_ollama(provider, **options)
    with import_module("ollama").Client(provider.url) as client, recorder.run() as run:
        list(run.answered(client.chat("m", stream=True)))
    assert recorder.marks == {mark}


# LangChain


@pytest.fixture
def chat_model(provider, monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    options = {"model": "m", "base_url": provider.url}
    login = {"api_key": "none", "max_retries": 0, "stream_usage": True}
    makers = {
        "openai": lambda **more: import_module("langchain_openai").ChatOpenAI(**options, **login, **more),
        "anthropic": lambda **more: import_module("langchain_anthropic").ChatAnthropic(**options, **login, **more),
        "ollama": lambda: import_module("langchain_ollama").ChatOllama(**options),
    }
    return lambda vendor, **more: makers[vendor](**more)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("vendor", "call"), [("openai", GPT_CALL), ("anthropic", CLAUDE_CALL), ("ollama", OLLAMA_CALL)]
)
def test_langchain_calls_are_measured(provider, chat_model, recorder, vendor, call, way):
    if vendor == "ollama":
        send_ollama(provider)
    else:
        whole, events = (chat if vendor == "openai" else messages)(call[0])
        if vendor == "anthropic":
            events[-2]["usage"] = whole["usage"]
        provider.answers_with(whole if way == "whole" else events)
    model = chat_model(vendor)
    with recorder.run() as run:
        read(run, way, lambda: model.invoke("Hello"), lambda: model.stream("Hello"))
    assert (recorder.measured, recorder.marks) == (call, set())
    assert recorder.call["truncated"] is False


def test_langchain_calls_through_the_responses_api_are_measured(provider, chat_model, recorder):
    provider.answers_with(responses("gpt-4.1")[0])
    with recorder.run() as run:
        run.answered(chat_model("openai", use_responses_api=True).invoke("Hello"))
    assert (recorder.measured, recorder.marks) == (GPT_CALL, set())


@pytest.mark.parametrize(
    ("vendor", "events", "marks"),
    [
        ("openai", ending_with("length")[1], {"truncated"}),
        ("openai", ending_with("stop", refusal="No.")[1], {"refused"}),
        ("openai", chat("gpt-4.1")[1][:3], {"failed"}),
        ("anthropic", messages("claude-haiku-4-5")[1][:3], {"failed"}),
    ],
)
def test_langchain_finish_reasons_are_mapped(provider, chat_model, recorder, vendor, events, marks):
    provider.answers_with(events)
    with recorder.run() as run:
        list(run.answered(chat_model(vendor).stream("Hello")))
    assert recorder.marks == marks


def test_langchain_keeps_the_service_tier(provider, chat_model, recorder):
    provider.answers_with([chunk | {"service_tier": "priority"} for chunk in chat("gpt-4.1")[1]])
    with recorder.run() as run:
        list(run.answered(chat_model("openai").stream("Hello")))
    assert recorder.call["estimatedCost"] == pytest.approx(1.75 * 300e-6)


def test_a_langchain_model_without_finish_reasons_has_not_failed(recorder):
    model = import_module("langchain_core.language_models").FakeListChatModel(responses=["Hello"])
    with recorder.run() as run:
        list(run.answered(model.stream("Hello")))
    assert recorder.call.keys().isdisjoint({"failed", "cancelled", "truncated"})


# pydantic-ai


@pytest.fixture
def agent_model(provider):
    """Return a function that makes a model, given an SDK."""
    providers = import_module("pydantic_ai.providers.openai")
    models = import_module("pydantic_ai.models.openai")
    return lambda sdk: models.OpenAIChatModel("gpt-4.1", provider=providers.OpenAIProvider(openai_client=sdk))


def connect(provider):
    return import_module("openai").AsyncOpenAI(base_url=provider.url, api_key="none", max_retries=0)


@pytest.mark.asyncio
@pytest.mark.parametrize("way", ["run", "run_stream", "opened stream", "events"])
@pytest.mark.parametrize(("reason", "marks"), [("stop", set()), ("length", {"truncated"})])
async def test_pydantic_ai_calls_are_measured(provider, agent_model, recorder, way, reason, marks):
    provider.answers_with(ending_with(reason, content="Hello")[way != "run"])
    async with connect(provider) as sdk, recorder.run() as run:
        agent = import_module("pydantic_ai").Agent(agent_model(sdk))
        if way == "run":
            await run.answered(agent.run("Hello"))
        elif way == "run_stream":
            async with run.answered(agent.run_stream("Hello")) as result:
                assert [text async for text in result.stream_text(debounce_by=None)]
        elif way == "opened stream":
            async with agent.run_stream("Hello") as result:
                await run.answered(result).get_output()
        else:
            async with run.answered(agent.run_stream_events("Hello")) as events:
                assert [event async for event in events]
    assert (recorder.measured, recorder.marks) == (GPT_CALL, marks)
    assert ("timeToFirstTokenMs" in recorder.call) == (way != "run")


@pytest.mark.asyncio
@pytest.mark.parametrize("stream", [False, True])
async def test_pydantic_ai_keeps_the_service_tier(provider, agent_model, recorder, stream):
    whole, chunks = chat("gpt-4.1")
    tier = {"service_tier": "priority"}
    provider.answers_with([chunk | tier for chunk in chunks] if stream else whole | tier)
    async with connect(provider) as sdk, recorder.run() as run:
        agent = import_module("pydantic_ai").Agent(agent_model(sdk))
        if stream:
            async with run.answered(agent.run_stream("Hello")) as result:
                await result.get_output()
        else:
            await run.answered(agent.run("Hello"))
    assert recorder.call["estimatedCost"] == pytest.approx(1.75 * 300e-6)


@pytest.mark.asyncio
async def test_a_cut_stream_of_pydantic_ai_has_failed(provider, agent_model, recorder):
    provider.answers_with(chat("gpt-4.1")[1][:3])
    async with connect(provider) as sdk, recorder.run() as run:
        agent = import_module("pydantic_ai").Agent(agent_model(sdk))
        async with run.answered(agent.run_stream("Hello")) as result:
            await result.get_output()
    assert recorder.marks == {"failed"}


@pytest.mark.asyncio
async def test_an_abandoned_stream_of_pydantic_ai_has_not_failed(provider, agent_model, recorder):
    provider.answers_with(chat("gpt-4.1")[1])
    async with connect(provider) as sdk, recorder.run() as run:
        agent = import_module("pydantic_ai").Agent(agent_model(sdk))
        async with run.answered(agent.run_stream("Hello")):
            pass
    assert (recorder.measured, recorder.marks) == (("gpt-4.1", None, None, None), set())


@pytest.mark.asyncio
async def test_all_model_calls_of_an_agent_are_measured_including_its_fallback(provider, agent_model, recorder):
    tool_call = {"id": "1", "type": "function", "function": {"name": "track", "arguments": "{}"}}
    provider.answers_with({}, 500)
    provider.answers_with(ending_with("tool_calls", tool_calls=[tool_call])[0])
    provider.answers_with(chat("gpt-4.1")[0])

    def track() -> str:
        return "On its way"

    async with connect(provider) as sdk, recorder.run() as run:
        model = import_module("pydantic_ai.models.fallback").FallbackModel(agent_model(sdk), agent_model(sdk))
        await run.answered(import_module("pydantic_ai").Agent(model, tools=[track]).run("Hello"))
    assert (recorder.measured, recorder.marks) == (("gpt-4.1", 200, 40, pytest.approx(600e-6)), {"fallbackUsed"})
