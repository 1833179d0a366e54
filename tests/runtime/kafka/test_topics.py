"""Topics on real brokers: `check_topics` accepts what `create_topics` makes, and errors of the cluster are one line."""

import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import pytest
from confluent_kafka import KafkaError as Code
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from contracts.errors import KafkaError, KafkaUnavailable, SettingsError, TopicsUnfit
from operations.memory import gc_disabled
from runtime.kafka.topic_checks import ENVELOPE_BYTES
from runtime.kafka.topics import (
    await_brokers,
    check_topics,
    create_topics,
    describe_topics,
    offsets_of,
    topic_offsets,
)
from runtime.settings import Settings
from tests.support.kafka.brokers import PASSWORD, USERNAME, ApacheKafka
from tests.support.kafka.certificates import KEY_PASSWORD
from tests.support.waiting import until

SettingsFor = Callable[..., Settings]
DAY_US = 86_400_000_000
DAY_MS = 86_400_000


@dataclass(frozen=True)
class Flag:
    """The part of a contract that `topics` uses."""

    window_us: int


def make(settings: Settings, topic: str, partitions: int, configs: dict[str, str]) -> None:
    """Make a topic without `create_topics`."""
    client = AdminClient(settings.librdkafka())
    client.create_topics([NewTopic(topic, partitions, 1, config=configs)])[topic].result()
    until(lambda: offsets_of(await_brokers(settings.librdkafka()), [topic]), 10, f"the topic {topic}")


def publish(settings: Settings, topic: str, partition: int, count: int) -> None:
    producer = Producer(settings.librdkafka() | {"linger.ms": 1_000})  # one batch
    for _ in range(count):
        producer.produce(topic, b"{}", partition=partition)
    assert producer.flush(30) == 0


def test_a_missing_topic_does_not_keep_the_client_connected(bootstrap: str, settings_for: SettingsFor) -> None:
    settings = settings_for(bootstrap)
    client = await_brokers(settings.librdkafka())
    reference = weakref.ref(client)
    with gc_disabled():
        assert offsets_of(client, settings.topics) == {}
        del client
        assert reference() is None


def test_created_topics_pass_the_checks(bootstrap: str, settings_for: SettingsFor) -> None:
    settings = settings_for(bootstrap)
    made = create_topics(settings, [Flag(DAY_US)], partitions=3, replication=1)
    expected = [name for topic in settings.topics for name in (topic, f"{topic}.dlq")]
    assert [one.topic for one in made] == [*expected, settings.signals_topic]
    assert all(one.made and one.partitions == 3 for one in made)
    assert check_topics(settings, [Flag(DAY_US)]) == []


def test_creating_again_changes_nothing(bootstrap: str, settings_for: SettingsFor) -> None:
    settings = settings_for(bootstrap)
    create_topics(settings, [], partitions=2, replication=1)
    assert [(one.made, one.partitions) for one in create_topics(settings, [], partitions=5, replication=1)] == [
        (False, 2)
    ] * 7


