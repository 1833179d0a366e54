"""Publishes messages to Kafka: a sequence as fast as possible, or live traffic at a rate."""

import itertools
import math
import random
import signal
import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer

from contracts.columns import KINDS
from contracts.errors import KafkaUnavailable
from contracts.flags import Contract
from operations.demo.traffic import HarmName, LiveTraffic, PlantedHarm, SyntheticMessage
from pipeline.runtime.clock import Clock
from pipeline.runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS
from pipeline.runtime.kafka.topics import topic_offsets
from pipeline.runtime.settings import Settings

_ACK_TIMEOUT_S: Final = 30
"""How long a message may wait for its acknowledgement."""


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
        problems.append(f"{unacknowledged} messages were not acknowledged in {_ACK_TIMEOUT_S} s")
    if problems:
        raise KafkaUnavailable(f"cannot publish: {problems[0]}; check the brokers and their addresses")
    return sent


def run_traffic(  # noqa: PLR0913  # the options of one command
    settings: Settings,
    contracts: Iterable[Contract],
    *,
    rate: float,
    since_us: int = 0,
    seconds: float = math.inf,
    harm: HarmName | None = None,
    after_us: int = 0,
) -> int:
    """Publish `rate` events per second of event time, and return their number. Call it from the main thread.

    Event time starts `since_us` ago, and past events are published at once. The harm begins `after_us` after that
    start. Ends after `seconds`, SIGTERM or SIGINT. Raises KafkaUnavailable, or TopicsUnfit if a topic is missing.
    """
    topic_offsets(settings)  # a missing topic or broker is an error at once, not when the first message times out
    stop = threading.Event()
    previous_handlers = {
        number: signal.signal(number, lambda *_: stop.set()) for number in (signal.SIGTERM, signal.SIGINT)
    }
    now = Clock().now()
    begin = now - since_us
    live = LiveTraffic(random.Random(), contracts, PlantedHarm(harm, begin + after_us) if harm else None)  # noqa: S311  # synthetic
    try:
        messages = _paced_messages(live, begin, now + seconds * 1_000_000, rate, stop)
        return publish(settings.librdkafka(), dict(zip(KINDS, settings.topics, strict=True)), messages)
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def _paced_messages(
    live: LiveTraffic, begin: int, end: float, rate: float, stop: threading.Event
) -> Iterator[SyntheticMessage]:
    """Yield the events from `begin` to `end` (µs), and wait for each event's time to come."""
    for number in itertools.count():
        at = begin + int(number / rate * 1_000_000)
        wait_us = at - Clock().now()
        if at >= end or stop.wait(max(wait_us / 1_000_000, 0)):
            return
        yield from live.messages_at(at)
