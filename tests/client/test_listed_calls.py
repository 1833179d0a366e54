"""A run lists its calls unless one call describes it. A failed call is declared, and counts once."""

from contextlib import suppress

import pytest

from contracts.wire import limits
from evidence_client import Assignment, Evidence, MemoryPublisher, Route, events

ASSIGNMENT = Assignment("route", "u", "candidate", "user", promised=Route("large"))


class RateLimitError(Exception):
    """Stands for the error of an SDK."""


def completion(model, reason="stop"):
    choice = {"index": 0, "finish_reason": reason, "message": {"role": "assistant", "content": "Yes."}}
    usage = {"prompt_tokens": 10, "completion_tokens": 2, "prompt_tokens_details": {"cached_tokens": 4}}
    return {"id": "c", "object": "chat.completion", "created": 1, "model": model, "choices": [choice], "usage": usage}


def rate_limited():
    raise RateLimitError("a secret")


def play(service, assignment=ASSIGNMENT):
    """Return the exposure and the call outcome of a run in which each call costs 1."""
    published = MemoryPublisher()
    with suppress(Exception), Evidence(published, prices=lambda _: 1).run(assignment) as run:
        service(run)
    assert "secret" not in str(published.messages)
    assert not published.counts().dropped
    return published.exposures[-1], published.outcomes[-1]


def listed(outcome):
    names = ("model", "helper", "ending", "errorType")
    return [" ".join(str(call[name]) for name in names if name in call) for call in outcome["evidence.calls"]]


def retried(run):
    for _ in range(2):
        try:
            rate_limited()
        except RateLimitError as error:
            run.failed(error)
    run.answered(completion("large"))


def falls_back(run):
    try:
        rate_limited()
    except RateLimitError as error:
        run.failed(error)
        run.fell_back(model_route="small")
        run.answered(completion("small"))


def reports_its_fallback_afterwards(run):
    try:
        rate_limited()
    except RateLimitError:
        run.answered(completion("small"))
        run.fell_back(model_route="small")


def loses_its_title(run):
    run.answered(completion("large"))
    run.failed(RateLimitError(), model="small", helper=True)


@pytest.mark.parametrize(
    ("service", "calls"),
    [
        (retried, ["large failed RateLimitError"] * 2 + ["large"]),
        (falls_back, ["large failed RateLimitError", "small"]),
        (reports_its_fallback_afterwards, ["large failed RateLimitError", "small"]),
        (loses_its_title, ["large", "small True failed RateLimitError"]),
    ],
)
def test_a_failed_call_is_listed_and_costs_nothing(service, calls):
    exposure, outcome = play(service)
    assert listed(outcome) == calls
    assert exposure.keys().isdisjoint({"failed", "errorType"})
    assert (outcome["estimatedCost"], outcome["modelCalls"], outcome["cachedInputTokens"]) == (1, 1, 4)


def test_a_fallback_that_fails_too_is_another_call():
    def service(run):
        try:
            rate_limited()
        except RateLimitError:
            run.fell_back(model_route="small")
            run.answered({}["answer"])

    exposure, outcome = play(service)
    assert listed(outcome) == ["large failed RateLimitError", "small failed KeyError"]
    assert (exposure["errorType"], outcome.get("estimatedCost")) == ("KeyError", None)


@pytest.mark.parametrize("ending", ["return", "raise", "wrap"])
def test_a_single_failed_call_needs_no_list(ending):
    def service(run):
        try:
            rate_limited()
        except RateLimitError as error:
            run.failed(error)
            if ending == "raise":
                raise
            if ending == "wrap":
                raise RuntimeError from error

    exposure, outcome = play(service)
    assert (exposure["failed"], exposure["errorType"]) == (True, "RateLimitError")
    assert outcome.keys().isdisjoint({"evidence.calls", "estimatedCost"})


def test_an_error_that_is_only_handled_is_no_failed_call():
    def misses_its_cache(run):
        try:
            {}["question"]
        except KeyError:
            run.answered(completion("large"))

    assert "evidence.calls" not in play(misses_its_cache)[1]


def test_the_error_of_an_earlier_run_is_not_listed_again():
    try:
        rate_limited()
    except RateLimitError:
        _, outcome = play(lambda run: (run.fell_back(model_route="small"), run.answered(completion("small"))))
    assert "evidence.calls" not in outcome


def test_a_stream_that_breaks_is_one_call():
    def chunks():
        yield {"object": "chat.completion.chunk", "model": "large", "choices": [{"delta": {"content": "Ye"}}]}
        rate_limited()

    exposure, outcome = play(lambda run: [run.used(completion("small")), *run.answered(chunks())])
    assert listed(outcome) == ["small True", "large failed RateLimitError"]
    assert (exposure["errorType"], outcome.get("estimatedCost")) == ("RateLimitError", None)


