"""OpenAI's Responses API."""

from typing import Final

from evidence_client.content import read_block, read_content
from evidence_client.fields import as_json, count, get, has, text
from evidence_client.protocols.chat import stated_cost
from evidence_client.responses import ModelReply, PayloadKind

_LAST_EVENTS: Final = ("response.completed", "response.incomplete", "response.failed")


def classify(payload: object) -> PayloadKind | None:
    event = text(get(payload, "type")) or ""
    if event.startswith("response."):
        return "chunk"
    is_response = get(payload, "object") == "response" and has(payload, "output", "usage", "error")
    return "response" if is_response else None


def read_response(response: object, reply: ModelReply) -> None:
    reply.set_model(get(response, "model"))
    reply.id = get(response, "id") or reply.id
    reply.failed |= bool(get(response, "error"))
    status = get(response, "status")
    if status in ("queued", "in_progress"):
        return

    _read_output(get(response, "output") or (), reply)
    if (searches := count(get(get(response, "tool_usage"), "web_search"), "num_requests")) is not None:
        reply.bill.counts["web_searches"] = searches  # one item may stand for several billed searches, or for none
    reply.finish(get(get(response, "incomplete_details"), "reason") or status)
    reply.bill.set_option("service_tier", get(response, "service_tier"))
    _read_usage(get(response, "usage"), reply)


def begins_call(chunk: object, reply: ModelReply) -> bool:  # noqa: ARG001 - the chunk tells
    return bool(get(chunk, "type") == "response.created")


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    event = get(chunk, "type") or ""
    if event.endswith(".delta"):
        reply.has_output = True
        if event == "response.refusal.delta":
            reply.ending = "refused"
        elif event in ("response.output_text.delta", "response.audio.delta"):
            reply.note_text(get(chunk, "delta"))
    elif event in ("response.output_item.added", "response.output_item.done"):
        read_block(get(chunk, "item"), reply)
    elif (response := get(chunk, "response")) is not None:
        read_response(response, reply)
    reply.is_complete |= event in _LAST_EVENTS
    reply.failed |= event == "response.failed"


def is_tool(kind: object) -> bool:
    """Return whether an output item stands for a tool. Only a shell that the provider hosts has its output here."""
    return isinstance(kind, str) and (kind.endswith("_call") or kind == "shell_call_output")


def _read_output(output: list[object] | tuple[()], reply: ModelReply) -> None:
    read_content(output, reply)
    searches = 0
    for item in output:
        kind = get(item, "type")
        if kind == "web_search_call":
            searches += get(get(item, "action"), "type") in (None, "search")
        elif is_tool(kind):
            reply.bill.tools.add(kind)
    reply.bill.counts["web_searches"] = searches


def _read_usage(reported: object, reply: ModelReply) -> None:
    report = as_json(reported)
    if not count(report, "input_tokens") and not count(report, "output_tokens"):
        return
    details = report.get("input_tokens_details")
    usage = reply.usage
    usage.input_tokens = count(report, "input_tokens")
    usage.output_tokens = count(report, "output_tokens")
    usage.cache_read_tokens = count(details, "cached_tokens") or 0
    usage.cache_write_tokens = count(details, "cache_write_tokens") or 0
    usage.reasoning_tokens = count(report.get("output_tokens_details"), "reasoning_tokens") or 0
    reply.bill.api = "responses"
    reply.bill.report = report
    reply.stated_cost = stated_cost(report)
