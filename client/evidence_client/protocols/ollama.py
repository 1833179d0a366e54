"""Ollama's own API. Its models run on the service's machines, so they have no list price."""

from evidence_client.fields import count, get, has
from evidence_client.responses import ModelReply, PayloadKind


def classify(payload: object) -> PayloadKind | None:
    done = get(payload, "done")
    if not isinstance(done, bool) or get(payload, "model") is None:
        return None
    has_message = get(get(payload, "message"), "role") == "assistant"
    if done:
        return "response" if has_message or has(payload, "done_reason", "eval_count") else None
    has_generated_text = has(payload, "response") and has(payload, "created_at")
    return "chunk" if has_message or has_generated_text else None


def read_response(response: object, reply: ModelReply) -> None:
    reply.set_model(get(response, "model"))
    reply.is_complete = True
    _read_message(response, reply)
    reply.finish(get(response, "done_reason"))
    reply.usage.input_tokens = count(response, "prompt_eval_count")
    reply.usage.output_tokens = count(response, "eval_count")


def begins_call(chunk: object, reply: ModelReply) -> bool:  # noqa: ARG001 - nothing follows `done`
    return reply.is_complete


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    if not reply.has_output:
        reply.set_model(get(chunk, "model"))
        message = get(chunk, "message") or chunk
        reply.has_output = any(get(message, name) for name in ("content", "response", "thinking", "tool_calls"))
    _read_message(chunk, reply)
    if get(chunk, "done"):
        read_response(chunk, reply)


def _read_message(payload: object, reply: ModelReply) -> None:
    """Read the message of `chat`, or the same fields of `generate`."""
    message = get(payload, "message") or payload
    reply.note_text(get(message, "content") or get(message, "response"))
    reply.note_content(is_present=bool(get(message, "images") or get(message, "image")))
    reply.calls_tool |= bool(get(message, "tool_calls"))
