"""`evidence relay` on Apache Kafka: each record counts once, and only mapped fields leave it."""

import json
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import NoneType

import pytest
import yaml
from confluent_kafka import ConsumerGroupState, Producer
from confluent_kafka.admin import NewPartitions, NewTopic

from contracts.errors import KafkaUnavailable, RegistryUnavailable, WrongLake
from contracts.times import format_time, parse_time, to_datetime
from contracts.wire.partitioners import murmur2_partition
from operations.relay import metrics as metrics_module
from operations.relay import relay as relay_module
from operations.relay.metrics import PORT, RELAY_METRICS, relay_samples, serving_metrics
from operations.relay.relay import Relay
from operations.relay.retry import RelayRetry, retire_relay
from operations.source_files.fields import read_source_file
from operations.status import read_status
from runtime import settings as settings_module
from runtime.clock import Clock
from runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS
from runtime.kafka.relay_progress import relay_dead_letter_topic, relay_group
from runtime.kafka.topics import await_brokers, offsets_of
from tests.support.commands import environment, running
from tests.support.deployment.kubernetes import assert_valid
from tests.support.kafka.brokers import reserved_port
from tests.support.kafka.movable_broker import FETCH, PRODUCE, MovableBroker
from tests.support.pages import ROOT, Terminal, blocks, docs, exchanges, rehearse
from tests.support.relay.deployment import CALLS, call
from tests.support.relay.records import PROMPT, avro, ticket, ticket_schema
from tests.support.relay.registry_server import registry_server
from tests.support.waiting import until


@pytest.mark.nightly
def test_a_record_counts_once_after_a_kill(relayed):
    topic = relayed.source("calls", CALLS)
    relayed.publish(topic, [*map(call, range(400)), {"type": "view"}], **{"transactional.id": topic})
    soon_replaced = relayed.deployment.with_settings(session_timeout="6s").settings
    with running(environment(soon_replaced), "relay", log=relayed.deployment.home / "relay.log"):
        until(relayed.units)
    relayed.relay_to_end()
    RelayRetry(relayed.settings).run(since=0)  # wherever the kill came, each record is now published at least twice

    outcomes = relayed.read(relayed.settings.outcomes_topic)
    assert len(outcomes) >= 800
    assert len({message.value() for message in outcomes}) == 400
    keys = [message.key().decode() for message in outcomes]
    assert [message.partition() for message in outcomes] == murmur2_partition(keys, 2).tolist()

    relayed.deployment.read_to_end("--close-windows")
    facts = relayed.deployment.facts()
    assert [(fact["exposures"], fact["outcomes"]) for fact in facts] == [(1, 1)] * 400
    assert relayed.relay_to_end()[topic].records == 0


@pytest.mark.nightly
def test_a_relay_stops_while_it_is_being_given_partitions(relayed, monkeypatch):
    topic = relayed.source("calls", CALLS, partitions=1)
    relayed.publish(topic, [call(0)])
    group = relay_group(relayed.settings)
    stop = threading.Event()
    relay = Relay(relayed.settings, stop)

    def has_joined():
        description = relayed.admin.describe_consumer_groups([group])[group]
        return description.exception() is None and description.result().state == ConsumerGroupState.STABLE

    def stop_once_joined():
        relay._consumer.consume(1, 0.01)  # noqa: SLF001 - starts to join
        until(has_joined, 30)
        return True

    monkeypatch.setattr(stop, "is_set", stop_once_joined)
    relay.run()
    assert relayed.relay_to_end()[topic].records == 1


@pytest.mark.nightly
@pytest.mark.parametrize("has_waiting_events", [False, True])
def test_a_stop_during_an_outage_fails_only_if_events_wait(apache, relayed, monkeypatch, has_waiting_events):
    monkeypatch.setattr(relay_module, "TIMEOUT_S", 1)
    topic = relayed.source("calls", CALLS, partitions=1)
    relayed.publish(topic, [call(0)] * has_waiting_events)
    stop = threading.Event()
    with closing(MovableBroker(apache)) as broker, ThreadPoolExecutor() as threads:
        broker.dropped_requests.add(PRODUCE)
        relay = Relay(relayed.settings.model_copy(update={"bootstrap_servers": broker.bootstrap}), stop)
        run = threads.submit(relay.run)
        try:
            until(lambda: relay.partitions and relay.publisher.tally(topic).records == has_waiting_events, 30)
        finally:
            stop.set()
        assert isinstance(run.exception(), KafkaUnavailable if has_waiting_events else NoneType)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", [None, "refused", "unanswered"])
