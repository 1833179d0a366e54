"""The least that a plain consumer does with another system's record: confluent-kafka, json, and a pydantic model.

python -m benchmarks.speed.peers.plain_validator BROKERS TOPIC
"""

import json
import sys
from typing import Any
from uuid import uuid4

from confluent_kafka import Consumer
from pydantic import AwareDatetime, BaseModel, ConfigDict
from pydantic.alias_generators import to_camel


class Track(BaseModel):
    """A tracking event."""

    model_config = ConfigDict(alias_generator=to_camel, frozen=True)

    type: str
    event: str
    message_id: str
    user_id: str | None
    anonymous_id: str
    timestamp: AwareDatetime
    properties: dict[str, Any]
    context: dict[str, Any]


def main() -> None:
    """Validate all records of the topic, and publish nothing."""
    brokers, topic = sys.argv[1:]
    options = {"auto.offset.reset": "earliest", "enable.partition.eof": True}
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": uuid4().hex, **options})
    consumer.subscribe([topic])
    unread = set(consumer.list_topics(topic).topics[topic].partitions)
    while unread:
        for message in consumer.consume(1_000, timeout=1.0):
            if message.error():
                unread.discard(message.partition())
            else:
                Track.model_validate(json.loads(message.value()))
    consumer.close()


if __name__ == "__main__":
    main()
