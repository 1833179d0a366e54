"""The publisher for Kafka, with brokers that run, crash or do not exist."""

import math
import subprocess
import sys
import textwrap
import threading
import time
import uuid
from collections import Counter, deque
from collections.abc import Callable, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NoReturn, Self

import pytest
from confluent_kafka import KafkaError, Producer
from confluent_kafka import Message as Record

from contracts.wire.partitioners import murmur2_partition
from evidence_client import Counts, Evidence, KafkaPublisher, Loss, Message
from evidence_client.kafka import BROKERS_DOWN, DEFAULTS, LOGIN_REFUSED
from runtime.settings import Settings
from tests.support.client.assignments import RAN, assigned
from tests.support.client.topics import PARTITIONS, Topics
from tests.support.kafka.brokers import PASSWORD, USERNAME, ApacheKafka
from tests.support.kafka.mock_brokers import mock_brokers
from tests.support.waiting import until

NO_BROKER: Final = "127.0.0.1:1"  # a port without a server
RATE: Final = 5_000  # events a second

# of org.apache.kafka.common.utils.UtilsTest, and of librdkafka's rdmurmur2.c
VECTORS: Final = {
    "21": -973932308,
    "foobar": -790332482,
    "a-little-bit-long-string": -985981536,
    "a-little-bit-longer-string": -1486304829,
    "lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8": -58897971,
    "abc": 479470107,
    "kafka": 0xD067CF64,
    "giberish123456789": 0x8F552B0C,
    "1234": 0x9FC97B14,
    "234": 0xE7C009CA,
    "34": 0x873930DA,
    "4": 0x5A4B5CA1,
    "PreAmbleWillBeRemoved,ThePrePartThatIs": 0x78424F1C,
    "reAmbleWillBeRemoved,ThePrePartThatIs": 0x4A62B377,
    "eAmbleWillBeRemoved,ThePrePartThatIs": 0xE0E4E09E,
    "AmbleWillBeRemoved,ThePrePartThatIs": 0x62B8B43F,
}


@pytest.fixture
def topics(embedded: str, settings_for: Callable[..., Settings]) -> Topics:
    return Topics(settings_for(embedded))


def message(number: int, size: int = 0) -> Message:
    return Message("outcome", b"unit-%d" % number, b'{"number":%d,"text":"%s"}' % (number, b"x" * size))


def total(counts: Counts) -> int:
    return counts.acknowledged + counts.queued + sum(counts.dropped.values())


# keys


def test_units_are_in_the_partitions_that_java_clients_choose(topics: Topics) -> None:
    units = [*VECTORS, "größer", "\U0001f680", " ", "\0", *(uuid.uuid4().hex for _ in range(100))]
    publisher = topics.publisher()
    evidence = Evidence(publisher)
    for unit in units:
        with evidence.run(assigned(unit)) as run:
            run.executed(**RAN)
        run.outcome("answered", {"resolved": True})
        run.guardrail("unsafe_answer", 0, severity="info")
    assert evidence.close(20) == 0
    records = topics.read(3 * len(units))
    placed = {key: {partition for unit, partition, _ in records if unit == key} for key in units}
    expected = murmur2_partition(units, PARTITIONS).tolist()
    assert placed == {unit: {partition} for unit, partition in zip(units, expected, strict=True)}
    assert Counter(unit for unit, _, _ in records) == dict.fromkeys(units, 3)
    for unit, hashed in VECTORS.items():
        assert placed[unit] == {(hashed & 0x7FFFFFFF) % PARTITIONS}


