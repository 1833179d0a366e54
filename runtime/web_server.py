"""The small web server on which a process answers requests for its metrics and health."""

import logging
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Final

import msgspec
from aiohttp import web

from runtime.http_server import HttpServer

log = logging.getLogger(__name__)

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
MAX_CONNECTIONS: Final = 32

CLIENT_TIMEOUT_S: Final = 5.0
"""How long a client may take to send its request, and to read the response."""


class WebServer:
    """Serves /metrics for Prometheus, and health checks for supervisors such as Kubernetes."""

    def __init__(self, metrics: Callable[[], bytes], checks: Mapping[str, Callable[[], Iterable[object]]]) -> None:
        """Serve a check such as `live` at /livez; it returns why it fails. All functions run in the event loop."""
        self._metrics = metrics
        self._checks = {f"/{name}z": (name, why_not) for name, why_not in checks.items()}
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
        if request.path == "/metrics":
            return web.Response(body=self._metrics(), headers={"Content-Type": CONTENT_TYPE})

        if request.path in self._checks:
            name, why_not = self._checks[request.path]
            reasons = [*why_not()]
            status = HTTPStatus.SERVICE_UNAVAILABLE if reasons else HTTPStatus.OK
            body = msgspec.json.encode({name: not reasons, "reasons": reasons})
            return web.Response(body=body, status=status, content_type="application/json")

        paths = f"available paths: /metrics, {', '.join(self._checks)}\n"
        return web.Response(body=paths.encode(), status=HTTPStatus.NOT_FOUND, content_type="text/plain")
