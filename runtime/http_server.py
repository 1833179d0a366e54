"""Runs an aiohttp application with limits on the number and duration of connections, which aiohttp does not have.

Without them, 1,000 half-sent requests take the file descriptors that checkpoints and queries need.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, cast

from aiohttp import web
from aiohttp.typedefs import Handler

log = logging.getLogger(__name__)

_BACKLOG: Final = 64  # connections accepted in one turn of the event loop
_MAX_HEADER_BYTES: Final = 64 * 1024  # bytes; the cookies of login proxies exceed aiohttp's 8 KB

_PROTOCOL_LOG: Final = logging.getLogger(f"{__name__}.protocol")
_PROTOCOL_LOG.disabled = True  # aiohttp logs each malformed request with its text, which may have a unit ID


class HttpServer:
    """Answers one request per connection."""

    def __init__(self, app: web.Application, *, max_connections: int, timeout_s: float) -> None:
        """Give each client `timeout_s` to send its request, and the same again to read the response."""
        app.middlewares.insert(0, self._handle)
        self._runner = web.AppRunner(
            app, access_log=None, logger=_PROTOCOL_LOG, shutdown_timeout=1, max_field_size=_MAX_HEADER_BYTES
        )
        self._max_connections = max_connections
        self._timeout_s = timeout_s
        self._server: asyncio.Server | None = None
        self._deadlines: dict[asyncio.Transport, asyncio.TimerHandle] = {}
        """The timeout of each connection, oldest first. A timeout is cancelled while its request is handled."""
        self._has_warned = False

    async def start(self, host: str, port: int) -> list[tuple[str, int]]:
        """Start to listen, and return each address with its port. Raises OSError."""
        await self._runner.setup()
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _NewConnection(self._admit), host, port, backlog=_BACKLOG)
        return [socket.getsockname()[:2] for socket in self._server.sockets]

    async def close(self) -> None:
        """Stop listening, and drop all connections."""
        if self._server is not None:
            self._server.close()
        for transport in [*self._deadlines]:
            self._drop(transport)
        if self._runner.server is not None:
            await self._runner.cleanup()

    def _admit(self, transport: asyncio.Transport) -> None:
        """Hand a new connection to aiohttp. Beyond the limit, drop the oldest one that waits for its client."""
        protocol = cast("web.Server", self._runner.server)()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        self._set_deadline(transport)

        for closed in [other for other in self._deadlines if not _is_open(other)]:
            self._drop(closed)
        if len(self._deadlines) <= self._max_connections:
            return
        self._drop(next(other for other, deadline in self._deadlines.items() if not deadline.cancelled()))
        if not self._has_warned:
            self._has_warned = True
            log.warning("the web server has more than %d connections; it closes the oldest", self._max_connections)

    @web.middleware
    async def _handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        transport = request.transport
        if transport in self._deadlines:
            self._deadlines[transport].cancel()
        try:
            response = await handler(request)
        except web.HTTPException as answer:
            answer.force_close()
            raise
        except Exception:
            log.exception("a request has failed")
            raise
        finally:
            if transport in self._deadlines:
                self._set_deadline(transport)
        response.force_close()
        return response

    def _set_deadline(self, transport: asyncio.Transport) -> None:
        self._deadlines[transport] = asyncio.get_running_loop().call_later(self._timeout_s, self._drop, transport)

    def _drop(self, transport: asyncio.Transport) -> None:
        self._deadlines.pop(transport).cancel()
        if _is_open(transport):
            transport.abort()


class _NewConnection(asyncio.Protocol):
    def __init__(self, admit: Callable[[asyncio.Transport], None]) -> None:
        self._admit = admit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._admit(cast("asyncio.Transport", transport))


def _is_open(transport: asyncio.Transport) -> bool:
    return not transport.is_closing() or transport.get_write_buffer_size() > 0
