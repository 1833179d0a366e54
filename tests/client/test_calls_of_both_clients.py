"""Both clients list only the calls that were made, with their latency, and add up their cost."""

import asyncio
import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple
from urllib.error import HTTPError

import botocore.exceptions
import grpc
import httpx
import openai
import pytest

from contracts.events import Outcome
from evidence_client import Assignment, Evidence, MemoryPublisher, Route
from tests.support import ROOT

pytestmark = pytest.mark.slow

PAUSE_MS = 20
"""How long each call and each tool takes, at least."""
PRICES = {"large": 10, "small": 1, "free": 0}


def completion(model, content="Yes.", reason="stop", **usage):
    choice = {"index": 0, "finish_reason": reason, "message": {"role": "assistant", "content": content}}
    usage |= {"prompt_tokens": 10, "completion_tokens": 2}
    return {"object": "chat.completion", "model": model, "choices": [choice], "usage": usage}


RESPONSES = {model: completion(model) for model in PRICES} | {
    "empty": completion("large", ""),
    "tool_call": completion("large", reason="tool_calls"),
    "gateways_zero": completion("unpriced", cost=0),
}


class Example(NamedTuple):
    """A service whose assigned model is `large`, and its call outcome."""

    steps: str
    calls: str | None
    """The listed calls. A question mark follows a call without a latency."""
    cost: float | None


TIMEOUT = "large failed TimeoutError"
EXAMPLES = {
    "one call": Example("answered large", None, 10),
    "a classifier": Example("used small, answered large", "small, large", 11),
    "an agent": Example("answered tool_call, tool, answered large", "large, large", 20),
    "an agent that passes pending calls": Example("awaited tool_call, tool, awaited large", "large, large", 20),
    "helpers at the same time": Example("together small, awaited large", "small, small, large", 12),
    "helpers that are passed afterwards": Example("afterwards small, answered large", "small, small?, large", 12),
    "a retry": Example("failed timeout, answered large", f"{TIMEOUT}, large", 10),
    "a timeout": Example("answered timeout", None, None),
    "a timeout after a helper": Example("used small, answered timeout", f"small, {TIMEOUT}", 1),
    "a timeout of a pending step": Example("answered tool_call, awaited timeout", f"large, {TIMEOUT}", 10),
    "an error of the SDK in a later step": Example(
        "answered tool_call, answered api_error", "large, large failed APIConnectionError", 10
    ),
    "a database error after the answer": Example("answered large, raise", "large", 10),
    "an error of a tool": Example("answered tool_call, raise", "large", 10),
    "a database error after a cache hit": Example("cached, raise", "", 0),
    "a database error after an FAQ": Example("used small, executed faq, raise", "small", 1),
    "an FAQ": Example("used small, executed faq", "small", 1),
    "an FAQ with a longer name": Example("used small, executed faq_entry", "small", 1),
    "another route without a model": Example("used small, executed static/help-v2", "small", 1),
    "an unread answer of a private model": Example("used small, executed prod-chat", "small, prod-chat?", None),
    "an unread answer of a model for FAQs": Example("used small, executed faq-ft-v3", "small, faq-ft-v3?", None),
    "an unread answer of the assigned model": Example("used small, executed large", "small, large?", None),
    "an unread answer of a vendor's model": Example("used small, fell_back gpt-4o", "small, gpt-4o?", None),
    "an apology for an empty answer": Example("answered empty, fell_back canned", "large", 10),
    "an apology for a bad answer": Example("answered large, fell_back canned", "large", 10),
    "an apology for a timeout": Example("failed timeout, fell_back canned", TIMEOUT, None),
    "an apology for a timeout after a helper": Example(
        "used small, failed timeout, fell_back canned", f"small, {TIMEOUT}", None
    ),
    "a free model": Example("answered free", None, 0),
    "a free model after a paid helper": Example("used small, answered free", "small, free", 1),
    "a gateway's zero": Example("answered gateways_zero", None, 0),
    "a gateway's zero after a free helper": Example("used free, answered gateways_zero", "free, unpriced", 0),
}


