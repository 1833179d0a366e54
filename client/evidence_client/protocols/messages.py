"""Anthropic's Messages API, also on Amazon Bedrock and Vertex AI."""

from typing import Final

from evidence_client.content import read_block
from evidence_client.fields import Json, as_json, count, get, has, text
from evidence_client.protocols.chat import stated_cost
from evidence_client.responses import ModelReply, PayloadKind

_EVENTS: Final = ("message_delta", "message_stop", "content_block_start", "content_block_delta", "content_block_stop")
_INPUTS: Final = ("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")


def classify(payload: object) -> PayloadKind | None:
    kind = text(get(payload, "type"))
    if kind == "message_start":
        return "chunk" if _is_message(get(payload, "message")) else None
    if kind == "message" and _is_message(payload):
        return "response"
    return "chunk" if kind in _EVENTS else None


def read_response(response: object, reply: ModelReply) -> None:
    reply.set_model(get(response, "model"))
    reply.id = get(response, "id") or reply.id
    reply.note_content(is_present=False)
    for block in get(response, "content") or ():
        reply.has_output = True
        _read_block(block, reply)
    reply.finish(get(response, "stop_reason"))
    read_usage(get(response, "usage"), reply)


def begins_call(chunk: object, reply: ModelReply) -> bool:  # noqa: ARG001 - the chunk tells
    return bool(get(chunk, "type") == "message_start")


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    event = get(chunk, "type")
    if event == "content_block_delta":
        reply.has_output = True
        if not reply.has_content:
            reply.note_text(get(get(chunk, "delta"), "text"))
    elif event == "content_block_start":
        _read_block(get(chunk, "content_block"), reply)
    elif event == "message_start":
        read_response(get(chunk, "message"), reply)
        reply.usage.output_tokens = None  # a placeholder; the count comes at the end
    elif event == "message_delta":
        reply.is_complete = True
        reply.finish(get(get(chunk, "delta"), "stop_reason"))
        read_usage(get(chunk, "usage"), reply)
    elif event == "message_stop":
        reply.is_complete = True


def _is_message(message: object) -> bool:
    return has(message, "stop_reason") or count(get(message, "usage"), "input_tokens") is not None


def _read_block(block: object, reply: ModelReply) -> None:
    """Read a content block. A block of type `fallback` means that another model takes over."""
    read_block(block, reply)
    kind = get(block, "type")
    if kind == "server_tool_use":
        reply.bill.tools.add(str(get(block, "name")))
    elif kind == "fallback":
        reply.fell_back = True
        reply.set_model(get(get(block, "to"), "model"))


def read_usage(reported: object, reply: ModelReply) -> None:
    """Read a `usage`. In a stream, the counts are cumulative, and unchanged counts are omitted."""
    bill = reply.bill
    report = bill.report
    for name, value in as_json(reported).items():
        if value or name not in report:
            report[name] = value
    if count(report, "input_tokens") is None:
        return

    bill.api = "messages"
    bill.set_option("service_tier", report.get("service_tier"))
    bill.set_option("speed", report.get("speed"))
    reply.stated_cost = stated_cost(report)

    steps = [report]
    iterations = report.get("iterations") or []
    models = {iteration.get("model") for iteration in iterations} - {None}
    if len(models) > 1 or any(iteration.get("type") != "message" for iteration in iterations):
        # Anthropic bills fallback models, advisor models and context compaction at separate rates, and leaves their
        # tokens out of the totals.
        steps = iterations
        bill.unlisted_fee = "a compaction or a further model"
    for step in steps:
        if step.get("type") == "fallback_message":
            reply.fell_back = True
            reply.set_model(step.get("model"))

    usage = reply.usage
    usage.input_tokens = _total(steps, *_INPUTS)
    usage.cache_read_tokens = _total(steps, "cache_read_input_tokens")
    usage.cache_write_tokens = _total(steps, "cache_creation_input_tokens")
    if count(report, "output_tokens") is not None:
        usage.output_tokens = _total(steps, "output_tokens")
        usage.reasoning_tokens = count(report.get("output_tokens_details"), "thinking_tokens") or 0


def _total(steps: list[Json], *names: str) -> int:
    return sum(count(step, name) or 0 for step in steps for name in names)
