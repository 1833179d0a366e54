"""A stand-in on loopback for the APIs of PagerDuty and Opsgenie."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Pager:
    """Keeps alerts as both services do: a request with the key of an open alert wakes nobody."""

    def __init__(self):
        self.open = {}
        self.history = []
        """Has "urgent" or "quiet" for each alert that was opened, and "resolved" for each that was closed."""
        self.failures = 0
        """How many further requests fail."""
        self.url = ""

    def answer(self, path, body):
        if self.failures:
            self.failures -= 1
            return 503
        if body.get("event_action") == "resolve":
            self._close(body["dedup_key"])
        elif path.endswith("/close?identifierType=alias"):
            self._close(path.split("/")[-2])
        elif "alias" in body:
            self._open(body["alias"], body, is_urgent=body["priority"] != "P5")
        else:
            self._open(body["dedup_key"], body, is_urgent=body["payload"]["severity"] in {"critical", "error"})
        return 202

    def _open(self, key, body, *, is_urgent):
        is_new = key not in self.open
        self.open[key] = body
        if is_new:
            self.history.append("urgent" if is_urgent else "quiet")

    def _close(self, key):
        if self.open.pop(key, None):
            self.history.append("resolved")


@contextmanager
def serving_pager():
    pager = Pager()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response_only(pager.answer(self.path, body))
            self.end_headers()
            self.wfile.write(b'{"requestId": "1"}')

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        pager.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield pager
        finally:
            server.shutdown()
