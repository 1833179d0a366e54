"""Reads the model and token counts from responses of OpenAI, Anthropic and LiteLLM, without importing them.

Responses may be the SDKs' objects or their JSON. Content is only tested for presence, and never copied.
"""

from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, SupportsFloat

_CONTENT: Final = ("content", "tool_calls", "function_call", "refusal", "reasoning_content", "audio")
FIRST_EVENTS: Final = ("message_start", "response.created")
_LAST_EVENTS: Final = ("message_delta", "message_stop", "response.completed", "response.incomplete")
_EVENTS: Final = ("message_", "content_block_", "response.", "ping")
_SNAPSHOTS: Final = ("current_message_snapshot", "current_completion_snapshot")


@dataclass
class Usage:
    """What one model call consumed; None is unknown."""

    model: str | None = None
    input_tokens: int | None = None
    """All input tokens, including those read from or written to a cache."""
    output_tokens: int | None = None
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0


@dataclass
class Reply:
    """What is known of one response so far. Times are seconds on a monotonic clock."""

    usage: Usage = field(default_factory=Usage)
    id: object = None
    provider_model: str | None = None
    last_chunks: deque[object] = field(default_factory=lambda: deque(maxlen=8))
    """After the first token only the end of a stream matters; reading every chunk would take 7 µs each."""
    cost: SupportsFloat | None = None
    """As the caller states it."""
    is_streamed: bool = False
    is_observed: bool = False
    """Whether its chunks pass through this package, so that seeing no output means that there was none."""
    is_passed_on: bool = False
    """Whether the service holds a stand-in for the stream."""
    stream: Any = None
    is_complete: bool = False
    has_output: bool = False
    failed: bool = False
    fell_back: bool = False
    first_token_at: float | None = None
    ended_at: float | None = None

    def read_response(self, response: object, now: float) -> None:
        self._read(response)
        self.is_complete = True
        self.has_output = True
        self.ended_at = now

    def read_chunk(self, chunk: object, now: float) -> None:
        """Read a chunk of Chat Completions, or an event of the Responses or Messages API."""
        self.is_streamed = True
        self.is_observed = True
        event = get(chunk, "type")
        body = chunk
        if event is not None:
            body = get(chunk, "message") or get(chunk, "response") or get(chunk, "chunk") or chunk

        if self.usage.model is None or get(body, "usage") is not None or _has_finished(body):
            self._read(body)
        if event == "message_start":
            self.usage.output_tokens = None  # a placeholder; the count comes at the end
        elif event in ("error", "response.failed"):
            self.failed = True
        elif event in _LAST_EVENTS or _has_finished(body) or self.usage.output_tokens is not None:
            self.is_complete = True

        if self.first_token_at is None and _has_content(body, event):
            self.first_token_at = now
            self.has_output = True

    def read_end(self, now: float) -> None:
        """Read the last chunks, and what the `.stream()` helper of an SDK has accumulated."""
        while self.last_chunks:
            with suppress(Exception):
                self.read_chunk(self.last_chunks.popleft(), now)
        for name in _SNAPSHOTS:
            with suppress(Exception):  # other streams have none, and the SDKs assert that a chunk has arrived
                snapshot = getattr(self.stream, name)
                self._read(snapshot)
                self.is_complete |= bool(get(snapshot, "stop_reason")) or _has_finished(snapshot)
                self.has_output |= self.is_complete or bool(get(snapshot, "content"))
                if not self.is_complete:
                    self.usage.output_tokens = None

    def read_gateway(self, response: object) -> None:
        """Read LiteLLM's private `_hidden_params`. Its chunks name the requested model, not the one that answered."""
        hidden = get(response, "_hidden_params")
        self.fell_back |= bool(_count(get(hidden, "additional_headers"), "x-litellm-attempted-fallbacks"))
        self.provider_model = get(hidden, "provider_response_model") or self.provider_model
        self.usage.model = self.provider_model or self.usage.model
        if self.usage.output_tokens is None and self.ended_at is not None:
            _read_tokens(get(hidden, "usage"), self.usage)

    def _read(self, body: object) -> None:
        model = get(body, "model")
        if model and isinstance(model, str):
            self.usage.model = model
        self.id = get(body, "id") or self.id
        self.failed |= get(body, "status") == "failed"
        self.read_gateway(body)
        _read_tokens(get(body, "usage"), self.usage)


def get(source: object, name: str) -> Any:  # noqa: ANN401 - whatever an SDK has
    """Return a field of an object or of JSON; None if it is absent."""
    if isinstance(source, dict):
        return source.get(name)
    return getattr(source, name, None)


def is_chunk(response: object) -> bool:
    event = get(response, "type")
    return get(response, "object") == "chat.completion.chunk" or (isinstance(event, str) and event.startswith(_EVENTS))


def _read_tokens(reported: object, usage: Usage) -> None:
    inputs = _count(reported, "prompt_tokens", "input_tokens")
    outputs = _count(reported, "completion_tokens", "output_tokens")
    if not inputs and not outputs:  # LiteLLM fills in zeros if the provider reports nothing
        return

    if outputs is None and inputs == _count(reported, "total_tokens"):  # embeddings
        outputs = 0
    usage.output_tokens = outputs
    if inputs is None:
        return

    details = get(reported, "prompt_tokens_details") or get(reported, "input_tokens_details")
    cached = _count(details, "cached_tokens") or _count(reported, "cache_read_input_tokens")
    usage.cache_read_tokens = cached or usage.cache_read_tokens
    usage.cache_write_tokens = _count(reported, "cache_creation_input_tokens") or usage.cache_write_tokens
    if details is None and get(reported, "prompt_tokens") is None:  # Anthropic counts cached tokens separately
        inputs += usage.cache_read_tokens + usage.cache_write_tokens
    usage.input_tokens = inputs


def _count(source: object, *names: str) -> int | None:
    for name in names:
        value = get(source, name)
        if isinstance(value, int) and value >= 0:
            return value
    return None


def _has_finished(body: object) -> bool:
    return any(get(choice, "finish_reason") for choice in get(body, "choices") or ())


def _has_content(body: object, event: object) -> bool:
    """Return whether a chunk has output; the first ones often have only a role or an ID."""
    choices = get(body, "choices")
    if choices is not None:
        deltas = [get(choice, "delta") for choice in choices]
        return any(delta is None or get(delta, name) for delta in deltas for name in _CONTENT)
    if isinstance(event, str):
        return event.endswith((".delta", "content_block_delta"))
    return bool(body)
