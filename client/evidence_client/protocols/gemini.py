"""Google's Gemini API, also on Vertex AI. A chunk has the shape of a whole response, without a finish reason."""

import re
from functools import cache
from typing import Any, Final

from evidence_client.fields import as_json, count, first, get, has, text
from evidence_client.responses import ModelReply, PayloadKind

_SEARCHES: Final = ("web_search_queries", "image_search_queries", "retrieval_queries")
_DISCARDED: Final = (
    "generate_content has discarded the usage of its automatic function calls; "
    "use Chat.send_message or generate_content_stream"
)


def classify(payload: object) -> PayloadKind | None:
    candidate = first(get(payload, "candidates"))
    has_candidate = has(get(candidate, "content"), "parts") or has(candidate, "finishReason", "finish_reason")
    has_usage = has(_get(payload, "usage_metadata"), "promptTokenCount", "prompt_token_count")
    is_sdk_response = type(payload).__name__ == "GenerateContentResponse"
    if not (is_sdk_response or has_candidate or has_usage or _is_blocked(payload)):
        return None
    candidates = get(payload, "candidates") or ()
    is_finished = _is_blocked(payload) or any(_get(candidate, "finish_reason") for candidate in candidates)
    return "response" if is_finished else "chunk"


def read_response(response: object, reply: ModelReply) -> None:
    reply.set_model(_get(response, "model_version"))
    reply.id = _get(response, "response_id") or reply.id
    reply.note_content(is_present=False)
    for candidate in get(response, "candidates") or ():
        for part in get(get(candidate, "content"), "parts") or ():
            _read_part(part, reply)
        reply.finish(_get(candidate, "finish_reason"))
        read_grounding(_get(candidate, "grounding_metadata"), reply)
    if _is_blocked(response):
        reply.finish("content_filter")
    if reply.is_complete:  # only the last chunk has the final token counts
        read_usage(_get(response, "usage_metadata"), reply)


def begins_call(chunk: object, reply: ModelReply) -> bool:
    if not reply.is_complete or not get(chunk, "candidates"):
        return False
    return reply.calls_tool or _get(chunk, "response_id") != reply.id


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    read_response(chunk, reply)


def discarded_calls(response: object) -> list[ModelReply]:
    """Return a reply without usage if `generate_content` has called functions, and kept only its last response."""
    has_looped = _get(response, "automatic_function_calling_history")
    return [ModelReply(model_calls=None, bill_gap=_DISCARDED)] if has_looped else []


def read_grounding(metadata: object, reply: ModelReply) -> None:
    """Note a search of the web, of maps or of a data store. The usage omits their fees."""
    if not metadata:
        return
    has_places = any(get(chunk, "maps") for chunk in _get(metadata, "grounding_chunks") or ())
    if has_places or any(_get(metadata, name) for name in _SEARCHES):
        reply.bill.unlisted_fee = "grounding"


def _read_part(part: object, reply: ModelReply) -> None:
    reply.has_output = True
    reply.calls_tool |= bool(_get(part, "function_call"))
    if not reply.has_content and not get(part, "thought"):
        reply.note_text(get(part, "text"))
        reply.note_content(is_present=bool(_get(part, "inline_data") or _get(part, "file_data")))


def read_usage(reported: object, reply: ModelReply) -> None:
    report = _camel_case_keys(as_json(reported))
    if count(report, "promptTokenCount") is None:
        return
    usage = reply.usage
    usage.input_tokens = report["promptTokenCount"] + report.get("toolUsePromptTokenCount", 0)
    usage.output_tokens = report.get("candidatesTokenCount", 0) + report.get("thoughtsTokenCount", 0)
    usage.cache_read_tokens = report.get("cachedContentTokenCount", 0)
    usage.reasoning_tokens = report.get("thoughtsTokenCount", 0)
    reply.bill.api = "gemini"
    reply.bill.report = report
    reply.bill.set_option("service_tier", report.get("serviceTier"))
    reply.bill.set_option("service_tier", report.get("trafficType", "").removeprefix("ON_DEMAND_"))


def _is_blocked(response: object) -> bool:
    return text(_get(_get(response, "prompt_feedback"), "block_reason")) is not None


def _get(source: object, name: str) -> Any:  # noqa: ANN401
    """Return a field by its name in the SDK; JSON has it in camel case."""
    if isinstance(source, dict):
        return source.get(_camel_case(name), source.get(name))
    return getattr(source, name, None)


def _camel_case_keys(value: Any) -> Any:  # noqa: ANN401
    if isinstance(value, dict):
        return {_camel_case(name): _camel_case_keys(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_camel_case_keys(element) for element in value]
    return value


@cache
def _camel_case(name: str) -> str:
    return re.sub("_(.)", lambda match: match[1].upper(), name)
