"""Kafka consumers for the relay and for single records. They commit offsets only when the caller asks them to."""

import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any, Final

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition

from contracts.errors import KafkaUnavailable, NotPermitted
from runtime.kafka.relay_progress import retry_group
from runtime.logs import CLIENT_LOG
from runtime.settings import Settings

PartitionKey = tuple[str, int]
"""A topic and a partition."""

BATCH: Final = 500
WAIT_S: Final = 0.2
END_OF_PARTITION: Final = KafkaError._PARTITION_EOF  # noqa: SLF001 - its public name

_SILENCE_S: Final = 60.0


def new_consumer(settings: Settings, group: str, **options: Any) -> Consumer:  # noqa: ANN401 - settings of librdkafka
    configuration = {
        **settings.librdkafka(),
        "client.id": "evidence-relay",
        "group.id": group,
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "earliest",
        "isolation.level": "read_committed",
        "queued.min.messages": 20_000,
        "queued.max.messages.kbytes": 16 * 1024,
        "fetch.queue.backoff.ms": 20,  # the default of a second would leave the queue empty
    }
    return Consumer(configuration | options, logger=CLIENT_LOG)


def read_ranges(settings: Settings, ranges: Mapping[PartitionKey, range], group: str = "") -> Iterator[Message]:
    """Yield the records at these offsets that still exist, without joining a group. Raises KafkaUnavailable."""
    remaining = {partition_key: offsets for partition_key, offsets in ranges.items() if offsets}
    if not remaining:
        return
    with closing(new_consumer(settings, group or retry_group(settings))) as consumer:
        consumer.assign([TopicPartition(*partition_key, offsets.start) for partition_key, offsets in remaining.items()])
        deadline = time.monotonic() + _SILENCE_S
        last_error = "no answer"
        while remaining:
            for message in consumer.consume(BATCH, WAIT_S):
                partition_key = (message.topic(), message.partition())
                error = message.error()
                if error is not None and error.code() != END_OF_PARTITION:
                    last_error = error.str()
                    if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                        raise NotPermitted(f"cannot read {partition_key[0]}; grant this user Read on the topic")
                elif partition_key in remaining:
                    if error is None and message.offset() in remaining[partition_key]:
                        yield message
                    if error is not None or message.offset() + 1 >= remaining[partition_key].stop:
                        del remaining[partition_key]
                        consumer.pause([TopicPartition(*partition_key)])
                    deadline = time.monotonic() + _SILENCE_S
            if remaining and time.monotonic() > deadline:
                topic, partition = next(iter(remaining))
                raise KafkaUnavailable(
                    f"cannot read {topic}/{partition} ({last_error}); check the brokers and permissions"
                )
