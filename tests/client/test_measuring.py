"""Runs measure calls of the real SDKs, against a local model server that misbehaves."""

import asyncio
from collections.abc import AsyncIterable
from contextlib import suppress
from decimal import Decimal
from itertools import islice

import anthropic
import openai
import pytest

from evidence_client import Evidence, MemoryPublisher, Route
from examples.rollback_loop.model_server import DATED, WORDS, chat, messages, model_server
from tests.support.client.assignments import assigned

pytestmark = pytest.mark.slow

ASSIGNMENT = assigned(promised=Route("gpt-4.1", "p1", "r1"))
PROMPT = [{"role": "user", "content": "Where is my parcel?"}]
GPT = {"model": "gpt-4.1", "messages": PROMPT}
CLAUDE = {"model": "claude-haiku-4-5", "messages": PROMPT, "max_tokens": 50}
COSTS = {"gpt-4.1": (60 * 2 + 40 * 0.5 + 20 * 8) / 1e6, "claude-haiku-4-5": (60 * 1 + 40 * 0.1 + 20 * 5) / 1e6}
APIS = {
    "chat": (openai.OpenAI, openai.AsyncOpenAI, lambda sdk: sdk.chat.completions, GPT),
    "responses": (openai.OpenAI, openai.AsyncOpenAI, lambda sdk: sdk.responses, {"model": "gpt-4.1", "input": PROMPT}),
    "messages": (anthropic.Anthropic, anthropic.AsyncAnthropic, lambda sdk: sdk.messages, CLAUDE),
}


class Service:
    """One API of an SDK, and what its calls published."""

    def __init__(self, api, url, faults):
        sync, self.asynchronous, self.resource, self.request = APIS[api]
        self.options = {"base_url": url, "api_key": "none", "max_retries": 0}
        self.sdk = sync(**self.options)
        self.faults = faults
        self.model = self.request["model"]
        self.published = MemoryPublisher()
        self.evidence = Evidence(self.published)

    def create(self, sdk=None, **more):
        return self.resource(sdk or self.sdk).create(**self.request, **more)

    def run(self, **options):
        return self.evidence.run(ASSIGNMENT, **options)

    def recorded(self):
        [exposure] = self.published.exposures
        [outcome] = self.published.outcomes
        assert outcome["latencyMs"] > 0
        assert "parcel" not in str(self.published.messages)
        assert "order" not in str(self.published.messages)
        return exposure | outcome

    def assert_whole(self):
        call = self.recorded()
        assert (call["modelRoute"], call["promptVersion"], call["retrievalProfile"]) == (DATED[self.model], "p1", "r1")
        assert (call["inputTokens"], call["outputTokens"]) == (100, 20)
        assert call["estimatedCost"] == pytest.approx(COSTS[self.model])
        assert call.keys().isdisjoint({"failed", "cancelled"})


@pytest.fixture(params=APIS)
def service(request):
    faults = {}
    with model_server(faults) as url:
        service = Service(request.param, url, faults)
        with service.sdk:
            yield service


def test_a_complete_response_is_measured(service):
    with service.run() as run:
        assert run.answered(service.create()).model == DATED[service.model]
    service.assert_whole()


def test_a_stream_that_is_read_after_the_block_is_measured(service):
    with service.run() as run:
        stream = run.answered(service.create(stream=True))
    assert not isinstance(stream, AsyncIterable)
    assert [*stream] == [*service.create(stream=True)]
    service.assert_whole()
    assert 0 < service.recorded()["timeToFirstTokenMs"] < service.recorded()["latencyMs"]


def test_chunks_that_are_reported_one_by_one_count_as_one_call(service):
    with service.run() as run:
        for chunk in service.create(stream=True):
            run.answered(chunk)
    service.assert_whole()


@pytest.mark.asyncio
async def test_an_asynchronous_stream_is_measured(service):
    async with service.asynchronous(**service.options) as sdk, service.run() as run:
        async for _ in await run.answered(service.create(sdk, stream=True)):
            pass
    service.assert_whole()


@pytest.mark.parametrize("service", ["messages"], indirect=True)
def test_a_text_stream_and_its_final_message_count_once(service):
    with service.run() as run, run.answered(service.sdk.messages.stream(**CLAUDE)) as stream:
        assert (*stream.text_stream,) == WORDS
        run.answered(stream.get_final_message())
    service.assert_whole()


@pytest.mark.parametrize("service", ["chat", "messages"], indirect=True)
@pytest.mark.parametrize("reads_original", [False, True])
def test_the_stream_helper_of_an_sdk_is_measured(service, reads_original):
    with service.run() as run, service.resource(service.sdk).stream(**service.request) as stream:
        observed = run.answered(stream)
        list(stream if reads_original else observed)
    service.assert_whole()