@pytest.mark.parametrize(
    ("configuration", "why"),
    [
        pytest.param(
            {"partitioner": "consistent_random"}, "partitioner cannot be 'consistent_random': ", id="partitioner"
        ),
        pytest.param({"topic.partitioner": "random"}, "topic.partitioner cannot be 'random': ", id="by another name"),
        pytest.param({"enable.idempotence": False}, "enable.idempotence cannot be False: ", id="idempotence"),
        pytest.param({"acks": 1}, "`acks` must be set to `all`", id="acks"),
        pytest.param({"max.in.flight": 5}, "max.in.flight cannot be 5: ", id="loss"),
        pytest.param({"max.in.flight.requests.per.connection": 2}, "lost events may count", id="loss by another name"),
        pytest.param({"default.topic.config": {}}, "default.topic.config cannot be {}: ", id="topic"),
        pytest.param({"transactional.id": "t"}, "transactional.id cannot be 't': ", id="transactions"),
        pytest.param({"queue.buffering.max.messages": 1}, "give max_messages to the publisher", id="bound"),
        pytest.param({"delivery.report.only.error": True}, "every acknowledgement is counted", id="reports"),
        pytest.param({"no.such": 1}, 'No such configuration property: "no.such"', id="unknown"),
        pytest.param({"linger.ms": "soon"}, "Invalid value", id="value"),
        pytest.param({"security.protocol": "SSL", "ssl.ca.location": "/no/such"}, "ssl.ca.location failed", id="files"),
        pytest.param({"bootstrap.servers": ""}, "bootstrap.servers should name brokers", id="nobody"),
        pytest.param({"bootstrap.servers": "kafka:port"}, "bootstrap.servers should name brokers", id="no port"),
        pytest.param({"bootstrap.servers": "a:9092, "}, "bootstrap.servers should name brokers", id="half"),
        pytest.param({3: 3}, "librdkafka rejects the configuration", id="name"),
        pytest.param([], "configuration should map", id="no mapping"),
    ],
)
def test_an_invalid_configuration_is_refused_at_start(configuration: Any, why: str) -> None:  # anything
    settings = {"bootstrap.servers": NO_BROKER, **configuration} if configuration else configuration
    with pytest.raises(ValueError) as refused:  # noqa: PT011  # its words are compared below
        KafkaPublisher(settings)
    assert why in str(refused.value)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    "arguments",
    [
        {"max_messages": 0},
        {"max_bytes": "1"},
        {"topics": None},
        {"topics": {"exposure": "e"}},
        {"topics": dict.fromkeys(("exposure", "outcome", "guardrail"), "no topic")},
        {"on_loss": "print"},
        {"exit_timeout": None},
        {"exit_timeout": -1},
        {"exit_timeout": math.inf},
    ],
)
def test_invalid_arguments_are_refused_at_start(arguments: Any) -> None:  # anything
    with pytest.raises(ValueError, match="should"):
        KafkaPublisher({"bootstrap.servers": NO_BROKER}, **arguments)


@pytest.mark.parametrize(
    "configuration",
    [
        {"partitioner": "murmur2_random", "enable.idempotence": True},
        {"enable.idempotence": "true", "compression.type": "zstd", "client.id": "support"},
        {"max.in.flight": "1", "max.in.flight.requests.per.connection": 1},
        {"bootstrap.servers": "a.example.org:9092, SSL://b,[::1]:9092"},
        {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "sasl.username": "u", "sasl.password": "p"},
    ],
)
def test_harmless_settings_are_accepted(configuration: dict[str, Any]) -> None:
    assert KafkaPublisher({"bootstrap.servers": NO_BROKER, **configuration}).close(0) == 0


@pytest.mark.nightly
@pytest.mark.parametrize("password", [PASSWORD, "wrong"], ids=["right", "wrong"])
def test_security_settings_are_used(apache: ApacheKafka, settings_for: Callable[..., Settings], password: str) -> None:
    topics = Topics(settings_for(apache.bootstrap))
    topics.bootstrap = apache.secure
    security = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(apache.certificates.ca)}
    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": USERNAME, "sasl.password": password}
    timeout = {"message.timeout.ms": 60_000 if password == PASSWORD else 3_000}
    publisher = topics.publisher(configuration={**security, **login, **timeout})
    publisher.publish(message(1))
    publisher.close(60)
    counts = publisher.counts()
    assert (counts.acknowledged, counts.dropped) == ((1, {}) if password == PASSWORD else (0, {"timed_out": 1}))


def test_a_publisher_starts_nothing_before_its_first_event() -> None:
    """A server can therefore fork after it has created the publisher."""
    before = {*threading.enumerate()}  # threads of earlier tests may end meanwhile
    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER})
    assert not {*threading.enumerate()} - before
    publisher.publish(message(1))
    assert len({*threading.enumerate()} - before) == 1
    assert publisher.close(0) == 1
    assert not {*threading.enumerate()} - before


# bounds


