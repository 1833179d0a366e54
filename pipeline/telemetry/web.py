"""The worker's web server: /metrics for Prometheus, /livez and /readyz for supervisors such as Kubernetes."""

import json
from collections.abc import Callable
from dataclasses import asdict
from http import HTTPStatus

from aiohttp import web

from pipeline.telemetry.health import WorkerState, why_not_ready
from pipeline.telemetry.metrics import WorkerMetrics
from runtime.monitor import CONTENT_TYPE


def worker_pages(metrics: WorkerMetrics, state: Callable[[], WorkerState]) -> dict[str, Callable[[], web.Response]]:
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