def test_a_note_that_fails_holds_up_neither_a_rebalance_nor_the_end(apache, relayed, monkeypatch, caplog, fault):
    monkeypatch.setattr(relay_module, "TIMEOUT_S", 5)
    topic = relayed.source("calls", CALLS, partitions=1)
    name = relay_dead_letter_topic(relayed.settings)
    limit = {"max.message.bytes": "1"} if fault == "refused" else {}
    relayed.admin.create_topics([NewTopic(name, 1, 1, config=limit)])[name].result()
    with closing(MovableBroker(apache)) as broker:
        broker.dropped_requests = {PRODUCE} if fault == "unanswered" else set()
        settings = relayed.settings.model_copy(update={"bootstrap_servers": broker.bootstrap})
        Relay(settings, threading.Event(), stop_at_end=True).run()

        with relayed.relaying(bootstrap_servers=broker.bootstrap) as relay:
            until(lambda: relay.partitions)
            added = relayed.source("more", CALLS, partitions=1)  # a rebalance
            until(lambda: (added, 0) in relay.partitions, 60)
            broker.dropped_requests.clear()
            relayed.publish(topic, [call(0)])
            until(relayed.units)
    assert ("cannot write a note" in caplog.text) == bool(fault)


def test_a_fully_relayed_partition_without_events_does_not_delay_windows(relayed):
    topic = relayed.source("calls", CALLS, partitions=1)
    relayed.publish(topic, [{"type": "view"}])
    began = Clock().now()
    relay = Relay(relayed.settings, threading.Event(), stop_at_end=True)
    relayed.publish(topic, [{"type": "view"}])
    relay.run()
    [source] = relayed.progress().sources
    assert source.waiting == 1
    assert source.through >= began


@pytest.mark.nightly
def test_unreadable_records_block_nothing_and_are_relayed_after_a_fix(relayed, caplog):
    topic = relayed.source("calls", CALLS)
    renamed = [call(number, user=None, customer=f"u{number}") for number in (1, 2)]
    relayed.publish(topic, [call(0), *renamed, f'{{"prompt": "{PROMPT}'.encode(), call(3)])
    ends = offsets_of(relayed.admin, [topic])

    tally = relayed.relay_to_end()[topic]
    assert tally.dead_letters == {"events.0 has no unitId: user has no value": 2, "the value is not JSON": 1}
    assert relayed.units() == {"u0", "u3"}
    assert relayed.memory().open_records == 3

    relayed.source("calls", CALLS.replace("unitId: user,", "unitId: [user, customer],"))
    retried = relayed.deployment.evidence("relay", "--retry")
    assert retried.returncode == 4
    assert f"{topic}: 3 records gave 2 exposures, 2 outcomes\n  1 dead letter: the value is not JSON" in retried.stdout
    assert relayed.units() == {"u0", "u1", "u2", "u3"}
    assert relayed.memory().open_records == 1

    (relayed.settings.sources / "calls.yaml").unlink()
    relayed.source("other", CALLS)
    RelayRetry(relayed.settings).run()
    assert relayed.memory().open_records == 1  # kept for a relay that has the file

    written = [*relayed.settings.topics, relay_dead_letter_topic(relayed.settings)]
    values = [(message.key(), message.value(), message.headers()) for name in written for message in relayed.read(name)]
    assert PROMPT not in f"{values}{caplog.text}{retried.stdout}{retried.stderr}"
    assert offsets_of(relayed.admin, [topic]) == ends


@pytest.mark.nightly
def test_a_failing_registry_pauses_only_its_sources(relayed):
    calls = relayed.source("calls", CALLS)
    shipped = (ROOT / "examples" / "sources" / "tickets.yaml").read_text()
    tickets = relayed.source("tickets", shipped.partition("helpdesk.tickets\n")[2])
    with registry_server() as server:
        relayed.publish(tickets, [avro(server.url, ticket_schema(), ticket(number)) for number in range(9)])
        relayed.publish(calls, [call(0)])
        server.status = 503
        with relayed.relaying(schema_registry_url=server.url) as relay:
            until(lambda: relayed.units() == {"u0"})
            until(lambda: "HTTP status 503" in relayed.progress().sources[1].trouble)
            assert relayed.progress().sources[1].waiting == 9

            server.status = None
            until(lambda: len(relayed.units()) == 10)
            port = reserved_port()
            with (
                serving_metrics(relayed.settings.model_copy(update={"web_port": port}), relay),
                urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as page,
            ):
                metrics = page.read().decode()
    assert f'evidence_relay_events_total{{kind="outcome",topic="{tickets}"}} 9.0' in metrics
    assert f'evidence_relay_dead_letters_total{{topic="{tickets}"}} 0.0' in metrics


