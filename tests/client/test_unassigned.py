"""Runs without an assignment, and runs inside other runs."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import jsonschema
import pytest

from contracts.events import ANONYMOUS_UNIT_PREFIX, UNASSIGNED_EVENT
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from evidence_client import Assignment, Assignments, Evidence, MemoryPublisher, Route
from operations.schemas import unassigned_request_schema

ROUTE, TONE = (Assignment(flag, "ada", "control", "user") for flag in ("route", "tone"))
USAGE = {"prompt_tokens": 100, "completion_tokens": 20}


@pytest.fixture
def published():
    return MemoryPublisher()


@pytest.fixture
def evidence(published):
    return Evidence(published)


def completion(response_id="c1"):
    choices = [{"message": {"content": "Yes."}, "finish_reason": "stop"}]
    return {"id": response_id, "object": "chat.completion", "model": "large", "choices": choices, "usage": USAGE}


def chunks():
    chunk = {"id": "c1", "object": "chat.completion.chunk", "model": "large"}
    yield chunk | {"choices": [{"delta": {"content": "Yes."}}]}
    yield chunk | {"choices": [{"delta": {}, "finish_reason": "stop"}], "usage": USAGE}


def repeats(published):
    return [["repeats" in call for call in outcome.get("evidence.calls", [{}])] for outcome in published.outcomes]


def test_a_run_without_a_flag_publishes_one_event_which_its_feedback_names(evidence, published):
    with evidence.run(unit_id=7, attributes={"feature": "summary"}) as run:
        request_id = run.user_request_id
        run.answered(completion(), cost=2)
    run.outcome("thumbs", {"up": True})

    request, thumbs = published.outcomes
    jsonschema.validate(request, unassigned_request_schema())
    assert (request["event"], request["estimatedCost"]) == (UNASSIGNED_EVENT, 2)
    assert request["attributes"] == {"feature": "summary", "modelRoute": "large"}
    assert [(each["unitId"], each["userRequestId"]) for each in (request, thumbs)] == [("7", request_id)] * 2
    assert (published.exposures, evidence.counts().skipped) == ([], {})


def give_feedback(run):
    run.outcome("thumbs", {"up": True})
    run.guardrail("unsafe", value=True, severity="severe")


def marks(published):
    feedback = [event for event in published.outcomes if event["event"] == "thumbs"] + [*published.guardrails]
    return [event.get("attributes", {}).get(UNASSIGNED_ATTRIBUTE) for event in feedback]


@pytest.mark.parametrize(
    ("assignments", "mark"), [((), "true"), ((None,), "true"), ((ROUTE,), None), (([None, ROUTE],), None)]
)
def test_only_a_run_without_any_assignment_marks_its_feedback(evidence, published, assignments, mark):
    with evidence.run(*assignments, unit_id="ada") as run:
        run.answered(completion())
    give_feedback(run)
    evidence.outcome("ada", "thumbs", user_request_id=run.user_request_id)
    assert marks(published) == [mark, None, mark]


@pytest.mark.parametrize(
    ("outer_flag", "inner_flag", "mark"), [(ROUTE, None, None), (None, ROUTE, None), (None, None, "true")]
)
def test_a_run_inside_or_around_an_assigned_run_marks_nothing(evidence, published, outer_flag, inner_flag, mark):
    with evidence.run(outer_flag, unit_id="ada") as outer, evidence.run(inner_flag, unit_id="ada") as inner:
        outer.answered(inner.answered(completion()))
    give_feedback(inner if outer_flag else outer)
    assert marks(published) == [mark, mark]


def test_a_failed_job_has_its_model_and_its_retry_has_the_same_unit_and_request(evidence, published):
    with suppress(TimeoutError), evidence.run(model="large", trace_id="t"):
        raise TimeoutError
    with evidence.run(model="large", trace_id="t") as run:
        run.answered(completion())

    failure, retry = published.outcomes
    assert (failure["failed"], failure["attributes"]) == (True, {"modelRoute": "large", "errorType": "TimeoutError"})
    assert failure["unitId"] == retry["unitId"] == ANONYMOUS_UNIT_PREFIX + retry["userRequestId"]


@pytest.mark.parametrize(
    "report", [lambda run: run.used(completion()), lambda run: run.failed(TimeoutError(), model="large")]
)
def test_a_helper_or_a_failed_call_alone_names_the_model(evidence, published, report):
    with evidence.run() as run:
        report(run)
    assert [each["attributes"]["modelRoute"] for each in published.outcomes] == ["large"]


def test_an_assignment_takes_precedence_over_the_arguments_of_its_run(evidence, published):
    promising = Assignment("route", "ada", "control", "user", attributes={"plan": "pro"}, promised=Route("small"))
    for assignments in ([None, promising], TONE):
        run = evidence.run(assignments, unit_id="bob", model="large", attributes={"plan": "free", "feature": "chat"})
        with suppress(TimeoutError), run:
            raise TimeoutError
    assert [(each["unitId"], each["modelRoute"], each["attributes"]) for each in published.exposures] == [
        ("ada", "small", {"plan": "pro", "feature": "chat"}),
        ("ada", "large", {"plan": "free", "feature": "chat"}),
    ]
    assert published.outcomes == []


def test_invalid_arguments_lose_no_request(evidence, published):
    with evidence.run(unit_id=1.5, model=b"large", attributes="summary") as run:
        run.answered(completion())
    [request] = published.outcomes
    assert request["unitId"].startswith(ANONYMOUS_UNIT_PREFIX)
    assert evidence.counts().skipped.keys() == {"odd_value"}


def test_only_a_flag_that_gave_no_assignment_gets_heartbeats():
    now, published = 1.8e9, MemoryPublisher()
    evidence = Evidence(published, clock=lambda: now)

    def heartbeats_of(*assignment):
        nonlocal now
        now += 20
        before = len(published.outcomes)
        with evidence.run(*assignment) as run:
            run.answered(completion())
        return [each["unitId"] for each in published.outcomes[before:] if each["event"] == "ai_heartbeat"]

    assert heartbeats_of([ROUTE, TONE]) == heartbeats_of() == []
    assert heartbeats_of(Assignments({"route": "user", "tone": "user"}).of("tone", "ada")) == ["flag:tone"]
    assert heartbeats_of([None, TONE]) == ["flag:route"]
    assert heartbeats_of(None) == ["flag:route", "flag:tone"]
    assert heartbeats_of([None, Assignments({"tone": "user"}).of("tone", "ada")]) == ["flag:route", "flag:tone"]


@pytest.mark.parametrize("response_id", ["c1", None])
def test_the_inner_runs_response_is_a_repeat_but_the_outer_runs_own_call_is_none(evidence, published, response_id):
    with evidence.run(TONE) as outer:
        outer.used(completion(response_id and "own"), cost=1)
        with evidence.run(ROUTE) as inner:
            inner.used(completion(response_id and "inner"), cost=1)
            response = inner.answered(completion(response_id), cost=2)
        outer.answered(response, cost=2)

    assert repeats(published) == [[False, False], [False, True]]
    assert published.outcomes[1]["evidence.calls"][1]["repeats"] == f"{published.exposures[0]['eventId']}/2"
    assert [each["estimatedCost"] for each in published.outcomes] == [3, 3]


@pytest.mark.parametrize("is_generator", [False, True])
@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_stream_of_nested_runs_is_one_call(evidence, published, is_abandoned, is_generator):
    def returned():
        with evidence.run(ROUTE) as inner:
            return inner.answered(chunks())

    def generated():
        with evidence.run(ROUTE) as inner:
            yield from inner.answered(chunks())

    with evidence.run(TONE) as outer:
        stream = outer.answered(generated() if is_generator else returned())
    for _ in stream:
        if is_abandoned:
            break
    stream.close()
    assert repeats(published) == [[False], [True]]


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_error_that_leaves_nested_runs_is_one_call(evidence, published, is_wrapped):
    async def fail():
        raise TimeoutError

    async def answer():
        try:
            with evidence.run(ROUTE) as inner:
                await inner.answered(fail())
        except TimeoutError as error:
            if is_wrapped:
                raise OSError from error
            raise

    with pytest.raises(OSError) as raised, evidence.run(TONE) as outer:  # noqa: PT011
        outer.answered(asyncio.run(answer()))
    assert repeats(published) == [[False], [True]]
    assert vars(raised.value) == {}


def test_a_run_in_a_thread_pool_is_nested_by_its_request_id(evidence, published):
    def answer():
        with Evidence(published).run(ROUTE, user_request_id="r1") as inner:
            return inner.answered(completion())

    with evidence.run(TONE, user_request_id="r1") as outer, ThreadPoolExecutor() as pool:
        outer.answered(pool.submit(answer).result())
    assert repeats(published) == [[False], [True]]


def test_an_outer_run_without_an_assignment_publishes_only_its_own_calls(evidence, published):
    for own_calls in (0, 1):
        with evidence.run() as outer:
            for _ in range(own_calls):
                outer.used(completion("own"), cost=1)
            with evidence.run(ROUTE) as inner:
                outer.answered(inner.answered(completion(), cost=2), cost=2)
    assert [each["estimatedCost"] for each in published.outcomes] == [2, 2, 1]


def test_runs_that_are_not_nested_never_share_a_call(evidence, published):
    async def answer(assignment):
        with evidence.run(assignment) as run:
            await asyncio.sleep(0)
            run.answered(completion())

    async def serve():
        await answer(TONE)
        await asyncio.gather(answer(TONE), answer(ROUTE))

    asyncio.run(serve())
    assert repeats(published) == [[False]] * 3
