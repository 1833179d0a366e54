"""A proxy for an S3 server that delays or refuses requests, drops responses, and counts the requests."""

import http.client
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.connection import wait
from urllib.parse import parse_qs, urlsplit

BUSY = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"
DENIED = b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"


@dataclass
class FaultyStore:
    """The proxy's address, its faults, which may be changed at any time, and its counters.

    `refused`, `lost` and `late` are shares of all requests. A refused request gets a 503 and has no effect. A lost
    one is carried out, but the connection closes without a response. A late one is carried out after `late_s`, when
    its sender may be dead.
    """

    endpoint: str
    latency_s: float = 0.0
    refused: float = 0.0
    lost: float = 0.0
    late: float = 0.0
    late_s: float = 1.0
    denies: Callable[[str, str], bool] = lambda _method, _path: False
    """The requests that get a 403."""
    requests: Counter[str] = field(default_factory=Counter)
    """By kind, as S3 bills them: PUT, COPY, LIST, GET, HEAD, DELETE."""
    faults: Counter[str] = field(default_factory=Counter)


@contextmanager
def faulty_store(upstream: str, seed: int = 0) -> Iterator[FaultyStore]:
    """Run the proxy on loopback for the server at `upstream`; it starts without faults."""
    server = _Server(("127.0.0.1", 0), _Handler)
    store = server.store = FaultyStore(f"http://127.0.0.1:{server.server_port}")
    server.upstream, server.rng = urlsplit(upstream).netloc, random.Random(seed)  # noqa: S311
    thread = threading.Thread(target=server.serve_forever, name="faulty store")
    thread.start()
    try:
        yield store
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 256
    store: FaultyStore
    upstream: str
    rng: random.Random

    def handle_error(self, *_: object) -> None:
        """Log nothing: tests kill clients on purpose."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server
    _connection: http.client.HTTPConnection | None = None

    def _answer(self) -> None:
        store, chance = self.server.store, self.server.rng.random()
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        store.requests[self._kind()] += 1
        time.sleep(store.latency_s)
        if store.denies(self.command, self.path):
            self._send(403, [("Content-Type", "application/xml")], b"" if self.command == "HEAD" else DENIED)
            return
        if chance < store.refused:
            store.faults["refused"] += 1
            self._send(503, [("Content-Type", "application/xml")], BUSY)
            return
        if store.refused + store.lost <= chance < store.refused + store.lost + store.late:
            store.faults["late"] += 1
            time.sleep(store.late_s)
        status, headers, answer = self._forward(body)
        if chance < store.refused + store.lost:
            store.faults["lost"] += 1
            self.close_connection = True
            return
        self._send(status, headers, answer)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _answer  # noqa: N815 - names of the base class

    def finish(self) -> None:
        if self._connection:
            self._connection.close()
        super().finish()

    def _kind(self) -> str:
        if "x-amz-copy-source" in self.headers:
            return "COPY"
        query = parse_qs(urlsplit(self.path).query, keep_blank_values=True)
        if "list-type" in query:
            return "LIST"
        return "DELETE" if "delete" in query else self.command

    def _forward(self, body: bytes) -> tuple[int, list[tuple[str, str]], bytes]:
        connection = self._connection = self._connection or http.client.HTTPConnection(self.server.upstream, timeout=60)
        if connection.sock and wait([connection.sock], timeout=0):  # MinIO has closed it while it was idle
            connection.close()  # the request opens a new one
        connection.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
        for name, value in self.headers.items():
            connection.putheader(name, value)
        connection.endheaders(body)
        answer = connection.getresponse()
        content = answer.read()
        hidden = {"transfer-encoding", "connection", *(() if self.command == "HEAD" else ("content-length",))}
        return answer.status, [each for each in answer.getheaders() if each[0].lower() not in hidden], content

    def _send(self, status: int, headers: list[tuple[str, str]], content: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        if self.command != "HEAD":
            self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)