@pytest.mark.nightly
def test_relaying_to_the_end_gives_up_on_the_registry_after_it_has_published_the_rest(relayed, monkeypatch):
    calls = relayed.source("calls", CALLS)
    shipped = (ROOT / "examples" / "sources" / "tickets.yaml").read_text()
    tickets = relayed.source("tickets", shipped.partition("helpdesk.tickets\n")[2])
    monkeypatch.setattr(relay_module, "REGISTRY_TIMEOUT_S", 3)
    with registry_server() as server:
        relayed.publish(tickets, [avro(server.url, ticket_schema(), ticket(0))])
        relayed.publish(calls, [call(0)])
        server.status = 503
        settings = relayed.settings.model_copy(update={"schema_registry_url": server.url})
        with pytest.raises(RegistryUnavailable, match="503"):
            Relay(settings, threading.Event(), stop_at_end=True).run()

    assert relayed.units() == {"u0"}
    assert [source.waiting for source in relayed.progress().sources] == [0, 1]


@pytest.mark.nightly
def test_relays_share_partitions_and_reload_changed_source_files(relayed, caplog):
    first = relayed.source("calls", CALLS, partitions=4)
    with relayed.relaying() as one, relayed.relaying() as other:
        until(lambda: len(one.partitions) == len(other.partitions) == 2)
        relayed.publish(first, map(call, range(50)))
        until(lambda: len(relayed.units()) == 50)

        second = relayed.source("more", CALLS)
        (relayed.settings.sources / "calls.yaml").unlink()
        relayed.publish(second, [call(50, ok=None)])
        until(lambda: "more.yaml: events.1.fields.resolved: ok has no value" in caplog.text)
        until(lambda: len(relayed.units()) == 51)
        until(lambda: [source.topic for source in relayed.progress().sources] == [second])
    assert len(relayed.read(relayed.settings.outcomes_topic)) == 51


@pytest.mark.nightly
def test_an_invalid_source_file_fails_alone_and_its_records_wait(relayed):
    misspelt = CALLS.replace("fields", "feilds")
    support, billing = relayed.source("support", CALLS), relayed.source("billing", misspelt)
    relayed.publish(billing, [call(0)])
    relayed.publish(support, [call(1)])
    with relayed.relaying() as relay:
        until(lambda: relayed.units() == {"u1"})
        assert relay.files.invalid_files == {str(relayed.settings.sources / "billing.yaml")}
        assert relayed.progress().report.invalid_files == ["billing.yaml"]

        relayed.source("support", misspelt)  # its last valid version stays in use
        relayed.source("billing", CALLS)
        until(lambda: "u0" in relayed.units())
        relayed.publish(support, [call(2)])
        until(lambda: "u2" in relayed.units())
        until(lambda: not relayed.progress().report.invalid_files)


@pytest.mark.nightly
def test_the_status_names_an_invalid_source_file_until_it_is_removed(relayed):
    def problems():
        status = read_status(relayed.settings, Clock().now())
        return [problem.title for problem in status.health.problems if problem.link == "relay"]

    relayed.source("tickets", CALLS)
    safety = relayed.source("safety", CALLS)
    relayed.relay_to_end()
    relayed.deployment.read_to_end()
    relayed.source("safety", "events: [")
    relayed.publish(safety, [call(0)])
    with relayed.relaying():
        until(lambda: problems() == ["The relay cannot use safety.yaml"])
        began = Clock().now()
        until(lambda: relayed.progress().through >= began, what="the file holds no watermark")

        (relayed.settings.sources / "safety.yaml").unlink()
        until(lambda: not problems())


