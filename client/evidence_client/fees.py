"""What a bill has besides the published tokens: the tools that its provider has run, and further counts."""

import re
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import Final

_FREE_TOOLS: Final = frozenset(
    # The service runs these itself.
    "function_call custom_tool_call computer_call local_shell_call shell_call apply_patch_call computer memory "  # noqa: SIM905
    # These cost only their tokens.
    "mcp_call mcp_server remote_mcp tool_search tool_search_call tool_search_tool_regex tool_search_tool_bm25 "
    "web_fetch url_context "
    # The usage counts these.
    "web_search".split()
)
_CLAUDES_CODE: Final = frozenset({"code_execution", "bash_code_execution", "text_editor_code_execution"})
"""Anthropic bills these by the hour, except in a call that searches or fetches the web."""

_INCLUDED_COUNTS: Final = frozenset(
    """prompt_tokens completion_tokens input_tokens output_tokens total_tokens reasoning_tokens
    cached_tokens num_cached_tokens prompt_cache_hit_tokens prompt_cache_miss_tokens
    cache_read_input_tokens cache_creation_input_tokens
    prompt_tokens_details.cached_tokens prompt_tokens_details.cache_write_tokens prompt_tokens_details.text_tokens
    prompt_tokens_details.cache_creation_tokens prompt_tokens_details.cache_write_tokens_details.ttl_30m_tokens
    prompt_tokens_details.cache_creation_token_details.ephemeral_5m_input_tokens
    completion_tokens_details.reasoning_tokens completion_tokens_details.text_tokens
    completion_tokens_details.accepted_prediction_tokens completion_tokens_details.rejected_prediction_tokens
    input_tokens_details.cached_tokens input_tokens_details.cache_write_tokens input_tokens_details.text_tokens
    input_tokens_details.cache_write_tokens_details.ttl_30m_tokens
    output_tokens_details.reasoning_tokens output_tokens_details.thinking_tokens output_tokens_details.text_tokens
    cache_creation.ephemeral_5m_input_tokens server_tool_use.web_fetch_requests iterations
    promptTokenCount candidatesTokenCount thoughtsTokenCount cachedContentTokenCount totalTokenCount
    inputTokens outputTokens totalTokens
    cacheReadInputTokens cacheWriteInputTokens cacheReadInputTokenCount cacheWriteInputTokenCount""".split()  # noqa: SIM905
)
"""The fields of usage reports that the published tokens include at the same rate, or that cost nothing."""
_MODEL_FEES: Final = {"its search": re.compile("gpt-.*-search-"), "its audio": re.compile("gpt-4o.*-audio")}
"""The price list has only the text rates of these models, whose calls always have a fee or audio."""

_NO_COUNT: Final = re.compile("(_time|_ms|_duration)$|cost")
"""The names of times and prices."""


def model_fee(model: str) -> str | None:
    """Return the part of a model's bills that the price list lacks; None if there is no such part."""
    return next((fee for fee, names in _MODEL_FEES.items() if names.search(model)), None)


def billed_tool(tools: AbstractSet[str]) -> str | None:
    """Return one of a call's tools that is not known to be free; None if there is no such tool."""
    billed = tools - _FREE_TOOLS
    if "web_search" in tools or "web_fetch" in tools:
        billed -= _CLAUDES_CODE
    return min(billed, default=None)


def further_counts(report: object, prefix: str = "") -> Iterator[str]:
    """Yield the counts above 0 that may change a price, by names such as `prompt_tokens_details.audio_tokens`."""
    if isinstance(report, list):
        for element in report:
            yield from further_counts(element, prefix)
    elif isinstance(report, dict):
        for key, value in report.items():
            if not value or (name := prefix + key) in _INCLUDED_COUNTS or _NO_COUNT.search(key):
                continue
            if type(value) in (int, float):
                yield name
            else:
                yield from further_counts(value, f"{name}.")