async def call(name):
    await asyncio.sleep(PAUSE_MS / 1000)
    if name == "timeout":
        raise TimeoutError
    if name == "api_error":
        raise openai.APIConnectionError(request=httpx.Request("POST", "https://example.com"))
    return RESPONSES.get(name)


async def play(run, action, name=None):  # noqa: C901 - one case per action
    match action:
        case "answered":
            run.answered(await call(name))
        case "used":
            run.used(await call(name))
        case "awaited":
            await run.answered(call(name))
        case "together":
            await asyncio.gather(run.used(call(name)), run.used(call(name)))
        case "afterwards":
            for response in await asyncio.gather(call(name), call(name)):
                run.used(response)
        case "failed":
            run.failed(*await asyncio.gather(call(name), return_exceptions=True))
        case "executed" | "fell_back":
            getattr(run, action)(model_route=name)
        case "cached":
            run.cached()
        case "tool":
            await call(None)
        case _:
            raise LookupError(action)


def outcome_in_python(service):
    published = MemoryPublisher()
    evidence = Evidence(published, prices=lambda usage: PRICES.get(usage.model))
    assignment = Assignment("route", "u", "candidate", "user", promised=Route("large"))

    async def answer():
        with suppress(LookupError, TimeoutError, openai.APIError, httpx.HTTPError), evidence.run(assignment) as run:
            await service(run)

    asyncio.run(answer())
    return published.outcomes[0]


def describe(calls):
    names = [" ".join(call[key] for key in ("model", "ending", "errorType") if key in call) for call in calls]
    return ", ".join(name + "?" * ("latencyMs" not in call) for name, call in zip(names, calls, strict=True))


def assert_outcome(outcome, example):
    Outcome.model_validate_json(json.dumps(outcome))
    calls = outcome.get("evidence.calls")
    assert (None if calls is None else describe(calls)) == example.calls
    assert outcome.get("estimatedCost") == example.cost
    is_free = example.cost == 0 and "gateways_zero" not in example.steps
    assert outcome.get("freeCall") == (is_free or None)

    latencies = [call["latencyMs"] for call in calls or () if "latencyMs" in call]
    assert all(PAUSE_MS <= latency <= outcome["latencyMs"] for latency in latencies)
    if "together" not in example.steps:
        tool_ms = PAUSE_MS * ("tool, awaited" in example.steps)
        assert sum(latencies) + tool_ms <= outcome["latencyMs"] + 0.01


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_python_client_lists_its_calls(name):
    async def service(run):
        for step in EXAMPLES[name].steps.split(", "):
            await play(run, *step.split())

    assert_outcome(outcome_in_python(service), EXAMPLES[name])


@pytest.fixture(scope="module")
def outcomes_in_typescript(node):
    examples = {name: example.steps.split(", ") for name, example in EXAMPLES.items()}
    given = json.dumps({"examples": examples, "responses": RESPONSES, "pauseMs": PAUSE_MS})
    return json.loads(
        subprocess.check_output(["node", "test/listed-calls.ts"], cwd=ROOT / "client-ts", input=given, text=True)  # noqa: S607
    )


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_typescript_client_lists_its_calls(outcomes_in_typescript, name):
    assert_outcome(outcomes_in_typescript[name], EXAMPLES[name])


@pytest.mark.parametrize(("route", "warnings"), [("help_center", 1), ("faq", 0), ("large", 0), ("gpt-4o", 0)])
def test_a_route_that_may_be_no_model_gives_a_warning(route, warnings):
    evidence = Evidence(MemoryPublisher())
    with evidence.run(Assignment("route", "u", "candidate", "user", promised=Route("large"))) as run:
        run.used(RESPONSES["small"], cost=1)
        run.executed(model_route=route)
    assert evidence.counts().skipped.get("odd_value", 0) == warnings