@pytest.mark.nightly
def test_a_relay_that_cannot_fetch_is_behind_but_not_in_a_quiet_source(apache, relayed, monkeypatch):
    monkeypatch.setattr(metrics_module, "_CURRENT_FOR", 2_000_000)
    calls, quiet = relayed.source("calls", CALLS, partitions=1), relayed.source("quiet", CALLS, partitions=1)
    relayed.publish(calls, [call(0)])
    with closing(MovableBroker(apache)) as broker, relayed.relaying(bootstrap_servers=broker.bootstrap) as relay:

        def lagging():
            samples = relay_samples(relay)
            return [labels[0] for name, labels, lag in samples if name == "evidence_relay_lag_seconds" and lag]

        until(lambda: relayed.units() and not lagging())
        broker.dropped_requests.add(FETCH)
        broker.move()  # ends the fetch that is under way
        relayed.publish(calls, [call(1, days_ago=0)])
        published_at = Clock().now()
        until(lambda: relay.partitions[quiet, 0].confirmed_through > published_at + 2_000_000)
        until(lambda: lagging() == [calls])
        assert 0 < relayed.progress().through <= published_at

        broker.dropped_requests.clear()
        until(lambda: len(relayed.units()) == 2 and not lagging())


@pytest.mark.nightly
def test_the_records_of_an_added_partition_count_as_waiting_and_are_relayed(relayed, monkeypatch):
    def add_partition(number):
        relayed.admin.create_partitions([NewPartitions(topic, number + 1)])[topic].result()
        until(lambda: offsets_of(relayed.admin, [topic])[topic].partitions > number)
        producer = relayed.deployment.producer()
        producer.produce(topic, json.dumps(call(number)), partition=number)
        assert producer.flush(30) == 0

    monkeypatch.setattr(settings_module, "_METADATA_MS", 1_000)
    topic = relayed.source("calls", CALLS, partitions=1)
    began = Clock().now()
    with relayed.relaying() as relay:
        until(lambda: relay.partitions)
        add_partition(1)
        until(lambda: relayed.units() == {"u1"})
        assert relay.partitions[topic, 1].relayed_through >= began  # it is not behind since 1970

    stopped_at = Clock().now()
    add_partition(2)
    [source] = relayed.progress().sources
    assert source.waiting == 1
    assert began <= source.through <= stopped_at


def expose_now(deployment):
    producer = deployment.producer()
    event = {"event": "called", "flagKey": "route", "assignmentUnit": "user", "variation": "control"}
    for unit in "abcdefgh":  # some in each partition
        producer.produce(deployment.settings.exposures_topic, json.dumps(event | {"unitId": unit}), unit)
    producer.flush(30)


@pytest.mark.nightly
def test_windows_wait_for_a_relay_that_is_behind(relayed, monkeypatch):
    deployment = relayed.deployment
    topic = relayed.source("calls", CALLS.replace("call}", "[call, view]}", 1), partitions=1)
    relayed.publish(topic, [call(0, type="view"), call(0, days_ago=9.9)])

    # The relay stops after the exposure, ten days ago. Meanwhile services publish today's events themselves.
    monkeypatch.setattr(relay_module, "BATCH", 1)
    stop = threading.Event()
    relay = Relay(relayed.settings, stop)
    monkeypatch.setattr(stop, "is_set", lambda: relay.publisher.tally(topic).records > 0)
    relay.run()
    expose_now(deployment)
    deployment.read_to_end()
    assert deployment.facts() == []
    status = read_status(relayed.settings, Clock().now())
    [problem] = [problem for problem in status.health.problems if problem.link == "relay"]
    assert problem.title == f"The relay is behind in {topic}"
    assert (to_datetime(status.now) - problem.since).days in {9, 10}
    assert (status.fine, status.sources[0].waiting) == (False, 1)

    relayed.relay_to_end()
    expose_now(deployment)
    deployment.read_to_end()
    assert [(fact["unit_id"], fact["outcomes"]) for fact in deployment.facts()] == [("u0", 1)]

    retire_relay(relayed.settings)
    assert relayed.progress() is None


