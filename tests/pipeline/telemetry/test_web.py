"""The worker's web server answers even while other clients misbehave."""

import asyncio
import json
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import islice
from pathlib import Path

import pytest

from pipeline.telemetry.health import DiskSpace, WorkerState, why_not_ready
from pipeline.telemetry.metrics import WorkerMetrics
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.web_server import CONTENT_TYPE, MAX_CONNECTIONS, WebServer
from tests.support.pipeline.lab import TOPICS
from tests.support.pipeline.worker_states import MONO, partition, worker
from tests.support.ports import free_port

STUCK = worker(partition(3, PartitionBuffer(since=MONO - 600_000_000), "the disk is full"))


@asynccontextmanager
async def serving(state: WorkerState | None = None) -> AsyncIterator[int]:
    """Run the server of a worker in this state, and yield its port."""

    def shown() -> WorkerState:
        return state or worker(partition())

    checks = {"live": list, "ready": lambda: why_not_ready(shown())}
    server, port = WebServer(WorkerMetrics(tuple(TOPICS), shown).exposition, checks), free_port()
    await server.start("127.0.0.1", port)
    try:
        yield port
    finally:
        await server.close()


async def get(port: int, path: str, method: str = "GET") -> tuple[int, str, str]:
    """Return status, content type and body."""

    def ask() -> tuple[int, str, str]:
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method=method)
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:  # noqa: S310
                return answer.status, answer.headers["Content-Type"], answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.headers["Content-Type"], error.read().decode()

    return await asyncio.to_thread(ask)


@pytest.mark.asyncio
async def test_a_ready_worker_answers_200() -> None:
    async with serving() as port:
        assert await get(port, "/readyz") == (200, "application/json", '{"ready":true,"reasons":[]}')
        assert await get(port, "/livez?verbose") == (200, "application/json", '{"live":true,"reasons":[]}')


@pytest.mark.asyncio
async def test_a_worker_that_is_not_ready_answers_503_with_the_reasons() -> None:
    async with serving(STUCK) as port:
        status, _, body = await get(port, "/readyz")
        assert (status, json.loads(body)["reasons"]) == (
            503,
            [
                {
                    "kind": "not_durable",
                    "partition": 3,
                    "message": "partition 3: nothing was written to the lake for 600 s: the disk is full",
                }
            ],
        )
        assert (await get(port, "/livez"))[0] == 200


@pytest.mark.asyncio
async def test_metrics_are_in_the_format_of_prometheus() -> None:
    async with serving() as port:
        status, content_type, body = await get(port, "/metrics")
        assert (status, content_type) == (200, CONTENT_TYPE)
        assert "\nevidence_ready 1.0\n" in body


@pytest.mark.asyncio
async def test_other_requests_are_errors() -> None:
    async with serving() as port:
        assert await get(port, "/") == (404, "text/plain", "available paths: /metrics, /livez, /readyz\n")
        assert (await get(port, "/livez", "POST"))[0] == 405


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_thousand_half_sent_requests_take_few_connections_and_one_log_line(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Each connection takes a file descriptor, which the checkpoints need too."""
    async with serving() as port, clients(port, 1_000) as readers:
        assert (await get(port, "/livez"))[0] == 200
        await closed(readers, 1_000 - MAX_CONNECTIONS)
    assert caplog.messages == ["the web server has more than 32 connections; it closes the oldest"]


@pytest.mark.asyncio
async def test_a_client_that_is_too_slow_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runtime.web_server.CLIENT_TIMEOUT_S", 0.05)
    async with serving() as port, clients(port, 1) as readers:
        await closed(readers, 1)


@pytest.mark.asyncio
async def test_a_port_that_is_taken_is_reported_with_the_setting(caplog: pytest.LogCaptureFixture) -> None:
    async with serving() as port:
        await WebServer(bytes, {}).start("127.0.0.1", port)
    [message] = caplog.messages
    assert message.startswith(f"no web server: cannot listen on 127.0.0.1:{port} (")
    assert message.endswith("set EVIDENCE_WEB_PORT to a free port, or to 0 for none")


@pytest.mark.asyncio
async def test_free_disk_space_comes_from_the_previous_measurement(tmp_path: Path) -> None:
    """A disk that hangs must not stop the event loop, so a thread asks it."""
    disk = DiskSpace(tmp_path)
    assert disk.poll() is None
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
    free, size = disk.poll() or (-1, -1)
    assert 0 <= free <= size


@asynccontextmanager
async def clients(port: int, count: int) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Open connections that send half a request each."""
    pairs = []
    for _ in range(count):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /livez HTTP/1.1\r\nHost: ")
        pairs.append((reader, writer))
    try:
        yield [reader for reader, _ in pairs]
    finally:
        for _, writer in pairs:
            writer.transport.abort()


async def closed(readers: list[asyncio.StreamReader], count: int) -> None:
    """Wait until the server has closed `count` of the connections."""
    reads = [asyncio.ensure_future(reader.read()) for reader in readers]
    for read in islice(asyncio.as_completed(reads, timeout=10), count):
        with suppress(ConnectionError):
            await read
    for read in reads:
        read.cancel()
