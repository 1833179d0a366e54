"""Dead letters for tests, and topics in memory that hold them."""

from collections.abc import Iterable
from typing import Any, Final

from contracts.dead_letters import DLQ_SUFFIX, DeadLetter
from contracts.records import Record
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.lab import NOON, TOPICS

LATER: Final = NOON + 60_000_000
"""When records are refused, in µs."""


def letter(value: bytes | None = b"{", offset: int = 7, **changes: Any) -> DeadLetter:
    """Return the dead letter of an outcome."""
    fields: dict[str, Any] = {
        "topic": "outcomes",
        "partition": 0,
        "offset": offset,
        "reason": "not_json",
        "stage": "decode",
        "message": "Invalid JSON",
        "details": "[]",
        "group": "evidence",
        "failed_at_us": LATER,
        "timestamp_us": NOON,
        "version": "1",
        "replay_count": 0,
        "key": b"k",
        "value": value,
    }
    return DeadLetter(**(fields | changes))


def topics_with(letters: Iterable[DeadLetter], partitions: int = 1) -> MemoryReader:
    """Return empty topics, and dead-letter topics with these letters."""
    logs: dict[str, dict[int, list[Record]]] = {
        name: {number: [] for number in range(partitions)} for topic in TOPICS for name in (topic, topic + DLQ_SUFFIX)
    }
    for each in letters:
        log = logs[each.topic + DLQ_SUFFIX][each.partition]
        log.append(Record(len(log), each.failed_at_us // 1_000, 0, each.key, each.value, each.headers()))
    return MemoryReader(logs, batch=3)
