"""What keeps events from counting is reported: compaction, an open transaction, and a field of another type."""

import json
import time
from dataclasses import replace

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from contracts.times import format_time
from runtime.kafka.topics import await_brokers
from tests.support.deployment.deployment import exposure, outcome, pair
from tests.support.pipeline import lab
from tests.support.relay.deployment import CALLS, call
from tests.support.waiting import until

FLAG = lab.FLAG.replace("window: 24h", "window: 1h") + "  primaryMetric: resolved\n"


@pytest.fixture
def deployment(apache, deploy):
    return deploy(apache.bootstrap, flag=FLAG, partitions=2, allowed_lateness="1m")


def configure(deployment, kind, settings):
    entries = [
        ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in settings.items()
    ]
    admin = await_brokers(deployment.settings.librdkafka())
    resource = ConfigResource("topic", deployment.topic(kind), incremental_configs=entries)
    admin.incremental_alter_configs([resource])[resource].result()


def as_json(deployment, *command):
    return json.loads(deployment.evidence(*command, "--json").stdout)


def open_transaction(deployment, topic, partitions):
    producer = deployment.producer(**{"transactional.id": topic, "transaction.timeout.ms": 900_000})
    producer.init_transactions()
    producer.begin_transaction()
    for partition in range(partitions):
        producer.produce(topic, b"{}", partition=partition, timestamp=int(time.time() - 3600) * 1000)
    assert producer.flush(30) == 0
    return producer


@pytest.mark.nightly
def test_a_compacted_topic_is_reported_and_its_losses_hold_the_release(deployment):
    compaction = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}
    configure(deployment, "outcome", compaction)
    producer = deployment.producer()
    for number in range(400):
        unit, hour, variation = f"u{number}", number / 100, ("control", "candidate")[number % 2]
        last = outcome(unit, hour, variation, resolved=variation == "candidate" or number % 4 == 0)
        deployment.produce(producer, [exposure(unit, hour, variation), outcome(unit, hour, variation), last])
    sent = 1200

    def is_compacted():
        nonlocal sent
        sent += 8  # new records roll the segments
        deployment.produce(producer, [each for number in range(4) for each in pair(f"later{sent}{number}", 4)])
        return sent - len(deployment.places()) == 400

    until(is_compacted, 120)
    assert "is compacted" in deployment.read_to_end("--close-windows").stderr
    gaps = [gap for manifest in deployment.manifests().values() for gap in manifest.gaps]
    assert ({gap.reason for gap in gaps}, sum(gap.records for gap in gaps)) == ({"compacted"}, 400)
    assert "set cleanup.policy=delete" in str(as_json(deployment, "status")["problems"])
    assert "topic_loses_events" in str(as_json(deployment, "doctor")["findings"])

    configure(deployment, "outcome", {"cleanup.policy": "delete"})
    readout = as_json(deployment, "readout", "route")
    assert readout["proposal"] != "expand"
    assert "Records were lost" in str(readout["proofs"])
    assert "no record is missing" not in str(readout)
    assert deployment.evidence("verify").returncode == 0


@pytest.mark.nightly
def test_windows_stay_open_while_a_transaction_holds_their_outcomes(deployment):
    producer = deployment.producer()
    deployment.produce(producer, [each for number in range(20) for each in pair(f"u{number}", number / 10)])
    stuck = open_transaction(deployment, deployment.topic("outcome"), 1)
    deployment.produce(producer, [each for number in range(20, 80) for each in pair(f"u{number}", number / 10)])

    assert "an open transaction holds back" in deployment.read_to_end().stderr
    refused = deployment.evidence("worker", "--stop-at-end", "--close-windows")  # it starts at the transaction
    assert refused.returncode != 0
    assert "so later windows stay open" in refused.stderr
    assert {fact["outcomes"] for fact in deployment.facts()} == {1}

    assert "in or behind an open transaction" in deployment.evidence("status").stdout
    until(lambda: "open transaction" in str(as_json(deployment, "status")["problems"]))  # after ten seconds
    status = as_json(deployment, "status")
    assert status["partitions"][0]["lag"][deployment.topic("outcome")] > 20
    problems = [problem["text"] for problem in status["problems"] if "No worker is running" not in problem["text"]]
    assert ["open transaction" in text for text in problems] == [True]

    stuck.abort_transaction()
    deployment.read_to_end("--close-windows")
    assert [fact["outcomes"] for fact in deployment.facts()] == [1] * 80
    assert not any(manifest.gaps for manifest in deployment.manifests().values())


def test_an_open_transaction_in_a_source_holds_the_relays_progress(relayed):
    topic = relayed.source("calls", CALLS, partitions=1)
    relayed.publish(topic, [call(1)])
    stuck = open_transaction(relayed.deployment, topic, 1)
    relayed.publish(topic, [call(2)])

    relayed.relay_to_end()
    relayed.source("quiet", CALLS, partitions=1)  # shows when the leaders have answered
    began = time.time_ns() // 1000
    with relayed.relaying() as relay:
        until(lambda: any(partition.confirmed_through > began + 10**6 for partition in [*relay.partitions.values()]))
    source, _ = relayed.progress().sources
    assert (source.waiting, source.is_behind(time.time_ns() // 1000)) == (2, True)
    stuck.abort_transaction()


@pytest.mark.nightly
def test_a_running_worker_warns_of_a_field_that_turns_into_text(deployment):
    def recent(number, value):
        message = outcome(f"u{number}", 0)
        sent = {"resolved": value, "timestamp": format_time(time.time_ns() // 1000 - (10 - number) * 60_000_000)}
        return replace(message, value=json.dumps(json.loads(message.value) | sent).encode())

    with deployment.worker() as worker:
        deployment.publish([recent(0, value=True), *(recent(number, "escalated") for number in range(1, 7))])
        worker.until(deployment.signals, "a signal")
        assert "the field resolved in done is text" in " ".join(deployment.evidence("status").stdout.split())
        assert deployment.evidence("signals", deployment.signals()[0].id).returncode == 0

        deployment.publish([recent(9, value=True)])
        worker.until(lambda: any(signal.ended for signal in deployment.signals()), "its end")
    assert len({signal.id for signal in deployment.signals()}) == 1
