"""Reads a response, a stream or an agent's result into one `ModelReply` for each of its model calls.

A stream that was cut off without an error is detected only if `protocols/` has a module for its API.

Uses private fields: `_hidden_params` of LiteLLM, and `_content` of requests and httpx.
"""

import json
import sys
import time
from collections.abc import Hashable
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, SupportsFloat

from evidence_client import errors, frameworks
from evidence_client.fields import count, get, text
from evidence_client.loops import earlier_responses
from evidence_client.protocols import ModelProtocol, chat, gemini, langchain, recognise
from evidence_client.responses import ModelReply, Replies, RequestMemory

_SNAPSHOTS: Final = ("current_message_snapshot", "current_completion_snapshot")
_COLLECTED: Final = ("ParsedMessage", "ParsedBetaMessage", "ParsedChatCompletion")
"""The classes that the SDKs' stream helpers return from `get_final_…`, even if the stream was cut."""
_FIRST_ERROR_STATUS: Final = 400
_SHORTEST_CALL_S: Final = 0.001
"""A response that is passed this soon after another was already there, as after `asyncio.gather`."""


class ReplyReader:
    """Reads one object that the service has passed, or the chunks that it passes one by one.

    Times are seconds on a monotonic clock.
    """

    def __init__(self, request: RequestMemory, *, is_helper: bool = False) -> None:
        self.replies = Replies(request)
        self.is_helper = is_helper
        self.route: str | None = None
        """The model of steps that name none."""
        self.is_failure = False
        """Whether the reader only stands for a call that raised an error, and has read nothing."""
        self.handled_error = errors.identify(sys.exc_info()[1])
        """Identifies the error that the service was handling when it passed the response."""
        self.protocol: ModelProtocol | None = None
        self.framework: frameworks.Framework | None = None
        self.stream: Any = None
        self.response: object = None
        self.source: object = None
        """The latest response, result or chunk that was read."""
        self.failure_number: int | None = None
        """From `errors.number_failure`, if an error has ended the latest call."""
        self.cost: SupportsFloat | None = None
        """The cost that the caller passed, for all of these replies."""
        self.is_observed = False
        """Whether the client sees the stream's chunks. Only then can it tell that the stream had no output."""
        self.is_passed_on = False
        """Whether the service was given an `ObservedStream` in place of the original stream, and still has it."""
        self.was_interrupted = False
        """Whether its task was cancelled while reading the stream."""
        self.began_at: float | None = None
        """When its first call began, at the earliest; None if that is unknown."""
        self.first_token_at: float | None = None
        self.last_chunk_at: float | None = None
        """When the service got its latest chunk; None while it waits for the next chunk."""
        self.ended_at: float | None = None
        self.was_dropped = False
        """Whether the stream may have been ended by a garbage collection, so that `ended_at` means nothing."""
        self._last_item: object = None
        self._has_raised = False
        self._has_whole_items = False
        self._provider_model: str | None = None

    @property
    def reply(self) -> ModelReply:
        """The reply of the latest model call."""
        return self.replies.current

    @property
    def is_understood(self) -> bool:
        return bool(self.protocol or self.framework or self.reply.usage.model or self.reply.failed)

    @property
    def is_unfinished(self) -> bool:
        """Whether the stream's latest call was seen to begin, but not to end."""
        reply = self.reply
        return self.is_observed and not reply.is_complete and (reply.expects_end or self.is_passed_on)

    @property
    def awaits_error(self) -> bool:
        """Whether the latest call has gone wrong without raising an error so far, like a response with status 500."""
        has_broken_off = self.is_unfinished and (self.ended_at is None or self.was_interrupted)
        return not self._has_raised and (self.reply.failed or has_broken_off)

    @property
    def read_at(self) -> float | None:
        """When the response or the stream ended, or else when its latest chunk arrived."""
        return self.ended_at or self.last_chunk_at

    def identify(self, reply: ModelReply) -> Hashable:
        """Return what one of the calls has in common with the same call in another run; None if there is nothing."""
        tokens = reply.usage.input_tokens, reply.usage.output_tokens
        if isinstance(reply.id, str):
            return reply.id, *tokens
        return self.failure_number if self.source is None else (id(self.source), *tokens)

    def latency_ms(self, reply: ModelReply) -> float | None:
        """Return how long one of the calls took; None if that is unknown, as for the calls in an agent's result."""
        steps = self.replies.steps
        if len(steps) == 1 and not self.replies.helpers:
            began_at, ended_at = self.began_at, None if self.was_dropped else self.read_at
        elif reply.last_seen_at is None:
            return None
        else:
            earlier = [*takewhile(lambda step: step is not reply, steps)]
            began_at = earlier[-1].last_seen_at if earlier else self.began_at
            ended_at = reply.last_seen_at
            if earlier and began_at is not None:
                began_at = self.replies.request.tools.skip(began_at, reply.first_seen_at or ended_at)

        if began_at is None or ended_at is None or ended_at - began_at < _SHORTEST_CALL_S:
            return None
        return round((ended_at - began_at) * 1000, 3)

    def ending_of(self, reply: ModelReply) -> str | None:
        """Return the `ending` of one of the calls, as `evidence.calls` has it; None if it was answered."""
        if reply.failed:
            return "failed"
        if reply is self.reply and self.is_unfinished:
            return "abandoned" if reply.has_output and not self.was_interrupted else "cancelled"
        return None if reply.ending == "finished" else reply.ending

    def read_error(self, error: BaseException) -> None:
        """Record the error that has ended the latest call."""
        self._has_raised = True
        self.failure_number = errors.number_failure(error)
        errors.claim(error, self.replies.request.number)
        if reason := errors.finish_reason(error):
            self.reply.finish(reason)
        else:
            self.reply.fail(errors.error_type(error))

    def is_continued_by(self, payload: object) -> bool:
        """Return whether the payload is a further chunk of this reply's stream, or its final message."""
        reply = self.reply
        if not self.replies.is_streamed:
            return False
        if payload is self.stream or (self.framework and self.stream is None and self.framework.is_event(payload)):
            return True
        if reply.id and (payload_id := get(payload, "id")):
            return bool(payload_id == reply.id) and not reply.failed

        protocol, part = recognise(payload)
        if part == "response":  # the last chunk of Gemini and Ollama
            return protocol is self.protocol and not self.is_passed_on and not reply.is_complete
        return protocol is not None and not (reply.is_complete and protocol.begins_call(payload, reply))

    def read(self, payload: object) -> None:
        """Read a whole response, an agent's result, or a single chunk."""
        if (status := http_status(payload)) is not None:
            self._read_http(payload, status)
            return

        self.source = payload
        protocol, part = recognise(payload)
        if protocol is None and (framework := frameworks.recognise_result(payload)):
            self._read_result(payload, framework)
        elif part == "chunk" or (protocol is None and frameworks.recognise_event(payload)):
            self.protocol = protocol or self.protocol
            if self.ended_at is None:
                self.read_chunk(payload)
        else:
            self.ended_at = time.perf_counter()
            self.protocol = protocol or self.protocol
            self.response = payload
            self._read_response(payload, protocol)

    def read_chunk(self, chunk: object) -> None:
        """Read an item of a stream: a chunk, an agent's event, or a whole response or inner stream of a tool loop."""
        self.replies.is_streamed = True
        self.is_observed = True
        previous, self._last_item = self._last_item, chunk
        self.source = chunk
        if self.protocol is None and self.framework is None and not isinstance(chunk, (str, bytes)):
            self.protocol, part = recognise(chunk)
            is_whole = part == "response" and not chat.is_text_completion(chunk)
            self._has_whole_items = is_whole or _is_inner_stream(chunk)
            self.framework = None if self.protocol else frameworks.recognise_event(chunk)

        if self.framework is not None:
            self.framework.read_event(chunk, self.replies)
        elif self._has_whole_items and _is_inner_stream(chunk):
            self._read_snapshot(previous)
            self.replies.begin().expects_end = True
            return
        elif self.protocol is None:
            self.reply.has_output |= bool(chunk)
            _read_unknown(chunk, self.reply, is_chunk=True)
        else:
            self._read_protocol_item(chunk, self.protocol)

        if self.first_token_at is None:
            self.read_gateway(chunk)
            if self.reply.has_output:
                self.first_token_at = time.perf_counter()
        self.last_chunk_at = time.perf_counter()

    def read_end(self) -> None:
        """Read what an SDK has accumulated of the stream. Never raises."""
        if self.protocol is gemini and self.stream is None and not self.reply.has_output:
            self.reply.is_complete = True  # a whole response without candidates has the shape of a chunk
        if self.protocol is langchain and self.stream is None and langchain.ends_stream(self._last_item):
            self.read_exhausted()
        if self.framework is not None and frameworks.is_streaming(self.stream):
            self._read_calls(self.stream, self.framework)
        self._read_snapshot(self._last_item if self._has_whole_items else self.stream)
        with suppress(Exception):
            self.read_gateway(self._last_item)
        if self.reply.expects_end and not self.reply.is_complete:
            self.reply.usage.output_tokens = None  # a running count, which the provider has exceeded

    def read_exhausted(self) -> None:
        """Check whether a stream that ended without an error is complete. A proxy may have closed it early."""
        reply = self.reply
        if reply.expects_end or self._last_item is None:
            reply.failed |= not reply.is_complete
        else:
            reply.is_complete = True

    def read_gateway(self, response: object) -> None:
        """Read what LiteLLM adds. Its chunks name the requested model, not the model that answered."""
        reply = self.reply
        if hidden := get(response, "_hidden_params"):
            reply.fell_back |= bool(count(get(hidden, "additional_headers"), "x-litellm-attempted-fallbacks"))
            reply.is_cache_hit |= get(hidden, "cache_hit") is True
            self._provider_model = text(get(hidden, "provider_response_model")) or self._provider_model
        reply.set_model(self._provider_model)
        if not hidden or self.ended_at is None:
            return

        if reply.usage.output_tokens is None:
            chat.read_usage(get(hidden, "usage"), reply)
        # LiteLLM sets a stream's cost before the stream has ended, so that cost is ignored.
        if reply.stated_cost is None and not self.replies.is_streamed:
            reply.stated_cost = get(hidden, "response_cost") or None  # 0 stands for an unknown price

    def adopt_turns(self, turns: list[ModelReply]) -> None:
        """Replace the replies by all turns of the tool runner that they came from."""
        last = turns[-1]
        if last.id is None and self.reply.id not in {turn.id for turn in turns[:-1]}:
            self.reply.is_compaction = last.is_compaction
            turns[-1] = self.reply  # the service has left the runner within this streamed turn
        elif self.reply.failed:
            step = next((turn for turn in reversed(turns) if not turn.is_compaction), last)
            step.failed |= step.calls_tool  # the runner has raised an error before its answer
        self.replies.steps = turns

    def _read_protocol_item(self, item: object, protocol: ModelProtocol) -> None:
        reply = self.reply
        part = protocol.classify(item)
        if part is None:  # an error, or an item that the service has added to the stream
            is_chat_error = protocol is chat and bool(get(item, "error"))
            reply.failed |= is_chat_error or get(item, "type") == "error"
            return

        if part == "response" and self._has_whole_items and protocol is not gemini:
            reply = self.replies.begin()
            _read_whole(item, protocol, reply)
            self.read_gateway(item)
        else:
            if protocol.begins_call(item, reply):
                reply = self.replies.begin()
            protocol.read_chunk(item, reply)
        reply.last_seen_at = time.perf_counter()
        if reply.first_seen_at is None:
            reply.first_seen_at = reply.last_seen_at

    def _read_response(self, response: object, protocol: ModelProtocol | None) -> None:
        if protocol is None:
            self.reply.is_complete = self.reply.has_output = True
            _read_unknown(response, self.reply, is_chunk=False)
        elif self.replies.is_streamed:  # the stream's last chunk or final message
            _read_whole(response, protocol, self.reply)
        else:
            for step in (*earlier_responses(response), response):
                _read_whole(step, protocol, self.replies.begin())
            if protocol is gemini and len(self.replies.steps) == 1:
                self.replies.helpers += gemini.discarded_calls(response)
        self.read_gateway(response)

    def _read_result(self, result: object, framework: frameworks.Framework) -> None:
        self.framework = framework
        self.reply.has_output = True
        if frameworks.is_streaming(result):  # `read_end` reads the result later
            self.stream = result
            self.replies.is_streamed = True
            if framework is frameworks.pydantic_ai:  # it returns the result when the output begins
                self.first_token_at = self.first_token_at or time.perf_counter()
        else:
            self.ended_at = time.perf_counter()
            self._read_calls(result, framework)
            self.reply.is_complete = True

    def _read_calls(self, result: object, framework: frameworks.Framework) -> None:
        try:
            framework.read_result(result, self.replies)
        except Exception as error:  # noqa: BLE001 - a part of the bill must not pass for the whole
            gap = f"the agent's result could not be read ({type(error).__name__}); use a supported version"
            self.replies.helpers.append(ModelReply(model_calls=None, bill_gap=gap))

    def _read_snapshot(self, stream: object) -> None:
        """Read the response that an SDK's stream helper has assembled, unless its chunks were observed to the end."""
        reply = self.reply
        for name in _SNAPSHOTS:
            with suppress(Exception):  # most streams have no snapshot, and SDKs raise an error before the first chunk
                snapshot = getattr(stream, name)
                protocol, _ = recognise(snapshot)
                if protocol is not None and not reply.is_complete:
                    self.protocol = self.protocol or protocol
                    reply.expects_end = True
                    protocol.read_response(snapshot, reply)
                    reply.has_output |= reply.is_complete

    def _read_http(self, response: object, status: int) -> None:
        """Read the status, and a JSON body that has been loaded; any other body is left to the service."""
        self.reply.has_output = True
        content = get(response, "_content")
        if isinstance(content, bytes):
            with suppress(ValueError):
                self.read(json.loads(content))
        self.source = response
        if status >= _FIRST_ERROR_STATUS:
            self.reply.fail(str(status))
            self.reply.has_output = False