@pytest.mark.parametrize("bounds", [{"max_messages": 100}, {"max_bytes": 100 * 1_032}], ids=["messages", "bytes"])
def test_events_beyond_the_queue_limits_are_dropped(bounds: dict[str, Any]) -> None:
    losses: list[Loss] = []
    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER}, on_loss=losses.append, **bounds)
    taken = [publisher.publish(message(100 + number, 1_000)) for number in range(150)]
    assert message(100, 1_000).size == 1_032
    assert taken == [True] * 100 + [False] * 50
    counts = publisher.counts()
    assert (counts.queued, counts.queued_bytes, counts.dropped) == (100, 103_200, {"queue_full": 50})
    assert publisher.close(0) == 100
    assert sum(loss.count for loss in losses) == 150
    assert {loss.reason for loss in losses} == {"queue_full", "unsent"}


@pytest.mark.slow
def test_a_partition_without_a_leader_does_not_block_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("evidence_client.kafka.STUCK_S", 0)
    with mock_brokers(["exposures", "outcomes"], [], 0, without_leader=["exposures"]) as bootstrap:
        publisher = KafkaPublisher({"bootstrap.servers": bootstrap}, max_messages=20)

        def send_healthy_event() -> None:
            """Only an event that gets through shows that the others are stuck."""
            acknowledged = publisher.counts().acknowledged
            until(lambda: publisher.publish(message(acknowledged)))
            until(lambda: publisher.counts().acknowledged > acknowledged)

        for number in range(1, 41):
            assert publisher.publish(Message("exposure", b"stuck", b"{}"))
            send_healthy_event()
            assert number > 20 or not publisher.counts().dropped  # nothing is lost until the queue is full
        assert set(publisher.counts().dropped) == {"queue_full"}
        assert publisher.close(0) > 10


@pytest.mark.slow
@pytest.mark.parametrize(("overflow", "lost"), [(1, 0), (25, 25)])
def test_a_short_overflow_loses_no_more_events_than_do_not_fit(monkeypatch, overflow: int, lost: int) -> None:
    monkeypatch.setattr("evidence_client.kafka.STUCK_S", 0)
    with mock_brokers(["exposures", "outcomes"], [], 0, without_leader=["exposures"]) as bootstrap:
        publisher = KafkaPublisher({"bootstrap.servers": bootstrap}, max_messages=200)
        stuck = Message("exposure", b"stuck", b"{}")
        assert all(publisher.publish(stuck) for _ in range(198))
        for number in range(2):  # after the second, the sender has noted that the first got through
            assert publisher.publish(message(number))
            until(lambda: publisher.counts().queued == 198)

        assert all(publisher.publish(stuck) for _ in range(2 + overflow))
        until(lambda: publisher.counts().dropped.get("queue_full", 0) == lost)
        assert publisher.close(0) == 200 + overflow - lost


@pytest.mark.slow
def test_a_burst_beside_a_stuck_partition_loses_no_queued_event_of_the_others(monkeypatch) -> None:
    monkeypatch.setattr("evidence_client.kafka.STUCK_S", 0)
    with mock_brokers(["exposures", "outcomes"], [], 50, without_leader=["exposures"]) as bootstrap:
        publisher = KafkaPublisher({"bootstrap.servers": bootstrap}, max_messages=200)
        assert publisher.publish(Message("exposure", b"stuck", b"{}"))
        for number in range(3):
            assert publisher.publish(message(number))
            until(lambda: publisher.counts().queued == 1)

        for number in range(3, 1_000):
            until(partial(publisher.publish, message(number)))
        assert publisher.close(30) == 0
        assert publisher.counts().acknowledged == 1_000


@pytest.mark.slow
def test_a_full_queue_keeps_its_events_while_a_slow_broker_accepts_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("evidence_client.kafka.STUCK_S", 0)
    with mock_brokers(["outcomes"], [], 50) as bootstrap:
        publisher = KafkaPublisher({"bootstrap.servers": bootstrap, "batch.num.messages": 2}, max_messages=20)
        for number in range(60):
            until(partial(publisher.publish, message(number)))
        assert publisher.close(60) == 0
        assert publisher.counts().acknowledged == 60


@pytest.mark.slow
def test_a_full_queue_keeps_its_events_while_all_brokers_are_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("evidence_client.kafka.STUCK_S", 0)
    codes: list[int] = []
    configuration = {"bootstrap.servers": NO_BROKER, "error_cb": lambda error: codes.append(error.code())}
    publisher = KafkaPublisher(configuration, max_messages=100)
    publisher.publish(message(0))
    until(lambda: BROKERS_DOWN in codes)
    assert all(publisher.publish(message(number)) for number in range(1, 100))
    assert not publisher.publish(message(100))
    assert publisher.flush(0.5) == 100
    publisher.close(0)