def test_a_response_after_that_of_another_task_has_no_latency():
    async def service(run):
        await asyncio.gather(play(run, "used", "small"), play(run, "tool"))
        await play(run, "answered", "large")

    assert describe(outcome_in_python(service)["evidence.calls"]) == "small, large?"


def test_each_call_of_a_stream_has_its_latency():
    async def steps():
        yield await call("tool_call")
        yield await call("large")

    async def service(run):
        async for _ in run.answered(steps()):
            pass

    assert_outcome(outcome_in_python(service), Example("", "large, large", 20))


def test_bad_json_before_a_fallback_is_no_failed_call():
    async def service(run):
        try:
            json.loads(run.answered(await call("large"))["choices"][0]["message"]["content"])
        except ValueError:
            run.fell_back(model_route="small")
            run.answered(await call("small"))

    assert_outcome(outcome_in_python(service), Example("", "large, small", 11))


@pytest.mark.parametrize(
    ("url", "calls"),
    [
        ("https://example.com/v1/chat/completions?api-version=1", "large, large failed ReadTimeout"),
        ("https://example.com/v1beta/interactions", "large, large failed ReadTimeout"),
        ("https://example.com/v1/publishers/anthropic/models/claude:rawPredict", "large, large failed ReadTimeout"),
        ("https://example.com/v1/customers/7/interactions", "large"),
        ("https://example.com/api/v1/interactions", "large"),
        ("https://example.com/orders", "large"),
        (None, "large"),
    ],
)
def test_an_http_error_after_an_answer_is_a_call_if_its_endpoint_is_a_model(url, calls):
    async def service(run):
        await play(run, "answered", "tool_call")
        raise httpx.ReadTimeout("", request=url and httpx.Request("POST", url))

    assert describe(outcome_in_python(service)["evidence.calls"]).replace("?", "") == calls


def endings_after(handle, error):
    """Return how the calls end if an error follows an answer, and the service then raises an error of its own."""

    async def service(run):
        await play(run, "answered", "tool_call")
        try:
            raise error  # noqa: TRY301
        except Exception:  # noqa: BLE001
            handle(run, error)
            raise LookupError from None

    return [call.get("ending") for call in outcome_in_python(service)["evidence.calls"]]


def urllib_error(url):
    with HTTPError(url, 429, "", None, None) as error:
        return error


HTTP_ERRORS = {
    "httpx": lambda url: httpx.ReadTimeout("", request=httpx.Request("POST", url)),
    "urllib": urllib_error,
    "botocore": lambda url: botocore.exceptions.ReadTimeoutError(endpoint_url=url),
    "a task group": lambda url: ExceptionGroup("", [OSError(), HTTP_ERRORS["httpx"](url)]),
}


@pytest.mark.parametrize("source", HTTP_ERRORS)
@pytest.mark.parametrize("path", ["/v1/messages", "/model/large/converse", "/openai/responses", "/orders"])
def test_an_error_of_the_service_is_a_call_if_a_models_error_has_led_to_it(source, path):
    endings = endings_after(lambda *_: None, HTTP_ERRORS[source](f"https://example.com{path}"))

    assert endings == ([None] if path == "/orders" else [None, "failed"])


@pytest.mark.parametrize(
    ("method", "is_model"),
    [
        ("/google.cloud.aiplatform.v1.PredictionService/GenerateContent", True),
        ("/inference.GRPCInferenceService/ModelInfer", True),
        ("/google.firestore.v1.Firestore/Commit", False),
    ],
)
@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream"])
def test_a_failed_grpc_call_after_an_answer_is_listed_if_it_is_a_models(kind, method, is_model):
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    channel = grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)])
    with channel, pytest.raises(grpc.RpcError) as unimplemented:
        next(getattr(channel, kind)(method)(b""))
    server.stop(None).wait()

    assert endings_after(lambda *_: None, unimplemented.value) == [None, "failed"][: 1 + is_model]


