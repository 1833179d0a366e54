"""OpenAI's Chat Completions, Completions and embeddings, and the many gateways and servers that imitate them."""

import re
from collections.abc import Iterable
from typing import Final

from evidence_client.content import read_content
from evidence_client.fields import Json, as_json, count, first, get, has, text
from evidence_client.responses import ModelReply, PayloadKind

_MEDIA: Final = ("audio", "images")
_OUTPUT: Final = ("content", "tool_calls", "function_call", "refusal", "reasoning_content", "reasoning", *_MEDIA)
_CACHE_READS: Final = ("cache_read_input_tokens", "num_cached_tokens", "prompt_cache_hit_tokens", "cached_tokens")
"""The names of cached tokens at LiteLLM, Mistral, DeepSeek and Moonshot."""
_TICKS_PER_DOLLAR: Final = 1e10
_OWN_SERVER: Final = re.compile("fp_ollama|vllm-|b[0-9]+-")
"""How the `system_fingerprint` of Ollama, vLLM and llama.cpp begins. No vendor bills their calls."""


def classify(payload: object) -> PayloadKind | None:
    kind = get(payload, "object")
    if kind == "chat.completion.chunk":
        return "chunk"
    if kind == "chat.completion":
        return "response"

    choices = get(payload, "choices")
    if _is_choice(first(choices)) or is_text_completion(payload):
        return "chunk" if _is_partial(payload, first(choices)) else "response"
    if count(get(payload, "usage"), "prompt_tokens") is not None:  # an embedding, or the end of a stream
        return "response"
    if choices == [] and has(payload, "prompt_filter_results", "object"):  # as Azure begins a stream
        return "chunk"
    is_helper_event = get(payload, "type") == "chunk" and classify(get(payload, "chunk"))
    return "chunk" if is_helper_event else None


def is_text_completion(payload: object) -> bool:
    """Return whether a payload is from `/v1/completions`, whose chunks can look exactly like whole responses."""
    return bool(get(payload, "object") == "text_completion")


def read_response(response: object, reply: ModelReply) -> None:
    _read_head(response, reply)
    choices = get(response, "choices")
    if choices is not None or get(response, "object") == "chat.completion":  # an embedding has no choices
        reply.note_content(is_present=False)
    for choice in choices or ():
        _read_choice(choice, get(choice, "message"), reply)
        reply.failed |= bool(get(choice, "error"))


def begins_call(chunk: object, reply: ModelReply) -> bool:
    if reply.reason is None or not _has_output(get(chunk, "choices") or ()):
        return False
    return get(chunk, "id") != reply.id or (reply.calls_tool and reply.usage.output_tokens is not None)


def read_chunk(chunk: object, reply: ModelReply) -> None:
    reply.expects_end = True
    choices = get(chunk, "choices")
    if choices is None:  # an event of the SDK's `.stream()` helper, or only a usage
        chunk = get(chunk, "chunk") or chunk
        choices = get(chunk, "choices") or ()

    reply.note_content(is_present=False)
    for choice in choices:
        _read_choice(choice, get(choice, "delta"), reply)
    reply.has_output = reply.has_output or _has_output(choices)  # the first chunks often have only a role

    has_usage = get(chunk, "usage") is not None
    if reply.usage.model is None or reply.is_complete or not choices or has_usage:
        _read_head(chunk, reply)
    if has_usage and reply.reason is None:
        # Some servers end with the usage and no finish reason. Others report a running usage beside each token.
        reply.is_complete = bool(reply.usage.output_tokens) and not _has_output(choices)


