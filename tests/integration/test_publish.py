"""Published messages are in the partitions that Java clients choose, with their own time."""

import random
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest
from confluent_kafka import Consumer, Message, TopicPartition

from contracts.errors import KafkaUnavailable
from contracts.flags import load_contract
from contracts.wire.columns import KINDS
from contracts.wire.partitioners import murmur2_partition
from operations.demo.demo import EXAMPLE
from operations.demo.planted import PlantedTraffic, generate_traffic
from operations.demo.publish import run_traffic
from operations.publishing import publish
from runtime.kafka import topics
from runtime.settings import Settings

PARTITIONS: Final = 3
WAIT_S: Final = 60.0
CONTRACT: Final = load_contract(EXAMPLE.read_text(), str(EXAMPLE))


@pytest.fixture
def settings(bootstrap: str, settings_for: Callable[..., Settings]) -> Settings:
    made = settings_for(bootstrap)
    topics.create_topics(made, [CONTRACT], PARTITIONS, 1)
    return made


def planted(events: int) -> PlantedTraffic:
    """Return traffic of the last days: the broker deletes older records."""
    rng, now = random.Random(1), time.time_ns() // 1_000  # noqa: S311  # made-up traffic
    return generate_traffic(rng, now, CONTRACT, events=events, partitions=PARTITIONS)


def read(settings: Settings, count: int) -> list[Message]:
    """Return `count` records of the three topics, or fewer if there are no more."""
    consumer = Consumer({**settings.librdkafka(), "group.id": uuid.uuid4().hex})
    consumer.assign([TopicPartition(name, p, 0) for name in settings.topics for p in range(PARTITIONS)])
    try:
        records: list[Message] = []
        while len(records) < count and (more := consumer.consume(count - len(records), timeout=WAIT_S)):
            records += more
        return records
    finally:
        consumer.close()


def test_every_message_is_published_once_with_its_timestamp(settings: Settings) -> None:
    traffic = planted(2_000)
    messages = [*traffic.first, *traffic.second]
    assert publish(settings.librdkafka(), dict(zip(KINDS, settings.topics, strict=True)), messages) == len(messages)
    records = read(settings, len(messages))
    kinds = dict(zip(settings.topics, KINDS, strict=True))
    found = sorted((kinds[r.topic()], r.key(), r.value() or b"", r.timestamp()[1]) for r in records)
    assert found == sorted((m.kind, m.key, m.value or b"", m.timestamp_ms) for m in messages)
    misplaced = 0
    for record in records:
        misplaced += record.partition() != murmur2_partition([record.key().decode()], PARTITIONS)[0]
    assert misplaced == traffic.planted.records["refused", "rerouted"]


def test_live_traffic_begins_in_the_past_keeps_its_rate_and_ends(settings: Settings) -> None:
    begun = time.time()
    sent = run_traffic(settings, [CONTRACT], rate=200, since_us=60_000_000, seconds=0.5)
    lasted = time.time() - begun  # longer than half a second on a busy machine
    assert 12_000 < sent < 1.02 * 200 * (60 + lasted), "200 a second, few of them twice"
    records = read(settings, sent)
    times = [record.timestamp()[1] / 1_000 - begun for record in records]
    assert min(times) == pytest.approx(-60, abs=1)
    assert -0.5 < max(times) < lasted + 0.5


@pytest.mark.embedded
def test_a_topic_that_does_not_exist_is_named(embedded: str, tmp_path: Path) -> None:
    settings = Settings(bootstrap_servers=embedded, lake=tmp_path, flags=tmp_path)
    message = planted(10).first[0]
    with pytest.raises(KafkaUnavailable, match="cannot publish"):
        publish(settings.librdkafka(), {message.kind: "no topic of that name!"}, [message])