@pytest.mark.parametrize(
    ("module", "is_model"),
    [
        ("google.cloud.aiplatform_v1.services.prediction_service.async_client", True),
        ("google.ai.generativelanguage_v1beta.services.generative_service.client", True),
        ("google.cloud.aiplatform_v1.services.match_service.client", False),
    ],
)
def test_an_error_that_names_no_method_is_a_call_if_a_models_sdk_has_raised_it(module, is_model):
    with pytest.raises(grpc.RpcError) as raised:
        exec("raise error", {"__name__": module, "error": grpc.RpcError()})  # noqa: S102 - stands for the SDK

    assert endings_after(lambda *_: None, raised.value) == [None, "failed"][: 1 + is_model]


@pytest.mark.parametrize(
    "report", [lambda run, error: run.failed(error), lambda run, _: run.fell_back(model_route="b")]
)
def test_a_reported_error_that_leads_to_another_is_one_call(report):
    assert endings_after(report, HTTP_ERRORS["httpx"]("https://example.com/v1/messages")) == [None, "failed"]


@pytest.mark.parametrize(("waits_for", "calls"), [("model", f"large, {TIMEOUT}"), ("tool", "large")])
def test_a_deadline_after_an_answer_is_a_call_if_it_ends_the_wait_for_a_model(waits_for, calls):
    async def service(run):
        async def hang(*_, **__):
            deadline.reschedule(0)
            await asyncio.Event().wait()

        http_client = openai.DefaultAsyncHttpxClient()
        http_client.send = hang
        client = openai.AsyncOpenAI(api_key="none", http_client=http_client)
        await play(run, "answered", "tool_call")
        async with asyncio.timeout(None) as deadline:
            await (client.chat.completions.create(model="large", messages=[]) if waits_for == "model" else hang())

    assert describe(outcome_in_python(service)["evidence.calls"]).replace("?", "") == calls


async def wait_for_future(pool, hang):
    pool.submit(hang).result(timeout=0.01)


async def wait_for_thread(_, hang):
    await asyncio.wait_for(asyncio.to_thread(hang), 0.01)


async def wait_for_executor(pool, hang):
    await asyncio.wait_for(asyncio.get_running_loop().run_in_executor(pool, hang), 0.01)


async def time_out_in_database(pool, _):
    def query():
        raise TimeoutError

    pool.submit(query).result()


async def wait_for_database(*_):
    await asyncio.wait_for(asyncio.Event().wait(), 0.01)


@pytest.mark.parametrize(
    ("wait", "is_call"),
    [
        *((wait, True) for wait in (wait_for_future, wait_for_thread, wait_for_executor)),
        *((wait, False) for wait in (time_out_in_database, wait_for_database)),
    ],
)
def test_a_deadline_after_an_answer_is_a_call_if_it_ends_the_wait_for_a_thread(wait, is_call):
    async def service(run):
        await play(run, "answered", "tool_call")
        is_over = threading.Event()
        with ThreadPoolExecutor() as pool:
            try:
                await wait(pool, is_over.wait)
            finally:
                is_over.set()

    assert describe(outcome_in_python(service)["evidence.calls"]) == (f"large, {TIMEOUT}" if is_call else "large")


def test_a_deadline_within_a_stream_fails_that_call_and_no_other():
    async def chunks():
        yield {"object": "chat.completion.chunk", "model": "large", "choices": [{"delta": {"content": "Ye"}}]}
        await asyncio.Event().wait()

    async def service(run):
        await play(run, "used", "small")
        async with asyncio.timeout(2 * PAUSE_MS / 1000):
            async for _ in run.answered(chunks()):
                pass

    assert describe(outcome_in_python(service)["evidence.calls"]) == f"small, {TIMEOUT}"


def test_a_cost_of_zero_from_the_service_overrides_the_gateway():
    async def service(run):
        run.answered(await call("gateways_zero"), cost=0)

    assert_outcome(outcome_in_python(service), Example("", None, 0))
