"""A flush of dead letters ends, although brokers accept each one only at the second attempt and more are sent."""

import threading
import time
import uuid

from confluent_kafka.admin import AdminClient, NewTopic

from runtime.kafka.producer import OutgoingRecord, RetryingProducer
from tests.support.kafka.brokers import ApacheKafka
from tests.support.waiting import until

DAY_MS = 86_400_000
FLUSHES = 20


def test_a_flush_does_not_wait_for_letters_sent_after_it_began(apache: ApacheKafka) -> None:
    """The topic refuses the record time of every letter, as from a machine whose clock is ahead."""
    topic = uuid.uuid4().hex
    kafka = {"bootstrap.servers": apache.bootstrap}
    admin = AdminClient(kafka)
    admin.create_topics([NewTopic(topic, 3, 1)])[topic].result()
    outbox, stop = RetryingProducer(kafka), threading.Event()
    sent: list[int] = []

    def send() -> None:
        while not stop.wait(0.005):
            now = time.time_ns() // 1_000_000
            sent.append(now)
            outbox.send(OutgoingRecord(topic, len(sent) % 3, b"key", b"{", [], now + DAY_MS, fallback_timestamp=now))

    sender = threading.Thread(target=send)
    sender.start()
    deadline = time.monotonic() + 60
    try:
        until(lambda: len(sent) > FLUSHES, what="letters")
        for _ in range(FLUSHES):
            outbox.flush(lambda: time.monotonic() > deadline)
    finally:
        stop.set()
        sender.join()
        outbox.flush(lambda: time.monotonic() > deadline)
        outbox.close()
