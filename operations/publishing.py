"""Publishes a sequence of events to Kafka, for imports, corrections and sample traffic."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer

from contracts.errors import KafkaUnavailable
from contracts.text.formatting import count_of
from runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS

ANY_PARTITION: Final = -1
"""Let the producer place the record, by its key."""

_ACK_TIMEOUT_S: Final = 30
"""How long a message may wait for its acknowledgement."""


@dataclass(frozen=True, slots=True)
class SyntheticMessage:
    """One record to publish."""

    kind: str  # exposure, outcome or guardrail
    key: bytes
    value: bytes | None
    timestamp_ms: int
    partition: int = ANY_PARTITION
    headers: tuple[tuple[str, bytes], ...] = ()


def publish(kafka: Mapping[str, Any], topics: Mapping[str, str], messages: Iterable[SyntheticMessage]) -> int:
    """Publish the messages in their order and return their number, once a broker has acknowledged all.

    `kafka` is the connection part of a librdkafka configuration, `topics` names the topic of each kind. Raises
    KafkaUnavailable.
    """
    settings = {**kafka, **RELIABLE_PRODUCER_OPTIONS, "compression.type": "lz4", "linger.ms": 20, "log_level": 0}
    producer = Producer({**settings, "message.timeout.ms": _ACK_TIMEOUT_S * 1_000})
    sent = 0
    problems: list[str] = []

    def on_delivery(error: KafkaError | None, _record: object) -> None:
        if error is not None:
            problems.append(error.str())

    for message in messages:
        topic = topics[message.kind]
        is_queued = False
        metadata = {"partition": message.partition, "timestamp": message.timestamp_ms, "headers": [*message.headers]}
        while not is_queued and not problems:
            try:
                producer.produce(topic, message.value, message.key, on_delivery=on_delivery, **metadata)
                is_queued = True
            except BufferError:  # the queue is full
                producer.poll(0.1)
            except KafkaException as error:
                problems.append(f"{topic}: {error}")
        if problems:
            break
        producer.poll(0)
        sent += 1
    unacknowledged = producer.flush(0 if problems else _ACK_TIMEOUT_S)
    if unacknowledged and not problems:
        problems.append(f"{count_of(unacknowledged, 'message', 'were')} not acknowledged in {_ACK_TIMEOUT_S} s")
    if problems:
        raise KafkaUnavailable(f"cannot publish: {problems[0]}; check the brokers and their addresses")
    return sent
