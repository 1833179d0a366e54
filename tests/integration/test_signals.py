"""Workers publish rollback signals to their topic."""

import asyncio
import time
from collections.abc import Callable

import pytest

from contracts.flags import ContractBook
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from signals.store import SignalStore
from sinks.committing.lineage import read_lake_id
from sinks.storage import open_storage
from tests.support.deployment.deployment import Deployment, exposure, guardrail
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, arrived, contract
from tests.support.signals.example import SIGNAL

RULES = "  rollbackWhen:\n    toxic: {guardrails: [toxicity]}\n"


def test_a_severe_issue_is_published_at_once(embedded: str, deploy: Callable[..., Deployment]) -> None:
    """The next checkpoint would be ten minutes later."""
    deployment = deploy(embedded, flag=FLAG + RULES, checkpoint_interval="10m")
    with deployment.worker() as worker:
        deployment.publish([exposure("a", 12), guardrail("a", 12.1), guardrail("b", 12.1)])
        worker.until(lambda: [*deployment.signals()], "a signal")
    [signal] = deployment.signals()
    assert (signal.flag_key, signal.rule, signal.variation) == ("route", "toxic", "control")
    storage = open_storage(deployment.settings.lake)
    assert (signal.lake_id, signal.exposures_topic) == (read_lake_id(storage), deployment.settings.exposures_topic)
    assert SignalStore(storage).all() == [signal.model_copy(update={"lake_id": None, "exposures_topic": None})]


def test_a_severe_issue_is_published_before_its_checkpoint(embedded: str, deploy: Callable[..., Deployment]) -> None:
    """The checkpoint may be delayed by a long close. When it runs, the signal has already been raised."""
    deployment = deploy(embedded, flag=FLAG + RULES)
    book = ContractBook([contract(FLAG + RULES)])
    storage = MemoryStorage()
    publisher = SignalPublisher(deployment.settings, SignalStore(storage), Clock())
    publisher.set_contracts(book)
    report = arrived(0, guardrail("a", 12.1).value)
    events = BatchDecoder(book, 2**20, 10**15).decode("guardrail", "guardrails", [report], Clock().now()).events

    assert publisher.detect_severe_issues(events, 3)
    asyncio.run(publisher.finish())
    [signal] = deployment.signals()
    assert (signal.rule, signal.evidence.offsets[0].partition) == ("toxic", 3)

    publisher.record_severe_issues([events], 3)
    asyncio.run(publisher.finish())
    assert deployment.signals() == SignalStore(storage).all() == [signal]


@pytest.mark.nightly
def test_another_worker_publishes_a_signal_whose_writer_died(embedded: str, deploy: Callable[..., Deployment]) -> None:
    """The first check only raises the alert, as the writer may still be alive. The second publishes the signal."""
    deployment = deploy(embedded, flag=FLAG + RULES)
    storage = MemoryStorage()
    now = time.time_ns() // 1_000_000 * 1_000  # a severe issue does not end for half an hour
    signal = SIGNAL.model_copy(update={"rule": "toxic", "kind": "severe_issue", "variation": "control", "time": now})
    SignalStore(storage).add(signal)
    alerts: list[object] = []
    publisher = SignalPublisher(deployment.settings, SignalStore(storage), Clock(), alerts.append)
    publisher.set_contracts(ContractBook([contract(FLAG + RULES)]))
    for expected in ([], [signal], [signal]):
        asyncio.run(publisher.finish())
        assert deployment.signals() == expected
        assert alerts.pop() == signal
    assert SignalStore(storage).unsent() == []
