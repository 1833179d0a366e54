"""Gemini's Interactions API. Its usage is priced like that of `generate_content`."""

from typing import Final

from evidence_client.fields import Json, as_json, count, get, has, text
from evidence_client.protocols import gemini
from evidence_client.responses import ModelReply, PayloadKind

_REASONS: Final = {"requires_action": "tool_call", "requires_continuation": "continuation", "budget_exceeded": "length"}
_UNFINISHED: Final = (None, "queued", "in_progress")
_MEDIA: Final = ("image", "audio", "video", "document")
_COUNTS: Final = {
    "total_input_tokens": "promptTokenCount",
    "total_cached_tokens": "cachedContentTokenCount",
    "total_tool_use_tokens": "toolUsePromptTokenCount",
    "total_output_tokens": "candidatesTokenCount",
    "total_thought_tokens": "thoughtsTokenCount",
}
_COUNTS_BY_MODALITY: Final = {
    "input_tokens_by_modality": "promptTokensDetails",
    "cached_tokens_by_modality": "cacheTokensDetails",
    "tool_use_tokens_by_modality": "toolUsePromptTokensDetails",
    "output_tokens_by_modality": "candidatesTokensDetails",
}


def classify(payload: object) -> PayloadKind | None:
    event = text(get(payload, "event_type")) or ""
    if event.startswith(("interaction.", "step.")) or (
        event == "error" and has(get(payload, "error"), "message", "code")
    ):
        return "chunk"
    is_interaction = (
        get(payload, "object") == "interaction"
        or type(payload).__module__.startswith("google.genai.")
        or count(get(payload, "usage"), "total_input_tokens") is not None
    )
    return "response" if is_interaction and has(payload, "status") and has(payload, "steps", "usage") else None


def read_response(response: object, reply: ModelReply) -> None:
    reply.set_model(get(response, "model"))
    reply.id = get(response, "id") or reply.id
    reply.bill.set_option("service_tier", get(response, "service_tier"))
    if get(response, "agent"):  # an agent's tools and models are not in the usage
        reply.bill.unlisted_fee = "the provider's agent"
    if get(response, "status") in _UNFINISHED:
        return

    for step in get(response, "steps") or ():
        _read_step(step, reply)
    _read_end(response, reply)


def begins_call(chunk: object, reply: ModelReply) -> bool:  # noqa: ARG001 - the chunk tells
    return bool(get(chunk, "event_type") == "interaction.created")


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    event = get(chunk, "event_type")
    if event == "step.delta":
        reply.has_output = True
        _read_content(get(chunk, "delta"), reply)
    elif event == "step.start":
        _read_step(get(chunk, "step"), reply)
    elif event == "error":
        reply.failed = True
    elif event == "interaction.status_update" and get(chunk, "status") not in _UNFINISHED:
        _read_end(chunk, reply)
    elif (interaction := get(chunk, "interaction")) is not None:
        read_response(interaction, reply)


def _read_step(step: object, reply: ModelReply) -> None:
    kind = get(step, "type")
    reply.calls_tool |= kind == "function_call"
    if kind == "model_output":
        for content in get(step, "content") or ():
            _read_content(content, reply)


def _read_content(content: object, reply: ModelReply) -> None:
    kind = get(content, "type")
    if kind == "text":
        reply.note_text(get(content, "text"))
    reply.note_content(is_present=kind in _MEDIA)


def _read_end(source: object, reply: ModelReply) -> None:
    status = get(source, "status")
    reply.note_content(is_present=False)
    reply.finish(_REASONS.get(status, status))

    usage = as_json(get(source, "usage"))
    if any(count(tool, "count") for tool in usage.get("grounding_tool_count", ())):  # the usage omits their fees
        reply.bill.unlisted_fee = "grounding"
    gemini.read_usage(_as_usage_metadata(usage), reply)


def _as_usage_metadata(usage: Json) -> Json:
    report = {target: usage[name] for name, target in _COUNTS.items() if name in usage}
    for name, target in _COUNTS_BY_MODALITY.items():
        parts = usage.get(name, ())
        report[target] = [
            {"modality": str(get(part, "modality")).upper(), "tokenCount": get(part, "tokens")} for part in parts
        ]
    return report
