"""A background task that ends or stalls unexpectedly ends the worker with an error."""
# ruff: noqa: SLF001 - checks private members

import asyncio
from types import SimpleNamespace
from typing import Any

import aiokafka
import faust
import pytest
from aiokafka.errors import (
    GroupAuthorizationFailedError,
    InconsistentGroupProtocolError,
    InvalidSessionTimeoutError,
    KafkaError,
)
from mode import Service

from contracts.errors import EvidenceError, KafkaUnavailable, SettingsError
from pipeline.read.background_tasks import BackgroundTasks, explain_refusal


class Part(Service):
    """A part of Faust with a task that should run as long as the part does."""

    def __post_init__(self) -> None:
        self.may_return = asyncio.Event()

    @Service.task
    async def _read(self) -> None:
        await self.may_return.wait()


class Client:
    """What aiokafka's consumer shows of its background tasks."""

    def __init__(self) -> None:
        tasks = [asyncio.ensure_future(asyncio.Event().wait()) for _ in range(3)]
        self._client = SimpleNamespace(_sync_task=tasks[0])
        self._fetcher = SimpleNamespace(_fetch_task=tasks[1])
        self._coordinator = SimpleNamespace(_coordination_task=tasks[2], _pending_exception=None)


class App(Service):
    """Faust with one part, below its consumer."""

    def __post_init__(self) -> None:
        self.part = self.add_dependency(Part())
        self.client = Client()
        self.consumer: Any = SimpleNamespace(_thread=SimpleNamespace(_consumer=self.client))


async def started() -> tuple[App, BackgroundTasks]:
    app = App()
    await app.start()
    background = BackgroundTasks(app)
    background.check()
    return app, background


@pytest.mark.asyncio
async def test_a_task_that_returns_early_is_an_error() -> None:
    """Faust's recovery does so when taking partitions over takes long, and never starts again."""
    app, background = await started()
    background.check()
    app.part.may_return.set()
    for _ in range(10):  # turns of the loop; on a busy machine, a timed sleep may allow only one
        await asyncio.sleep(0)
    with pytest.raises(EvidenceError, match=r"the consumer ended: Part\._read returned; see the log, and start again"):
        background.check()
    await app.stop()


@pytest.mark.asyncio
async def test_a_restarted_service_is_not_an_error() -> None:
    """Faust does so in a rebalance."""
    app, background = await started()
    await app.part.stop()
    background.check()
    app.part.service_reset()
    background.check()
    await app.part.start()
    background.check()
    await app.stop()


@pytest.mark.asyncio
async def test_a_task_of_the_client_that_ends_is_an_error() -> None:
    app, background = await started()
    app.client._fetcher._fetch_task.cancel()
    await asyncio.sleep(0)
    with pytest.raises(EvidenceError, match=r"the consumer ended: Event\.wait: cancelled"):
        background.check()
    await app.stop()


@pytest.mark.asyncio
async def test_a_pending_client_error_is_raised() -> None:
    """The client stalls until its error is retrieved, and Faust never retrieves it."""
    app, background = await started()
    app.client._coordinator._pending_exception = KafkaError("GroupMaxSizeReachedError()")
    with pytest.raises(KafkaUnavailable, match=r"rejects this worker in its group \(.*GroupMaxSizeReached"):
        background.check()
    await app.stop()


@pytest.mark.parametrize(
    ("error", "kind", "expected"),
    [
        (
            GroupAuthorizationFailedError("evidence"),
            KafkaUnavailable,
            "Kafka rejects access to evidence; give the user",
        ),
        (InvalidSessionTimeoutError(), SettingsError, "EVIDENCE_SESSION_TIMEOUT: the brokers reject it; set at least"),
        (InconsistentGroupProtocolError(), KafkaUnavailable, "stop other software that uses the group, or set"),
    ],
)
def test_a_refusal_names_its_fix(error: KafkaError, kind: type[EvidenceError], expected: str) -> None:
    answer = explain_refusal(error)
    assert type(answer) is kind
    assert expected in str(answer)
    assert "\n" not in str(answer)


@pytest.mark.asyncio
async def test_faust_and_aiokafka_have_the_private_members_that_we_use() -> None:
    consumer = aiokafka.AIOKafkaConsumer(bootstrap_servers="127.0.0.1:1", group_id="g")
    assert {"_client", "_fetcher", "_coordinator"} <= set(vars(consumer))
    assert "_sync_task" in vars(consumer._client)
    await consumer.stop()
    app = faust.App("tree", store="memory://")
    assert app.tables.recovery in {node.data for node in app.tables.beacon.children}
