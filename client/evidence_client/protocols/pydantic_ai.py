"""Results and events of pydantic-ai's agents. A result covers all model requests of the agent's run."""

from contextlib import suppress
from typing import Any

from evidence_client.fields import count, get
from evidence_client.responses import ModelReply, PayloadKind


def classify(payload: object) -> PayloadKind | None:
    if hasattr(type(payload), "new_messages") or (
        get(payload, "kind") == "response" and get(payload, "parts") is not None
    ):
        return "response"
    return "chunk" if isinstance(get(payload, "event_kind"), str) else None


def is_streaming(result: object) -> bool:
    """Return whether this is the result of `run_stream`, which the service has yet to read."""
    return hasattr(type(result), "stream_text") and hasattr(type(result), "new_messages")


def read_response(response: object, reply: ModelReply) -> None:
    responses = _model_responses(response)
    if not responses:
        return
    last = responses[-1]
    reply.set_model(get(last, "model_name"))
    reply.earlier_models = [get(message, "model_name") for message in responses[:-1]]
    reply.has_output |= bool(get(last, "parts"))
    attempts = [attempt for message in responses for attempt in get(message, "failed_attempts") or ()]
    reply.fell_back |= any(get(attempt, "kind") == "fallback" for attempt in attempts)

    if get(last, "state") in ("incomplete", "interrupted") or (reply.is_streamed and _lacks_end(last)):
        # If the service read the whole stream and the response is still incomplete, the stream was cut off.
        reply.failed |= get(response, "is_complete") is not False
        return
    details = get(last, "provider_details")
    if get(details, "refusal") or get(details, "finish_reason") == "refusal":
        reply.ending = "refused"
    reply.is_complete = True
    reply.finish(get(details, "finish_reason"))  # the provider's own reason, which pydantic-ai may not know
    reply.finish(get(last, "finish_reason"))
    for message in responses:
        _read_parts(message, reply)
    if last is not response:  # an agent's result is the final answer, even if the model delivered it as a tool call
        reply.note_content(is_present=_calls_tool(last))
    reply.calls_tool = last is response and _calls_tool(last)

    billed = [request for request in (*responses, *attempts) if get(request, "usage") is not None]
    if all(count(get(request, "usage"), "input_tokens") for request in billed):  # 0 if a provider reports nothing
        _read_usage(billed, reply)


def read_chunk(chunk: object, reply: ModelReply) -> None:
    event = get(chunk, "event_kind")
    if event in ("part_start", "part_delta"):
        reply.has_output = True
    elif event in ("function_tool_call", "final_result"):
        reply.calls_tool = event == "function_tool_call"
    elif event == "agent_run_result":
        read_response(get(chunk, "result"), reply)


def _model_responses(result: Any) -> list[object]:  # noqa: ANN401
    if not hasattr(result, "new_messages"):
        return [result]
    responses = [message for message in result.new_messages() if message.kind == "response"]
    if get(result, "is_complete") is False:
        responses.append(result.response)
    return responses


def _lacks_end(message: object) -> bool:
    """Return whether the provider sent neither a finish reason nor a usage. pydantic-ai then assumes a normal stop."""
    details = get(message, "provider_details")
    return not (get(details, "finish_reason") or get(details, "refusal") or get(get(message, "usage"), "input_tokens"))


def _read_parts(message: object, reply: ModelReply) -> None:
    reply.note_content(is_present=False)
    for part in get(message, "parts"):
        if get(part, "part_kind") in ("text", "file"):
            reply.note_text(get(part, "content"))


def _calls_tool(message: object) -> bool:
    return any(get(part, "part_kind") == "tool-call" for part in get(message, "parts"))


def _read_usage(requests: list[object], reply: ModelReply) -> None:
    for name in ("input_tokens", "output_tokens", "cache_read_tokens", "cache_write_tokens"):
        setattr(reply.usage, name, sum(count(get(request, "usage"), name) or 0 for request in requests))
    with suppress(Exception):  # a request has no price
        reply.stated_cost = sum(map(_cost, requests))


def _cost(request: Any) -> float:  # noqa: ANN401
    """Return the cost that pydantic-ai has recorded. Compute it for an open stream, which has no recorded cost yet."""
    cost = get(get(request, "usage"), "cost")
    return float(request.cost().total_price if cost is None else cost)
