"""`evidence doctor` on the topics of a real broker."""

import json
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import pytest
from confluent_kafka.admin import AdminClient

from operations.demo.traffic import encode
from operations.doctor.diagnosis import diagnose
from operations.doctor.findings import DoctorReport
from operations.publishing import SyntheticMessage
from tests.support.deployment.deployment import Deployment, pair
from tests.support.doctor_traffic import CONTRACT, healthy
from tests.support.kafka.brokers import PASSWORD, USERNAME, ApacheKafka

PARTITIONS: Final = 6


@pytest.fixture
def filled(bootstrap: str, deploy: Callable[..., Deployment]) -> Deployment:
    """Give a deployment with the example's contract and six partitions."""
    return deploy(bootstrap, partitions=PARTITIONS, flag=CONTRACT.text)


def messages(units: int = 150) -> list[SyntheticMessage]:
    """Return healthy traffic with current record times: topics delete records that are older than a week."""
    now = time.time_ns() // 1_000_000
    return [SyntheticMessage(sent.kind, sent.unit.encode(), encode(sent.body), now) for sent in healthy(units=units)]


def look(deployment: Deployment, records: int | None = None, since: str | None = None) -> DoctorReport:
    """Run the doctor."""
    return diagnose(deployment.settings, records, since, 30.0)


def found(report: DoctorReport) -> list[str]:
    """Return the IDs of the findings."""
    return [finding.id for finding in report.findings]


def read(report: DoctorReport) -> int:
    """Return how many records the doctor read."""
    return sum(topic.records for topic in report.sample.topics)


def test_healthy_traffic_has_no_finding(filled: Deployment) -> None:
    sent = messages()
    filled.produce(filled.producer(), sent)
    report = look(filled)
    assert (found(report), read(report)) == ([], len(sent))


@pytest.mark.parametrize(
    ("partitioner", "seen"),
    [("consistent_random", "CRC32"), ("fnv1a_random", "FNV-1a"), ("random", "no known partitioner")],
)
def test_the_partitioners_of_librdkafka_are_recognised(
    embedded: str, deploy: Callable[..., Deployment], partitioner: str, seen: str
) -> None:
    deployment = deploy(embedded, partitions=PARTITIONS, flag=CONTRACT.text)
    deployment.produce(deployment.producer(partitioner=partitioner), messages())
    [finding] = look(deployment).findings
    assert (finding.id, seen in finding.seen) == ("wrong_partitioner", True)


def test_the_command_prints_text_or_json(embedded: str, deploy: Callable[..., Deployment]) -> None:
    deployment = deploy(embedded, partitions=PARTITIONS, flag=CONTRACT.text)
    sent = messages()
    tickets = [{"event": "ticket_reopened", "unitId": each.key.decode()} for each in sent[:10]]
    reopened = [
        SyntheticMessage("outcome", each["unitId"].encode(), encode(each), sent[0].timestamp_ms) for each in tickets
    ]
    deployment.produce(deployment.producer(), [*sent, *reopened])
    fine = deployment.evidence("doctor")
    assert (fine.returncode, fine.stderr) == (0, "")
    assert fine.stdout.splitlines()[-1].startswith("No problems found")
    deployment.produce(deployment.producer(), [replace(each, value=b"{") for each in messages(20)])
    wrong = deployment.evidence("doctor", "--json", "--records", "500")
    assert wrong.returncode == 1
    [finding] = json.loads(wrong.stdout)["findings"]
    assert (finding["id"], "not_json" in finding["details"][0]["seen"]) == ("refused_records", True)


@pytest.mark.nightly
def test_without_a_broker_the_error_is_one_line(embedded: str, deploy: Callable[..., Deployment]) -> None:
    ended = deploy(embedded).with_settings(bootstrap_servers="127.0.0.1:1").evidence("doctor")
    assert (ended.returncode, ended.stdout) == (3, "")
    assert ended.stderr.startswith("evidence: no Kafka broker answers")
    assert ended.stderr.count("\n") == 1


def test_missing_and_empty_topics_are_found_and_not_created(filled: Deployment) -> None:
    assert found(look(filled)) == ["empty_topic"] * 2
    missing = filled.with_settings(
        exposures_topic="nowhere-1", outcomes_topic="nowhere-2", guardrails_topic="nowhere-3"
    )
    assert found(look(missing)) == ["missing_topic"] * 3
    assert found(look(missing)) == ["missing_topic"] * 3


def test_the_doctor_reads_the_newest_records_or_all_since_a_time(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    filled = deploy(apache.bootstrap, partitions=PARTITIONS, flag=CONTRACT.text)
    old, young = messages()[:100], messages()[100:]
    old = [replace(each, timestamp_ms=each.timestamp_ms - 7_200_000) for each in old]
    filled.publish(old)
    filled.publish(young)
    assert read(look(filled, records=1)) <= 3 * PARTITIONS
    assert read(look(filled, since="1h")) == len(young)


def test_the_doctor_joins_no_group(on_apache: Deployment) -> None:
    on_apache.publish(pair("u1", 0))
    assert read(look(on_apache)) == 2
    admin = AdminClient(on_apache.settings.librdkafka())  # a client that is gone never answers
    listed = admin.list_consumer_groups(request_timeout=10.0).result()
    assert not [group for group in listed.valid if "reader" in group.group_id]


@pytest.mark.nightly
def test_the_doctor_uses_the_security_settings(apache: ApacheKafka, deploy: Callable[..., Deployment]) -> None:
    secure = {
        "kafka_security_protocol": "SASL_SSL",
        "kafka_sasl_mechanism": "SCRAM-SHA-256",
        "kafka_sasl_username": USERNAME,
        "kafka_sasl_password": PASSWORD,
        "kafka_ssl_ca": apache.certificates.ca,
    }
    deployment = deploy(apache.secure, partitions=PARTITIONS, flag=CONTRACT.text, **secure)
    deployment.publish(messages())
    assert found(look(deployment)) == []
