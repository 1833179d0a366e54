"""`evidence topics adopt`, and the steps of docs/backups.md, with real commands and Apache Kafka."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from contracts.flags import ContractBook
from operations.topics.checks import find_problems
from runtime.kafka.relay_progress import relay_dead_letter_topic
from runtime.kafka.topics import create_forgotten_topic, out_of_range, topic_offsets
from sinks.storage import open_storage
from tests.support.commands import environment, run
from tests.support.deployment.deployment import Deployment, exposure, outcome, pair
from tests.support.kafka.brokers import ApacheKafka
from tests.support.lake.searching import files_with
from tests.support.waiting import until

UNITS = [f"u{number}" for number in range(12)]


@pytest.mark.nightly
def test_unread_records_are_rerouted_and_joined_after_partitions_were_added(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.bootstrap, reroute=False, close_interval="100ms")
    deployment.publish([exposure(unit, 0) for unit in UNITS])
    deployment.read_to_end()
    deployment.publish([event for unit in UNITS for event in (outcome(unit, 1), exposure(f"next-{unit}", 90))])
    admin = AdminClient(deployment.settings.librdkafka())
    for answer in admin.create_partitions([NewPartitions(name, 3) for name in deployment.settings.topics]).values():
        answer.result()
    until(
        lambda: all(topic.partitions == 3 for topic in topic_offsets(deployment.settings).values()), what="partitions"
    )

    for command in (["status"], ["topics", "check"]):
        refusal = deployment.evidence(*command)
        assert (refusal.returncode, "evidence topics adopt" in refusal.stdout) == (1, True), refusal
    unconfirmed = shell(deployment, "echo n | evidence topics adopt; test $? = 2")
    assert "The partition count changed from 2 to 3." in unconfirmed

    plan = json.loads(deployment.evidence("topics", "adopt", "--yes", "--json").stdout)
    assert (plan["adopted"], plan["generation"], plan["open_events"], plan["backlog"]) == (True, 2, 12, 24)
    with deployment.worker() as worker:
        worker.until(lambda: len(deployment.facts()) == len(UNITS), "the facts")
    assert {fact["outcomes"] for fact in deployment.facts()} == {1}
    create_forgotten_topic(deployment.settings)
    assert find_problems(deployment.settings, open_storage(deployment.settings.lake), ContractBook()) == []


def test_a_new_lake_starts_on_topics_that_others_read_only_if_rerouting_is_stated(on_apache: Deployment) -> None:
    def problems(deployment: Deployment) -> list[tuple[str, str, bool]]:
        found = find_problems(deployment.settings, open_storage(deployment.settings.lake), ContractBook())
        return [(problem.severity, problem.topic, "billing" in problem.message) for problem in found]

    create_forgotten_topic(on_apache.settings)
    assert problems(on_apache) == []
    billing = Consumer({**on_apache.settings.librdkafka(), "group.id": "billing"})
    billing.commit(offsets=[TopicPartition(on_apache.topic("outcome"), 0, 0)], asynchronous=False)
    billing.close()
    warning = ("warning", on_apache.topic("outcome"), True)
    assert problems(on_apache) == [("error", on_apache.topic("outcome"), True)]
    assert problems(on_apache.with_settings(reroute=True)) == [warning]
    assert problems(on_apache.with_settings(reroute=False)) == []

    refusal = run(environment(on_apache.settings) | {"EVIDENCE_REROUTE": ""}, "worker", "--stop-at-end")
    assert refusal.returncode
    assert re.search("billing.*evidence relay", refusal.stderr)
    on_apache.publish([exposure("ada", 0)])
    on_apache.with_settings(reroute=True).read_to_end()
    assert problems(on_apache) == [warning]


def test_an_offset_beyond_the_end_of_a_topic_is_out_of_range(on_apache: Deployment) -> None:
    topic = on_apache.topic("outcome")
    assert out_of_range(on_apache.settings, {(topic, 0): 0, (topic, 1): 5}) == {(topic, 1)}


@pytest.mark.nightly
def test_the_commands_on_the_backups_page_work(on_apache: Deployment, checkout: Path) -> None:
    back_up, restore, record_loss = re.findall(
        r"```sh\n(.*?)```", (checkout / "docs/backups.md").read_text(), re.DOTALL
    )
    lake = on_apache.settings.lake
    on_apache.publish([*pair("leaves", 0), exposure("stays", 0)])
    on_apache.read_to_end()
    shell(on_apache, back_up)

    on_apache.publish([outcome("stays", 1), *(exposure(unit, 90) for unit in UNITS)])
    on_apache.read_to_end()
    assert on_apache.evidence("forget", "leaves").returncode == 0
    shutil.rmtree(f"{lake}/tables")
    shell(on_apache, restore)
    assert [(fact["unit_id"], fact["outcomes"]) for fact in on_apache.facts()] == [("stays", 1)]
    assert files_with(open_storage(lake), "leaves") == []

    shutil.rmtree(f"{lake}/segments")
    assert "recorded gap (lost_segment)" in shell(on_apache, record_loss)
    assert sum(gap.records for manifest in on_apache.manifests().values() for gap in manifest.gaps) == len(UNITS)

    on_apache.with_settings(keep_events="3d", keep_facts="3d").read_to_end()
    assert on_apache.facts() == [], "a worker continues, and applies retention before it stops"


def shell(deployment: Deployment, script: str) -> str:
    """Run commands in the deployment's directory; all must succeed."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    ended = subprocess.run(
        ["/bin/sh", "-c", " && ".join(script.splitlines())],
        cwd=deployment.home,
        env={**environment(deployment.settings), "PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.mark.nightly
@pytest.mark.parametrize(("policy", "errors"), [("delete", 0), ("compact", 1)])
def test_the_relays_dead_letter_topic_must_not_be_compacted(apache, deploy, policy, errors):
    settings = deploy(apache.bootstrap, partitions=1).settings
    name = relay_dead_letter_topic(settings)
    admin = AdminClient({"bootstrap.servers": apache.bootstrap})
    admin.create_topics([NewTopic(name, 1, 1, config={"cleanup.policy": policy})])[name].result()
    until(lambda: admin.list_topics(name).topics[name].partitions)

    problems = find_problems(settings, open_storage(settings.lake), ContractBook())
    assert [problem.severity for problem in problems if problem.topic == name] == ["error"] * errors
