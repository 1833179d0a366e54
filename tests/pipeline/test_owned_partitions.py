"""How a worker takes partitions over."""

import threading
from typing import Any

import pytest
from faust.types import TP

from contracts.flags import ContractBook
from contracts.records import TopicOffsets
from pipeline import owned_partitions
from pipeline.decode.decoder import BatchDecoder
from pipeline.owned_partitions import OwnedPartitions
from pipeline.partition import PartitionOptions
from pipeline.runtime.clock import Clock
from pipeline.runtime.settings import Settings
from pipeline.write.dead_letters import DeadLetterFactory
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import TOPICS


@pytest.mark.asyncio
async def test_the_event_loop_never_waits_for_the_lake(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow lake would otherwise hold up heartbeats, and Kafka would give the partitions to another worker."""
    states = {topic: TopicOffsets(topic, 2, {0: 0, 1: 0}, {0: 0, 1: 0}) for topic in TOPICS}
    monkeypatch.setattr(owned_partitions, "topic_offsets", lambda _: states)
    callers = set[threading.Thread]()
    unused: Any = None
    partitions = OwnedPartitions(
        Settings(),
        unused,
        MemoryStorage(lambda _operation, _name: callers.add(threading.current_thread())),
        "lake",
        PartitionOptions(DeadLetterFactory("evidence", "1"), 2, reroute=True, out_of_orderness=0, idle_timeout=1),
        BatchDecoder(ContractBook(), 1, 1),
        unused,
        Clock(),
        lambda: "1",
    )
    await partitions.take_over({TP(topic, number) for topic in TOPICS for number in (0, 1)})
    assert partitions.owned.keys() == {0, 1}
    assert callers
    assert threading.current_thread() not in callers
