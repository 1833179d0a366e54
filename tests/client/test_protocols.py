"""Runs detect errors, finish reasons and fallbacks only in protocols that they recognise: OpenAI, Anthropic, HTTP."""
# ruff: noqa: PLR0917 - fixtures and parameters

from contextlib import suppress
from types import SimpleNamespace

import anthropic
import httpx
import openai
import pytest
import requests

from examples.rollback_loop.model_server import chat, messages, responses
from tests.support.client.responses import GPT_CALL, ending_with

pytestmark = pytest.mark.slow

GPT = {"model": "gpt-4.1", "messages": []}
CLAUDE = {"model": "claude-haiku-4-5", "messages": [], "max_tokens": 50}
ERROR = {"code": 502, "message": "the provider is down"}


@pytest.fixture
def gpt(provider):
    with openai.OpenAI(base_url=provider.url, api_key="none", max_retries=0) as sdk:
        yield sdk


@pytest.fixture
def claude(provider):
    with anthropic.Anthropic(base_url=provider.url, api_key="none", max_retries=0) as sdk:
        yield sdk


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("reason", "message", "marks"),
    [
        ("stop", {}, set()),
        ("length", {}, {"truncated"}),
        ("content_filter", {}, {"filtered"}),
        ("stop", {"refusal": "No."}, {"refused"}),
        ("error", {}, {"failed"}),
    ],
)
def test_completion_finish_reasons_are_mapped(provider, gpt, recorder, stream, reason, message, marks):
    provider.answers_with(ending_with(reason, **message)[stream])
    with recorder.run() as run:
        list(run.answered(gpt.chat.completions.create(**GPT, stream=stream)))
    assert recorder.marks == marks
    assert ({"refused", "filtered", "truncated"} <= recorder.call.keys()) == (reason != "error")


def test_an_unfamiliar_finish_reason_is_an_unknown_ending(recorder):
    with recorder.run() as run:
        list(run.answered(iter(ending_with("novel")[1])))
    assert recorder.call.keys().isdisjoint({"refused", "filtered", "truncated", "failed"})


