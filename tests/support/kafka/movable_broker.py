"""A proxy that gives the shared broker an address of its own, which a test may change or cut off."""

import socket
import struct
import threading
from contextlib import suppress
from functools import partial

PRODUCE, FETCH = 0, 1
"""The API keys of two requests."""
_SASL_HANDSHAKE, _SASL_AUTHENTICATE, _LOGIN_FAILED = 17, 36, 58


class MovableBroker:
    """Clients connect to `bootstrap`, and are sent on to a second port. It needs a listener without TLS."""

    def __init__(self, broker):
        self.dropped_requests = set()
        """The API keys of the requests that end their connection."""
        self.refuses_logins = False
        """Otherwise, the proxy accepts any login with SASL PLAIN."""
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
                for way in (
                    (client, broker, partial(self._check_request, client)),
                    (broker, client, self._rewrite_answer),
                ):
                    threading.Thread(target=_forward, args=way, daemon=True).start()

    def _check_request(self, client, request):
        """Return the request to pass on; None if the proxy has answered it."""
        key, version = struct.unpack(">hh", request[:4])
        if key in self.dropped_requests:
            raise ConnectionResetError
        if key == _SASL_HANDSHAKE:
            body = struct.pack(">hih", 0, 1, 5) + b"PLAIN"
        elif key == _SASL_AUTHENTICATE:
            body = struct.pack(">hhi", _LOGIN_FAILED * self.refuses_logins, 0, 0) + bytes(8 * version)
        else:
            return request
        client.sendall((4 + len(body)).to_bytes(4) + request[4:8] + body)
        return None

    def _rewrite_answer(self, answer):
        ports = self._broker_port, self._advertised.getsockname()[1]
        return answer.replace(*(b"127.0.0.1" + port.to_bytes(4) for port in ports))


def _forward(source, target, change):
    with suppress(OSError, ValueError, struct.error), source.makefile("rb") as stream:
        while size := stream.read(4):
            if message := change(stream.read(int.from_bytes(size))):
                target.sendall(size + message)
    _end(source, target)


def _end(*sockets):
    for connection in sockets:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()
