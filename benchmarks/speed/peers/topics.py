"""Reads the three topics to their ends, for peers that consume Kafka."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from uuid import uuid4

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition

from benchmarks.speed.peers.arguments import KINDS, OUT_OF_ORDERNESS, Arguments

Place = tuple[str, int]  # kind and partition


class Topics:
    """The messages of the three topics, and their watermark."""

    def __init__(self, arguments: Arguments) -> None:
        """Start reading without joining a group, since a new worker refuses topics that another group reads."""
        self._consumer = Consumer(
            {
                "bootstrap.servers": arguments.source,
                "group.id": uuid4().hex,
                "enable.auto.commit": False,
                "enable.partition.eof": True,
            }
        )
        self._kinds = {arguments.prefix + kind: kind for kind in KINDS}
        topics = self._consumer.list_topics().topics
        places = [
            TopicPartition(topic, number, OFFSET_BEGINNING)
            for topic in self._kinds
            for number in topics[topic].partitions
        ]
        self._consumer.assign(places)
        self._places = len(places)
        self._ended: set[Place] = set()

    @property
    def ended(self) -> bool:
        """Whether all partitions are at their end."""
        return len(self._ended) == self._places

    def read(self, most: int) -> Iterator[tuple[Place, bytes]]:
        """Yield the next messages with their places. Raises KafkaException."""
        for message in self._consumer.consume(most, timeout=1.0):
            place, error = (self._kinds[message.topic()], message.partition()), message.error()
            if error is None:
                yield place, message.value()
            elif error.code() == KafkaError._PARTITION_EOF:  # noqa: SLF001 -- its public name
                self._ended.add(place)
            else:
                raise KafkaException(error)

    def watermark(self, latest: dict[Place, datetime]) -> datetime | None:
        """Return the event time of the slowest unfinished partition; None if such a partition has no time yet.

        `latest` has the latest event time of each partition. When all have ended, the highest time is returned.
        """
        if len(latest.keys() | self._ended) < self._places or not latest:
            return None
        reading = [time for place, time in latest.items() if place not in self._ended]
        return (min(reading) if reading else max(latest.values())) - timedelta(microseconds=OUT_OF_ORDERNESS)
