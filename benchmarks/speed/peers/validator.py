"""The least that a consumer does: validates each record with pydantic and keeps nothing. Runs until it is killed.

python -m benchmarks.speed.peers.validator BROKERS GROUP TOPIC...
"""

import sys
from datetime import datetime

from confluent_kafka import Consumer
from pydantic import BaseModel, ConfigDict
from pydantic.alias_generators import to_camel


class Event(BaseModel):
    """The fields of all events."""

    model_config = ConfigDict(alias_generator=to_camel, extra="allow")

    event: str
    flag_key: str
    unit_id: str
    variation: str
    timestamp: datetime


def main() -> None:
    brokers, group, *topics = sys.argv[1:]
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": group})
    consumer.subscribe(topics)
    while True:
        for message in consumer.consume(10_000, 0.5):
            Event.model_validate_json(message.value())


if __name__ == "__main__":
    main()
