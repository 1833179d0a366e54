"""The worker's web server: /metrics for Prometheus, /livez and /readyz for supervisors such as Kubernetes."""

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict
from http import HTTPStatus
from typing import Final

from aiohttp import web

from pipeline.runtime.http_server import HttpServer
from pipeline.telemetry.health import WorkerState, why_not_ready
from pipeline.telemetry.metrics import CONTENT_TYPE, Metrics

log = logging.getLogger(__name__)

MOST_CONNECTIONS: Final = 32

SECONDS: Final = 5.0
"""How long a client may take to send its request, and to read the response."""


class WebServer:
    """Answers GET requests for a few fixed paths."""

    def __init__(self, pages: Mapping[str, Callable[[], web.Response]]) -> None:
        """Serve these pages, by path; they are made in the event loop."""
        self._pages = pages
        app = web.Application()
        app.router.add_get("/{path:.*}", self._answer)
        self._server = HttpServer(app, most_connections=MOST_CONNECTIONS, seconds=SECONDS)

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
        paths = f"there are {', '.join(self._pages)}\n"
        return web.Response(body=paths.encode(), status=HTTPStatus.NOT_FOUND, content_type="text/plain")


def pages(metrics: Metrics, state: Callable[[], WorkerState]) -> dict[str, Callable[[], web.Response]]:
    """Return the worker's pages, by path."""

    def readyz() -> web.Response:
        """Return whether every partition makes progress, and if not, why."""
        reasons = [asdict(reason) for reason in why_not_ready(state())]
        status = HTTPStatus.SERVICE_UNAVAILABLE if reasons else HTTPStatus.OK
        return _json({"ready": not reasons, "reasons": reasons}, status)

    return {
        "/metrics": lambda: web.Response(body=metrics.exposition(), headers={"Content-Type": CONTENT_TYPE}),
        # answers if the process works at all; an outage of the brokers or a rebalance does not matter
        "/livez": lambda: _json({"live": True, "reasons": []}),
        "/readyz": readyz,
    }


def _json(body: object, status: HTTPStatus = HTTPStatus.OK) -> web.Response:
    text = json.dumps(body, separators=(",", ":"))
    return web.Response(body=text.encode(), status=status, content_type="application/json")
