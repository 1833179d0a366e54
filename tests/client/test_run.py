"""A run records the route that was executed, not just the assigned route, however its block ends."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta, timezone
from types import MappingProxyType
from typing import Any

import pytest
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, use_span

from evidence_client import Assignment, Evidence, MemoryPublisher, Route, Run
from tests.support.client.assignments import RAN, assigned

FALLBACK = {"model_route": "support_model_a", "prompt_version": "support_v3", "retrieval_profile": "safe_fallback"}


class Boom(Exception):
    """An error of the service."""


@pytest.fixture
def published() -> MemoryPublisher:
    return MemoryPublisher()


@pytest.fixture
def evidence(published: MemoryPublisher) -> Evidence:
    return Evidence(published)


def execute(run: Run) -> None:
    run.executed(**RAN)


def fall_back(run: Run) -> None:
    run.fell_back(**FALLBACK)


def fail(run: Run) -> None:
    raise Boom


Step = Callable[[Run], None]

UNKNOWN = {"model_route": "none", "prompt_version": "none", "retrieval_profile": "none"}

PATHS = [
    pytest.param([], None, id="nothing"),
    pytest.param([fail], (UNKNOWN, False, True), id="failed"),
    pytest.param([execute], (RAN, False, False), id="executed"),
    pytest.param([execute, fail], (RAN, False, True), id="executed, failed"),
    pytest.param([fall_back], (FALLBACK, True, False), id="fell back"),
    pytest.param([fall_back, fail], (FALLBACK, True, True), id="fell back, failed"),
    pytest.param([execute, fall_back], (FALLBACK, True, False), id="executed, failed midway, fell back"),
    pytest.param([fall_back, execute], (RAN, True, False), id="fell back, executed: a fallback sticks"),
    pytest.param([execute, execute], (RAN, False, False), id="executed twice"),
]


@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(("steps", "exposed"), PATHS)
def test_each_combination_of_calls_and_endings_records_the_documented_exposure(
    evidence: Evidence,
    published: MemoryPublisher,
    steps: list[Step],
    exposed: tuple[dict[str, str], bool, bool] | None,
    asynchronous: bool,  # noqa: FBT001  # a parameter of the test
) -> None:
    run = evidence.run(assigned())
    with suppress(Boom):
        if asynchronous:
            asyncio.run(take_async(run, steps))
        else:
            take(run, steps)
    assert [what_ran(exposure) for exposure in published.exposures] == ([exposed] if exposed else [])
    assert evidence.counts().skipped == ({} if exposed else {"not_executed": 1})


def take(run: Run, steps: list[Step]) -> None:
    with run as entered:
        for step in steps:
            step(entered)


async def take_async(run: Run, steps: list[Step]) -> None:
    async with run as entered:
        for step in steps:
            await asyncio.sleep(0)
            step(entered)


def what_ran(exposure: dict[str, Any]) -> tuple[dict[str, str], bool, bool]:
    route = {
        "model_route": exposure["modelRoute"],
        "prompt_version": exposure["promptVersion"],
        "retrieval_profile": exposure["retrievalProfile"],
    }
    return route, exposure["fallbackUsed"], exposure.get("failed", False)


def test_a_call_that_fails_at_once_has_the_assigned_route(evidence: Evidence, published: MemoryPublisher) -> None:
    with suppress(Boom):
        take(evidence.run(assigned(promised=Route(**RAN))), [fail])
    assert [what_ran(exposure) for exposure in published.exposures] == [(RAN, False, True)]


def test_exceptions_pass_through(evidence: Evidence) -> None:
    with pytest.raises(Boom), evidence.run(assigned()):
        raise Boom


def test_an_exposure_has_the_assignment_the_route_and_the_start_time(published: MemoryPublisher) -> None:
    began = datetime(2026, 6, 7, 10, 15, 30, 250_000, tzinfo=UTC)
    now = [began.timestamp()]
    evidence = Evidence(published, clock=lambda: now[0], new_id=lambda: "5a1c")
    assignment = assigned(attributes={"plan": "enterprise"}, segments=["paid_support_chat"], reason="SPLIT")
    with evidence.run(assignment) as run:
        now[0] += 5
        run.executed(**RAN)
    assert published.exposures == [
        {
            "event": "ai_model_route_exposure",
            "eventId": "5a1c",
            "userRequestId": "5a1c",
            "flagKey": "support_answer_model_route",
            "assignmentUnit": "conversation",
            "unitId": "conv_98271",
            "variation": "candidate",
            "modelRoute": "support_model_b",
            "promptVersion": "support_v3",
            "retrievalProfile": "baseline",
            "fallbackUsed": False,
            "attributes": {"plan": "enterprise"},
            "segments": ["paid_support_chat"],
            "reason": "SPLIT",
            "timestamp": "2026-06-07T10:15:30.250000Z",
        }
    ]
    assert published.messages[0].key == b"conv_98271"


def test_outcomes_of_a_run_are_not_earlier_than_its_exposure(evidence: Evidence, published: MemoryPublisher) -> None:
    """Otherwise they would be in no window."""
    with evidence.run(assigned()) as run:
        run.outcome("answered", {"latencyMs": 1840})
        run.executed(**RAN)
    assert published.exposures[0]["timestamp"] <= published.outcomes[0]["timestamp"]


@pytest.mark.parametrize(
    ("value", "promised"),
    [
        pytest.param("support_model_a", Route("support_model_a"), id="text"),
        pytest.param({"modelRoute": "m", "promptVersion": "p", "temperature": 0.2}, Route("m", "p"), id="mapping"),
        pytest.param({"modelRoute": 3}, Route(), id="no text"),
        pytest.param(True, Route(), id="boolean"),
        pytest.param(None, Route(), id="nothing"),
    ],
)
def test_the_route_is_read_from_the_flag_value(value: object, promised: Route) -> None:
    assert Route.promised_by(value) == promised


def test_an_assigned_route_is_not_reported_as_having_run(evidence: Evidence, published: MemoryPublisher) -> None:
    with evidence.run(assigned(promised=Route.promised_by({"modelRoute": "support_model_b"}))) as run:
        assert run.promised == Route(model_route="support_model_b")
    assert published.messages == []


def test_a_missing_prompt_version_or_retrieval_profile_is_published_as_none(
    evidence: Evidence, published: MemoryPublisher
) -> None:
    with evidence.run(assigned()) as run:
        run.executed(model_route="support_model_b")
    assert (published.exposures[0]["promptVersion"], published.exposures[0]["retrievalProfile"]) == ("none", "none")


def test_a_run_without_an_assignment_has_no_exposure(evidence: Evidence, published: MemoryPublisher) -> None:
    with evidence.run(None) as run:
        run.executed(**RAN)
        assert run.promised == Route()
    run.outcome("answered", {})
    run.guardrail("unsafe_answer", 1, severity="severe")
    assert [message.kind for message in published.messages] == ["outcome", "outcome", "guardrail"]
    assert evidence.counts().skipped == {"no_assignment": 1}


def test_calls_outside_the_with_block_publish_nothing(evidence: Evidence, published: MemoryPublisher) -> None:
    run = evidence.run(assigned())
    run.executed(**RAN)
    with run:
        pass
    run.fell_back(**FALLBACK)
    assert published.exposures == []
    assert evidence.counts().skipped == {"outside_run": 2, "not_executed": 1}


def test_a_run_can_be_entered_again(published: MemoryPublisher) -> None:
    evidence = Evidence(published)
    run = evidence.run(assigned())
    take(run, [fall_back])
    take(run, [execute])
    take(run, [])
    assert [what_ran(exposure) for exposure in published.exposures] == [(FALLBACK, True, False), (RAN, False, False)]
    assert evidence.counts().skipped == {"not_executed": 1}


def test_a_run_that_is_entered_while_open_records_nothing(evidence: Evidence, published: MemoryPublisher) -> None:
    run = evidence.run(assigned())
    with run, run:
        run.executed(**RAN)
    assert published.exposures == []
    assert evidence.counts().skipped == {"overlapping": 1}
    take(run, [execute])
    assert len(published.exposures) == 1


def test_nested_runs_are_independent(evidence: Evidence, published: MemoryPublisher) -> None:
    with evidence.run(assigned("outer")) as outer:
        with evidence.run(assigned("inner")) as inner:
            inner.fell_back(**FALLBACK)
        outer.executed(**RAN)
    assert [(each["unitId"], each["fallbackUsed"]) for each in published.exposures] == [
        ("inner", True),
        ("outer", False),
    ]


def test_runs_in_threads_are_independent(evidence: Evidence, published: MemoryPublisher) -> None:
    ready = threading.Barrier(8)

    def serve(number: int) -> None:
        ready.wait()
        for call in range(50):
            with evidence.run(assigned(f"conv_{number}_{call}")) as run:
                run.executed(model_route=f"route_{number}")

    threads = [threading.Thread(target=serve, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    expected = {(f"conv_{number}_{call}", f"route_{number}") for number in range(8) for call in range(50)}
    assert {(each["unitId"], each["modelRoute"]) for each in published.exposures} == expected
    assert evidence.counts().acknowledged == 400


def test_a_cancelled_task_is_not_recorded_as_failed(evidence: Evidence, published: MemoryPublisher) -> None:
    async def serve(executed: asyncio.Event) -> None:
        async with evidence.run(assigned()) as run:
            run.executed(**RAN)
            executed.set()
            await asyncio.Event().wait()

    async def cancel() -> None:
        executed = asyncio.Event()
        task = asyncio.create_task(serve(executed))
        await executed.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancel())
    assert [what_ran(exposure) for exposure in published.exposures] == [(RAN, False, False)]


def stream(evidence: Evidence) -> Iterator[str]:
    with evidence.run(assigned()) as run:
        run.executed(**RAN)
        yield from ("Your", " order", " is on its way")


def test_a_stream_that_is_read_to_its_end_records_one_exposure(evidence: Evidence, published: MemoryPublisher) -> None:
    assert "".join(stream(evidence)) == "Your order is on its way"
    assert len(published.exposures) == 1


def test_a_stream_that_is_closed_early_records_one_exposure(evidence: Evidence, published: MemoryPublisher) -> None:
    chunks = stream(evidence)
    next(chunks)
    assert published.exposures == []  # the run may still fall back
    chunks.close()  # type: ignore[attr-defined]  # a generator
    assert len(published.exposures) == 1


def test_an_asynchronous_stream_that_is_closed_early_records_one_exposure(
    evidence: Evidence, published: MemoryPublisher
) -> None:
    async def chunks() -> AsyncIterator[str]:
        async with evidence.run(assigned()) as run:
            run.executed(**RAN)
            yield "Your"
            yield " order"

    async def leave() -> None:
        reading = chunks()
        await anext(reading)
        await reading.aclose()  # type: ignore[attr-defined]  # a generator

    asyncio.run(leave())
    assert len(published.exposures) == 1


def test_a_correction_has_a_version_and_needs_the_id_and_time_of_its_outcome(published: MemoryPublisher) -> None:
    evidence = Evidence(published)
    correction: dict[str, Any] = {"event_id": "ticket-7", "at": datetime(2026, 1, 1, tzinfo=UTC), "version": 2}
    evidence.outcome("ada", "judged", {"solved": False}, **correction)
    evidence.run(assigned()).outcome("judged", {"solved": False}, **correction)
    for fault in ({"event_id": None}, {"at": None}, {"version": -1}, {"version": "2"}):
        evidence.outcome("ada", "judged", {"solved": False}, **correction | fault)
    assert [outcome["evidence.version"] for outcome in published.outcomes] == [2, 2]
    assert evidence.counts().dropped["invalid"] == 4


def test_outcomes_can_be_recorded_later_with_a_stored_assignment(published: MemoryPublisher) -> None:
    stored = assigned(attributes={"plan": "pro"}, promised=Route(model_route="support_model_b")).to_json()
    later = Evidence(published)
    assignment = Assignment.from_json(stored)
    later.outcome(assignment, "ticket_closed", {"resolved": True}, event_id="ticket-7")
    later.guardrail(assignment, "unsafe_answer", 0.7, severity="warning", confirmed=False)
    [outcome], [guardrail] = published.outcomes, published.guardrails
    assert (outcome["unitId"], outcome["variation"], outcome["resolved"]) == ("conv_98271", "candidate", True)
    assert outcome["eventId"] == "ticket-7"
    assert (guardrail["guardrail"], guardrail["value"], guardrail["confirmed"]) == ("unsafe_answer", 0.7, False)
    assert outcome["attributes"] == guardrail["attributes"] == {"plan": "pro"}


def test_an_assignment_can_be_stored_and_read() -> None:
    whole = assigned(
        experiment_key="e", attributes={"a": "b"}, segments=("s",), reason="r", promised=Route("m", "p", "r")
    )
    stored = Assignment.from_json(whole.to_json())
    assert stored is not None
    assert stored == assigned(
        experiment_key="e", attributes={"a": "b"}, segments=["s"], reason="r", promised=Route("m", "p", "r")
    )


def test_an_assignment_with_a_read_only_mapping_can_be_stored() -> None:
    stored = Assignment.from_json(assigned(attributes=MappingProxyType({"plan": "pro"})).to_json())
    assert stored == assigned(attributes={"plan": "pro"}, segments=[])


NO_ASSIGNMENT = (None, "", "{", "[]", "3", "null", b"\xff", '{"unit_id": 1}', '{"promised": 3}', "[" * 100_000)


@pytest.mark.parametrize("text", NO_ASSIGNMENT, ids=range(len(NO_ASSIGNMENT)))
def test_invalid_json_gives_no_assignment(text: str | bytes | None) -> None:
    assert Assignment.from_json(text) is None


def test_an_outcome_has_the_time_of_the_argument_in_utc(evidence: Evidence, published: MemoryPublisher) -> None:
    east = timezone(timedelta(hours=5, minutes=30))
    evidence.outcome(assigned(), "closed", {}, at=datetime(2026, 6, 7, 15, 45, 30, tzinfo=east))
    assert published.outcomes[0]["timestamp"] == "2026-06-07T10:15:30.000000Z"


def served(trace_id: int, *, sampled: bool = True) -> Any:
    """Return a block within the span of a request."""
    flags = TraceFlags(TraceFlags.SAMPLED if sampled else TraceFlags.DEFAULT)
    return use_span(NonRecordingSpan(SpanContext(trace_id, 1, is_remote=False, trace_flags=flags)))


@pytest.mark.parametrize(
    ("span", "given", "expected"),
    [
        (served(0xABC), None, "00000000000000000000000000000abc"),
        (served(0xABC, sampled=False), None, None),
        (nullcontext(), None, None),
        (served(0xABC), "mine", "mine"),
    ],
)
def test_an_exposure_names_the_trace_of_the_request(
    evidence: Evidence, published: MemoryPublisher, span: Any, given: str | None, expected: str | None
) -> None:
    with span, evidence.run(assigned(), trace_id=given) as run:
        run.executed(**RAN)
    assert [exposure.get("traceId") for exposure in published.exposures] == [expected]


def test_every_run_is_published(evidence: Evidence, published: MemoryPublisher) -> None:
    for _ in range(15):
        with evidence.run(assigned()) as run:
            run.executed(**RAN)
    assert len({exposure["userRequestId"] for exposure in published.exposures}) == 15
