"""A deployment for one test: its own topics, group, lake and flag files, with methods to run workers on them."""

import json
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from io import BytesIO
from pathlib import Path
from subprocess import CompletedProcess, Popen
from typing import Any, Final, NamedTuple

import pyarrow.parquet as pq
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from contracts.dead_letters import DLQ_SUFFIX
from contracts.flags import read_contracts
from contracts.wire.columns import KINDS
from operations.publishing import SyntheticMessage, publish
from runtime.kafka import topics
from runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS
from runtime.settings import Settings
from signals.signal import Signal
from sinks.committing.lineage import lineages
from sinks.committing.manifest import Manifest
from sinks.storage import open_storage
from tests.support.commands import TIMEOUT_S, environment, run, running
from tests.support.kafka.own_topics import new_suffix
from tests.support.pipeline import lab
from tests.support.waiting import until

READ_S: Final = 60.0
PATIENCE_S: Final = 120.0  # for anything that a worker does


class Place(NamedTuple):
    """The position of a record."""

    topic: str
    partition: int
    offset: int


@dataclass(frozen=True)
class Letter:
    """A dead letter; `origin` is the position of the record that it copies."""

    origin: Place
    partition: int
    key: bytes | None
    value: bytes | None
    headers: Mapping[str, str]

    @property
    def reason(self) -> str:
        """Why the record is a dead letter."""
        return self.headers["evidence.dlq.reason"]

    @property
    def group(self) -> str:
        """The group of the worker that made it."""
        return self.headers["__dlq.errors.group"]


def exposure(unit: str, hour: float, variation: str = "control", **more: object) -> SyntheticMessage:
    """Return an exposure of the lab's flag, `hour` hours into 2026-06-07."""
    return _message("exposure", unit, lab.exposure(unit, hour, variation, **more))


def outcome(unit: str, hour: float, variation: str = "control", **more: object) -> SyntheticMessage:
    """Return an outcome of the lab's flag."""
    return _message("outcome", unit, lab.outcome(unit, hour, variation, **more))


def guardrail(unit: str, hour: float, variation: str = "control") -> SyntheticMessage:
    """Return a guardrail event of the lab's flag."""
    body = json.loads(lab.outcome(unit, hour, variation))
    del body["resolved"]
    body |= {"event": "checked", "guardrail": "toxicity", "value": 0.9, "severity": "warning"}
    return _message("guardrail", unit, json.dumps(body).encode())


def pair(unit: str, hour: float) -> list[SyntheticMessage]:
    """Return an exposure, and an outcome a quarter of an hour later: one clean fact."""
    return [exposure(unit, hour), outcome(unit, hour + 0.25)]


