"""A stand-in for four model APIs that keeps its own account of what it has served."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from typing import NamedTuple

import pytest

RATES = {  # US dollars for a million input and output tokens
    "gpt-4.1": (2, 8),
    "gpt-4.1-mini": (0.4, 1.6),
    "claude-haiku-4-5": (1, 5),
    "gemini-2.5-flash": (0.3, 2.5),
    "ours": (1, 1),  # in no price list
}
WORDS = ("It", " will", " rain.")


class Call(NamedTuple):
    """One served request. `tool` is the tool that the model calls, or None for a text."""

    id: str
    model: str
    inputs: int
    outputs: int
    tool: str | None


def _chat(call, *, running_usage=False, second_end=False):
    def usage(outputs):
        return {"prompt_tokens": call.inputs, "completion_tokens": outputs, "total_tokens": call.inputs + outputs}

    def chunk(delta, reason=None):
        return head | {"choices": [{"index": 0, "delta": {"role": "assistant", **delta}, "finish_reason": reason}]}

    head = {"id": call.id, "object": "chat.completion.chunk", "created": 1, "model": call.model}
    function = {"name": call.tool, "arguments": '{"input": "Oslo"}'}
    tool = {"tool_calls": [{"index": 0, "id": call.id, "type": "function", "function": function}]}
    message = tool if call.tool else {"content": "".join(WORDS)}
    reason = "tool_calls" if call.tool else "stop"

    chunks = [chunk(delta) for delta in ([tool] if call.tool else [{"content": word} for word in WORDS])]
    if running_usage:
        chunks = [each | {"usage": usage(number)} for number, each in enumerate(chunks, 1)]
    last = chunk({}, reason) if second_end else head | {"choices": []}
    choice = {"index": 0, "message": {"role": "assistant", **message}, "finish_reason": reason}
    whole = head | {"object": "chat.completion", "choices": [choice], "usage": usage(call.outputs)}
    return whole, [*chunks, chunk({}, reason), last | {"usage": usage(call.outputs)}]


def _responses(call):
    text = {"type": "output_text", "text": "".join(WORDS), "annotations": []}
    item = {"type": "message", "id": f"msg_{call.id}", "role": "assistant", "status": "completed", "content": [text]}
    if call.tool:
        item = {"type": "function_call", "id": call.id, "call_id": call.id, "name": call.tool}
        item["arguments"] = '{"input": "Oslo"}'
    usage = {"input_tokens": call.inputs, "output_tokens": call.outputs, "total_tokens": call.inputs + call.outputs}
    usage |= {"input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0}}
    usage |= {"output_tokens_details": {"reasoning_tokens": 0}}
    begun = {"id": f"resp_{call.id}", "object": "response", "created_at": 1, "model": call.model, "output": []}
    whole = begun | {"status": "completed", "output": [item], "usage": usage}
    place = {"output_index": 0, "content_index": 0, "item_id": item["id"]}
    return whole, [
        {"type": "response.created", "response": begun | {"status": "in_progress"}},
        {"type": "response.output_item.added", "item": item, **place},
        *({"type": "response.output_text.delta", "delta": word, **place} for word in WORDS if not call.tool),
        {"type": "response.output_item.done", "item": item, **place},
        {"type": "response.completed", "response": whole},
    ]


def _messages(call):
    empty, delta = {"type": "text", "text": ""}, {"type": "text_delta", "text": "".join(WORDS)}
    block = empty | {"text": delta["text"]}
    if call.tool:
        empty = {"type": "tool_use", "id": call.id, "name": call.tool, "input": {}}
        delta = {"type": "input_json_delta", "partial_json": '{"input": "Oslo"}'}
        block = empty | {"input": {"input": "Oslo"}}
    usage = {"input_tokens": call.inputs, "output_tokens": call.outputs}
    end = {"stop_reason": "tool_use" if call.tool else "end_turn"}
    begun = {"id": call.id, "type": "message", "role": "assistant", "model": call.model, "content": []}
    return begun | end | {"content": [block], "usage": usage}, [
        {"type": "message_start", "message": begun | {"usage": usage | {"output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": empty},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": usage},
        {"type": "message_stop"},
    ]


def _gemini(call):
    def chunk(parts, outputs, **end):
        usage = {"promptTokenCount": call.inputs, "candidatesTokenCount": outputs}
        candidate = {"content": {"role": "model", "parts": parts}, **end}
        return {"modelVersion": call.model, "responseId": call.id, "candidates": [candidate], "usageMetadata": usage}

    part = {"functionCall": {"name": call.tool, "args": {"input": "Oslo"}}} if call.tool else {"text": "".join(WORDS)}
    whole = chunk([part], call.outputs, finishReason="STOP")
    return whole, [chunk([part], 1), chunk([{"text": ""}], call.outputs, finishReason="STOP")]


def _server_sent(event):
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n"


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        path, _, method = self.path.partition("?")[0].partition(":")
        name = path.rpartition("/")[2]
        call = self.server.serve(request.get("model", name))
        render = {"completions": _chat, "responses": _responses, "messages": _messages}.get(name, _gemini)
        whole, events = render(call, **self.server.habits)

        content_type, body = "application/json", json.dumps(whole)
        if request.get("stream") or method.startswith("stream"):
            content_type = "text/event-stream"
            body = "".join(map(_server_sent, events))
        self.send_response_only(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body.encode())


class BillingServer(ThreadingHTTPServer):
    """Answers with the calls of `tools` in turn, where None is a text, and then with texts."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.tools = []
        self.habits = {}
        self.served = []
        self._numbers = count(1)

    def serve(self, model):
        number = next(self._numbers)
        tool = self.tools.pop(0) if self.tools else None
        self.served.append(Call(f"call{number}", model, 1000 + 600 * number, 100 + number, tool))
        return self.served[-1]

    def settle(self):
        """Return the bill since the last settlement, in the fields of `ai_model_call`."""
        calls, self.served = self.served, []
        cost = sum(call.inputs * RATES[call.model][0] + call.outputs * RATES[call.model][1] for call in calls) / 1e6
        return {
            "modelCalls": len(calls),
            "inputTokens": sum(call.inputs for call in calls),
            "outputTokens": sum(call.outputs for call in calls),
            "estimatedCost": pytest.approx(cost),
        }


@contextmanager
def billing_server():
    with BillingServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        try:
            yield server
        finally:
            server.shutdown()