def test_events_have_no_time_limit_by_default() -> None:
    assert DEFAULTS["message.timeout.ms"] == 0


def test_events_that_no_broker_accepts_in_time_are_dropped() -> None:
    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER, "message.timeout.ms": 300, "linger.ms": 5})
    publisher.publish(message(1))
    assert publisher.flush(10) == 0
    assert publisher.counts().dropped == {"timed_out": 1}
    assert publisher.close(0) == 0


def test_events_too_large_for_the_producer_are_dropped() -> None:
    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER, "message.max.bytes": 2_000})
    publisher.publish(message(1, 3_000))
    assert publisher.flush(10) == 0
    assert publisher.counts().dropped == {"too_large": 1}
    publisher.close(0)


def test_a_topic_that_is_missing_is_named(apache: ApacheKafka) -> None:
    losses: list[Loss] = []
    configuration = {"bootstrap.servers": apache.bootstrap, "topic.metadata.propagation.max.ms": 500}
    kinds = dict.fromkeys(("exposure", "outcome", "guardrail"), "no-such-topic")
    publisher = KafkaPublisher(configuration, topics=kinds, on_loss=losses.append)  # type: ignore[arg-type]  # of kinds
    publisher.publish(message(1))
    assert publisher.flush(20) == 0
    publisher.close(5)
    assert publisher.counts().dropped == {"delivery_failed": 1}
    assert "no-such-topic" in losses[0].why


def test_a_producer_is_replaced_after_a_fatal_error(caplog: pytest.LogCaptureFixture) -> None:
    """A producer of librdkafka fails for good if it cannot keep the order of events; those in flight are lost."""
    names: Any = dict.fromkeys(("exposure", "outcome", "guardrail"), "t")
    with mock_brokers(["t"], [KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER], 0) as address:
        publisher = KafkaPublisher({"bootstrap.servers": address, "linger.ms": 0}, topics=names)
        publisher.publish(message(1))
        assert publisher.flush(10) == 0
        publisher.publish(message(2))
        assert publisher.flush(10) == 0
        publisher.close(5)
    counts = publisher.counts()
    assert (counts.recorded, counts.acknowledged, counts.dropped) == (2, 1, {"delivery_failed": 1})
    assert "the producer has failed and is replaced" in caplog.text
    assert "unexpected" not in caplog.text


def test_a_fatal_error_loses_only_the_events_that_the_broker_refused() -> None:
    names: Any = dict.fromkeys(("exposure", "outcome", "guardrail"), "t")
    with mock_brokers(["t"], [KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER], 0) as address:
        publisher = KafkaPublisher({"bootstrap.servers": address, "batch.num.messages": 1}, topics=names)
        for _ in range(20):
            publisher.publish(message(1))
        assert publisher.close(30) == 0
    assert (publisher.counts().acknowledged, publisher.counts().dropped) == (19, {"delivery_failed": 1})


def test_events_of_a_user_who_may_write_nothing_are_dropped() -> None:
    init_producer_id = 22
    losses: list[Loss] = []
    names: Any = dict.fromkeys(("exposure", "outcome", "guardrail"), "t")
    with mock_brokers(["t"], {init_producer_id: [KafkaError.CLUSTER_AUTHORIZATION_FAILED] * 1_000}, 0) as address:
        publisher = KafkaPublisher({"bootstrap.servers": address}, topics=names, on_loss=losses.append)
        for _ in range(3):
            publisher.publish(message(1))
        assert publisher.close(10) == 0
    assert publisher.counts().dropped == {"delivery_failed": 3}
    assert "authorization failed" in losses[0].why


@pytest.mark.nightly
@pytest.mark.parametrize(("patience_s", "dropped"), [(0, {"delivery_failed": 1}), (120, {})])
def test_events_are_dropped_if_logins_stay_refused(
    apache: ApacheKafka, monkeypatch: pytest.MonkeyPatch, patience_s: float, dropped: dict[str, int]
) -> None:
    monkeypatch.setattr("evidence_client.kafka.REFUSED_LOGIN_S", patience_s)
    errors: list[KafkaError] = []
    login = {"sasl.mechanism": "PLAIN", "sasl.username": USERNAME, "sasl.password": "outdated"}
    tls = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(apache.certificates.ca)}
    publisher = KafkaPublisher({"bootstrap.servers": apache.secure, "error_cb": errors.append, **login, **tls})
    publisher.publish(message(1))
    until(lambda: any("uthentication" in error.str() for error in errors))
    publisher.flush(1)
    assert publisher.counts().dropped == dropped
    publisher.close(0)


