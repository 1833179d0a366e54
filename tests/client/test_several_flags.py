"""One request or outcome under several flags: each flag gets a copy, and the copies share their ID."""

from dataclasses import replace

import pytest
from openfeature.evaluation_context import EvaluationContext
from openfeature.provider.no_op_provider import NoOpProvider

from evidence_client import Assignment, Assignments, Evidence, MemoryPublisher, Route
from evidence_client.openfeature import EvidenceProvider

MODEL = Assignment("model", "u", "control", "user", promised=Route("gpt-4.1"))
PROMPT = Assignment("prompt", "u", "candidate", "user", promised=Route("ignored", "p2"))
ANSWER = {"object": "chat.completion", "model": "gpt-4.1", "choices": [{"message": {"content": "Yes."}}]}


def flags_by_id(events):
    flags = {}
    for event in events:
        flags.setdefault(event["eventId"], []).append(event["flagKey"])
    return [*flags.values()]


@pytest.mark.parametrize("others", [[], [None], [replace(MODEL, flag_key="invalid", variation="")]])
def test_each_valid_flag_gets_all_events_of_each_run(others):
    published = MemoryPublisher()
    evidence = Evidence(published)
    for _ in range(2):
        with evidence.run([*others, MODEL, PROMPT]) as run:
            run.answered(ANSWER, cost=3)
        run.outcome("purchase", {"amount": 10})
        run.guardrail("toxicity", 0, severity="info")

    assert run.promised == Route("gpt-4.1", "p2")
    assert flags_by_id([*published.exposures, *published.outcomes, *published.guardrails]) == [["model", "prompt"]] * 8
    assert [event["estimatedCost"] for event in published.outcomes if event["event"] == "ai_model_call"] == [3] * 4


def test_a_flag_that_a_rollback_disables_gets_a_heartbeat_while_the_other_goes_on():
    published = MemoryPublisher()
    now = 1_800_000_000
    evidence = Evidence(published, clock=lambda: now)
    for assignments in ([MODEL, PROMPT], [None, PROMPT]):
        now += 10
        with evidence.run(assignments) as run:
            run.executed(model_route="default")
    assert "flag:model" in [event["unitId"] for event in published.outcomes]


def test_each_tracked_event_has_one_id_for_all_flags():
    published, assignments = MemoryPublisher(), Assignments({"model": "user", "prompt": "user"})
    for flag in assignments.flags:
        assignments.remember(flag, "u", "control", None, {})
    provider = EvidenceProvider(NoOpProvider(), Evidence(published), assignments)
    for _ in range(2):
        provider.track("purchase", EvaluationContext("u"))
    assert flags_by_id(published.outcomes) == [["model", "prompt"]] * 2
