"""A run's outcomes and guardrails have the request ID of its exposure, and a service can pass that ID on."""

import json
from contextlib import suppress
from dataclasses import replace
from uuid import UUID

import pytest

from contracts.events import Guardrail, Outcome
from evidence_client import Assignment, Evidence, MemoryPublisher, Route
from tests.support.client.assignments import assigned

ASSIGNMENT = assigned(promised=Route("a", "p1", "r1"))
OTHER_FLAG = replace(ASSIGNMENT, flag_key="other")


@pytest.fixture
def published():
    return MemoryPublisher()


@pytest.fixture
def evidence(published):
    return Evidence(published)


def ids(events):
    return [(event.get("userRequestId"), event.get("traceId")) for event in events]


def fail(evidence, assignment=ASSIGNMENT):
    with suppress(TimeoutError), evidence.run(assignment, trace_id="t") as run:
        raise TimeoutError
    return run.user_request_id


@pytest.mark.parametrize("moment", ["before", "inside", "after"])
@pytest.mark.parametrize("is_retry", [False, True])
@pytest.mark.parametrize(
    "options", [{}, {"trace_id": "t"}, {"user_request_id": "r"}, {"trace_id": "t", "hedged": True}], ids=str
)
def test_feedback_has_the_ids_of_the_exposure(evidence, published, moment, is_retry, options):
    failed = fail(evidence) if is_retry else "none"
    run = evidence.run(ASSIGNMENT, **options)
    read = []

    def give_feedback(now):
        if now == moment:
            run.outcome("thumbs", {"down": True})
            run.guardrail("pii", value=True, severity="warning")
            read.append(run.user_request_id)

    give_feedback("before")
    with run:
        give_feedback("inside")
        run.executed(model_route="a")
    give_feedback("after")

    [(request_id, trace_id)] = ids(published.exposures[is_retry:])
    assert ids(published.outcomes + published.guardrails) == [(request_id, trace_id)] * 2
    assert read == [request_id] == [run.user_request_id]
    assert (request_id == failed) == (is_retry and options == {"trace_id": "t"})
    Outcome.model_validate_json(json.dumps(published.outcomes[0]))
    Guardrail.model_validate_json(json.dumps(published.guardrails[0]))


def test_only_one_of_two_open_runs_retries_a_failure(evidence):
    failed = fail(evidence)
    with evidence.run(ASSIGNMENT, trace_id="t") as first, evidence.run(ASSIGNMENT, trace_id="t") as second:
        assert first.user_request_id == failed != second.user_request_id


def test_each_block_of_a_run_is_a_request(evidence, published):
    run = evidence.run(ASSIGNMENT)
    for model in "ab":
        with run:
            run.executed(model_route=model)
        run.outcome("thumbs", {})
    assert ids(published.outcomes) == ids(published.exposures)
    assert len(set(ids(published.outcomes))) == 2


@pytest.mark.parametrize("is_retry_under_one_flag", [False, True])
def test_each_flag_s_copy_has_the_id_of_that_flag_s_exposure(evidence, published, is_retry_under_one_flag):
    if is_retry_under_one_flag:
        fail(evidence, OTHER_FLAG)
    with evidence.run([None, ASSIGNMENT, OTHER_FLAG], trace_id="t") as run:
        run.outcome("thumbs", {})
        run.executed(model_route="a")
    assert ids(published.outcomes[:2]) == ids(published.exposures[-2:])
    assert len(set(ids(published.outcomes[:2]))) == 1 + is_retry_under_one_flag
    assert run.user_request_id == published.outcomes[0]["userRequestId"]


def test_a_request_id_survives_a_uuid_column(evidence):
    request_id = evidence.run(ASSIGNMENT).user_request_id
    assert str(UUID(request_id)) == request_id


