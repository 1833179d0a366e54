"""The programs that publish, in examples/ and on the page on envelopes, send valid events to the right partitions.

The examples for Node.js and Go fetch packages, which takes up to a minute. They run if CI is set, as .ci/run does.
"""

import os
import re
import shutil
import subprocess
import time
import uuid
from pathlib import Path
from typing import Any, Final

import pytest
from confluent_kafka import Consumer, Message, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from contracts.wire.partitioners import murmur2_partition
from evidence_pipeline import open_lake
from tests.support.commands import running
from tests.support.kafka.brokers import JAVA, ApacheKafka, BrokerMissing, kafka_jars
from tests.support.pages import ROOT, Terminal, blocks, docs, exchanges, rehearse
from tests.support.pipeline.decoding import decode, row
from tests.support.pipeline.records import VALID, a_record
from tests.support.waiting import until

PARTITIONS: Final = 16
WAIT_S: Final = 60.0
PROGRAMS: Final = {
    "Publish.java": ("Publish.java", [f"java {' '.join(JAVA)} -cp JARS/* Publish.java"]),
    "publish.js": ("publish.js", ["npm install --silent kafkajs", "node publish.js"]),
    "publish.go": ("main.go", ["go mod init publish", "go get github.com/twmb/franz-go/pkg/kgo", "go run ."]),
}
"""By example: the name that a user gives the file, and what to type to run it."""
QUICK_BUILD: Final = {"GOFLAGS": "'-gcflags=all=-N -l -dwarf=false' -ldflags=-w", "GOGC": "400", "CGO_ENABLED": "0"}
"""Go compiles its standard library first; without optimisation that takes 42 s of CPU time instead of 59."""
FETCHES: Final = pytest.mark.skipif("CI" not in os.environ, reason="fetches packages: set CI=true")


def made_for_a_topic(bootstrap: str, *programs: str) -> tuple[str, list[str]]:
    """Return the name of a new topic, and the programs with it in place of theirs."""
    topic = f"outcomes-{uuid.uuid4().hex[:12]}"
    client = AdminClient({"bootstrap.servers": bootstrap})
    client.create_topics([NewTopic(topic, PARTITIONS, 1)])[topic].result(WAIT_S)
    texts = (program.replace("localhost:9092", bootstrap) for program in programs)
    return topic, [text.replace('"outcomes"', f'"{topic}"') for text in texts]


def example(name: str) -> str:
    return (ROOT / "examples" / name).read_text()


def read(bootstrap: str, topic: str, count: int) -> list[Message]:
    """Return `count` records. Their partitions must be those that Java clients choose."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic})
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
    records: list[Message] = []
    while len(records) < count and (more := consumer.consume(count - len(records), timeout=WAIT_S)):
        records += more
    consumer.close()
    keys = [record.key().decode() for record in records]
    assert [record.partition() for record in records] == [*murmur2_partition(keys, PARTITIONS)]
    return records


def event(record: Message) -> dict[str, Any]:
    """Return the event in a record as a worker reads it."""
    same = a_record(record.value(), key=record.key(), headers=record.headers() or ())
    return row(decode("outcome", same, now=time.time_ns() // 1_000))


def test_the_python_examples_can_publish_more_events_than_the_queue_holds(embedded: str, tmp_path: Path) -> None:
    """The test shrinks the example's queue to 1% of its size."""
    terminal = Terminal(tmp_path)
    [(command, _)] = exchanges("Fields of all events", docs("publishing"))
    terminal.type(command)
    in_envelopes = [block.text for block in blocks("", "python", docs("envelopes"))]
    topic, (producer, *envelopes) = made_for_a_topic(embedded, example("publish.py"), *in_envelopes)
    smaller = {"50_000": "500", '"max.in.flight": 1': '"max.in.flight": 1, "queue.buffering.max.messages": 1_000'}
    for shown, here in smaller.items():
        assert shown in producer
        producer = producer.replace(shown, here)
    names = f"registry_url, event = 'mock://', {VALID['outcome']!r}"
    many = f"for number in range(2_500):\n    publish({topic!r}, event | {{'unitId': str(number)}})"
    (tmp_path / "publish.py").write_text("\n".join([producer, names, *envelopes, many]))
    output = terminal.type("python publish.py")
    records = read(embedded, topic, 2_500 + len(envelopes))
    units = ["conv_98271"] * len(envelopes) + [str(number) for number in range(2_500)]
    assert sorted(record.key().decode() for record in records) == sorted(units), output
    one_of_each = [event(record) for record in records if record.key() in {b"conv_98271", b"7"}]
    assert [found["values"] for found in one_of_each] == [one_of_each[0]["values"]] * (len(envelopes) + 1)


