"""A proxy that gives the shared broker an address of its own, which a test may change or cut off."""

import socket
import threading
from contextlib import suppress

FETCH = 1
"""The API key of a fetch."""


class MovableBroker:
    """Clients connect to `bootstrap`, and are sent on to a second port. It needs a listener without TLS."""

    def __init__(self, broker):
        self.dropped_requests = set()
        """The API keys of the requests that end their connection."""
        self._broker_port = broker.port
        self._connections = []
        self._bootstrap = self._listen()
        self._advertised = self._listen()
        self.bootstrap = f"127.0.0.1:{self._bootstrap.getsockname()[1]}"

    def move(self):
        """End all connections, and advertise another port."""
        former, self._advertised = self._advertised, self._listen()
        _end(former, *self._connections)

    def close(self):
        _end(self._bootstrap, self._advertised, *self._connections)

    def _listen(self):
        listener = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        return listener

    def _accept(self, listener):
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                broker = socket.create_connection(("127.0.0.1", self._broker_port))
                self._connections += [client, broker]
                for way in ((client, broker, self._check_request), (broker, client, self._rewrite_answer)):
                    threading.Thread(target=_forward, args=way, daemon=True).start()

    def _check_request(self, request):
        if int.from_bytes(request[:2]) in self.dropped_requests:
            raise ConnectionResetError
        return request

    def _rewrite_answer(self, answer):
        ports = self._broker_port, self._advertised.getsockname()[1]
        return answer.replace(*(b"127.0.0.1" + port.to_bytes(4) for port in ports))


def _forward(source, target, change):
    with suppress(OSError, ValueError), source.makefile("rb") as stream:
        while size := stream.read(4):
            target.sendall(size + change(stream.read(int.from_bytes(size))))
    _end(source, target)


def _end(*sockets):
    for connection in sockets:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()