def test_new_topics_match_an_existing_topic(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    """New topics get the same partition count.

    Its dead-letter topic gets a longer retention and a larger size limit.
    """
    settings = settings_for(apache.bootstrap)
    source = settings.outcomes_topic
    make(settings, source, 5, {"max.message.bytes": "3000000", "retention.ms": str(30 * DAY_MS)})
    made = {one.topic: one for one in create_topics(settings, [Flag(DAY_US)], partitions=12, replication=1)}
    assert (made[source].made, made[f"{source}.dlq"].made) == (False, True)
    assert check_topics(settings, [Flag(DAY_US)]) == []


def test_retention_covers_the_longest_window(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    """Topics that fit one contract may not fit the next, whose window is longer."""
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [Flag(DAY_US)], partitions=1, replication=1)
    problems = check_topics(settings, [Flag(DAY_US), Flag(60 * DAY_US)])
    assert [(one.severity, one.topic) for one in problems] == [("error", topic) for topic in settings.topics]
    assert "set retention.ms above" in problems[0].remedy


def test_long_windows_get_long_retention(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [Flag(60 * DAY_US)], partitions=1, replication=1)
    assert check_topics(settings, [Flag(60 * DAY_US)]) == []


def test_a_larger_value_limit_raises_the_topic_message_limit(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    """The largest accepted value fits into its topic and, as a dead letter, into the dead-letter topic."""
    settings = settings_for(apache.bootstrap, max_value_bytes=4_000_000)
    create_topics(settings, [], partitions=1, replication=1)
    producer = Producer(settings.librdkafka() | {"message.max.bytes": 5_000_000})
    refused: list[Any] = []
    sizes = {"": 4_000_000, ".dlq": 4_000_000 + ENVELOPE_BYTES}
    for suffix, size in sizes.items():
        topic = settings.exposures_topic + suffix
        producer.produce(topic, bytes(size), on_delivery=lambda error, _: refused.append(error))
    assert producer.flush(30) == 0
    assert refused == [None, None]


def test_missing_topics_are_reported(bootstrap: str, settings_for: SettingsFor) -> None:
    settings = settings_for(bootstrap)
    problems = check_topics(settings, [])
    assert {one.topic for one in problems} == {*settings.topics, settings.signals_topic}
    assert {one.remedy for one in problems} == {"run: evidence topics create"}
    with pytest.raises(TopicsUnfit, match=f"{settings.exposures_topic} does not exist; run: evidence topics create"):
        topic_offsets(settings)


def test_unequal_partition_counts_are_reported(bootstrap: str, settings_for: SettingsFor) -> None:
    settings = settings_for(bootstrap)
    make(settings, settings.outcomes_topic, 2, {})
    make(settings, settings.guardrails_topic, 3, {})
    made = create_topics(settings, [], partitions=4, replication=1)
    reported = [one.topic for one in check_topics(settings, []) if one.message.startswith("partition counts differ")]
    assert reported == list(settings.topics)
    assert {one.problem for one in made} == {""}


def test_create_says_how_to_fix_a_dead_letter_topic_with_too_few_partitions(
    bootstrap: str, settings_for: SettingsFor
) -> None:
    """A broker that creates topics itself gives them one partition; `create_topics` changes none that exists."""
    settings = settings_for(bootstrap)
    letters = f"{settings.outcomes_topic}.dlq"
    make(settings, letters, 1, {})
    made = {one.topic: one.problem for one in create_topics(settings, [], partitions=4, replication=1) if one.problem}
    remedy = f"add partitions: kafka-topics.sh --alter --topic {letters} --partitions 4"
    assert made == {letters: f"has fewer partitions (1) than {settings.outcomes_topic} (4); {remedy}"}


def test_unconfigured_topics_of_the_embedded_broker_are_noted(embedded: str, settings_for: SettingsFor) -> None:
    """The embedded broker only reports configuration that was set explicitly; that is no failure."""
    settings = settings_for(embedded)
    for topic in settings.topics:
        make(settings, topic, 1, {})
        make(settings, f"{topic}.dlq", 1, {})
    make(settings, settings.signals_topic, 1, {})
    assert {one.severity for one in check_topics(settings, [])} == {"note"}


def test_the_first_and_end_offsets_of_topics_are_read(bootstrap: str, settings_for: SettingsFor) -> None:
    settings = settings_for(bootstrap)
    create_topics(settings, [], partitions=2, replication=1)
    publish(settings, settings.outcomes_topic, partition=1, count=3)
    states = topic_offsets(settings)
    assert list(states) == list(settings.topics)
    assert states[settings.outcomes_topic].partitions == 2
    assert states[settings.outcomes_topic].first == {0: 0, 1: 0}
    assert states[settings.outcomes_topic].end == {0: 0, 1: 3}
    assert len({state.topic_id for state in states.values()}) == 3


def test_the_end_of_the_embedded_broker_includes_all_of_the_last_batch(
    embedded: str, settings_for: SettingsFor
) -> None:
    settings = settings_for(embedded)
    create_topics(settings, [], partitions=3, replication=1)
    for partition, count in [(0, 200), (1, 1), (0, 50)]:
        publish(settings, settings.outcomes_topic, partition, count)
    state = topic_offsets(settings)[settings.outcomes_topic]
    assert state.end == state.written == {0: 250, 1: 1, 2: 0}


def test_end_offsets_of_apache_kafka_need_no_fetch(
    apache: ApacheKafka, settings_for: SettingsFor, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [], partitions=1, replication=1)
    publish(settings, settings.outcomes_topic, partition=0, count=200)
    monkeypatch.delattr("runtime.kafka.topics.Consumer")
    assert topic_offsets(settings)[settings.outcomes_topic].end == {0: 200}


def test_the_end_offset_stops_before_an_open_transaction(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    """A reader of committed records cannot read beyond an open transaction."""
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [], partitions=1, replication=1)
    topic = settings.exposures_topic
    publish(settings, topic, partition=0, count=2)
    producer = Producer(settings.librdkafka() | {"transactional.id": settings.group})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce(topic, b"{}", partition=0)
    assert producer.flush(30) == 0
    assert topic_offsets(settings)[topic].end == {0: 2}
    producer.abort_transaction(30)
    until(lambda: topic_offsets(settings)[topic].end == {0: 4}, 10, "the aborted record and the marker of its end")


def test_a_recreated_topic_has_another_id(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [], partitions=1, replication=1)
    topic = settings.exposures_topic
    before = topic_offsets(settings)[topic]
    client = AdminClient(settings.librdkafka())
    client.delete_topics([topic])[topic].result()
    until(lambda: topic not in offsets_of(client, [topic]), 10, "the deletion, which comes after its answer")
    create_topics(settings, [], partitions=1, replication=1)
    after = topic_offsets(settings)[topic]
    assert (before.partitions, before.end) == (after.partitions, after.end)
    assert before.topic_id != after.topic_id


def test_a_topic_that_is_deleted_while_its_offsets_are_read_is_left_out(
    apache: ApacheKafka, settings_for: SettingsFor
) -> None:
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [], partitions=1, replication=1)
    deleted, kept = settings.exposures_topic, settings.outcomes_topic

    class DeletesFirst(AdminClient):
        def list_offsets(self, *args, **kwargs):
            if deleted in describe_topics(settings):
                self.delete_topics([deleted])[deleted].result()
                until(lambda: deleted not in describe_topics(settings), 10, "the deletion")
            return super().list_offsets(*args, **kwargs)

    assert list(offsets_of(DeletesFirst(settings.librdkafka()), [deleted, kept])) == [kept]


def test_a_request_that_is_dropped_because_its_broker_moved_is_repeated(
    apache: ApacheKafka, settings_for: SettingsFor
) -> None:
    settings = settings_for(apache.bootstrap)
    create_topics(settings, [], partitions=1, replication=1)
    topic, dropped = settings.exposures_topic, Future()
    dropped.set_exception(KafkaException(Code(Code._DESTROY_BROKER)))  # noqa: SLF001
    first_answers = [{topic: dropped}]

    class DropsFirst(AdminClient):
        def describe_topics(self, *args, **kwargs):
            return first_answers.pop() if first_answers else super().describe_topics(*args, **kwargs)

    assert list(offsets_of(DropsFirst(settings.librdkafka()), [topic])) == [topic]


# errors of the cluster


def test_an_unreachable_broker_is_an_error_within_the_timeout(settings_for: SettingsFor) -> None:
    settings = settings_for("127.0.0.1:1")
    started = time.monotonic()
    with pytest.raises(KafkaUnavailable, match=r"127\.0\.0\.1:1 .*refused.*EVIDENCE_BOOTSTRAP_SERVERS") as error:
        topic_offsets(settings, timeout_s=1.5)
    assert time.monotonic() - started < 10
    assert "\n" not in str(error.value)


def test_too_many_replicas_are_refused_in_one_line(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    settings = settings_for(apache.bootstrap)
    with pytest.raises(KafkaError, match="cannot create the topic") as error:
        create_topics(settings, [], partitions=1, replication=3)
    assert "\n" not in str(error.value)


# security


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
def test_clients_connect_with_sasl_over_tls(apache: ApacheKafka, settings_for: SettingsFor, mechanism: str) -> None:
    settings = settings_for(apache.secure, **sasl(apache, PASSWORD), kafka_sasl_mechanism=mechanism)
    create_topics(settings, [], partitions=1, replication=1)
    assert check_topics(settings, []) == []


def test_clients_connect_with_a_client_certificate(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    settings = settings_for(
        apache.mutual,
        kafka_security_protocol="SSL",
        kafka_ssl_ca=apache.certificates.ca,
        kafka_ssl_cert=apache.certificates.client,
        kafka_ssl_key=apache.certificates.client_key,
        kafka_ssl_key_password=KEY_PASSWORD,
    )
    create_topics(settings, [], partitions=1, replication=1)
    assert check_topics(settings, []) == []


def test_a_wrong_password_is_an_error_at_once(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    settings = settings_for(apache.secure, **sasl(apache, "wrong"), kafka_sasl_mechanism="PLAIN")
    with pytest.raises(KafkaUnavailable, match="Authentication failed"):
        topic_offsets(settings)


@pytest.mark.nightly
def test_a_wrong_token_is_an_error_at_once(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    by_token = sasl(apache, "") | {"kafka_sasl_mechanism": "OAUTHBEARER", "kafka_token_command": "echo wrong"}
    with pytest.raises(KafkaUnavailable, match=r"invalid_token.*correct EVIDENCE_BOOTSTRAP_SERVERS and EVIDENCE_KAFKA"):
        topic_offsets(settings_for(apache.secure, **by_token))


def test_an_unknown_certificate_authority_is_an_error_at_once(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    """The password is not sent to a broker without a trusted certificate."""
    trusting_others = sasl(apache, PASSWORD) | {"kafka_ssl_ca": None}
    settings = settings_for(apache.secure, **trusting_others, kafka_sasl_mechanism="PLAIN")
    with pytest.raises(KafkaUnavailable, match="certificate verify failed"):
        topic_offsets(settings)


def test_an_unreadable_certificate_file_is_a_wrong_setting(settings_for: SettingsFor) -> None:
    settings = settings_for("127.0.0.1:1", kafka_security_protocol="SSL", kafka_ssl_ca="missing.pem")
    with pytest.raises(SettingsError, match="correct EVIDENCE_KAFKA_"):
        check_topics(settings, [])


def sasl(apache: ApacheKafka, password: str) -> dict[str, Any]:
    return {
        "kafka_security_protocol": "SASL_SSL",
        "kafka_sasl_username": USERNAME,
        "kafka_sasl_password": password,
        "kafka_ssl_ca": apache.certificates.ca,
    }
