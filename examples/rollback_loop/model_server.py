"""A local stand-in for the APIs of OpenAI and Anthropic that misbehaves on request."""

import json
import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

FAULTS = ("swap", "429", "flaky", "hang", "stall", "cut", "drop")
FLAKY_SHARE = 0.4
DATED = {
    "gpt-4o": "gpt-4o-2024-08-06",
    "gpt-4.1": "gpt-4.1-2025-04-14",
    "gpt-5": "gpt-5-2025-08-07",
    "claude-haiku-4-5": "claude-haiku-4-5-20251001",
}
WORDS = ("Your order", " is on", " its way.")

Json = dict[str, Any]


def chat(model: str) -> tuple[Json, list[Json]]:
    """Return an answer of Chat Completions: whole, and as a stream."""
    usage = {"prompt_tokens": 100, "completion_tokens": 20, "total_tokens": 120}
    usage["prompt_tokens_details"] = {"cached_tokens": 40}
    head = {"id": "chat_1", "object": "chat.completion.chunk", "created": 1, "model": model}
    deltas = [{"role": "assistant", "content": ""}, *({"content": word} for word in WORDS)]
    chunks = [head | {"choices": [{"index": 0, "delta": delta}]} for delta in deltas]
    chunks.append(head | {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
    chunks.append(head | {"choices": [], "usage": usage})

    choice = {"index": 0, "message": {"role": "assistant", "content": "".join(WORDS)}, "finish_reason": "stop"}
    return head | {"object": "chat.completion", "choices": [choice], "usage": usage}, chunks


def responses(model: str) -> tuple[Json, list[Json]]:
    """Return the same for OpenAI's Responses API."""
    begun = {"id": "resp_1", "object": "response", "model": model, "status": "in_progress", "output": []}
    usage = {"input_tokens": 100, "output_tokens": 20, "input_tokens_details": {"cached_tokens": 40}}
    message = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "".join(WORDS)}]}
    whole = begun | {"status": "completed", "output": [message], "usage": usage}
    return whole, [
        {"type": "response.created", "response": begun},
        *({"type": "response.output_text.delta", "delta": word} for word in WORDS),
        {"type": "response.completed", "response": whole},
    ]


def messages(model: str) -> tuple[Json, list[Json]]:
    """Return the same for Anthropic's Messages API."""
    usage = {"input_tokens": 60, "cache_read_input_tokens": 40, "output_tokens": 1}
    begun = {"id": "msg_1", "type": "message", "role": "assistant", "model": model, "content": [], "usage": usage}
    content = [{"type": "text", "text": "".join(WORDS)}]
    return begun | {"content": content, "stop_reason": "end_turn", "usage": usage | {"output_tokens": 20}}, [
        {"type": "message_start", "message": begun},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": word}} for word in WORDS),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 20}},
        {"type": "message_stop"},
    ]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        fault = self.server.faults.get(request["model"])
        if fault == "429" or (fault == "flaky" and random.random() < FLAKY_SHARE):  # noqa: S311 - no secret
            self.send_error(429)
            return
        if fault == "hang":
            self._wait_until_caller_leaves()
            return

        time.sleep(self.server.delay_s)
        api = {"completions": chat, "responses": responses, "messages": messages}[self.path.rpartition("/")[2]]
        whole, events = api(DATED["gpt-4o" if fault == "swap" else request["model"]])
        if not request.get("stream"):
            self._send("application/json", json.dumps(whole))
            return

        text = ""
        for event in events[:3] if fault in {"cut", "drop", "stall"} else events:
            if "type" in event:
                text += f"event: {event['type']}\n"
            text += f"data: {json.dumps(event)}\n\n"
        self._send("text/event-stream", text, is_whole=fault != "drop")
        if fault == "stall":
            self._wait_until_caller_leaves()

    def _wait_until_caller_leaves(self) -> None:
        with suppress(ConnectionError):
            self.rfile.read(1)

    def _send(self, content_type: str, text: str, *, is_whole: bool = True) -> None:
        with suppress(ConnectionError):
            self.send_response(200)
            self.send_header("Content-Type", content_type)
            if not is_whole:  # the socket closes in the middle of the announced body, so the caller gets an error
                self.send_header("Content-Length", str(2 * len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def model_server(faults: dict[str, str], delay_s: float = 0) -> Iterator[str]:
    """Serve until the block ends, and yield the URL. `faults` has one of `FAULTS` by model, and may change."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.faults, server.delay_s = faults, delay_s
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