@pytest.mark.parametrize("given", [UUID(int=7), 1795292668348461057, 0])
def test_every_id_may_be_a_uuid_or_an_integer(evidence, published, given):
    assignment = Assignment.from_json(Assignment("route", given, "candidate", "user").to_json())
    with evidence.run(assignment, trace_id=given, user_request_id=given) as run:
        run.executed(model_route="a")
    run.outcome("thumbs", {}, event_id=given)
    evidence.guardrail(given, "pii", 1, severity="info", event_id=given, trace_id=given, user_request_id=given)

    feedback = published.outcomes + published.guardrails
    assert ids(published.exposures + feedback) == [(str(given), str(given))] * 3
    assert [(event["unitId"], event["eventId"]) for event in feedback] == [(str(given), str(given))] * 2


def test_an_invalid_id_of_a_run_costs_only_its_field(evidence, published):
    with evidence.run(ASSIGNMENT, trace_id="t", user_request_id=object()) as run:
        run.executed(model_route="a")
    evidence.outcome(ASSIGNMENT, "thumbs", trace_id=1.5, user_request_id=run.user_request_id)
    request_id = published.exposures[0]["eventId"]
    assert ids(published.exposures + published.outcomes) == [(request_id, "t"), (request_id, None)]


@pytest.mark.parametrize("unit", [ASSIGNMENT, "ada"], ids=["assignment", "unit"])
@pytest.mark.parametrize(
    ("given", "sent"), [("r1", "r1"), ("", None), pytest.param("r" * 257, None, id="long"), (True, None)]
)
def test_another_process_names_the_request_and_a_bad_id_loses_no_event(evidence, published, unit, given, sent):
    evidence.outcome(unit, "thumbs", user_request_id=given)
    evidence.guardrail(unit, "pii", value=True, severity="warning", user_request_id=given)
    assert ids(published.outcomes + published.guardrails) == [(sent, None)] * 2
    assert evidence.counts().skipped.get("odd_value", 0) == (2 if given and not sent else 0)


def test_feedback_of_a_run_without_an_exposure_leaves_the_retry_to_the_next_run(evidence, published):
    failed = fail(evidence)
    with evidence.run(ASSIGNMENT, trace_id="t") as blocked:
        blocked.guardrail("pii", value=True, severity="warning")
    with evidence.run(ASSIGNMENT, trace_id="t") as retry:
        retry.executed(model_route="a")
    assert ids(published.exposures) == [(failed, "t")] * 2


def test_feedback_before_a_failure_does_not_keep_a_run_from_retrying_it(evidence, published):
    retry = evidence.run(ASSIGNMENT, trace_id="t")
    retry.outcome("queued", {})
    failed = fail(evidence)
    with retry:
        retry.executed(model_route="a")
    assert ids(published.exposures) == [(failed, "t")] * 2


def test_the_copies_of_feedback_share_their_id_even_if_they_name_different_requests(evidence, published):
    fail(evidence, OTHER_FLAG)
    with evidence.run([ASSIGNMENT, OTHER_FLAG], trace_id="t") as run:
        run.executed(model_route="a")
    run.outcome("thumbs", {})
    run.guardrail("pii", value=True, severity="warning")
    for first, second in (published.outcomes, published.guardrails):
        assert first["eventId"] == second["eventId"]


def test_a_subclass_need_not_know_the_options_for_ids(published):
    class Renaming(Evidence):
        def outcome(self, assignment, event, metrics, *, at=None, event_id=None, version=None):
            super().outcome(assignment, f"our_{event}", metrics, at=at, event_id=event_id, version=version)

    evidence = Renaming(published)
    evidence.run(ASSIGNMENT, trace_id="t", user_request_id="r").outcome("thumbs", {})
    evidence.outcome(ASSIGNMENT, "visit", {})
    assert [outcome["event"] for outcome in published.outcomes] == ["our_thumbs", "our_visit"]
    assert ids(published.outcomes) == [("r", "t"), (None, None)]


def test_a_subclass_may_give_a_run_s_outcomes_its_own_event_ids(published):
    class OncePerUnit(Evidence):
        def outcome(self, assignment, event, metrics, *, at=None, event_id=None, version=None):
            super().outcome(assignment, event, metrics, at=at, event_id=event_id or event, version=version)

    OncePerUnit(published).run([ASSIGNMENT, OTHER_FLAG]).outcome("thumbs", {})
    assert [outcome["eventId"] for outcome in published.outcomes] == ["thumbs", "thumbs"]