def read_usage(reported: object, reply: ModelReply) -> None:
    """Read the `usage` of a completion."""
    report = as_json(reported)
    inputs = count(report, "prompt_tokens")
    outputs = count(report, "completion_tokens")
    if not inputs and not outputs:  # LiteLLM fills in zeros if the provider reports nothing
        return

    reasoning = count(report.get("completion_tokens_details"), "reasoning_tokens") or count(report, "reasoning_tokens")
    total = count(report, "total_tokens")
    if inputs is not None and total is not None and total >= inputs:
        # Some providers include reasoning tokens only in the total, and embeddings report no output tokens.
        hidden = max(total - inputs - (outputs or 0), 0)
        reasoning = reasoning or (0 if outputs is None else hidden)
        outputs = (outputs or 0) + hidden
        report.setdefault("completion_tokens", outputs)

    details = report.get("prompt_tokens_details")
    usage = reply.usage
    usage.input_tokens = inputs
    usage.output_tokens = outputs
    usage.cache_read_tokens = count(details, "cached_tokens") or max(count(report, name) or 0 for name in _CACHE_READS)
    usage.cache_write_tokens = count(details, "cache_write_tokens") or count(report, "cache_creation_input_tokens") or 0
    usage.reasoning_tokens = reasoning or 0
    reply.bill.api = "chat"
    reply.bill.report = report
    reply.stated_cost = stated_cost(report)


def stated_cost(report: Json) -> float | None:
    """Return the cost in US dollars that OpenRouter, Perplexity or xAI adds to the usage."""
    if (ticks := count(report, "cost_in_usd_ticks")) is not None:
        return ticks / _TICKS_PER_DOLLAR

    cost = report.get("cost")
    if isinstance(cost, dict):
        cost = cost.get("total_cost")
    if not isinstance(cost, (int, float)) or cost < 0:
        return None
    if report.get("is_byok"):  # with the service's own provider key, `cost` is only OpenRouter's fee
        upstream = get(report.get("cost_details"), "upstream_inference_cost")
        return cost + upstream if isinstance(upstream, (int, float)) else None
    return cost


def _read_choice(choice: object, message: object, reply: ModelReply) -> None:
    """Read a choice with its whole message, or with a chunk's part of the message."""
    if not reply.has_content:
        read_content(get(message, "content") or get(choice, "text"), reply)
        reply.note_content(is_present=any(get(message, name) for name in _MEDIA))
    if get(message, "refusal"):
        reply.ending = "refused"
    reply.calls_tool |= bool(get(message, "tool_calls") or get(message, "function_call"))
    if reason := get(choice, "finish_reason"):
        reply.finish(reason)
        for source in (choice, get(choice, "provider_specific_fields")):  # of OpenRouter and LiteLLM
            reply.note_native_reason(get(source, "native_finish_reason"))


def _has_output(choices: Iterable[object]) -> bool:
    for choice in choices:
        delta = get(choice, "delta")
        if get(choice, "text") or any(get(delta, name) for name in _OUTPUT):
            return True
    return False


def _read_head(body: object, reply: ModelReply) -> None:
    reply.set_model(get(body, "model"))
    reply.id = get(body, "id") or reply.id
    reply.failed |= bool(get(body, "error"))
    reply.bill.set_option("service_tier", get(body, "service_tier"))
    if _OWN_SERVER.match(text(get(body, "system_fingerprint")) or ""):
        reply.bill.unlisted_fee = "your own server"
    if (usage := get(body, "usage")) is not None:
        read_usage(usage, reply)
    elif timings := get(body, "timings"):  # llama.cpp ends each stream with these, even without `include_usage`
        inputs = (count(timings, "cache_n") or 0) + (count(timings, "prompt_n") or 0)
        read_usage({"prompt_tokens": inputs, "completion_tokens": count(timings, "predicted_n")}, reply)


def _is_choice(choice: object) -> bool:
    if has(choice, "finish_reason"):
        return True
    message = get(choice, "delta") or get(choice, "message")
    return has(message, "role", *_OUTPUT)


def _is_partial(payload: object, choice: object) -> bool:
    if is_text_completion(payload):
        return not (get(choice, "finish_reason") or count(get(payload, "usage"), "completion_tokens"))
    return get(choice, "delta") is not None and get(choice, "message") is None
