"""One run is one request, whatever happens inside it."""

import asyncio
import time
from contextlib import suppress
from decimal import Decimal

import pytest

from contracts.flags import load_contract
from evidence_client import Evidence, MemoryPublisher, Route
from tests.support.client.assignments import assigned

ASSIGNMENT = assigned(promised=Route("gpt-4.1", "p1", "r1"))
TOOL = [{"name": "order_status"}]


def reply(model="gpt-4.1-2025-04-14", reason="stop", **message):
    usage = {"prompt_tokens": 100, "completion_tokens": 20}
    choice = {"finish_reason": reason, "message": message or {"content": "Yes."}}
    return {"id": "answer", "object": "chat.completion", "model": model, "usage": usage, "choices": [choice]}


TOOL_CALLS = {
    "chat": reply(reason="tool_calls", content=None),
    "forced tool": reply(tool_calls=TOOL),
    "chat chunk": {"object": "chat.completion.chunk", "choices": [{"delta": {"tool_calls": TOOL}}]} | {"id": "step"},
    "responses": {"object": "response", "status": "completed", "output": [{"type": "function_call"}]},
    "messages": {"type": "message", "role": "assistant", "model": "m", "content": [], "stop_reason": "tool_use"},
    "converse": {"output": {"message": {}}, "stopReason": "tool_use"},
    "gemini": {
        "modelVersion": "m",
        "candidates": [{"finishReason": "STOP", "content": {"parts": [{"functionCall": TOOL[0]}]}}],
    },
    "ollama": {"model": "m", "done": True, "done_reason": "stop", "message": {"tool_calls": TOOL}},
    "langchain": {"type": "ai", "response_metadata": {}, "tool_calls": TOOL},
}


@pytest.fixture
def published():
    return MemoryPublisher()


@pytest.fixture
def run(published):
    return Evidence(published).run(ASSIGNMENT)


@pytest.mark.parametrize("protocol", TOOL_CALLS)
@pytest.mark.parametrize("was_answered", [False, True])
def test_a_deadline_after_a_tool_call_cancels_the_request(run, published, protocol, was_answered):
    with suppress(asyncio.CancelledError), run:
        run.answered(TOOL_CALLS[protocol])
        if was_answered:
            run.answered(reply())
        raise asyncio.CancelledError
    assert published.exposures[0].get("cancelled", False) != was_answered


@pytest.mark.parametrize("error", [ConnectionError, asyncio.CancelledError])
def test_the_latency_of_a_failure_runs_until_the_failure(run, published, monkeypatch, error):
    later = time.perf_counter() + 1_000
    with suppress(error), run:
        run.answered(reply(reason="tool_calls"))
        monkeypatch.setattr(time, "perf_counter", lambda: later)
        raise error
    assert published.outcomes[0]["latencyMs"] > 900_000


@pytest.mark.parametrize(
    ("steps", "route", "others"),
    [
        ("gpt-4.1 gpt-4.1", "gpt-4.1", None),
        ("gpt-4.1-mini gpt-4.1-2025-04-14", "gpt-4.1-mini", "gpt-4.1-2025-04-14"),
        ("gpt-4.1 gpt-4.1-mini", "gpt-4.1-mini", "gpt-4.1"),
        ("b a c", "c", "a,b"),
    ],
)
def test_every_model_that_answered_a_step_is_reported(run, published, steps, route, others):
    with run:
        run.used(reply("router"))
        for model in steps.split():
            run.answered(reply(model))
    [exposure] = published.exposures
    assert (exposure["modelRoute"], exposure["settings"].get("stepModels")) == (route, others)
    assert exposure["settings"]["helperModels"] == "router"
    assert published.outcomes[0]["modelCalls"] == len(steps.split()) + 1


def test_every_cache_hit_has_a_latency_and_costs_only_its_helpers(run, published):
    for helpers in (0, 0, 1):
        with run:
            for _ in range(helpers):
                run.used(reply("embedding"), cost=0.001)
            run.cached()
    assert [(each["modelRoute"], each["promptVersion"]) for each in published.exposures] == [("cache", "p1")] * 3
    assert [(each["estimatedCost"], each["modelCalls"]) for each in published.outcomes] == [(0, 0), (0, 0), (0.001, 1)]
    assert all("latencyMs" in each for each in published.outcomes)


def test_settings_use_flag_file_spelling_and_invalid_settings_keep_the_exposure(run, published):
    with run:
        run.configured({"effort": "high", "temperature": Decimal("0.20"), "tools": [], "seed": None})
        run.configured({"topP": 1.0, "search": True, "steps": 10})
        run.configured("high")
        run.answered(reply())
    settings = "{effort: high, temperature: 0.2, topP: 1, search: true, steps: 10}"
    contract = load_contract(f"flag: {{key: k, type: json, variations: {{a: {{settings: {settings}}}}}}}", "k.yaml")
    assert published.exposures[0]["settings"] == contract.variations["a"].settings
    assert published.counts().skipped == {"odd_value": 2}


def test_failed_attempts_and_their_retries_are_all_published(published):
    evidence = Evidence(published)
    for trace, fails in [("a", False), ("b", True), ("b", False), ("c", False), ("d", True)]:
        with suppress(ConnectionError), evidence.run(ASSIGNMENT, trace_id=trace) as run:
            run.executed(model_route="gpt-4.1")
            if fails:
                raise ConnectionError
    assert [exposure["traceId"] for exposure in published.exposures] == ["a", "b", "b", "c", "d"]


