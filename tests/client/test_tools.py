"""A tool is an outcome of its request, and no part of a model call's latency. Feedback has labels."""

import asyncio
import time
from contextlib import suppress

import pytest

from evidence_client import Assignment, Evidence, MemoryPublisher, Route
from examples.rollback_loop.model_server import chat

ASSIGNMENT = Assignment("route", "ada", "candidate", "user", attributes={"plan": "pro"})


class Timer:
    """Stands for the monotonic clock."""

    def __init__(self):
        self.now = time.perf_counter() + 1

    def wait(self, milliseconds):
        self.now += milliseconds / 1000


@pytest.fixture
def timer(monkeypatch):
    timer = Timer()
    monkeypatch.setattr(time, "perf_counter", lambda: timer.now)
    return timer


@pytest.fixture
def published():
    return MemoryPublisher()


def answer(number=1):
    return chat("gpt-4.1")[0] | {"id": f"call{number}"}


def tools(published):
    return [outcome for outcome in published.outcomes if outcome["event"] == "ai_tool_call"]


def latencies(published):
    """Return those of the calls after the first."""
    return [call.get("latencyMs") for call in published.outcomes[-1]["evidence.calls"][1:]]


def test_a_tool_has_its_duration_and_the_class_of_its_error(published, timer):
    with Evidence(published).run(ASSIGNMENT) as run:
        with run.tool("search"):
            timer.wait(30)
        with pytest.raises(KeyError), run.tool("refund"):
            raise KeyError("a secret")
        run.answered(answer())

    assert [(tool["durationMs"], tool["failed"], tool["attributes"]) for tool in tools(published)] == [
        (30, False, {"tool": "search", "plan": "pro"}),
        (0, True, {"tool": "refund", "errorType": "KeyError", "plan": "pro"}),
    ]
    assert {tool["userRequestId"] for tool in tools(published)} == {published.exposures[0]["userRequestId"]}
    assert "secret" not in str(published.messages)


def test_the_next_call_leaves_out_tools_that_overlap(published, timer):
    with Evidence(published).run(ASSIGNMENT) as run:
        timer.wait(40)
        run.answered(answer())
        with run.tool("slow"):
            with run.tool("quick"):
                timer.wait(100)
            timer.wait(500)
        timer.wait(50)
        run.answered(answer(2))
    assert latencies(published) == [50]


def test_a_tools_own_call_is_not_shortened_by_another_tool(published, timer):
    with Evidence(published).run(ASSIGNMENT) as run:
        timer.wait(40)
        run.answered(answer())
        with run.tool("summarise"):
            with run.tool("quick"):
                timer.wait(100)
            timer.wait(400)
            run.used(answer(2))
    assert latencies(published) == [500]


def test_the_calls_of_one_stream_leave_out_the_tools_between_them(published, timer):
    def loop(run):
        for number in (1, 2):
            timer.wait(50)
            yield from (chunk | {"id": f"call{number}"} for chunk in chat("gpt-4.1")[1][1:])
            with run.tool("search"):
                timer.wait(600)

    with Evidence(published).run(ASSIGNMENT) as run:
        list(run.answered(loop(run)))
    assert latencies(published) == [50]


def test_a_cancelled_tool_has_not_failed_and_needs_no_assignment(published):
    async def service():
        async with Evidence(published).run(unit_id="ada") as run:
            run.answered(answer())
            async with run.tool("search"):
                raise asyncio.CancelledError

    with suppress(asyncio.CancelledError):
        asyncio.run(service())
    [tool] = tools(published)
    assert (tool["unitId"], tool["failed"], tool["cancelled"]) == ("ada", False, True)
    assert tool["attributes"] == {"tool": "search", "evidence.unassigned": "true"}


def test_a_tool_with_an_invalid_name_still_runs(published):
    with Evidence(published).run(ASSIGNMENT) as run, run.tool(object()):
        run.answered(answer())
    assert (len(tools(published)), published.counts().skipped) == (1, {"odd_value": 1})


def test_feedback_has_its_labels_beside_those_of_the_assignment(published):
    evidence = Evidence(published)
    with evidence.run(ASSIGNMENT) as run:
        run.executed(model_route="a")
    run.outcome("feedback", {"up": False}, attributes={"reason": "slow", "plan": "other"})
    run.guardrail("personal_data", 1, severity="warning", attributes={"kind": "address"})
    evidence.outcome("ada", "refund", attributes={"step": 2, "none": None})

    assert [event["attributes"] for event in (*published.outcomes, *published.guardrails)] == [
        {"reason": "slow", "plan": "pro"},
        {"step": "2"},
        {"kind": "address", "plan": "pro"},
    ]


def test_failed_calls_and_fallbacks_have_the_runs_prompt_version(published):
    evidence = Evidence(published)
    promising = Assignment("route", "ada", "candidate", "user", promised=Route("a", "v1"))
    for assignment in (promising, None):
        with suppress(TimeoutError), evidence.run(assignment, prompt_version="v2"):
            raise TimeoutError
    with evidence.run(promising, prompt_version="v2") as run:
        run.fell_back(model_route="b")
    with evidence.run(promising, prompt_version="v2") as run:
        run.answered(answer(), prompt_version="v3")

    assert [exposure["promptVersion"] for exposure in published.exposures] == ["v2", "v2", "v3"]
    assert published.outcomes[1]["attributes"]["promptVersion"] == "v2"
