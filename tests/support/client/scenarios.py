"""Requests that test both clients: what the model server does, and what must be published."""

import json
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

MODEL, SMALL = "gpt-4.1", "gpt-4.1-mini"
COSTS = {MODEL: 0.0028, SMALL: 0.00056}  # list prices of 1,000 input and 100 output tokens


class Scenario(NamedTuple):
    """`replies` are the server's in turn; the other fields say how the service and its events differ from the usual."""

    replies: list
    exposure: dict
    outcome: dict
    service: dict = {}  # noqa: RUF012 - never changed
    modes: tuple = ("whole", "stream")
    calls: list | None = None
    """The model and ending of each listed call."""


def spent(*models):
    calls = len(models)
    tokens = {"modelCalls": calls, "inputTokens": 1000 * calls, "cachedInputTokens": 0, "outputTokens": 100 * calls}
    return tokens | {"estimatedCost": sum(COSTS[model] for model in models)}


def paid(*models, **endings):
    return spent(*models) | dict.fromkeys(("refused", "filtered", "truncated", "empty"), False) | endings


FAILED, CANCELLED, UNPAID, STREAM = {"failed": True}, {"cancelled": True}, {"modelCalls": 1}, ("stream",)
OVERLOADED, ERROR = FAILED | {"errorType": "InternalServerError"}, f"{MODEL} failed InternalServerError"
_SCENARIOS = {
    "answer": Scenario(["stop"], {}, paid(MODEL)),
    "truncated": Scenario(["length"], {}, paid(MODEL, truncated=True)),
    "empty": Scenario(["empty"], FAILED, paid(MODEL, empty=True)),
    "empty_is_allowed": Scenario(["empty"], {}, paid(MODEL), {"allow_empty": True}),
    "empty_after_a_tool": Scenario(
        ["tool_calls", "empty"], FAILED, paid(MODEL, MODEL, empty=True), calls=[MODEL, f"{MODEL} empty"]
    ),
    "empty_after_text_and_a_tool": Scenario(["text_and_tool", "empty"], {}, paid(MODEL, MODEL), calls=[MODEL] * 2),
    "aborted": Scenario(["abort"], FAILED | {"errorType": "abort"}, spent(MODEL)),
    "unknown_ending": Scenario(["novel"], {}, spent(MODEL)),
    "tools": Scenario(["tool_calls", "tool_calls", "stop"], {}, paid(MODEL, MODEL, MODEL), calls=[MODEL] * 3),
    "side_model": Scenario(
        ["stop"] * 2,
        {"settings": {"helperModels": SMALL}},
        paid(SMALL, MODEL),
        {"helper": SMALL},
        calls=[f"{SMALL} helper", MODEL],
    ),
    "gateway_replaces_a_step": Scenario(
        [f"tool_calls {SMALL}", "stop"],
        {"modelRoute": SMALL, "settings": {"stepModels": MODEL}},
        paid(SMALL, MODEL),
        calls=[SMALL, MODEL],
    ),
    "retry": Scenario(["tool_calls", "error", "stop"], {}, paid(MODEL, MODEL), calls=[MODEL, ERROR, MODEL]),
    "retries_fail": Scenario(["error"] * 2, OVERLOADED, {}, calls=[ERROR] * 2),
    "later_step_fails": Scenario(
        ["tool_calls", "error", "error"], OVERLOADED, paid(MODEL), calls=[MODEL, ERROR, ERROR]
    ),
    "fallback": Scenario(
        ["error", "error", "stop"],
        {"modelRoute": SMALL, "fallbackUsed": True},
        paid(SMALL),
        {"fallback": SMALL},
        ("whole",),
        [ERROR, ERROR, SMALL],
    ),
    "deadline": Scenario(["hang"], CANCELLED, {}),
    "deadline_after_a_tool": Scenario(["tool_calls", "hang"], CANCELLED, paid(MODEL), calls=[MODEL]),
    "cut": Scenario(["cut"], FAILED, UNPAID, modes=STREAM),
    "abandoned": Scenario(["stall"], {}, UNPAID | {"abandoned": True}, {"abandons": True}, STREAM),
}
SCENARIOS = {f"{name}.{mode}": scenario for name, scenario in _SCENARIOS.items() for mode in scenario.modes}


class _Handler(BaseHTTPRequestHandler):
    """Serves chat completions at /CALLER/SCENARIO, and `hangs` there, which answers once a request hangs."""

    def do_GET(self):
        _, caller, name, _ = self.path.split("/")
        hangs = "hang" in SCENARIOS[name].replies and self._hanging(caller, name).wait(120)
        self._begin(200 if hangs else 404)

    def do_POST(self):
        _, caller, name, *_ = self.path.split("/")
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        reply, _, model = SCENARIOS[name].replies[self.server.turns[caller, name]].partition(" ")
        self.server.turns[caller, name] += 1
        if reply == "error":
            self._begin(500)
            self.wfile.write(b'{"error": {"message": "overloaded"}}')
        elif reply == "hang":
            self._hanging(caller, name).set()
        else:
            self._complete(reply, model or request["model"], is_stream=request.get("stream"))
        if reply in {"hang", "stall"}:
            with suppress(OSError):
                self.rfile.read()  # until the client leaves

    def _hanging(self, *request):
        return self.server.hanging.setdefault(request, threading.Event())

    def _complete(self, reply, model, *, is_stream):
        identity = f"id{self.server.turns.total()}"
        call = {"index": 0, "id": identity, "type": "function", "function": {"name": "search", "arguments": "{}"}}
        text, tool = {"content": "a secret"}, {"tool_calls": [call]}
        content, reason = {
            "tool_calls": (tool, "tool_calls"),
            "text_and_tool": (text | tool, "tool_calls"),
            "empty": ({"content": "\n"}, "stop"),
        }.get(reply, (text, reply))
        message = {"role": "assistant"} | content
        head = {"id": identity, "created": 1, "model": model, "object": "chat.completion" + ".chunk" * bool(is_stream)}
        usage = {"usage": {"prompt_tokens": 1000, "completion_tokens": 100, "total_tokens": 1100}}
        if not is_stream:
            self._begin(200)
            choices = [{"index": 0, "message": message, "finish_reason": reason}]
            self.wfile.write(json.dumps(head | usage | {"choices": choices}).encode())
            return

        self._begin(200, "text/event-stream")
        chunks = [json.dumps(head | {"choices": [{"index": 0, "delta": message}]})]
        if reply not in {"cut", "stall"}:
            chunks += [json.dumps(head | {"choices": [{"index": 0, "delta": {}, "finish_reason": reason}]})]
            chunks += [json.dumps(head | usage | {"choices": []}), "[DONE]"]
        self.wfile.write("".join(f"data: {chunk}\n\n" for chunk in chunks).encode())

    def _begin(self, status, content_type="application/json"):
        self.send_response_only(status)
        self.send_header("Content-Type", content_type)
        self.send_header("retry-after-ms", "1")
        self.end_headers()


@contextmanager
def model_server():
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.turns, server.hanging = Counter(), {}
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