def test_a_cache_hit_has_no_calls_of_its_own():
    _, outcome = play(lambda run: run.cached())
    assert (outcome["evidence.calls"], outcome["modelCalls"], outcome["estimatedCost"]) == ([], 0, 0)
    assert listed(play(lambda run: (run.used(completion("small")), run.cached()))[1]) == ["small True"]


def test_an_answer_that_was_not_measured_leaves_the_total_unknown():
    _, outcome = play(lambda run: (run.used(completion("small")), run.executed(model_route="large")))
    assert [call.get("estimatedCost") for call in outcome["evidence.calls"]] == [1, None]
    assert "estimatedCost" not in outcome


@pytest.mark.parametrize("count", [limits.MAX_LISTED_CALLS, limits.MAX_LISTED_CALLS + 1])
def test_a_run_beyond_the_limit_keeps_its_totals(count):
    assert events.MAX_LISTED_CALLS == limits.MAX_LISTED_CALLS
    _, outcome = play(lambda run: [run.answered(completion("large")) for _ in range(count)])
    assert (outcome["estimatedCost"], outcome["modelCalls"]) == (count, count)
    assert len(outcome.get("evidence.calls", ())) == (count if count == limits.MAX_LISTED_CALLS else 0)


def test_the_call_outcome_names_its_request():
    exposure, outcome = play(retried, [ASSIGNMENT, Assignment("tone", "u", "control", "user")])
    assert outcome["userRequestId"] == exposure["userRequestId"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handling", "calls"), [("none", None), ("retry", ["large truncated", "large"]), ("pass it", None)]
)
def test_parse_at_the_token_limit_is_billed_and_truncated(handling, calls):
    import openai  # noqa: PLC0415 - the quick tests do without the SDKs

    def parse():
        cut = openai.types.chat.ChatCompletion.construct(**completion("large", "length"))
        raise openai.LengthFinishReasonError(completion=cut)

    def service(run):
        try:
            run.answered(parse())
        except openai.LengthFinishReasonError as error:
            if handling == "none":
                raise
            run.answered(completion("large") if handling == "retry" else error.completion)

    exposure, outcome = play(service)
    assert "failed" not in exposure
    assert (outcome["truncated"], outcome["estimatedCost"]) == ((False, 2) if calls else (True, 1))
    assert calls is None or listed(outcome) == calls


def interaction(status, **usage):
    steps = [{"type": "model_output", "content": [{"type": "text", "text": "a secret"}]}]
    usage |= {"total_input_tokens": 1000, "total_output_tokens": 100, "total_thought_tokens": 500}
    return {"id": "i", "model": "gemini-2.5-flash-lite", "status": status, "steps": steps, "usage": usage}


def as_stream(whole):
    yield {"event_type": "interaction.created", "interaction": {"model": whole["model"], "status": "in_progress"}}
    yield {"event_type": "step.delta", "delta": {"type": "text", "text": "a secret"}}
    yield {"event_type": "interaction.completed", "interaction": {"status": whole["status"], "usage": whole["usage"]}}


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize(
    ("response", "failed", "truncated", "cost"),
    [
        (interaction("completed"), None, False, 0.00034),
        (interaction("incomplete"), None, True, 0.00034),
        (interaction("failed"), True, None, 0.00034),
        (
            interaction("completed", input_tokens_by_modality=[{"modality": "audio", "tokens": 1000}]),
            None,
            False,
            0.00054,
        ),
        (interaction("completed", grounding_tool_count=[{"type": "google_search", "count": 1}]), None, False, None),
    ],
)
def test_an_interaction_of_gemini_has_its_ending_and_bill(response, failed, truncated, cost, is_streamed):
    published = MemoryPublisher()
    with Evidence(published).run(ASSIGNMENT) as run:
        list(run.answered(as_stream(response) if is_streamed else response))
    [exposure], [outcome] = published.exposures, published.outcomes
    assert (exposure["modelRoute"], exposure.get("failed")) == ("gemini-2.5-flash-lite", failed)
    assert (outcome.get("truncated"), outcome["outputTokens"]) == (truncated, 600)
    assert outcome.get("estimatedCost") == pytest.approx(cost)


def test_an_error_leaves_its_run_unchanged():
    with pytest.raises(RateLimitError) as raised, Evidence(MemoryPublisher()).run(ASSIGNMENT):
        rate_limited()
    assert vars(raised.value) == {}