@pytest.mark.parametrize(
    ("seconds", "dropped"), [([0, 150], {"unsent": 1}), (range(0, 151, 10), {"delivery_failed": 1})]
)
def test_refused_logins_around_an_outage_cost_no_event(
    monkeypatch: pytest.MonkeyPatch, seconds: Iterable[int], dropped: dict[str, int]
) -> None:
    refusals = deque(seconds)
    clock = SimpleNamespace(sleep=time.sleep, monotonic=time.monotonic)

    class Refused(Producer):  # type: ignore[misc]  # which is untyped
        def __init__(self, configuration: dict[str, Any], **options: object) -> None:
            super().__init__(configuration, **options)
            self.on_error = configuration["error_cb"]

        def poll(self, timeout: float) -> None:
            if refusals:
                clock.monotonic = lambda: time.monotonic() + 1_000 + refusals[0]
                self.on_error(KafkaError(LOGIN_REFUSED))
                clock.monotonic = time.monotonic
                refusals.popleft()
            super().poll(timeout)

    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER})
    monkeypatch.setattr("evidence_client.kafka.Producer", Refused)
    monkeypatch.setattr("evidence_client.kafka.time", clock)
    publisher.publish(message(1))
    until(lambda: not refusals)
    publisher.close(0)
    assert publisher.counts().dropped == dropped


def test_events_wait_for_a_new_producer_if_produce_meets_the_fatal_error(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(Producer):  # type: ignore[misc]  # which is untyped
        """A producer that has time to fail between two events of a batch."""

        def produce(self, *arguments: Any, **named: Any) -> None:  # as librdkafka's
            time.sleep(0.1)
            super().produce(*arguments, **named)

    names: Any = dict.fromkeys(("exposure", "outcome", "guardrail"), "t")
    with mock_brokers(["t"], [KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER], 0) as address:
        publisher = KafkaPublisher({"bootstrap.servers": address, "batch.num.messages": 1}, topics=names)
        monkeypatch.setattr("evidence_client.kafka.Producer", Slow)
        for _ in range(12):
            publisher.publish(message(1))
        assert publisher.close(30) == 0
    assert (publisher.counts().acknowledged, publisher.counts().dropped) == (11, {"delivery_failed": 1})


def test_an_error_of_the_producer_loses_only_one_event(topics: Topics, monkeypatch: pytest.MonkeyPatch) -> None:
    faults: dict[str, list[Exception]] = {"produce": [BufferError(), RuntimeError()], "poll": [RuntimeError()]}

    class Faulty(Producer):  # type: ignore[misc]  # which is untyped
        """A producer whose methods first raise."""

        def produce(self, *arguments: Any, **named: Any) -> None:  # as librdkafka's
            if faults["produce"]:
                raise faults["produce"].pop(0)
            super().produce(*arguments, **named)

        def poll(self, *arguments: Any) -> int:  # as librdkafka's
            if faults["poll"]:
                raise faults["poll"].pop()
            return int(super().poll(*arguments))

    publisher = topics.publisher()
    monkeypatch.setattr("evidence_client.kafka.Producer", Faulty)
    for number in range(5):
        publisher.publish(message(number))
    assert publisher.close(20) == 0
    counts = publisher.counts()
    assert (counts.recorded, counts.acknowledged) == (5, 3)
    assert counts.dropped == {"queue_full": 1, "internal": 1}


def test_if_no_thread_can_start_events_wait_and_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_: threading.Thread) -> NoReturn:
        raise RuntimeError("can't start new thread")

    losses: list[Loss] = []
    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER}, on_loss=losses.append)
    monkeypatch.setattr("threading.Thread.start", start)
    publisher.drop("invalid", "")
    assert publisher.publish(message(1))
    assert publisher.counts().queued == 1
    assert publisher.close(0) == 1
    assert publisher.counts().dropped == {"invalid": 1, "unsent": 1}
    assert {loss.reason for loss in losses} == {"invalid", "unsent"}


def test_the_callback_may_close_the_publisher() -> None:
    closed: list[int] = []
    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER}, on_loss=lambda _: closed.append(publisher.close(0)))
    publisher.drop("invalid", "")
    until(lambda: closed, what="the callback")
    assert closed == [0]


