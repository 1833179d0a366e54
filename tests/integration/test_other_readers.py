"""The check for other readers of our topics sees groups of all types, and says when it cannot."""

import subprocess

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import ResourceType

from pipeline.checks.other_readers import check_other_readers, other_readers
from runtime.kafka.topics import topic_offsets
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import JAVA
from tests.support.kafka.security import allow, secure_settings
from tests.support.waiting import until

pytestmark = pytest.mark.nightly


def test_a_share_group_is_found_also_after_its_members_have_left(own_apache, tmp_path):
    settings = Deployment.make(own_apache.bootstrap, tmp_path).settings
    topics = topic_offsets(settings)
    broker = "--bootstrap-server", own_apache.bootstrap
    assert other_readers(settings, topics) == ({}, "")

    found = {settings.outcomes_topic: ["billing"]}, ""
    java = "java", *JAVA, "-cp", f"{own_apache.jars}/*", "org.apache.kafka.tools.consumer.ConsoleShareConsumer"
    with subprocess.Popen([*java, *broker, "--group", "billing", "--topic", settings.outcomes_topic]) as consumer:
        try:
            until(lambda: other_readers(settings, topics) == found, 120)
        finally:
            consumer.terminate()
    assert other_readers(settings, topics) == found


def test_a_user_who_may_not_describe_all_groups_is_warned(own_apache, tmp_path, caplog):
    deployment = Deployment.make(own_apache.bootstrap, tmp_path)
    settings = deployment.with_settings(
        bootstrap_servers=own_apache.secure, **secure_settings(own_apache, "PLAIN")
    ).settings
    topics = topic_offsets(settings)
    billing = Consumer({"bootstrap.servers": own_apache.bootstrap, "group.id": "billing"})
    billing.commit(offsets=[TopicPartition(settings.outcomes_topic, 0, 0)], asynchronous=False)
    billing.close()

    allow(own_apache, ResourceType.GROUP, "*", "")
    until(lambda: other_readers(settings, topics).unchecked)
    check_other_readers(settings, [], topics)
    assert "cannot tell whether other groups read the topics (this user lacks Describe on all groups)" in caplog.text

    allow(own_apache, ResourceType.GROUP, "*", "Describe")
    until(lambda: other_readers(settings, topics) == ({settings.outcomes_topic: ["billing"]}, ""))
