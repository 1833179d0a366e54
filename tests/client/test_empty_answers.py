"""A request is answered if text, media, a tool call or a refusal arrived, with an ending that is no abort."""

import pytest

from examples.rollback_loop.model_server import chat
from tests.support.client.responses import ending_with

EMPTY = {"failed", "empty"}


def completion(reason="stop", **message):
    return {"object": "chat.completion", "model": "m", "choices": [{"finish_reason": reason, "message": message}]}


def chunks(*deltas, reason="stop"):
    choices = [*({"delta": delta} for delta in deltas), {"delta": {}, "finish_reason": reason}]
    return [{"object": "chat.completion.chunk", "model": "m", "choices": [choice]} for choice in choices]


def response(*output, status="completed"):
    return {"object": "response", "model": "m", "status": status, "output": list(output)}


def response_events(kind):
    return [{"type": f"response.{kind}.delta", "delta": "Yes"}, {"type": "response.completed", "response": response()}]


def message(*content, reason="end_turn"):
    return {"type": "message", "model": "m", "content": list(content), "stop_reason": reason}


def message_events(**delta):
    return [
        {"type": "message_start", "message": message(reason=None)},
        {"type": "content_block_delta", "delta": delta},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}},
    ]


def gemini(*parts, reason="STOP"):
    return {"modelVersion": "m", "candidates": [{"finishReason": reason, "content": {"parts": list(parts)}}]}


def converse(*content):
    return {"output": {"message": {"content": list(content)}}, "stopReason": "end_turn"}


def converse_events(**delta):
    return [{"contentBlockDelta": {"delta": delta}}, {"messageStop": {"stopReason": "end_turn"}}]


def ollama(**fields):
    return {"model": "m", "done": True, "done_reason": "stop", **fields}


def langchain(content, kind="ai"):
    return {"type": kind, "content": content, "response_metadata": {"finish_reason": "stop"}}


TEXT, THINKING = {"type": "text", "text": "Yes"}, {"type": "thinking", "thinking": "Well"}
ANSWERS = {
    "chat: no text": (completion(content=None), EMPTY),
    "chat: white space": (completion(content=" \n"), EMPTY),
    "chat: no choices": (completion() | {"choices": []}, EMPTY),
    "chat: reasoning used all tokens": (completion("length", reasoning_content="Well"), EMPTY | {"truncated"}),
    "chat: a thinking block": (completion(content=[THINKING]), EMPTY),
    "chat: an unknown ending without text": (completion("novel"), EMPTY),
    "chat: an abort": (completion("abort", content="Ye"), {"failed"}),
    "chat: a refusal": (completion(refusal="No"), {"refused"}),
    "chat: a filter": (completion("content_filter"), {"filtered"}),
    "chat: audio": (completion(audio={"id": "a"}), set()),
    "chat: a function call": (completion(function_call={"name": "f"}), set()),
    "chat: an embedding": ({"model": "m", "data": [{}], "usage": {"prompt_tokens": 3}}, set()),
    "chat stream: a role": (chunks({"role": "assistant"}), EMPTY),
    "chat stream: reasoning": (chunks({"reasoning": "Well"}), EMPTY),
    "chat stream: text between white space": (chunks({"content": " "}, {"content": "Yes"}, {"content": "\n"}), set()),
    "responses: reasoning and a search": (response({"type": "reasoning"}, {"type": "web_search_call"}), EMPTY),
    "responses: an empty message": (response({"type": "message", "content": [{"type": "output_text"}]}), EMPTY),
    "responses: cancelled": (response(status="cancelled"), {"failed"}),
    "responses: an image": (response({"type": "image_generation_call"}), set()),
    "responses: a new kind of output": (response({"type": "hologram"}), set()),
    "responses: in the background": (response(status="queued"), set()),
    "responses stream: reasoning": (response_events("reasoning_summary_text"), EMPTY),
    "responses stream: text that the last event omits": (response_events("output_text"), set()),
    "messages: thinking": (message(THINKING), EMPTY),
    "messages: a search": (message({"type": "server_tool_use"}, {"type": "web_search_tool_result"}), EMPTY),
    "messages: a paused turn": (message({"type": "server_tool_use"}, reason="pause_turn"), set()),
    "messages: a refusal": (message(reason="refusal"), {"refused"}),
    "messages stream: thinking": (message_events(thinking="Well"), EMPTY),
    "messages stream: text": (message_events(text="Yes"), set()),
    "gemini: no parts": (gemini(), EMPTY),
    "gemini: no candidates": ({"modelVersion": "m", "usageMetadata": {"promptTokenCount": 3}}, EMPTY),
    "gemini: a thought": (gemini({"text": "Well", "thought": True}), EMPTY),
    "gemini: an image": (gemini({"inlineData": {"data": "AA"}}), set()),
    "gemini: another reason": (gemini({"text": "Ye"}, reason="OTHER"), {"failed"}),
    "gemini stream: an empty last chunk": ([gemini({"text": "Yes"}, reason=None), gemini({"text": ""})], set()),
    "converse: reasoning": (converse({"reasoningContent": {}}), EMPTY),
    "converse: an image": (converse({"image": {}}), set()),
    "converse stream: reasoning": (converse_events(reasoningContent={"text": "Well"}), EMPTY),
    "converse stream: text": (converse_events(text="Yes"), set()),
    "ollama: thinking": (ollama(message={"content": "", "thinking": "Well"}), EMPTY),
    "ollama: generated text": (ollama(response="Yes"), set()),
    "langchain: no text": (langchain(""), EMPTY),
    "langchain: thinking": (langchain([THINKING]), EMPTY),
    "langchain: a list of texts": (langchain(["Yes"]), set()),
    "langchain stream: thinking": ([langchain([THINKING], "AIMessageChunk")], EMPTY),
    "langchain stream: text": ([langchain([TEXT], "AIMessageChunk")], set()),
    "pydantic-ai: thinking": ({"kind": "response", "parts": [{"part_kind": "thinking", "content": "Well"}]}, EMPTY),
    "pydantic-ai: a tool call": ({"kind": "response", "parts": [{"part_kind": "tool-call"}]}, set()),
}


