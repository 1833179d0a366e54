"""LangChain's messages from chat models."""

from typing import Final

from evidence_client.content import read_content
from evidence_client.fields import Json, count, get, has
from evidence_client.protocols import chat, gemini, messages, responses
from evidence_client.responses import ModelReply, PayloadKind

_REASONS: Final = ("normalized_finish_reason", "finish_reason", "stop_reason", "stopReason", "done_reason")
_PROVIDERS_WITH_END_MARK: Final = ("anthropic", "openai", "google_genai", "bedrock_converse")
"""The integrations that are known to report a finish reason for every stream."""
_SERVER_TOOLS: Final = ("server_tool_use", "server_tool_call", "web_search_call")
_OWN_TOOLS: Final = ("tool_call", "invalid_tool_call")
_IMAGES: Final = ("image", "image_url")
_INPUT_DETAILS: Final = {
    "cache_read": "cache_read_tokens",
    "cache_creation": "cache_write_tokens",
    "ephemeral_5m_input_tokens": "cache_write_tokens",
    "ephemeral_1h_input_tokens": "cache_write_tokens cache_write_1h_tokens",
    "audio": "input_audio_tokens",
}
_OUTPUT_DETAILS: Final = {"audio": "output_audio_tokens", "reasoning": "output_reasoning_tokens"}


def classify(payload: object) -> PayloadKind | None:
    message = _unwrap(payload)
    if not isinstance(get(message, "response_metadata"), dict):
        return None
    kind = get(message, "type")
    if kind == "AIMessageChunk":
        return "chunk"
    return "response" if kind == "ai" else None


def read_response(response: object, reply: ModelReply) -> None:
    message = _unwrap(response)
    metadata = get(message, "response_metadata")
    _read_message(message, reply)
    reply.calls_tool |= bool(get(message, "tool_calls"))
    _read_metadata(metadata, reply)

    # The provider's own report is more detailed than LangChain's.
    if count(metadata.get("token_usage"), "prompt_tokens"):
        chat.read_usage(metadata["token_usage"], reply)
    elif metadata.get("model_provider") == "anthropic" and metadata.get("usage"):
        messages.read_usage(metadata["usage"], reply)
        blocks = get(message, "content") if isinstance(get(message, "content"), list) else ()
        reply.bill.tools |= {str(get(block, "name")) for block in blocks if get(block, "type") in _SERVER_TOOLS}
    else:
        _read_blocks(get(message, "content"), reply)
        _add_usage(get(message, "usage_metadata"), reply)

    was_streamed = not has(metadata, "token_usage", "usage", "status")  # `invoke` may collect a stream
    if was_streamed and reply.expects_end and reply.reason is None:
        if get(metadata.get("prompt_feedback"), "block_reason"):  # Gemini gives no finish reason for a blocked prompt
            reply.finish("content_filter")
        else:
            reply.note_cut()


def ends_stream(chunk: object) -> bool:
    """Return whether this is a stream's last chunk, or a sum of chunks that includes it. A cut stream has one too."""
    return bool(get(chunk, "chunk_position") == "last")


def begins_call(chunk: object, reply: ModelReply) -> bool:
    chunk = _unwrap(chunk)
    if not reply.is_complete or ends_stream(chunk):
        return False
    return classify(chunk) is not None and get(chunk, "id") != reply.id


def read_chunk(chunk: object, reply: ModelReply) -> None:
    chunk = _unwrap(chunk)
    content = get(chunk, "content")
    reply.id = get(chunk, "id")
    _read_message(chunk, reply)
    if not reply.has_output:
        reply.has_output = bool(content or get(chunk, "tool_call_chunks"))
    if get(chunk, "tool_call_chunks") or get(chunk, "tool_calls"):
        reply.calls_tool = True
    elif content:  # in an agent's stream, text after a tool call is the answer
        reply.calls_tool = False
    _read_metadata(get(chunk, "response_metadata"), reply)
    _read_blocks(content, reply)
    _add_usage(get(chunk, "usage_metadata"), reply)