def request_numbers(published):
    ids = [exposure["userRequestId"] for exposure in published.exposures]
    return [[*dict.fromkeys(ids)].index(request_id) for request_id in ids]


@pytest.mark.parametrize(
    ("runs", "requests"),
    [
        ("answered 0 answered 0 answered", [0, 1, 2]),
        ("answered 0 failed 0 answered", [0, 1, 2]),
        ("failed 1 failed 60 answered 0 answered", [0, 0, 0, 1]),
        ("failed 61 answered", [0, 1]),
    ],
)
def test_a_run_in_a_shared_trace_is_a_request_unless_it_retries_the_first(published, runs, requests):
    now = [1_800_000_000]
    evidence = Evidence(published, clock=lambda: now[0])
    for word in runs.split():
        if word.isdigit():
            now[0] += int(word)
            continue
        with suppress(ConnectionError), evidence.run(ASSIGNMENT, trace_id="connection") as run:
            run.answered(reply())
            now[0] += 100
            if word == "failed":
                raise ConnectionError
    assert request_numbers(published) == requests


def start_together(evidence, now, endings):
    """Start runs at once in one trace, and end them a second apart."""
    runs = [evidence.run(ASSIGNMENT, trace_id="batch").__enter__() for _ in endings]
    for run, ending in zip(runs, endings, strict=True):
        now[0] += 1
        run.answered(reply())
        run.__exit__(ConnectionError if ending == "failed" else None, None, None)


@pytest.mark.parametrize(
    ("batches", "requests"),
    [
        (["failed failed answered failed"], [0, 1, 2, 3]),
        (["failed failed", "answered answered answered"], [0, 1, 1, 0, 2]),
        (["failed answered", "answered"], [0, 1, 2]),
    ],
)
def test_a_run_retries_only_a_failure_that_ended_before_it_began(published, batches, requests):
    now = [1_800_000_000]
    evidence = Evidence(published, clock=lambda: now[0])
    for batch in batches:
        start_together(evidence, now, batch.split())
    assert request_numbers(published) == requests


@pytest.mark.parametrize(
    ("steps", "seconds"),
    [
        ("answer wait", 0),
        ("answer wait reply wait", 100),
        ("cache wait reply wait", 100),
        ("answer reply wait answer wait", 100),
        ("answer reply wait fail", 100),
        ("stream reply wait read wait", 100),
    ],
)
def test_a_reply_ends_the_latency(run, published, monkeypatch, steps, seconds):
    now = [1.0]
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    chunk = {"object": "chat.completion.chunk", "choices": [{"delta": {"content": "Yes."}, "finish_reason": "stop"}]}
    streams = []
    actions = {
        "answer": lambda: run.answered(reply()),
        "stream": lambda: streams.append(run.answered(iter([chunk]))),
        "read": lambda: list(streams[0]),
        "cache": run.cached,
        "wait": lambda: now.insert(0, now[0] + 100),
        "reply": run.replied,
        "fail": lambda: 1 / 0,
    }
    with suppress(ZeroDivisionError), run:
        run._call.started = now[0]  # noqa: SLF001 - its default has the real clock
        for step in steps.split():
            actions[step]()
    assert published.outcomes[0]["latencyMs"] == 1_000 * seconds


@pytest.mark.parametrize(("hedged", "fails"), [(True, True), (True, False), (False, True)])
def test_a_failed_hedge_says_that_it_is_a_hedge(published, hedged, fails):
    with suppress(ConnectionError), Evidence(published).run(ASSIGNMENT, hedged=hedged) as run:
        run.answered(reply())
        if fails:
            raise ConnectionError
    assert published.outcomes[0].get("hedged", False) == (hedged and fails)


def test_runs_with_a_request_id_are_all_published_under_it(published):
    evidence = Evidence(published)
    for request_id in ("a", "a", "b"):
        with evidence.run(ASSIGNMENT, user_request_id=request_id) as run:
            run.executed(model_route="gpt-4.1")
    assert [exposure["userRequestId"] for exposure in published.exposures] == ["a", "a", "b"]


def test_hedged_runs_are_grouped_by_their_trace_unless_they_name_a_request(published):
    for request_id in (None, "a"):
        with Evidence(published).run(ASSIGNMENT, trace_id="t", hedged=True, user_request_id=request_id) as run:
            run.answered(reply())
    assert [exposure.get("userRequestId") for exposure in published.exposures] == [None, "a"]


@pytest.mark.asyncio
@pytest.mark.parametrize("is_returned", [False, True], ids=["read in the block", "returned unread"])
async def test_a_deadline_after_the_first_word_cancels_the_request(run, published, is_returned):
    async def stalling():
        yield {"object": "chat.completion.chunk", "choices": [{"delta": {"content": "Your"}}]}
        deadline.reschedule(0)
        await asyncio.Event().wait()

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as deadline:
            with run:
                stream = run.answered(stalling())
                if not is_returned:
                    _ = [chunk async for chunk in stream]
            _ = [chunk async for chunk in stream]
    assert [exposure["cancelled"] for exposure in published.exposures] == [True]


def test_a_stream_of_an_unknown_format_gives_a_warning(run, published):
    with run:
        list(run.answered(iter([{"token": "Your"}])))
    assert published.counts().skipped == {"odd_value": 1}
