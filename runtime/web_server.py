"""The small web server on which a process answers requests for its metrics and health."""

import logging
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final

from aiohttp import web

from runtime.http_server import HttpServer

log = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 32

CLIENT_TIMEOUT_S: Final = 5.0
"""How long a client may take to send its request, and to read the response."""


class WebServer:
    """Answers GET requests for a few fixed paths."""

    def __init__(self, pages: Mapping[str, Callable[[], web.Response]]) -> None:
        """Serve these pages, by path; they are made in the event loop."""
        self._pages = pages
        app = web.Application()
        app.router.add_get("/{path:.*}", self._answer)
        self._server = HttpServer(app, max_connections=MAX_CONNECTIONS, timeout_s=CLIENT_TIMEOUT_S)

    async def start(self, host: str, port: int) -> None:
        """Start to listen. If the port is taken, only log a warning, so that a second worker on the host can run."""
        try:
            await self._server.start(host, port)
        except OSError as error:
            log.warning(
                "no web server: cannot listen on %s:%d (%s); set EVIDENCE_WEB_PORT to a free port, or to 0 for none",
                host,
                port,
                error.strerror,
            )

    async def close(self) -> None:
        await self._server.close()

    async def _answer(self, request: web.Request) -> web.Response:
        if request.path in self._pages:
            return self._pages[request.path]()
        paths = f"available paths: {', '.join(self._pages)}\n"
        return web.Response(body=paths.encode(), status=HTTPStatus.NOT_FOUND, content_type="text/plain")
