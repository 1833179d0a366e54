"""Makes states of workers for tests of health and metrics."""

from typing import Any, Final

from contracts.flags import ContractBook
from pipeline.partitions.owned import OwnedPartition, TopicFetches
from pipeline.partitions.reader import PartitionOptions, PartitionReader
from pipeline.telemetry.health import WorkerState
from pipeline.validate.decoder import BatchDecoder
from pipeline.write.dead_letters import DeadLetterFactory
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.kafka.topic_checks import TopicProblem
from tests.support.pipeline.lab import NOON, TOPICS, new_partition

SECOND: Final = 1_000_000
MINUTE: Final = 60 * SECOND
MONO: Final = 1_000 * MINUTE
"""The monotonic time of `worker`."""

_RULES: Final = PartitionOptions(
    DeadLetterFactory("evidence", "1"), 12, reroute=True, out_of_orderness=0, idle_timeout=MINUTE
)


def partition(
    number: int = 0, unsaved: PartitionBuffer | None = None, trouble: str = "", **changes: Any
) -> OwnedPartition:
    """Return a healthy partition, whose topics are read to their end at offset 10 and committed.

    `changes` are to its manifest.
    """
    base = new_partition(number, 12)
    topics = {kind: topic.model_copy(update={"next_offset": 10}) for kind, topic in base.topics.items()}
    times = {"watermark": NOON - MINUTE, "closed_through": NOON - 5 * MINUTE}
    base = base.model_copy(update={"topics": topics, **times, **changes})
    reads = PartitionReader(base, _RULES, BatchDecoder(ContractBook(), 1, 1), lambda _: None)
    reads.unsaved = unsaved or PartitionBuffer()
    fetches = {topic: TopicFetches(end=10, fetched_at=MONO, record_time=NOON) for topic in TOPICS}
    return OwnedPartition(reads, base, fetches, closed_at=0, chores_at=0, checkpoint_error=trouble)


def worker(*partitions: OwnedPartition, **changes: Any) -> WorkerState:
    """Return a worker with these partitions, at noon."""
    fields: dict[str, Any] = {
        "now": NOON,
        "mono": MONO,
        "checkpoint_interval": MINUTE,
        "partitions": partitions,
        "assigned": True,
        "taking_over_for": 0,
        "full": False,
        "unacknowledged_for": 0,
        "unacknowledged_why": "",
        "topic_partitions": 12,
        "outdated_flag_files": 0,
        "invalid_flag_files": ("flags/other.yaml",),
        "lossy_settings": [TopicProblem("error", "outcomes", "is compacted", "delete instead", "cleanup.policy")],
        "lost_fields": [(("route", "done", "resolved"), "text")],
        "late_links": [("rules", "route")],
        "disk": (1, 10),
    }
    return WorkerState(**(fields | changes))
