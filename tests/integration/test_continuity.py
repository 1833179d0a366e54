"""If the lake was written from different topics, a worker exits with an error that names the fix."""

import signal
from collections.abc import Callable, Mapping
from concurrent.futures import Future

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from tests.support.deployment.deployment import Deployment, exposure, guardrail, pair
from tests.support.kafka.brokers import ApacheKafka
from tests.support.waiting import until

FIX = "evidence topics adopt"


@pytest.fixture
def read(on_apache: Deployment) -> Deployment:
    """Give a deployment whose worker has read some records."""
    on_apache.publish([exposure("u1", 0), guardrail("u1", 0)])
    on_apache.read_to_end()
    return on_apache


@pytest.mark.nightly
def test_topics_that_do_not_continue_at_the_lakes_offsets_are_refused(read: Deployment) -> None:
    """A worker finds each change at start, and leaves the lake unchanged."""
    admin = AdminClient(read.settings.librdkafka())
    facts, manifests = read.facts(), read.manifests()

    recreated = read.topic("outcome")
    _done(admin.delete_topics([recreated]))
    until(lambda: recreated not in admin.list_topics(timeout=5).topics, what="the topic is gone")
    _done(admin.create_topics([NewTopic(recreated, 2, 1)]))
    _refuses(read, f"topic {recreated} was deleted and recreated")

    read.publish([guardrail("u1", 1)])
    truncated = read.topic("guardrail")
    [partition] = [number for number, manifest in manifests.items() if manifest.topics["guardrail"].next_offset]
    _done(admin.delete_records([TopicPartition(truncated, partition, 2)]))
    _refuses(
        read, f"{truncated} [{partition}] holds offsets 2 to 2, but 1 is next: the records between were deleted unread"
    )

    extended = read.topic("exposure")
    _done(admin.create_partitions([NewPartitions(extended, 3)]))
    _refuses(read, f"partition counts differ ({extended} 3, ")
    _done(admin.create_partitions([NewPartitions(topic, 3) for topic in (truncated, recreated)]))
    _refuses(read, f"topic {extended} has 3 partitions, the lake knows 2")

    assert (read.facts(), read.manifests()) == (facts, manifests)


def test_a_consumer_group_cannot_be_used_with_a_second_lake(read: Deployment) -> None:
    """Two hosts with a lake each would share the partitions, and each lake would hold half of the facts."""
    other = read.with_settings(lake=read.home / "other")
    ended = other.evidence("worker", "--stop-at-end")
    assert ended.returncode == 1
    assert f"the group {read.settings.group} belongs to lake " in ended.stderr
    assert "EVIDENCE_GROUP to a new group" in ended.stderr
    assert other.rows("events") == []
    assert not (read.home / "other" / "lake.json").exists()  # it may be an empty mount point


@pytest.mark.nightly
def test_a_worker_exits_if_unread_records_were_deleted_while_it_hung(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.bootstrap, session_timeout="60s")
    deployment.publish(pair("u1", 0))
    with deployment.worker() as worker:
        worker.until(lambda: deployment.passed() == 2, "checkpoints")
        worker.process.send_signal(signal.SIGSTOP)
        deployment.publish(pair("u1", 1))
        admin = AdminClient(deployment.settings.librdkafka())
        topic = deployment.topic("outcome")
        [partition] = [n for n, manifest in deployment.manifests().items() if manifest.topics["outcome"].next_offset]
        _done(admin.delete_records([TopicPartition(topic, partition, 2)]))
        worker.process.send_signal(signal.SIGCONT)
        assert worker.wait() == 1
        assert "but 1 is next: the records between were deleted unread" in worker.output()
        assert FIX in worker.output()
        assert "Traceback" not in worker.output()


def _refuses(deployment: Deployment, why: str) -> None:
    ended = deployment.evidence("worker", "--stop-at-end")
    assert ended.returncode == 1, ended.stderr
    [line] = [line for line in ended.stderr.splitlines() if line.startswith("evidence: ")]
    assert why in line
    assert FIX in line
    assert "Traceback" not in ended.stderr


def _done(answers: Mapping[object, Future[object]]) -> None:
    for answer in answers.values():
        answer.result()