def test_a_callback_that_hangs_does_not_block_the_service(caplog: pytest.LogCaptureFixture) -> None:
    hanging, gone = threading.Event(), threading.Event()

    def hang(_: Loss) -> None:
        hanging.set()
        gone.wait(20)

    publisher = KafkaPublisher({"bootstrap.servers": NO_BROKER}, on_loss=hang, max_messages=10)
    publisher.drop("invalid", "")
    assert hanging.wait(10)
    began = time.monotonic()
    for number in range(1_000):
        publisher.publish(message(number))
    assert publisher.close(0) == 10
    assert "10 events lost: unsent" in caplog.text
    assert time.monotonic() - began < 10
    gone.set()


# outages


class Service:
    """Publishes at a steady rate from two threads, and checks the counts after each step."""

    def __init__(self, publisher: KafkaPublisher) -> None:
        self.publisher, self.sent = publisher, 0
        self.sums: set[bool] = set()
        self._evidence = Evidence(publisher)
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._threads = [threading.Thread(target=self._serve, args=(number,)) for number in range(2)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _serve(self, number: int) -> None:
        begun, sent = time.monotonic(), 0
        while not self._stop.is_set():
            for _ in range(int((time.monotonic() - begun) * RATE / 2) - sent):
                self._evidence.outcome(assigned(f"{number}-{sent}"), "answered", {"number": sent})
                sent += 1
            counts = self.publisher.counts()
            self.sums.add(counts.recorded == total(counts))
            time.sleep(0.005)
        with self._lock:
            self.sent += sent


@pytest.mark.nightly
def test_events_are_accounted_for_across_broker_crashes(
    own_apache: ApacheKafka, settings_for: Callable[..., Settings]
) -> None:
    """Acknowledged events are stored once; every other event is counted as dropped."""
    topics = Topics(settings_for(own_apache.bootstrap))
    publisher = topics.publisher(configuration={"reconnect.backoff.max.ms": 500}, max_messages=6_000)
    with Service(publisher) as service:
        until(lambda: publisher.counts().acknowledged > RATE // 2, deadline=60, what="acknowledgements")
        own_apache.kill()
        until(lambda: publisher.counts().dropped.get("queue_full", 0) > RATE // 5, deadline=60, what="a full queue")
        own_apache.start()
        acknowledged = publisher.counts().acknowledged
        until(lambda: publisher.counts().acknowledged > acknowledged + RATE // 2, deadline=60, what="more of them")
    assert publisher.close(60) == 0
    counts = publisher.counts()
    assert service.sums == {True}
    assert service.sent == counts.recorded == counts.acknowledged + counts.dropped["queue_full"]
    assert set(counts.dropped) == {"queue_full"}
    identities = Counter(body["eventId"] for _, _, body in topics.read(counts.acknowledged))
    assert len(identities) == sum(identities.values()) == counts.acknowledged

    publisher = topics.publisher(configuration={"message.timeout.ms": 1_000}, max_messages=2_000)
    with Service(publisher) as service:
        until(lambda: publisher.counts().acknowledged > RATE // 2, deadline=60, what="acknowledgements")
        own_apache.kill()
        until(lambda: len(publisher.counts().dropped) == 2, deadline=60, what="events that time out")
    left = publisher.close(0)
    counts = publisher.counts()
    assert service.sums == {True}
    assert (left, counts.queued, counts.queued_bytes) == (counts.dropped.get("unsent", 0), 0, 0)
    assert service.sent == counts.recorded == counts.acknowledged + sum(counts.dropped.values())
    assert {"queue_full", "timed_out"} <= set(counts.dropped) <= {"queue_full", "timed_out", "unsent"}


# processes


def run_program(program: str, topics: Topics, exit_s: float = 40) -> str:
    """Run a Python program that has `publisher` and `message`; return its output."""
    start = f"""
        import os, sys, threading, time, warnings
        from evidence_client import KafkaPublisher, Message
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # at a fork with any other thread
        brokers = {{"bootstrap.servers": "{topics.bootstrap}"}}
        publisher = KafkaPublisher(brokers, topics={topics.names!r}, exit_timeout={exit_s})
        def message(number):
            return Message("outcome", b"unit", b'{{"number":%d}}' % number)
    """
    text = textwrap.dedent(start) + textwrap.dedent(program)
    answer = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=60, check=False)
    assert (answer.returncode, answer.stderr) == (0, "")
    return answer.stdout


def numbers(topics: Topics, count: int) -> list[int]:
    return sorted(body["number"] for _, _, body in topics.read(count))


def test_queued_events_are_sent_at_exit(topics: Topics) -> None:
    run_program("for number in range(1000): publisher.publish(message(number))", topics)
    assert numbers(topics, 1_000) == list(range(1_000))


def test_an_exit_without_a_broker_takes_bounded_time(topics: Topics) -> None:
    topics.bootstrap = NO_BROKER
    began = time.monotonic()
    run_program("import logging; logging.disable(); publisher.publish(message(1))", topics, exit_s=0.5)
    assert time.monotonic() - began < 20


@pytest.mark.nightly
def test_each_forked_process_sends_its_own_events(topics: Topics) -> None:
    """As with a server that forks its workers while it uses the publisher."""
    program = """
        for number in range(100):
            publisher.publish(message(number))
        busy = threading.Event()
        def go_on():
            for number in range(100, 600):
                publisher.publish(message(number))
                time.sleep(0.0005)
        thread = threading.Thread(target=go_on)
        thread.start()
        children = []
        for child in range(1, 5):
            time.sleep(0.02)
            if not (pid := os.fork()):
                assert publisher.counts().recorded == 0
                for number in range(50):
                    publisher.publish(message(child * 1000 + number))
                sys.exit(0)  # as workers end: what is queued is sent
            children.append(pid)
        assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 4
        thread.join()
        print(publisher.close(10), publisher.counts().acknowledged)
    """
    assert run_program(program, topics) == "0 600\n"
    expected = [*range(600), *(child * 1_000 + number for child in range(1, 5) for number in range(50))]
    assert numbers(topics, len(expected)) == sorted(expected)


@pytest.mark.nightly
def test_children_of_multiprocessing_send_their_events_at_exit(topics: Topics) -> None:
    """Such child processes end without running the interpreter's exit handlers."""
    program = """
        import multiprocessing
        def work(child):
            for number in range(50):
                publisher.publish(message(child * 1000 + number))
        publisher.publish(message(0))
        children = [multiprocessing.get_context("fork").Process(target=work, args=(child,)) for child in (1, 2)]
        for child in children:
            child.start()
        for child in children:
            child.join()
        print([child.exitcode for child in children])
    """
    assert run_program(program, topics) == "[0, 0]\n"
    assert numbers(topics, 101) == [0, *range(1_000, 1_050), *range(2_000, 2_050)]


@pytest.mark.parametrize(
    ("after_task", "after_all"), [("publisher.flush(60)", "pass"), ("pass", "pool.close(), pool.join()")]
)
def test_a_pools_child_is_told_how_to_keep_its_events(topics: Topics, after_task: str, after_all: str) -> None:
    program = f"""
        import logging, multiprocessing, signal
        logging.basicConfig(stream=sys.stdout)
        def work(number):
            publisher.publish(message(number))
            {after_task}
            assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.map(work, range(10))
            {after_all}
    """
    assert run_program(program, topics).count("call pool.close() and pool.join() before that") == 1
    assert numbers(topics, 10) == list(range(10))


@pytest.mark.parametrize("acknowledged", [1, 0], ids=["broker", "no broker"])
def test_a_fork_waits_until_the_producer_has_started(topics: Topics, acknowledged: int) -> None:
    """While the producer's threads start, they hold locks that a child would inherit."""
    program = f"""
        import logging, evidence_client.kafka
        logging.disable()
        evidence_client.kafka.START_S = {30 if acknowledged else 0.2}
        publisher.publish(message(0))
        if not os.fork():
            os._exit(0)
        print(publisher.counts().acknowledged)
    """
    if not acknowledged:
        topics.bootstrap = NO_BROKER
    assert run_program(program, topics, exit_s=0) == f"{acknowledged}\n"


def test_delivery_reports_have_the_key_and_the_value(topics: Topics) -> None:
    """The ledger needs their sizes to count the bytes in the queue."""
    sizes: list[int] = []

    def delivered(_: object, record: Record) -> None:
        sizes.append(len(record.key()) + len(record.value()))

    producer = Producer({"bootstrap.servers": topics.bootstrap})
    producer.produce(topics.names["outcome"], key=b"unit-1", value=b"x" * 100, on_delivery=delivered)
    assert producer.flush(20) == 0
    assert sizes == [106]
