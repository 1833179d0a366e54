"""A local server that gives whatever answer a test sets, and a service that records one run."""

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from evidence_client import Evidence, MemoryPublisher, Route
from evidence_client.guard import warn_once
from tests.support.client.assignments import assigned


@pytest.fixture(autouse=True)
def _forget_warnings():
    warn_once.cache_clear()


class Handler(BaseHTTPRequestHandler):
    """Sends the next answer, whatever the request."""

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        answers = self.server.answers
        status, content_type, body = answers.pop(0) if len(answers) > 1 else answers[0]
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Type", content_type)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


class Provider(ThreadingHTTPServer):
    """Gives its answers in order, and repeats the last one."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.answers = []

    def sends(self, content_type, body, status=200):
        self.answers.append((status, content_type, body))

    def answers_with(self, body, status=200):
        """Send JSON, or a list as server-sent events."""
        if isinstance(body, dict):
            self.sends("application/json", json.dumps(body).encode(), status)
            return
        names = [f"event: {event['type']}\n" if "type" in event else "" for event in body]
        events = [f"{name}data: {json.dumps(event)}\n\n" for name, event in zip(names, body, strict=True)]
        self.sends("text/event-stream", "".join(events).encode(), status)


@pytest.fixture
def provider():
    with Provider() as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        yield server
        server.shutdown()


class Recorder:
    """One run of a variation whose model is `planned`."""

    def __init__(self):
        self.published = MemoryPublisher()
        self.evidence = Evidence(self.published)

    def run(self, planned="planned", **options):
        return self.evidence.run(assigned(promised=Route(planned)), **options)

    @property
    def call(self):
        """The fields of the exposure and of its measurements."""
        [exposure] = self.published.exposures
        [outcome] = self.published.outcomes
        assert "order" not in str(self.published.messages)
        return exposure | outcome

    @property
    def marks(self):
        """What is true of the call."""
        return {name for name, value in self.call.items() if value is True}

    @property
    def measured(self):
        assert self.evidence.counts().skipped == {}
        return tuple(self.call.get(name) for name in ("modelRoute", "inputTokens", "outputTokens", "estimatedCost"))


@pytest.fixture
def recorder():
    return Recorder()
