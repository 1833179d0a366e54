"""`evidence verify` with real topics: it finds damage, gives no false alarms, and lists what it could not check."""

import json
import random
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition

from contracts.flags import load_contract
from operations.demo.demo import EXAMPLE, contract_for
from operations.demo.planted import generate_traffic
from runtime.kafka.topics import await_brokers
from tests.support.deployment.deployment import Deployment, exposure, outcome, pair
from tests.support.kafka.brokers import ApacheKafka

EVENTS, PARTITIONS = 2_000, 3


def audited(deployed: Deployment, *arguments: str, clean: bool = True) -> dict[str, dict[str, Any]]:
    """Run `evidence verify`; return its checks by name."""
    answer = deployed.evidence("verify", "--json", *arguments)
    assert answer.returncode == (0 if clean else 1), answer.stdout + answer.stderr
    return {check["check"]: check for check in json.loads(answer.stdout)["checks"]}


@pytest.mark.nightly
def test_the_lake_of_the_demo_traffic_passes_the_audit(apache: ApacheKafka, deploy: Callable[..., Deployment]) -> None:
    now = time.time_ns() // 1_000_000 * 1_000
    text = contract_for(EXAMPLE.read_text(), datetime.fromtimestamp(now // 1_000_000, UTC).date())
    contract = load_contract(text, "route.yaml")
    traffic = generate_traffic(random.Random(3), now, contract, events=EVENTS, partitions=PARTITIONS)  # noqa: S311
    deployed = deploy(apache.bootstrap, flag=text, partitions=PARTITIONS)

    deployed.publish(traffic.first)
    deployed.read_to_end()
    audited(deployed)
    deployed.publish(traffic.second)
    deployed.with_new_group().read_to_end("--close-windows")

    checks = audited(deployed)
    assert {check["status"] for check in checks.values()} == {"ok"}
    assert checks["input"]["counts"]["compared"] == traffic.planted.records.total()
    assert checks["facts"]["counts"]["compared"] == sum(
        n for (_, mark), n in traffic.planted.facts.items() if mark == "facts"
    )
    assert checks["copies"]["counts"]["compared"] == traffic.planted.records["refused", "rerouted"]
    assert deployed.evidence("verify").stdout.endswith("verdict: the lake matches its input\n")

    exposures = deployed.topic("exposure")
    later = audited(deployed, *(f"--from={exposures}:{partition}:200" for partition in range(PARTITIONS)))["facts"]
    assert f"{exposures} [0] was read from offset 200 on" in later["not_done"][0]
    assert later["counts"]["units left out"] > 0
    assert later["counts"]["compared"] > 0


@pytest.mark.nightly
def test_a_lake_is_audited_while_a_worker_writes_it(deployment: Deployment) -> None:
    def has_news(before: int) -> bool:
        return deployment.passed() > before

    with deployment.worker() as worker:
        for number in range(3):
            deployment.publish(pair(f"u{number}", 30.0 * number))
            worker.until(partial(has_news, before=number), "news")
            audited(deployment)
        worker.process.terminate()
        assert worker.wait() == 0
    audited(deployment)


@pytest.mark.nightly
def test_a_truncated_file_fails_only_the_audit_of_its_partition(deployment: Deployment) -> None:
    deployment.publish(message for number in range(20) for message in pair(f"u{number}", number))
    deployment.read_to_end("--close-windows")
    file = min((Path(deployment.settings.lake) / "tables" / "facts").rglob("*.parquet"))
    file.write_bytes(file.read_bytes()[:-1])

    partition = int(file.name[1:6])
    assert audited(deployment, "--partition", str(partition), clean=False)["files"]["wrong"] == {"changed": 1}
    assert audited(deployment, "--partition", str(1 - partition))["facts"]["status"] == "ok"
    assert audited(deployment, "--lake-only", clean=False)["facts"]["status"] == "not done"


def test_aborted_and_control_records_are_accounted_for(on_apache: Deployment) -> None:
    producer = on_apache.producer(**{"transactional.id": uuid.uuid4().hex})
    producer.init_transactions()
    for hour, end in enumerate((producer.commit_transaction, producer.abort_transaction, producer.commit_transaction)):
        producer.begin_transaction()
        on_apache.produce(producer, [message for unit in range(5) for message in pair(f"u{unit}", 40.0 * hour)])
        end()
    on_apache.read_to_end("--close-windows")
    checks = audited(on_apache)
    assert checks["input"]["counts"]["compared"] > 20 + 10, "20 events, 10 aborted ones, and the control records"
    assert checks["facts"]["counts"]["compared"] == 10


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["records deleted", "topic deleted"])
def test_facts_of_deleted_records_are_reported_as_not_checked(on_apache: Deployment, how: str) -> None:
    on_apache.publish([exposure("u1", 0), outcome("u1", 1), outcome("u1", 2)])
    on_apache.read_to_end("--close-windows")
    admin = await_brokers(on_apache.settings.librdkafka())
    if how == "records deleted":
        places = [TopicPartition(on_apache.topic("outcome"), p, 1) for p in range(on_apache.partitions)]
        held = [place for place in places if place.partition in {p.partition for p in on_apache.places()}]
        futures = admin.delete_records(held)
    else:
        futures = admin.delete_topics([on_apache.topic("outcome")])
    for future in futures.values():
        future.result()
    facts = audited(on_apache)["facts"]
    assert facts["status"] == "not done"
    assert "was read from offset" in facts["not_done"][0] or "does not exist" in facts["not_done"][0]