def http_status(payload: object) -> int | None:
    """Return the status of a response of requests, httpx, aiohttp or urllib; None for anything else."""
    if isinstance(payload, dict) or get(payload, "headers") is None:
        return None
    return count(payload, "status_code", "status")


def _is_inner_stream(item: object) -> bool:
    """Return whether a stream's item is itself a stream, as in Anthropic's streaming tool runner."""
    return any(hasattr(type(item), name) for name in _SNAPSHOTS)


def _read_whole(response: object, protocol: ModelProtocol, reply: ModelReply) -> None:
    reply.is_complete = reply.has_output = True
    protocol.read_response(response, reply)

    may_be_collected = type(response).__name__.startswith(_COLLECTED)
    has_end = reply.reason or (protocol is chat and reply.usage.output_tokens)
    if may_be_collected and not has_end:
        reply.note_cut()


def _read_unknown(payload: object, reply: ModelReply, *, is_chunk: bool) -> None:
    """Read token counts, and an error instead of an answer. No text is read: the payload may be a structured answer."""
    if isinstance(payload, (str, bytes)):
        return

    usage = get(payload, "usage")
    if count(usage, "input_tokens") and not is_chunk:
        reply.usage.input_tokens = count(usage, "input_tokens")
        reply.usage.output_tokens = count(usage, "output_tokens")

    if error := get(payload, "error"):
        if isinstance(payload, dict):
            reply.failed |= text(get(error, "message")) is not None or len(payload) == 1
        else:  # SDKs parse an unexpected body as an empty response
            reply.failed |= hasattr(payload, "usage") or get(payload, "type") == "error"