@pytest.mark.parametrize(
    ("fields", "mark"),
    [
        ({"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}, "truncated"),
        ({"status": "incomplete", "incomplete_details": {"reason": "content_filter"}}, "filtered"),
        ({"output": [{"type": "message", "content": [{"type": "refusal", "refusal": "No."}]}]}, "refused"),
        ({"status": "failed"}, "failed"),
    ],
)
def test_the_finish_reason_of_a_response_is_recorded(provider, gpt, recorder, fields, mark):
    provider.answers_with(responses("gpt-4.1")[0] | fields)
    with recorder.run() as run:
        run.answered(gpt.responses.create(model="gpt-4.1", input=""))
    assert recorder.marks == {mark}


@pytest.mark.parametrize(("reason", "mark"), [("refusal", "refused"), ("max_tokens", "truncated")])
def test_the_finish_reason_of_a_text_stream_is_recorded(provider, claude, recorder, reason, mark):
    events = messages("claude-haiku-4-5")[1]
    events[-2]["delta"]["stop_reason"] = reason
    provider.answers_with(events)
    with recorder.run() as run, run.answered(claude.messages.stream(**CLAUDE)) as stream:
        list(stream.text_stream)
    assert recorder.marks == {mark}


@pytest.mark.parametrize("error", [ERROR, "overloaded"])
@pytest.mark.parametrize("api", ["chat", "responses", "messages", "json"])
def test_an_error_with_status_200_is_a_failure(provider, gpt, claude, recorder, api, error):
    provider.answers_with({"error": error})
    create = {
        "chat": lambda: gpt.chat.completions.create(**GPT),
        "responses": lambda: gpt.responses.create(model="gpt-4.1", input=""),
        "messages": lambda: claude.messages.create(**CLAUDE),
        "json": lambda: {"error": error},
    }
    with recorder.run() as run:
        run.answered(create[api]())
    assert recorder.marks == {"failed"}
    assert recorder.measured == ("planned", None, None, None)


def helper_events(last="completed"):
    """Return a stream of the Responses API that the SDK's helper accepts."""
    whole, events = responses("gpt-4.1")
    return [events[0], {"type": f"response.{last}", "response": whole | {"status": last}}]


@pytest.mark.parametrize("finish", ["until_done", "get_final_response"])
def test_a_drained_stream_counts_as_if_it_was_read_in_a_loop(provider, gpt, recorder, finish):
    provider.answers_with(helper_events())
    with recorder.run() as run, run.answered(gpt.responses.stream(model="m", input="")) as stream:
        assert getattr(stream, finish)() is not None
    assert (recorder.measured, recorder.marks) == (GPT_CALL, set())


@pytest.mark.asyncio
async def test_an_asynchronous_stream_is_drained_too(provider, recorder):
    provider.answers_with(chat("gpt-4.1")[1])
    async with (
        openai.AsyncOpenAI(base_url=provider.url, api_key="none") as sdk,
        recorder.run() as run,
        run.answered(sdk.chat.completions.stream(**GPT)) as stream,
    ):
        run.answered(await stream.get_final_completion())
    assert (recorder.measured, recorder.marks) == (GPT_CALL, set())
    assert recorder.call["timeToFirstTokenMs"] > 0


def test_a_failure_in_a_drained_stream_is_recorded(provider, gpt, recorder):
    provider.answers_with(helper_events("failed"))
    with recorder.run() as run, run.answered(gpt.responses.stream(model="m", input="")) as stream:
        stream.until_done()
    assert recorder.marks == {"failed"}


@pytest.mark.parametrize("read", [lambda stream: stream.get_final_message(), lambda stream: list(stream.text_stream)])
def test_a_stream_that_is_cut_fails_however_it_is_read(provider, claude, recorder, read):
    provider.answers_with(messages("claude-haiku-4-5")[1][:3])
    with recorder.run() as run, run.answered(claude.messages.stream(**CLAUDE)) as stream:
        read(stream)
    assert recorder.marks == {"failed"}


def with_fallback():
    """Return a stream in which another model takes over, long before the end."""
    start, *answer, stop, end = messages("claude-fable-5")[1]
    models = {"from": {"model": "claude-fable-5"}, "to": {"model": "claude-opus-4-8"}}
    block = {"type": "content_block_start", "index": 1, "content_block": {"type": "fallback", **models}}
    rest = [event | {"index": 2} for event in (answer[0], *answer[1:-1] * 9, answer[-1])]
    tokens = {"input_tokens": 100, "output_tokens": 20}
    stop["usage"]["iterations"] = [
        {"type": "message", "model": "claude-fable-5", **tokens},
        {"type": "fallback_message", "model": "claude-opus-4-8", **tokens},
    ]
    return [start, *answer, block, {"type": "content_block_stop", "index": 1}, *rest, stop, end]


@pytest.mark.parametrize("read", [list, lambda stream: list(stream.text_stream), lambda stream: stream.until_done()])
def test_a_fallback_inside_a_stream_is_recorded(provider, claude, recorder, read):
    provider.answers_with(with_fallback())
    with recorder.run() as run, run.answered(claude.beta.messages.stream(**CLAUDE)) as stream:
        read(stream)
    assert (recorder.measured, recorder.marks) == (("claude-opus-4-8", 200, 40, None), {"fallbackUsed"})


@pytest.mark.parametrize(
    "chunks",
    [
        ["Your", " answer"],
        [""],
        [SimpleNamespace(model="ours", token="Your"), SimpleNamespace(model="ours", token=" answer")],
        [{"type": "token", "error": None}, ("node", {})],
    ],
)
def test_a_stream_of_an_unknown_protocol_has_an_unknown_end(recorder, chunks):
    with recorder.run() as run:
        assert list(run.answered(iter(chunks))) == chunks
    assert recorder.call.keys().isdisjoint({"failed", "cancelled", "refused", "outputTokens", "estimatedCost"})


def test_a_stream_of_an_unknown_protocol_fails_if_it_raises(recorder):
    def tokens():
        yield "Your"
        raise ConnectionError

    with recorder.run() as run, suppress(ConnectionError):
        list(run.answered(tokens()))
    assert recorder.marks == {"failed"}


@pytest.mark.parametrize("library", [requests, httpx])
@pytest.mark.parametrize(
    ("status", "body", "marks"),
    [(200, chat("gpt-4.1")[0], set()), (200, {"error": ERROR}, {"failed"}), (500, {}, {"failed"})],
)
def test_an_http_response_is_read_and_returned_as_it_is(provider, recorder, library, status, body, marks):
    provider.answers_with(body, status)
    response = library.post(provider.url, timeout=10)
    with recorder.run() as run:
        assert run.answered(response) is response
    assert recorder.marks == marks
    assert recorder.measured == (("planned", None, None, None) if marks else GPT_CALL)


@pytest.mark.parametrize(("status", "marks"), [(200, set()), (503, {"failed"})])
@pytest.mark.parametrize(
    "post", [lambda url: requests.post(url, stream=True, timeout=10), lambda url: httpx.stream("POST", url)]
)
def test_the_body_of_a_streamed_http_response_is_left_to_the_service(provider, recorder, post, status, marks):
    provider.sends("text/plain", b"one\ntwo\n", status)
    with recorder.run() as run, run.answered(post(provider.url)) as response:
        assert len(list(response.iter_lines())) == 2
    assert recorder.marks == marks
