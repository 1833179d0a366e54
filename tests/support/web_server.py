"""Runs the server of `evidence serve` in a thread, and sends it requests."""

import asyncio
import base64
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from threading import Event

from operations.serve.server import serving
from runtime.settings import Settings
from tests.support.http_requests import Answer, get
from tests.support.waiting import until


@contextmanager
def served(lake: Path, prefix: str = "", *, no_login: bool = False, **settings: str) -> Iterator[str]:
    """Serve a lake on a free port of the loopback address; yield the address of the overview."""
    started = Future[str]()
    stop = Event()

    async def run() -> None:
        async with serving(Settings(lake=lake, **settings), "127.0.0.1", 0, prefix, no_login=no_login) as address:
            started.set_result(address)
            await asyncio.to_thread(stop.wait)

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(asyncio.run, run())
        try:
            yield started.result(30)
        finally:
            stop.set()
            running.result()


def computed(address: str, headers: dict[str, str] | None = None) -> Answer:
    """Request a readout's page until it is no longer pending."""
    until(lambda: get(address, headers).status != HTTPStatus.ACCEPTED, 120, "the readout")
    return get(address, headers)


def overview(lake: Path) -> str:
    """Return the overview of a lake, once all its readouts are computed."""
    with served(lake) as address:
        until(lambda: "Computing…" not in get(address).text, 120, "all readouts")
        return get(address).text


def login(password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(f'kim:{password}'.encode()).decode()}"}
