"""Reads a model's response or stream into a `ModelReply`.

A stream that was cut off without an error is detected only if `protocols/` has a module for its API.

Uses private fields: `_hidden_params` of LiteLLM, and `_content` of requests and httpx.
"""

import json
import time
from contextlib import suppress
from typing import Any, Final

from evidence_client.fields import count, get, text
from evidence_client.protocols import ModelProtocol, chat, gemini, pydantic_ai, recognise
from evidence_client.responses import ModelReply

_SNAPSHOTS: Final = ("current_message_snapshot", "current_completion_snapshot")
_FIRST_ERROR_STATUS: Final = 400


class ReplyReader:
    """Reads one response or stream into a `ModelReply`, and remembers which API protocol it uses."""

    def __init__(self) -> None:
        self.reply = ModelReply()
        self.protocol: ModelProtocol | None = None
        self.stream: Any = None
        self._last_chunk: object = None
        self._provider_model: str | None = None

    def is_continued_by(self, payload: object) -> bool:
        """Return whether the payload is a further chunk of this reply's stream, or its final message."""
        reply = self.reply
        if not reply.is_streamed:
            return False
        if payload is self.stream:
            return True
        if reply.id and (payload_id := get(payload, "id")):
            return bool(payload_id == reply.id) and not reply.failed

        protocol, part = recognise(payload)
        if part == "response":  # the last chunk of Gemini and Ollama
            return protocol is self.protocol and not reply.is_passed_on and not reply.is_complete
        return part == "chunk" or (part == "first_chunk" and not reply.is_complete)

    def read(self, payload: object) -> None:
        """Read a whole response or a single chunk."""
        reply = self.reply
        if (status := http_status(payload)) is not None:
            self._read_http(payload, status)
            return

        protocol, part = recognise(payload)
        self.protocol = protocol or self.protocol
        if part in ("chunk", "first_chunk"):
            if reply.ended_at is None:
                self.read_chunk(payload)
        elif pydantic_ai.is_streaming(payload):  # output has already begun; `read_end` reads the result later
            self.stream = payload
            reply.is_streamed = True
            reply.has_output = True
            reply.first_token_at = reply.first_token_at or time.perf_counter()
        else:
            reply.is_complete = True
            reply.has_output = True
            reply.ended_at = time.perf_counter()
            if protocol is None:
                _read_unknown(payload, reply)
            else:
                protocol.read_response(payload, reply)
            self.read_gateway(payload)

    def read_chunk(self, chunk: object) -> None:
        reply = self.reply
        reply.is_streamed = True
        reply.is_observed = True
        self._last_chunk = chunk

        if self.protocol is None and not isinstance(chunk, (str, bytes)):
            self.protocol, _ = recognise(chunk)
        if self.protocol is None:
            reply.has_output |= bool(chunk)
            _read_unknown(chunk, reply)
        else:
            self.protocol.read_chunk(chunk, reply)

        if reply.first_token_at is None:
            self.read_gateway(chunk)
            if reply.has_output:
                reply.first_token_at = time.perf_counter()

    def read_end(self) -> None:
        """Read what an SDK has accumulated of the stream. Never raises."""
        if self.protocol is gemini and self.stream is None and not self.reply.has_output:
            self.reply.is_complete = True  # a whole response without candidates has the shape of a chunk
        with suppress(Exception):
            if pydantic_ai.is_streaming(self.stream):
                pydantic_ai.read_response(self.stream, self.reply)
        for name in _SNAPSHOTS:
            with suppress(Exception):  # most streams have no snapshot, and SDKs raise an error before the first chunk
                self._read_snapshot(getattr(self.stream, name))
        with suppress(Exception):
            self.read_gateway(self._last_chunk)

    def read_exhausted(self) -> None:
        """Check whether a stream that ended without an error is complete. A proxy may have closed it early."""
        reply = self.reply
        if reply.expects_end or self._last_chunk is None:
            reply.failed |= not reply.is_complete
        else:
            reply.is_complete = True

    def read_gateway(self, response: object) -> None:
        """Read what LiteLLM adds. Its chunks name the requested model, not the model that answered."""
        reply = self.reply
        if hidden := get(response, "_hidden_params"):
            reply.fell_back |= bool(count(get(hidden, "additional_headers"), "x-litellm-attempted-fallbacks"))
            self._provider_model = text(get(hidden, "provider_response_model")) or self._provider_model
        reply.set_model(self._provider_model)
        if not hidden or reply.ended_at is None:
            return

        if reply.usage.output_tokens is None:
            chat.read_usage(get(hidden, "usage"), reply)
        # LiteLLM sets a stream's cost before the stream has ended, so that cost is ignored.
        if reply.stated_cost is None and not reply.is_streamed:
            reply.stated_cost = get(hidden, "response_cost") or None  # 0 stands for an unknown price

    def _read_snapshot(self, snapshot: object) -> None:
        reply = self.reply
        protocol, _ = recognise(snapshot)
        if protocol is None or reply.is_complete:
            return
        reply.expects_end = True
        protocol.read_response(snapshot, reply)
        reply.has_output |= reply.is_complete
        if not reply.is_complete:
            reply.usage.output_tokens = None

    def _read_http(self, response: object, status: int) -> None:
        """Read the status, and a JSON body that has been loaded; any other body is left to the service."""
        self.reply.has_output = True
        self.reply.failed |= status >= _FIRST_ERROR_STATUS
        content = get(response, "_content")
        if isinstance(content, bytes):
            with suppress(ValueError):
                self.read(json.loads(content))


def http_status(payload: object) -> int | None:
    """Return the status of a response of requests, httpx, aiohttp or urllib; None for anything else."""
    if isinstance(payload, dict) or get(payload, "headers") is None:
        return None
    return count(payload, "status_code", "status")


def _read_unknown(payload: object, reply: ModelReply) -> None:
    """Read the fields that most APIs share: the model's name, token counts, and an error instead of an answer."""
    if isinstance(payload, (str, bytes)):
        return
    reply.set_model(get(payload, "model"))

    usage = get(payload, "usage")
    if count(usage, "input_tokens") and not reply.is_streamed:
        reply.usage.input_tokens = count(usage, "input_tokens")
        reply.usage.output_tokens = count(usage, "output_tokens")

    if error := get(payload, "error"):
        reply.failed |= text(get(error, "message")) is not None or (isinstance(payload, dict) and len(payload) == 1)
        reply.failed |= getattr(payload, "model", "") is None  # SDKs parse an unexpected body as an empty response