def test_the_guide_leads_from_a_topic_to_a_readout(apache, settings_for, tmp_path):
    page = docs("relay")
    settings = settings_for(apache.bootstrap)
    names = {name: value for name, value in environment(settings).items() if name.endswith(("TOPIC", "GROUP"))}
    variables = names | {"EVIDENCE_WEB_PORT": "0"}
    terminal = Terminal(tmp_path, variables, replaced={"localhost:9092": apache.bootstrap})

    admin = await_brokers(settings.librdkafka())
    admin.create_topics([NewTopic("tracking", 1, 1)])["tracking"].result()
    producer = Producer({**settings.librdkafka(), **RELIABLE_PRODUCER_OPTIONS})
    for number in range(2_000):
        viewed = {"experiment": "answer_model", "variant": ("control", "candidate")[number % 2]}
        closed = {
            "status": "solved" if number // 2 % 10 < (6, 8)[number % 2] else "escalated",
            "cost_cents": 12 + number // 2 % 3,
        }
        for step, (name, properties) in enumerate((("Experiment Viewed", viewed), ("Ticket Closed", closed))):
            at = format_time(parse_time("2026-06-07T00:00:00Z") + (number + step) * 30 * 10**6)
            record = {"event": name, "messageId": f"{'vt'[step]}{number}", "userId": f"user_{number}", "timestamp": at}
            producer.produce("tracking", json.dumps(record | {"properties": properties}))
    producer.flush(30)

    session = [*exchanges("", page)]
    rehearse(terminal, session[:2])
    for file, block in zip(("sources/tracking.yaml", "flags/answer_model.yaml"), blocks("", "yaml", page), strict=True):
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(block.text)
    rehearse(terminal, session[2:])

    source = tmp_path / "sources" / "tracking.yaml"
    source.write_text(
        source.read_text()
        .replace("properties.cost_cents", "properties.cost_cent")
        .replace("escalated: false", "x: false")
    )
    (tmp_path / "flags" / "answer_model.yaml").unlink()
    trial = terminal.type("evidence relay --try 20; echo exit $?")
    assert "exposure; a worker would reject it: unknown_flag" in trial
    assert "events.1.fields.cost: properties.cost_cent matches nothing; did you mean properties.cost_cents?" in trial
    assert "events.1.fields.solved: properties.status has a value that map lacks, in 6 of the records" in trial
    assert trial.endswith("exit 1\n")


def test_the_docs_list_every_relay_metric_and_show_a_valid_source_file():
    page = docs("relay")
    assert [name for name, metric in RELAY_METRICS.items() if f"`{name}`" not in page or metric.help not in page] == []
    [block] = blocks("", "yaml", docs("source-files"))
    assert read_source_file(block.text, "tickets.yaml")[1] == []


@pytest.mark.nightly
@pytest.mark.slow
def test_the_manifests_are_valid():
    deployment, monitor = yaml.safe_load_all((ROOT / "deploy" / "kubernetes" / "relay.yaml").read_text())
    assert_valid(deployment)
    assert_valid(monitor)
    pod = deployment["spec"]["template"]
    assert pod["metadata"]["labels"][monitor["spec"]["jobLabel"]] == "evidence-relay"  # as the alert calls it
    assert pod["spec"]["containers"][0]["ports"] == [{"name": "web", "containerPort": PORT}]


def recreate_outcomes(relayed):
    name = relayed.settings.outcomes_topic
    relayed.admin.delete_topics([name])[name].result()
    until(lambda: relayed.admin.create_topics([NewTopic(name, 2, 1)])[name].exception() is None)
    until(lambda: offsets_of(relayed.admin, [name]))


@pytest.mark.nightly
def test_a_relay_refuses_offsets_that_have_filled_other_topics_until_they_are_adopted(relayed):
    topic = relayed.source("calls", CALLS)
    relayed.publish(topic, map(call, range(6)))
    relayed.relay_to_end()
    recreate_outcomes(relayed)
    relayed.publish(topic, [call(6)])

    with pytest.raises(WrongLake, match=r"has filled other topics.*EVIDENCE_GROUP.*evidence relay --adopt"):
        relayed.relay_to_end()
    assert relayed.units() == set()

    assert relayed.deployment.evidence("relay", "--adopt").returncode == 0
    relayed.relay_to_end()
    assert relayed.units() == {"u6"}


@pytest.mark.nightly
def test_a_running_relay_stops_when_a_topic_is_replaced(relayed):
    relayed.publish(relayed.source("calls", CALLS), [call(0)])
    log = relayed.deployment.home / "relay.log"
    with running(environment(relayed.settings), "relay", log=log) as process:
        until(relayed.units, 120)
        recreate_outcomes(relayed)
        assert process.wait(60)
    assert "has filled other topics" in log.read_text()
