"""A deployment with a relay and its source topics."""

import json
import threading
import time
from contextlib import contextmanager

from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic

from operations.relay.relay import Relay
from runtime.clock import Clock
from runtime.kafka.ranges import read_ranges
from runtime.kafka.relay_memory import recall_relay
from runtime.kafka.relay_progress import read_relay_progress
from runtime.kafka.topics import await_brokers, offsets_of
from sinks.storage import open_storage
from tests.support.relay.records import PROMPT

CALLS = """\
events:
  - kind: exposure
    where: {type: call}
    set: {event: called, flagKey: route, assignmentUnit: user}
    fields: {unitId: user, variation: arm, timestamp: at}
  - kind: outcome
    where: {type: call}
    set: {event: done, flagKey: route}
    fields: {unitId: user, variation: arm, timestamp: at, resolved: ok}
"""
DAY_S = 86_400


class Relayed:
    """A deployment with source topics."""

    def __init__(self, deployment):
        self.deployment = deployment.with_settings(sources=deployment.home / "sources", session_timeout="45s")
        self.settings = self.deployment.settings
        self.settings.sources.mkdir()
        self.admin = await_brokers(self.settings.librdkafka())

    def source(self, name, text, partitions=3):
        topic = f"{name}-{self.settings.group}"
        if not offsets_of(self.admin, [topic]):
            self.admin.create_topics([NewTopic(topic, partitions, 1)])[topic].result()
        (self.settings.sources / f"{name}.yaml").write_text(f"topic: {topic}\n{text}")
        return topic

    def publish(self, topic, values, **configuration):
        producer = self.deployment.producer(**configuration)
        if configuration:
            producer.init_transactions()
            producer.begin_transaction()
        for value in values:
            producer.produce(topic, value if isinstance(value, bytes) else json.dumps(value))
        if configuration:
            producer.commit_transaction()
        assert producer.flush(30) == 0

    def read(self, name):
        topic = offsets_of(self.admin, [name])[name]
        return [*read_ranges(self.settings, {(name, number): range(end) for number, end in topic.end.items()})]

    def units(self):
        return {message.key().decode() for message in self.read(self.settings.outcomes_topic)}

    def progress(self):
        return read_relay_progress(self.admin, self.settings, Clock().now())

    def memory(self):
        return recall_relay(self.settings, open_storage(self.settings.lake))

    def lose_offsets(self, group):
        """Delete a group, as Kafka does after a week without a commit."""
        self.admin.delete_consumer_groups([group])[group].exception()

    def expire(self, topic, offset):
        offsets_of(self.admin, [topic])  # the client may still remember the topic as missing
        [deletion] = self.admin.delete_records([TopicPartition(topic, 0, offset)]).values()
        deletion.result()

    def relay_to_end(self):
        relay = Relay(self.settings, threading.Event(), stop_at_end=True)
        relay.run()
        return relay.publisher.tallies

    @contextmanager
    def relaying(self, **changes):
        stop = threading.Event()
        relay = Relay(self.settings.model_copy(update=changes), stop)
        thread = threading.Thread(target=relay.run)
        thread.start()
        try:
            yield relay
        finally:
            stop.set()
            thread.join()


def call(number, days_ago=10.0, **changed):
    arm = ("control", "candidate")[number % 2]
    at = time.time() - days_ago * DAY_S
    return {
        "type": "call",
        "user": f"u{number}",
        "arm": arm,
        "at": at,
        "ok": number % 4 == 0,
        "prompt": PROMPT,
    } | changed