@pytest.mark.nightly
@FETCHES
def test_the_example_in_javascript_publishes_an_event(embedded: str, tmp_path: Path) -> None:
    assert_publishes("publish.js", embedded, tmp_path)


@pytest.mark.nightly
def test_the_example_in_java_publishes_an_event(apache: ApacheKafka, tmp_path: Path) -> None:
    assert_publishes("Publish.java", apache.bootstrap, tmp_path)


@pytest.mark.nightly
def test_java_reaches_the_embedded_broker_with_the_setting_that_the_page_names(embedded: str, tmp_path: Path) -> None:
    [(name, value)] = re.findall(r"Java's client \S+ needs `(\S+)=(\w+)`", docs("publishing"))
    program = example("Publish.java").replace('"bootstrap.servers"', f'"{name}", "{value}", "bootstrap.servers"')
    assert_publishes("Publish.java", embedded, tmp_path, program)


@pytest.mark.nightly
@FETCHES
def test_the_example_in_go_publishes_an_event(apache: ApacheKafka, tmp_path: Path) -> None:
    """Without `MaxVersions`, the Go client cannot use the embedded broker."""
    assert_publishes("publish.go", apache.bootstrap, tmp_path)


@pytest.mark.nightly
@FETCHES
@pytest.mark.embedded
def test_the_program_in_go_gives_the_fact_that_the_page_shows(tmp_path: Path, monkeypatch) -> None:
    start, program, _ = blocks("From Go", page=docs("publishing"))
    init, dev = start.text.splitlines()
    publish, query = exchanges("From Go", docs("publishing"))
    monkeypatch.chdir(tmp_path)
    terminal = Terminal(tmp_path, dict(QUICK_BUILD))
    terminal.type(init)

    log = tmp_path / "dev.log"
    with running({}, *dev.split()[1:], "--port=0", "--broker-port=0", log=log) as process:
        try:
            until(lambda: "All data is temporary" in log.read_text(), 120, "the start")
            terminal.type(re.search("export .+", log.read_text())[0])
            broker = terminal.variables["EVIDENCE_BOOTSTRAP_SERVERS"]
            Path("main.go").write_text(program.text.replace("127.0.0.1:19092", broker))
            assert "published" in (output := terminal.type(f"{publish.command} && echo published")), output

            lake = open_lake(terminal.variables["EVIDENCE_LAKE"])
            until(lambda: lake.sql("FROM live_facts WHERE outcomes = 1"), 120, "the joined outcome")
            rehearse(terminal, [query])
        finally:
            process.terminate()
            process.wait(60)


def assert_publishes(name: str, bootstrap: str, directory: Path, edited: str = "") -> None:
    """Run the example as a user would, and read its event."""
    file, commands = PROGRAMS[name]
    if shutil.which(commands[-1].split()[0]) is None:
        assert "CI" not in os.environ, f"install {commands[-1].split()[0]}"
        pytest.skip(f"{commands[-1].split()[0]} is not installed")
    try:
        jars = kafka_jars()  # Java's client is among them
    except BrokerMissing as absent:
        pytest.skip(str(absent))
    topic, [program] = made_for_a_topic(bootstrap, edited or example(name))
    (directory / file).write_text(program)
    for command in commands:
        arguments = command.replace("JARS", str(jars)).split()
        ran = subprocess.run(
            arguments, cwd=directory, env=os.environ | QUICK_BUILD, capture_output=True, text=True, check=False
        )
        assert ran.returncode == 0, ran.stderr
    [found] = map(event, read(bootstrap, topic, 1))
    assert (found["unit_id"], found["values"]) == ("conv_98271", {"latencyMs": 1840})
