"""The retrying producer keeps records until a broker acknowledges them."""

import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, NewTopic

from contracts.errors import KafkaUnavailable
from runtime.kafka.producer import OutgoingRecord, RetryingProducer
from runtime.settings import Settings
from tests.support.kafka.brokers import ApacheKafka
from tests.support.kafka.mock_brokers import mock_brokers
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

Acknowledged = Callable[[OutgoingRecord, int], None]


def letter(topic: str, value: bytes = b"v") -> OutgoingRecord:
    return OutgoingRecord(topic, 0, b"k", value, [("h", b"x"), ("none", None)], 1_780_833_600_000)


@pytest.fixture
def outbox() -> Iterator[Callable[..., RetryingProducer]]:
    """Give a function that makes an outbox for a broker's address."""
    made: list[RetryingProducer] = []

    def make(bootstrap: str, acknowledged: Acknowledged = lambda _letter, _offset: None) -> RetryingProducer:
        made.append(RetryingProducer({"bootstrap.servers": bootstrap}, acknowledged))
        return made[-1]

    yield make
    for each in made:
        each.close()


def make_topic(bootstrap: str, topic: str, **configuration: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.create_topics([NewTopic(topic, 1, 1, config=configuration)])[topic].result()


def never() -> bool:
    return False


def test_flush_returns_when_all_is_acknowledged(
    bootstrap: str, settings_for: Callable[..., Settings], outbox: Callable[..., RetryingProducer]
) -> None:
    topic = settings_for(bootstrap).exposures_topic
    make_topic(bootstrap, topic)
    acknowledged: list[tuple[bytes | None, int]] = []
    box = outbox(bootstrap, lambda letter, offset: acknowledged.append((letter.value, offset)))
    for value in (b"a", b"b", b"c"):
        box.send(letter(topic, value))
    box.flush(never)
    assert sorted(acknowledged) == [(b"a", 0), (b"b", 1), (b"c", 2)]


def test_nothing_is_sent_twice_by_a_second_flush(
    bootstrap: str, settings_for: Callable[..., Settings], outbox: Callable[..., RetryingProducer]
) -> None:
    topic = settings_for(bootstrap).exposures_topic
    make_topic(bootstrap, topic)
    acknowledged: list[int] = []
    box = outbox(bootstrap, lambda _, offset: acknowledged.append(offset))
    box.send(letter(topic))
    box.flush(never)
    box.flush(never)
    assert acknowledged == [0]


def test_a_dead_letter_is_retried_until_its_topic_exists(
    apache: ApacheKafka,
    settings_for: Callable[..., Settings],
    outbox: Callable[..., RetryingProducer],
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The outbox reports how long it has been waiting, and why."""
    topic = settings_for(apache.bootstrap).exposures_topic
    box = outbox(apache.bootstrap)
    assert (box.waiting_s(), box.waiting_reason) == (0, "")
    box.send(letter(topic))
    flushing = threading.Thread(target=box.flush, args=[never])
    flushing.start()
    until(lambda: "checkpoints wait until the record is accepted" in caplog.text, what="the refusal in the log")
    assert flushing.is_alive()
    assert box.waiting_s() > 0.5
    until(lambda: f"{topic} rejects a record" in box.waiting_reason, what="the reason for waiting")
    make_topic(apache.bootstrap, topic)
    flushing.join(30)
    assert not flushing.is_alive()
    box.send(letter(topic))
    until(lambda: box.waiting_s() == 0, what="an acknowledgement, without a further letter")


def test_a_letter_that_is_too_large_is_shortened_until_it_fits(
    apache: ApacheKafka, settings_for: Callable[..., Settings], outbox: Callable[..., RetryingProducer]
) -> None:
    topic = settings_for(apache.bootstrap).exposures_topic
    make_topic(apache.bootstrap, topic, **{"max.message.bytes": "2000", "compression.type": "uncompressed"})
    taken: list[int] = []
    rng = random.Random(1)  # noqa: S311 - random bytes do not compress

    def of(size: int) -> OutgoingRecord:
        return replace(letter(topic, rng.randbytes(size)), shrink=lambda: of(size // 4))

    box = outbox(apache.bootstrap, lambda letter, _: taken.append(len(letter.value or b"")))
    box.send(of(16_000))
    box.flush(never)
    assert taken == [1_000]


@pytest.mark.slow_variations
@pytest.mark.parametrize("first", ["waiting_s", "flush"], ids=["the page of metrics", "a checkpoint"])
def test_a_producer_is_replaced_after_a_fatal_error(
    outbox: Callable[..., RetryingProducer], first: str, caplog
) -> None:
    """Librdkafka raises the error once, in any poll; after that the producer sends nothing more."""
    taken: list[int] = []
    with mock_brokers(["t"], [KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER], 0) as address:
        box = outbox(address, lambda _, offset: taken.append(offset))
        box.send(letter("t"))
        box.send(letter("t"))
        if first == "waiting_s":
            until(lambda: box.waiting_s() and "is replaced" in caplog.text, what="another producer")
        box.flush(never)
    assert taken == [0, 1]


def test_several_threads_may_wait_for_a_refused_letter(outbox: Callable[..., RetryingProducer]) -> None:
    """As checkpoints of several partitions do if the lake is in a bucket."""
    taken: list[int] = []
    with mock_brokers(["t"], [KafkaError.TOPIC_AUTHORIZATION_FAILED], 0) as address:
        box = outbox(address, lambda _, offset: taken.append(offset))
        box.send(letter("t"))
        with ThreadPoolExecutor(2) as threads:
            assert [*threads.map(box.flush, [never] * 2)] == [None, None]
    assert taken == [0]


@pytest.mark.slow
def test_each_fix_is_logged_once_if_the_refusal_changes(outbox, caplog):
    refusals = [KafkaError.POLICY_VIOLATION, KafkaError.POLICY_VIOLATION, KafkaError.TOPIC_AUTHORIZATION_FAILED]
    with mock_brokers(["t"], refusals, 0) as address:
        box = outbox(address)
        box.send(letter("t"))
        box.flush(never)

    fixes = [message.rpartition("; ")[2] for message in caplog.messages if "rejects a record" in message]
    assert fixes == ["run: evidence topics check", "give this user Write on the topic"]


@pytest.mark.parametrize("code", ["_DESTROY", "_DESTROY_BROKER"])
def test_a_record_that_the_client_dropped_is_sent_again_without_an_error(outbox, caplog, code):
    """Librdkafka drops the records that are queued for a partition or a broker that no longer exists."""
    taken = []
    with mock_brokers(["t"], [getattr(KafkaError, code)], 0) as address:
        box = outbox(address, lambda _, offset: taken.append(offset))
        box.send(letter("t"))
        box.flush(never)

    assert taken == [0]
    assert "rejects a record" not in caplog.text


def test_the_error_after_giving_up_counts_the_unacknowledged_letters(outbox: Callable[..., RetryingProducer]) -> None:
    box = outbox("127.0.0.1:1")
    box.send(letter("somewhere"))
    box.send(letter("somewhere"))
    with pytest.raises(KafkaUnavailable, match=r"2 dead letters or copies are not acknowledged: no answer"):
        box.flush(lambda: True)