def _unwrap(payload: object) -> object:
    """Return the message of a structured output with `include_raw=True`."""
    return payload["raw"] if isinstance(payload, dict) and "raw" in payload and "parsed" in payload else payload


def _read_message(message: object, reply: ModelReply) -> None:
    read_content(get(message, "content"), reply)
    reply.is_cache_hit |= get(get(message, "usage_metadata"), "total_cost") == 0
    extras = get(message, "additional_kwargs")
    reply.note_content(is_present=bool(get(extras, "audio") or get(extras, "images")))
    reply.calls_tool |= bool(get(extras, "function_call"))
    if get(extras, "refusal"):
        reply.ending = "refused"


def _read_metadata(metadata: Json, reply: ModelReply) -> None:
    provider = _once(metadata.get("model_provider"))
    reply.expects_end |= provider in _PROVIDERS_WITH_END_MARK
    if provider == "ollama":
        reply.bill.unlisted_fee = "your own server"
    gemini.read_grounding(metadata.get("grounding_metadata"), reply)
    reply.set_model(_once(metadata.get("model_name") or metadata.get("model")))
    reply.bill.set_option("service_tier", _once(metadata.get("service_tier")))
    for name in _REASONS:
        reply.finish(_once(metadata.get(name)))
    reply.note_native_reason(_once(metadata.get("native_finish_reason")))
    if metadata.get("status") not in ("queued", "in_progress"):  # OpenAI's Responses API
        reply.finish(get(metadata.get("incomplete_details"), "reason") or metadata.get("status"))


def _once(value: object) -> object:
    """Undo the repetition of a text. LangChain joins the metadata of chunks, so a second end gives `gpt-5gpt-5`."""
    if not isinstance(value, str) or not value:
        return value
    period = (value + value).index(value, 1)  # the smallest shift that maps the text onto itself
    return value[:period]


def _read_blocks(content: object, reply: ModelReply) -> None:
    """Note the tools and images whose cost LangChain's counts leave out."""
    for block in content if isinstance(content, list) else ():
        kind = get(block, "type")
        if kind in _SERVER_TOOLS:
            reply.bill.unlisted_fee = "a provider's tool in LangChain"
        elif kind in _IMAGES:
            reply.bill.unlisted_fee = "an image in LangChain"
        elif responses.is_tool(kind) and kind not in _OWN_TOOLS:
            reply.bill.tools.add(kind)


def _add_usage(reported: Json | None, reply: ModelReply) -> None:
    """Add a `usage_metadata` to the reply.

    A chunk reports an increment, or the running total if the server does. A total repeats the count of input tokens.
    """
    if not reported or not (reported.get("input_tokens") or reported.get("output_tokens")):
        return
    counts = reply.bill.counts
    if reported.get("input_tokens") and reported["input_tokens"] == counts.get("input_tokens"):
        counts.clear()
    for name in ("input_tokens", "output_tokens"):
        counts[name] = counts.get(name, 0) + reported.get(name, 0)
    for field, names in (("input_token_details", _INPUT_DETAILS), ("output_token_details", _OUTPUT_DETAILS)):
        for detail, tokens in (reported.get(field) or {}).items():
            plain_detail = detail.removeprefix("priority").removeprefix("flex").removeprefix("_")
            if plain_detail not in ("", "text", *names):
                reply.bill.report[f"{field}.{detail}"] = tokens
            for name in names.get(plain_detail, "").split():
                counts[name] = counts.get(name, 0) + (tokens or 0)

    usage = reply.usage
    usage.input_tokens = counts["input_tokens"]
    usage.output_tokens = counts["output_tokens"]
    usage.cache_read_tokens = counts.get("cache_read_tokens", 0)
    usage.cache_write_tokens = counts.get("cache_write_tokens", 0)
    usage.reasoning_tokens = counts.get("output_reasoning_tokens", 0)
