"""No state of a dead-letter topic hangs a worker silently, or loses a record."""

import random
import signal
from concurrent.futures import Future

import pytest
from confluent_kafka import KafkaError as ErrorCode
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from contracts.dead_letters import DLQ_SUFFIX
from contracts.errors import KafkaError, NotPermitted
from pipeline.worker import Worker
from runtime.kafka.topics import describe_topics, prepare_dead_letter_topics, topic_exists
from tests.support.deployment.deployment import exposure, pair
from tests.support.kafka.security import allow, secure_settings
from tests.support.waiting import until


class DeadLetterTopic:
    """The dead-letter topic of a deployment's exposures."""

    def __init__(self, deployment):
        self.name = deployment.topic("exposure") + DLQ_SUFFIX
        self.admin = AdminClient(deployment.settings.librdkafka())

    def delete(self):
        self.admin.delete_topics([self.name])[self.name].result()
        until(lambda: not topic_exists(self.admin, self.name))

    def create(self, partitions):
        self.admin.create_topics([NewTopic(self.name, partitions, 1)])[self.name].result()

    def limit(self, size):
        change = ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, self.name, incremental_configs=[change])
        self.admin.incremental_alter_configs([resource])[resource].result()


@pytest.fixture
def dlq(on_apache):
    return DeadLetterTopic(on_apache)


def invalid(unit, size=10):
    return exposure(unit, 0, eventId=[random.Random(unit).randbytes(size).hex()])  # noqa: S311 - does not compress


@pytest.mark.nightly
def test_a_missing_topic_is_created_at_the_start_and_awaited_later(on_apache, dlq):
    dlq.delete()
    on_apache.publish([invalid("u1"), *pair("u1", 0)])
    with on_apache.worker() as worker:
        worker.until(lambda: on_apache.passed() == 3, "all")

        dlq.delete()
        on_apache.publish([invalid("u1"), *pair("u1", 1)])
        worker.wait_for("run: evidence topics create")
        assert on_apache.passed() == 3

        dlq.create(2)
        worker.until(lambda: on_apache.passed() == 6, "all again")
    assert [letter.origin.offset for letter in on_apache.letters()] == [2]


@pytest.mark.nightly
def test_a_topic_with_fewer_partitions_takes_all_letters(on_apache, dlq):
    dlq.delete()
    dlq.create(1)
    on_apache.publish([invalid(f"u{number}") for number in range(10)])
    on_apache.read_to_end()

    assert on_apache.evidence("dlq", "show", f"{on_apache.topic('exposure')}/1/0").returncode == 0
    audit = on_apache.evidence("verify")
    assert audit.returncode == 0, audit.stdout


@pytest.mark.nightly
def test_a_size_limit_truncates_only_the_letters_that_exceed_it(on_apache, dlq):
    dlq.limit(5_000)
    on_apache.publish([invalid("large", 20_000), *(invalid(f"u{number}", 200) for number in range(200))])
    on_apache.read_to_end()

    letters = on_apache.letters()
    assert len(letters) == 201
    assert [letter.key for letter in letters if "evidence.dlq.truncated" in letter.headers] == [b"large"]


@pytest.mark.parametrize("permissions", ["", "Read"])
def test_a_worker_that_may_not_write_refuses_to_start(apache, on_apache, dlq, permissions):
    allow(apache, ResourceType.TOPIC, dlq.name, permissions)
    secure = on_apache.with_settings(bootstrap_servers=apache.secure, **secure_settings(apache, "PLAIN"))
    with pytest.raises(NotPermitted, match=f"{dlq.name}; give this user Write"):
        Worker(secure.settings)


def test_a_worker_that_cannot_create_the_topic_reports_the_brokers_reason(on_apache, dlq):
    dlq.delete()
    dlq.name = dlq.name.replace(".", "_")  # Kafka refuses names that differ only in these characters
    dlq.create(1)
    with pytest.raises(KafkaError, match="collides with"):
        Worker(on_apache.settings)


@pytest.mark.nightly
@pytest.mark.parametrize("signals", [1, 2])
def test_a_refusal_is_reported_before_any_checkpoint_and_sigterm_ends_the_worker(on_apache, dlq, signals):
    dlq.limit(100)
    on_apache.publish([invalid("u1"), *pair("u1", 0)])
    with on_apache.with_settings(checkpoint_interval="1h", close_interval="1h").worker() as worker:
        worker.wait_for("raise the topic's max.message.bytes")
        for _ in range(signals):
            worker.process.send_signal(signal.SIGTERM)
            worker.wait_for("stopping: a last checkpoint")
        assert worker.wait() == 3, worker.output()
        assert "1 dead letters or copies are not acknowledged" in worker.output()

    dlq.limit(1_000_000)
    on_apache.with_new_group().read_to_end("--close-windows")
    assert on_apache.places_with_fate() == on_apache.places()
    assert [letter.value for letter in on_apache.letters()] == [invalid("u1").value]


@pytest.mark.parametrize("limited", ["max.message.bytes", "retention.ms"])
def test_a_cluster_that_limits_a_setting_gets_the_value_of_the_source_topic(on_apache, dlq, monkeypatch, limited):
    before = describe_topics(on_apache.settings)
    allowed = before[on_apache.topic("exposure")].configs[limited]
    create = AdminClient.create_topics

    def with_policy(admin, topics, **options):
        [topic] = topics
        if int(topic.config[limited]) <= int(allowed):
            return create(admin, topics, **options)
        refusal = Future()
        refusal.set_exception(KafkaException(ErrorCode(ErrorCode.POLICY_VIOLATION)))
        return {topic.topic: refusal}

    dlq.delete()
    monkeypatch.setattr(AdminClient, "create_topics", with_policy)
    assert prepare_dead_letter_topics(on_apache.settings) == [dlq.name]

    until(lambda: topic_exists(dlq.admin, dlq.name))
    assert describe_topics(on_apache.settings)[dlq.name].configs == before[dlq.name].configs | {limited: allowed}