def _message(kind: str, unit: str, value: bytes) -> SyntheticMessage:
    return SyntheticMessage(kind, unit.encode(), value, time.time_ns() // 1_000_000)  # brokers delete old records


@dataclass(frozen=True)
class Deployment:
    """The settings of workers on one broker; `home` contains the lake, flag files and logs."""

    fields: Mapping[str, Any]
    home: Path
    partitions: int
    _logs: list[Path] = field(default_factory=list)

    @classmethod
    def make(
        cls,
        bootstrap: str,
        home: Path,
        *,
        partitions: int = 2,
        replicas: int = 1,
        flag: str = lab.FLAG,
        **more: Any,  # any field of Settings
    ) -> Deployment:
        """Create the flag file and the topics; further keywords are settings."""
        suffix = new_suffix()
        (home / "flags").mkdir(parents=True)
        (home / "flags" / "route.yaml").write_text(flag)
        fields: dict[str, Any] = {
            "bootstrap_servers": bootstrap,
            "lake": home / "lake",
            "flags": home / "flags",
            "group": f"evidence-{suffix}",
            "exposures_topic": f"exposures-{suffix}",
            "outcomes_topic": f"outcomes-{suffix}",
            "guardrails_topic": f"guardrails-{suffix}",
            "signals_topic": f"rollback_signals-{suffix}",
            "web_port": 0,
            # the embedded broker lets a new group wait for half the session timeout
            "session_timeout": "2s",
            "checkpoint_interval": "300ms",
            "close_interval": "1s",
        }
        deployment = cls(fields | more, home, partitions)
        topics.create_topics(deployment.settings, read_contracts({"route.yaml": flag}), partitions, replicas)
        return deployment

    @property
    def settings(self) -> Settings:
        """The settings of its workers."""
        return Settings(**self.fields)

    def with_settings(self, **changes: Any) -> Deployment:  # any field of Settings
        """Return this deployment with some settings changed."""
        return replace(self, fields={**self.fields, **changes})

    def with_new_group(self) -> Deployment:
        """Return this deployment with a new group; a worker continues at the lake's offsets, not the group's.

        A second worker would have to wait: the embedded broker keeps a member that left until its session times out.
        """
        return self.with_settings(group=f"evidence-{uuid.uuid4().hex[:12]}")

    def with_new_lake(self) -> Deployment:
        """Return this deployment with a new lake and a new group."""
        return self.with_new_group().with_settings(lake=self.home / f"lake-{uuid.uuid4().hex[:6]}")

    # Kafka

    def topic(self, kind: str) -> str:
        """Return the topic of a kind of event."""
        return dict(zip(KINDS, self.settings.topics, strict=True))[kind]

    def publish(self, messages: Iterable[SyntheticMessage], **producer: object) -> None:
        """Publish the messages to the partitions that Java clients choose."""
        kafka = {**self.settings.librdkafka(), **producer}
        publish(kafka, dict(zip(KINDS, self.settings.topics, strict=True)), messages)

    def producer(self, **configuration: object) -> Producer:
        """Return a producer that places keys as Java clients do, unless it is configured otherwise.

        If it is idempotent or transactional, it loses nothing in new topics.
        """
        usual = {name: RELIABLE_PRODUCER_OPTIONS[name] for name in ("partitioner", "max.in.flight")}
        return Producer({**self.settings.librdkafka(), **usual, **configuration})

    def produce(self, producer: Producer, messages: Iterable[SyntheticMessage]) -> None:
        """Send the messages and wait until they are delivered."""
        for message in messages:
            producer.produce(
                self.topic(message.kind),
                value=message.value,
                key=message.key,
                timestamp=message.timestamp_ms,
                partition=message.partition,
                headers=[*message.headers],
            )
            producer.poll(0)
        assert producer.flush(READ_S) == 0

    def places(self) -> list[Place]:
        """Return the position of every committed record in the three topics."""
        return sorted(
            Place(record.topic(), record.partition(), record.offset()) for record in self._read(self.settings.topics)
        )

    def letters(self) -> list[Letter]:
        """Return the dead letters in the order of their origins, one for each origin and group."""
        letters = {}
        for record in self._read([topic + DLQ_SUFFIX for topic in self.settings.topics]):
            headers = {name: (value or b"").decode() for name, value in record.headers()}
            topic, partition, offset = (headers[f"__dlq.errors.{part}"] for part in Place._fields)
            origin = Place(topic, int(partition), int(offset))
            letter = Letter(origin, record.partition(), record.key(), record.value(), headers)
            letters[origin, letter.group] = letter
        return [letters[identity] for identity in sorted(letters)]

    def signals(self) -> list[Signal]:
        """Return the rollback signals on their topic."""
        return [Signal.model_validate_json(record.value()) for record in self._read([self.settings.signals_topic])]

    def _read(self, names: Iterable[str]) -> Iterator[Any]:
        consumer = Consumer(
            {
                **self.settings.librdkafka(),
                "group.id": uuid.uuid4().hex,
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "auto.offset.reset": "earliest",
            }
        )
        unread = {(name, partition) for name in names for partition in range(self.partitions)}
        try:
            consumer.assign([TopicPartition(name, partition, 0) for name, partition in unread])
            deadline = time.monotonic() + READ_S
            while unread:
                assert time.monotonic() < deadline, f"these partitions cannot be read: {unread}"
                for record in consumer.consume(5_000, timeout=0.1):
                    if record.error() is None:
                        yield record
                    else:
                        assert record.error().code() == KafkaError._PARTITION_EOF, record.error()  # noqa: SLF001
                        unread.discard((record.topic(), record.partition()))
        finally:
            consumer.close()

    # the worker

    def evidence(self, *arguments: str, timeout_s: float = TIMEOUT_S) -> CompletedProcess[str]:
        """Run an `evidence` command and wait until it ends."""
        return run(environment(self.settings), *arguments, timeout_s=timeout_s)

    def read_to_end(self, *flags: str) -> CompletedProcess[str]:
        """Run a worker to the end of the topics; it must not fail."""
        ended = self.evidence("worker", "--stop-at-end", *flags)
        assert ended.returncode == 0, ended.stderr
        return ended

    @contextmanager
    def worker(self) -> Iterator[RunningWorker]:
        """Run a worker in the background; kill it at the end of the block if it still runs."""
        log = self.home / f"worker-{len(self._logs)}.log"
        self._logs.append(log)
        with running(environment(self.settings), "worker", log=log) as process:
            yield RunningWorker(process, log)

    # the lake

    def rows(self, table: str) -> list[dict[str, Any]]:
        """Return the rows of all files of the table, as a plain glob finds them."""
        lake = open_storage(self.settings.lake)
        files = (BytesIO(lake.read(name)) for name in lake.list(f"tables/{table}"))
        return [row for file in files for row in pq.read_table(file).to_pylist()]

    def facts(self) -> list[dict[str, Any]]:
        """Return the facts by unit and time."""
        return sorted(self.rows("facts"), key=lambda fact: (fact["unit_id"], fact["window_start"], fact["variation"]))

    def manifests(self) -> dict[int, Manifest]:
        """Return the newest manifest of each partition."""
        newest = (lineage.newest() for lineage in lineages(open_storage(self.settings.lake)))
        return {manifest.partition: manifest for manifest in newest if manifest is not None}

    def places_with_fate(self) -> list[Place]:
        """Return the position of every record with a fate; a record with two fates appears twice."""
        tables = (self.rows(table) for table in ("events", "unjoined", "refused", "unit_events"))
        return sorted(Place(row["topic"], row["partition"], row["offset"]) for rows in tables for row in rows)

    def fates(self) -> Counter[str]:
        """Count the records of each fate."""
        fates = Counter({"joined": len(self.rows("events")), "by_unit": len(self.rows("unit_events"))})
        for table in ("unjoined", "refused"):
            fates.update(row["reason"] for row in self.rows(table))
        return +fates

    def passed(self) -> int:
        """Return how many offsets of the topics the newest manifests cover."""
        return sum(
            topic.next_offset - topic.first_offset
            for manifest in self.manifests().values()
            for topic in manifest.topics.values()
        )


@dataclass(frozen=True)
class RunningWorker:
    """A worker in the background, and its log."""

    process: Popen[bytes]
    log: Path

    def output(self) -> str:
        """Return the log so far."""
        return self.log.read_text()

    def wait_for(self, text: str) -> None:
        """Wait until the log contains `text`; fail at once if the worker ends without it."""

        def logged() -> bool:
            ended = self.process.poll() is not None
            if text in self.output():
                return True
            assert not ended, f"the worker ended with {self.process.returncode}, without {text!r}"
            return False

        self.until(logged, repr(text))

    def wait(self) -> int:
        """Wait until the worker ends; return its exit code."""
        self.until(lambda: self.process.poll() is not None, "its end")
        return int(self.process.returncode)

    def until(self, predicate: Callable[[], object], what: str) -> None:
        """Wait until `predicate` is true; otherwise fail with the log."""
        try:
            until(predicate, PATIENCE_S, what)
        except AssertionError as failure:
            raise AssertionError(f"{failure}; the log:\n{self.output()}") from None
