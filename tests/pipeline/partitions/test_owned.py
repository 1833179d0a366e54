"""How a worker takes partitions over."""

import itertools
import threading
from typing import Any

import pytest
from faust.types import TP

from contracts.errors import KafkaUnavailable
from contracts.flags import ContractBook
from contracts.records import TopicOffsets
from pipeline.partitions import owned as owned_partitions
from pipeline.partitions.confirmed_clock import ConfirmedClock
from pipeline.partitions.owned import OwnedPartitions
from pipeline.partitions.reader import PartitionOptions
from pipeline.validate.decoder import BatchDecoder
from pipeline.write.dead_letters import DeadLetterFactory
from runtime.clock import Clock
from runtime.settings import Settings
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import TOPICS

STATES = {topic: TopicOffsets(topic, 2, {0: 0, 1: 0}, {0: 0, 1: 0}) for topic in TOPICS}
ASSIGNED = {TP(topic, number) for topic in TOPICS for number in (0, 1)}


def partitions_in(storage: MemoryStorage) -> OwnedPartitions:
    unused: Any = None
    return OwnedPartitions(
        Settings(),
        unused,
        storage,
        "lake",
        PartitionOptions(DeadLetterFactory("evidence", "1"), 2, reroute=True, out_of_orderness=0, idle_timeout=1),
        BatchDecoder(ContractBook(), 1, 1),
        unused,
        Clock(),
        lambda: "1",
        ConfirmedClock(MemoryStorage(), Clock()),
    )


def answer_after(timeouts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the first requests for the topics' offsets time out."""
    requests = itertools.count(1)

    def topic_offsets(_settings: Settings) -> dict[str, TopicOffsets]:
        if next(requests) <= timeouts:
            raise KafkaUnavailable("timed out")
        return STATES

    monkeypatch.setattr(owned_partitions, "topic_offsets", topic_offsets)


@pytest.mark.asyncio
async def test_the_event_loop_never_waits_for_the_lake(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow lake would otherwise hold up heartbeats, and Kafka would give the partitions to another worker."""
    answer_after(0, monkeypatch)
    callers = set[threading.Thread]()
    partitions = partitions_in(MemoryStorage(lambda _operation, _name: callers.add(threading.current_thread())))

    await partitions.take_over(ASSIGNED)
    assert partitions.owned.keys() == {0, 1}
    assert callers
    assert threading.current_thread() not in callers


@pytest.mark.asyncio
async def test_a_takeover_survives_a_request_that_timed_out_during_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    answer_after(1, monkeypatch)
    partitions = partitions_in(MemoryStorage())

    await partitions.take_over(ASSIGNED)
    assert partitions.owned.keys() == {0, 1}


@pytest.mark.asyncio
async def test_a_takeover_fails_if_the_brokers_stay_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    answer_after(2, monkeypatch)

    with pytest.raises(KafkaUnavailable):
        await partitions_in(MemoryStorage()).take_over(ASSIGNED)