def report(run, answer):
    if isinstance(answer, list):
        list(run.answered(iter(answer)))
    else:
        run.answered(answer)


@pytest.mark.parametrize("name", ANSWERS)
def test_what_arrived_decides_whether_a_request_was_answered(recorder, name):
    answer, marks = ANSWERS[name]
    with recorder.run() as run:
        report(run, answer)
    assert recorder.marks == marks


@pytest.mark.parametrize("name", ANSWERS)
def test_allowing_empty_answers_changes_nothing_else(recorder, name):
    answer, marks = ANSWERS[name]
    with recorder.run(allow_empty=True) as run:
        report(run, answer)
    assert recorder.marks == (marks - EMPTY if "empty" in marks else marks)


TOOL = {"type": "tool_use"}


@pytest.mark.parametrize(
    ("steps", "marks"),
    [
        ([message(TEXT, TOOL), message(TOOL), message()], set()),
        ([message(TOOL), message()], EMPTY),
        ([message(TEXT, TOOL), message(TEXT), message()], EMPTY),
        ([message(), message(TEXT)], set()),
    ],
)
def test_a_turn_may_end_empty_if_it_has_already_answered(recorder, steps, marks):
    with recorder.run() as run:
        for step in steps:
            run.answered(step)
    assert recorder.marks == marks


def test_an_empty_helper_call_fails_nothing(recorder):
    with recorder.run() as run:
        run.answered(message(TEXT))
        run.used(message())
    assert recorder.marks == set()


@pytest.mark.parametrize(("method", "marks"), [("executed", EMPTY), ("fell_back", {"fallbackUsed"})])
def test_a_fallback_replaces_an_empty_answer_but_naming_its_model_does_not(recorder, method, marks):
    with recorder.run() as run:
        run.answered(converse())
        getattr(run, method)(model_route="other")
    assert recorder.marks == marks


@pytest.mark.parametrize(("kept", "marks"), [(slice(3), {"failed"}), (slice(None), set())])
def test_a_running_usage_does_not_end_a_stream(recorder, kept, marks):
    *stream, last = chat("gpt-4.1")[1]
    with recorder.run() as run:
        report(run, [chunk | {"usage": last["usage"]} for chunk in stream[kept]])
    assert recorder.marks == marks


def test_a_final_usage_ends_a_stream_without_a_finish_reason(recorder):
    with recorder.run() as run:
        report(run, ending_with(None)[1])
    assert recorder.marks == set()


def test_an_unknown_ending_is_logged(recorder, caplog):
    with recorder.run() as run:
        run.answered(completion("novel", content="Yes"))
    assert recorder.evidence.counts().skipped == {"odd_value": 1}
    assert "the finish reason 'novel' is unknown" in caplog.text


@pytest.mark.parametrize(("native", "marks"), [("abort", {"failed"}), ("MAX_TOKENS", {"truncated"}), ("novel", set())])
def test_the_reason_of_the_provider_overrides_the_stop_of_a_gateway(recorder, native, marks):
    answer = completion(content="Ye")
    answer["choices"][0]["provider_specific_fields"] = {"native_finish_reason": native}
    with recorder.run() as run:
        run.answered(answer)
    assert recorder.marks == marks
