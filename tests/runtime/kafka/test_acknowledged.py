"""Acknowledged records are on the broker, even if it refused the first batch, as before it leads the partition.

librdkafka (2.16) sends several requests at once, and counts a batch as acknowledged when a later one is. A partition
to which the producer has not written yet accepts the second batch without the first, which is lost without an error.
So our producers send one request at a time.
"""

from collections.abc import Callable, Iterator
from typing import Final

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from evidence_client import KafkaPublisher
from evidence_client.events import Message as ClientMessage
from operations.publishing import SyntheticMessage, publish
from runtime.kafka.producer import OutgoingRecord, RetryingProducer
from tests.support.kafka.mock_brokers import mock_brokers

TOPIC: Final = "exposures"
COUNT: Final = 5
ONE_PER_BATCH: Final = {"batch.num.messages": 1}
ANSWER_MS: Final = 50  # enough for several requests to be in flight, if the producer allows that
WAIT_S: Final = 60.0


@pytest.fixture
def refusing() -> Iterator[str]:
    """Give the address of a broker that refuses the first batch and accepts the rest."""
    with mock_brokers([TOPIC], [KafkaError.NOT_LEADER_FOR_PARTITION], ANSWER_MS) as address:
        yield address


def by_default(address: str) -> int:
    producer = Producer({"bootstrap.servers": address, "enable.idempotence": True, **ONE_PER_BATCH})
    delivered: list[bool] = []
    for number in range(COUNT):
        producer.produce(TOPIC, b"%d" % number, on_delivery=lambda error, _: delivered.append(error is None))
    producer.flush(WAIT_S)
    return sum(delivered)


def by_publish(address: str) -> int:
    messages = (SyntheticMessage("exposure", b"u", b"%d" % number, 0) for number in range(COUNT))
    return publish({"bootstrap.servers": address, **ONE_PER_BATCH}, {"exposure": TOPIC}, messages)


def by_outbox(address: str) -> int:
    delivered: list[int] = []
    outbox = RetryingProducer(
        {"bootstrap.servers": address, **ONE_PER_BATCH}, lambda _, offset: delivered.append(offset)
    )
    try:
        for number in range(COUNT):
            outbox.send(OutgoingRecord(TOPIC, 0, b"u", b"%d" % number, [], 0))
        outbox.flush(lambda: False)
    finally:
        outbox.close()
    return len(delivered)


def by_client(address: str) -> int:
    publisher = KafkaPublisher({"bootstrap.servers": address, **ONE_PER_BATCH})
    for number in range(COUNT):
        assert publisher.publish(ClientMessage("exposure", b"u", b"%d" % number))
    publisher.close(WAIT_S)
    return publisher.counts().acknowledged


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("send", [by_publish, by_outbox, by_client])
def test_acknowledged_records_are_in_the_topic(refusing: str, send: Callable[[str], int]) -> None:
    assert send(refusing) == COUNT
    assert stored(refusing) == COUNT


def test_librdkafka_with_several_requests_in_flight_acknowledges_a_refused_record(refusing: str) -> None:
    """If this fails, librdkafka is fixed and `max.in.flight` can be removed."""
    assert by_default(refusing) == COUNT
    assert stored(refusing) == COUNT - 1


def stored(address: str) -> int:
    """Return how many records the broker has stored."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "counting"})
    try:
        first, end = consumer.get_watermark_offsets(TopicPartition(TOPIC, 0), timeout=WAIT_S)
        return int(end - first)
    finally:
        consumer.close()
