"""Amazon Bedrock's Converse API. A response names its model only if a Bedrock prompt router chose the model."""

from typing import Final

from evidence_client.fields import Json, as_json, count, get
from evidence_client.responses import ModelReply, PayloadKind

_EVENTS: Final = frozenset(
    ("messageStart", "contentBlockStart", "contentBlockDelta", "contentBlockStop", "messageStop")
)


def classify(payload: object) -> PayloadKind | None:
    if not isinstance(payload, dict):
        return None
    if not _EVENTS.isdisjoint(payload) or count(get(payload.get("metadata"), "usage"), "inputTokens") is not None:
        return "chunk"
    return "response" if "stopReason" in payload and isinstance(payload.get("output"), dict) else None


def read_response(response: object, reply: ModelReply) -> None:
    reply.bill.api = "converse"
    reply.note_content(is_present=False)
    for block in get(get(get(response, "output"), "message"), "content") or ():
        _read_block(block, reply)
    reply.finish(get(response, "stopReason"))
    reply.set_model(get(get(get(response, "trace"), "promptRouter"), "invokedModelId"))
    reply.bill.set_option("service_tier", get(get(response, "serviceTier"), "type"))
    reply.bill.set_option("latency", get(get(response, "performanceConfig"), "latency"))

    report = as_json(get(response, "usage"))
    if count(report, "inputTokens") is None:
        return
    usage = reply.usage
    usage.cache_read_tokens = report.get("cacheReadInputTokens", 0)
    usage.cache_write_tokens = report.get("cacheWriteInputTokens", 0)
    usage.input_tokens = report["inputTokens"] + usage.cache_read_tokens + usage.cache_write_tokens
    usage.output_tokens = count(report, "outputTokens")
    reply.bill.report = report


def begins_call(chunk: object, reply: ModelReply) -> bool:  # noqa: ARG001 - the chunk tells
    return get(chunk, "messageStart") is not None


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    if (block := get(chunk, "contentBlockDelta")) is not None:
        reply.has_output = True
        _read_block(get(block, "delta") or {}, reply)
    elif (block := get(chunk, "contentBlockStart")) is not None:
        _note_server_tool(get(get(block, "start"), "toolUse"), reply)
    elif (end := get(chunk, "messageStop") or get(chunk, "metadata")) is not None:
        read_response(end, reply)


def _note_server_tool(tool_use: object, reply: ModelReply) -> None:
    if get(tool_use, "type") == "server_tool_use":
        reply.bill.unlisted_fee = str(get(tool_use, "name"))


def _read_block(block: Json, reply: ModelReply) -> None:
    """Read a content block, or a chunk's part of it. Its only key is its type."""
    for kind, value in block.items():
        if kind == "text":
            reply.note_text(value)
        elif kind == "toolUse":
            reply.calls_tool = True
            _note_server_tool(value, reply)
        elif kind not in ("reasoningContent", "toolResult"):
            reply.note_content(is_present=True)