@pytest.mark.parametrize("fault", ["429", "cut"])
def test_a_failure_has_a_latency_and_no_cost(service, fault):
    service.faults[service.model] = fault
    with suppress(openai.RateLimitError, anthropic.RateLimitError), service.run() as run:
        list(run.answered(service.create(stream=True)))
    assert service.recorded()["failed"]
    assert service.recorded().keys().isdisjoint({"estimatedCost", "outputTokens"})


@pytest.mark.parametrize(("chunks", "marks"), [(1, {"cancelled"}), (3, {"timeToFirstTokenMs"})])
def test_an_abandoned_stream_is_cancelled_only_before_its_first_token(service, chunks, marks):
    with service.run() as run, run.answered(service.create(stream=True)) as stream:
        list(islice(stream, chunks))
    assert service.recorded().keys() & {"failed", "cancelled", "timeToFirstTokenMs", "estimatedCost"} == marks


@pytest.mark.asyncio
@pytest.mark.parametrize("service", ["chat"], indirect=True)
async def test_a_timeout_records_a_cancelled_exposure_unless_the_call_is_hedged(service):
    async def turn(**options):
        async with service.run(**options) as run:
            run.answered(await asyncio.Event().wait())

    for hedged in (False, True):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(turn(hedged=hedged), 0.01)
    assert service.recorded().keys() & {"failed", "cancelled"} == {"cancelled"}
    assert service.evidence.counts().skipped == {"hedged": 1}


@pytest.mark.parametrize("service", ["chat"], indirect=True)
def test_a_response_without_a_model_is_reported(service):
    """Otherwise a gateway's fallback would look like the assigned route, and nobody would know why."""
    with service.run() as run:
        run.answered(service.sdk.chat.completions.with_raw_response.create(**GPT))
    assert service.recorded()["modelRoute"] == "gpt-4.1"
    assert service.evidence.counts().skipped == {"odd_value": 1}


def test_a_stream_that_nobody_reads_is_cancelled():
    published = MemoryPublisher()
    with Evidence(published).run(ASSIGNMENT) as run:
        stream = run.answered(iter(chat("gpt-4.1")[1]))
    del stream
    assert [exposure["cancelled"] for exposure in published.exposures] == [True]


@pytest.mark.parametrize(("helper", "stated", "cost"), [("ours", None, 3), ("unknown", None, None), ("unknown", 5, 6)])
def test_a_helper_model_call_adds_its_cost_without_changing_the_route(helper, stated, cost):
    published = MemoryPublisher()
    evidence = Evidence(published, prices=lambda usage: {"gpt-4.1": 1, "ours": Decimal(2)}.get(usage.model))
    with evidence.run(ASSIGNMENT) as run:
        run.answered(chat("gpt-4.1")[0])
        run.used(messages(helper)[0], cost=stated)
    assert published.exposures[0]["modelRoute"] == "gpt-4.1"
    assert [(call["inputTokens"], call.get("estimatedCost")) for call in published.outcomes] == [(200, cost)]


def test_each_measured_call_publishes_an_exposure_that_reports_gateway_fallbacks():
    published = MemoryPublisher()
    evidence = Evidence(published)
    for fallbacks in (0, 0, 1):
        hidden = {"additional_headers": {"x-litellm-attempted-fallbacks": fallbacks}}
        with evidence.run(ASSIGNMENT) as run:
            run.answered(chat("gpt-4o")[0] | {"_hidden_params": hidden})
    assert [exposure["fallbackUsed"] for exposure in published.exposures] == [False, False, True]


def test_a_stream_of_litellm_names_the_model_and_usage_in_hidden_fields():
    *chunks, with_usage = chat("gpt-4.1")[1]
    chunks[0]["_hidden_params"] = {"provider_response_model": "gpt-4o"}
    chunks[-1]["_hidden_params"] = {"usage": with_usage["usage"]}
    published = MemoryPublisher()
    with Evidence(published).run(ASSIGNMENT) as run:
        list(run.answered(iter(chunks)))
    assert (published.exposures[0]["modelRoute"], published.outcomes[0]["outputTokens"]) == ("gpt-4o", 20)


def test_a_service_that_states_routes_by_hand_publishes_no_measurements():
    published = MemoryPublisher()
    evidence = Evidence(published)
    with evidence.run(ASSIGNMENT) as run:
        run.executed(model_route="b")
    with suppress(TimeoutError), evidence.run(ASSIGNMENT):
        raise TimeoutError
    assert (len(published.exposures), published.outcomes) == (2, [])
