"""The three topics of a test, with a publisher and a reader."""

import json
import uuid
from typing import Any, Final

from confluent_kafka import Consumer, TopicPartition

from contracts.wire.columns import KINDS
from evidence_client import KafkaPublisher, Kind
from runtime.kafka import topics
from runtime.settings import Settings
from tests.support.pipeline.records import CONTRACT

PARTITIONS: Final = 12
WAIT_S: Final = 60.0  # for the expected records
EXTRA_S: Final = 0.3  # for unexpected ones


class Topics:
    """Three new topics on a broker."""

    def __init__(self, settings: Settings) -> None:
        """Create the topics that the settings name."""
        self.bootstrap = settings.bootstrap_servers
        topics.create_topics(settings, [CONTRACT], PARTITIONS, 1)
        self.names: dict[Kind, str] = dict(zip(KINDS, settings.topics, strict=True))

    def publisher(self, *, configuration: dict[str, Any] | None = None, **more: Any) -> KafkaPublisher:  # any argument
        """Return a publisher for the topics."""
        kafka = {"bootstrap.servers": self.bootstrap, **(configuration or {})}
        return KafkaPublisher(kafka, topics=self.names, **more)

    def read(self, count: int) -> list[tuple[str, int, dict[str, Any]]]:
        """Wait for `count` records; return the key, partition and body of these and of unexpected ones."""
        consumer = Consumer({"bootstrap.servers": self.bootstrap, "group.id": uuid.uuid4().hex})
        consumer.assign([TopicPartition(name, p, 0) for name in self.names.values() for p in range(PARTITIONS)])
        found: list[tuple[str, int, dict[str, Any]]] = []
        try:
            while more := consumer.consume(max(1, count - len(found)), WAIT_S if len(found) < count else EXTRA_S):
                found += [(each.key().decode(), each.partition(), json.loads(each.value())) for each in more]
        finally:
            consumer.close()
        return found
