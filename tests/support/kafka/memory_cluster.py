"""A cluster in memory whose topics can change, with local workers and the real adoption over any storage."""

import itertools
import json
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field

from contracts.flags import ContractBook
from contracts.records import Record, TopicOffsets
from contracts.wire.columns import KINDS
from contracts.wire.partitioners import murmur2_partition
from operations.audit.audit import audit
from operations.audit.report import AuditReport
from operations.audit.topics import AuditedTopics
from operations.local_worker import LocalWorker
from operations.topics.adoption import TopicAdoption
from pipeline.join.copy_barrier import CopyBarrier, ReadProgress
from pipeline.join.watermark import END_TTL
from pipeline.read.continuity import check_continuity, initial_topic_state
from pipeline.validate.decoder import BatchDecoder
from pipeline.write.checkpoint import CloseMode, first_manifest
from runtime.end_marks import has_reached
from runtime.kafka.producer import OutgoingRecord
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests, open_lake
from sinks.storage import open_storage
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.lab import HOUR, NOON, SETTINGS, contract
from unit_metrics.views import connect

PARTITIONERS = {
    "murmur2": lambda record, count: int(murmur2_partition([record.key.decode()], count)[0]),
    "crc32": lambda record, count: zlib.crc32(record.key) % count,
    "round robin": lambda record, count: record.timestamp % count,
    "one key": lambda _, count: count - 1,
}


@dataclass(slots=True)
class Cluster(MemoryReader):
    """Three topics and their dead-letter topics."""

    number: int = 1
    names: dict[str, str] = field(default_factory=dict)
    partitioners: dict[str, str] = field(default_factory=dict)  # of the producer of each kind of event

    @classmethod
    def create(cls, partitions: int, number: int = 1, prefix: str = "") -> Cluster:
        names = {kind: f"{prefix}{kind}s" for kind in KINDS}
        cluster = cls({name + end: {} for name in names.values() for end in ("", ".dlq")}, number=number, names=names)
        cluster.grow(partitions)
        return cluster

    @property
    def partitions(self) -> int:
        return len(self.logs[self.names["exposure"]])

    def topic_id(self, topic: str) -> str | None:
        return f"{topic}-{self.number}" if topic in self.logs else None

    def grow(self, partitions: int) -> None:
        for logs, partition in itertools.product(self.logs.values(), range(partitions)):
            logs.setdefault(partition, [])

    def append(self, kind: str, record: Record) -> None:
        partition = PARTITIONERS[self.partitioners.get(kind, "murmur2")](record, self.partitions)
        log = self.logs[self.names[kind]][partition]
        log.append(record._replace(offset=len(log)))

    def send(self, record: OutgoingRecord) -> None:
        log = self.logs[record.topic][record.partition]
        log.append(Record(len(log), record.timestamp, 0, record.key, record.value, tuple(record.headers)))

    def offsets(self) -> dict[str, TopicOffsets]:
        return {
            name: TopicOffsets(
                self.topic_id(name),
                self.partitions,
                first={partition: span.first for partition, span in self.spans(name).items()},
                end={partition: span.end for partition, span in self.spans(name).items()},
            )
            for name in self.names.values()
        }


class World:
    """A lake and the cluster that it reads."""

    def __init__(self, lake: object, partitions: int = 2) -> None:
        self.lake = str(lake)
        self.storage = open_storage(self.lake)
        self.cluster = Cluster.create(partitions)
        self.contract = contract()
        self.now = NOON
        self._ids = itertools.count(1)
        open_lake(self.storage, lambda: "lake")

    def clock(self) -> int:
        return self.now

    def new_id(self) -> str:
        return f"{next(self._ids):x}"

    def publish(self, *values: bytes, key: bytes | None = None, headers=()) -> None:
        """Publish events of the lab, each to the topic of its kind."""
        for value in values:
            self.now += 1_000
            kind = "exposure" if b"modelRoute" in value else "outcome"
            own_key = key or str(json.loads(value)["unitId"]).encode()
            self.cluster.append(kind, Record(0, self.now // 1_000, 0, own_key, value, headers))

    def replace_cluster(self, partitions: int, *, mirror: bool, prefix: str = "") -> None:
        old = self.cluster
        self.cluster = Cluster.create(partitions, old.number + 1, prefix)
        for kind, name in old.names.items() if mirror else ():
            for record in sorted(itertools.chain(*old.logs[name].values()), key=lambda record: record.timestamp):
                self.cluster.append(kind, record)

    def adoption(self, on_step: Callable[[str], None] = lambda _: None, storage=None) -> TopicAdoption:
        return TopicAdoption(
            storage=storage or self.storage,
            reader=self.cluster,
            names=self.cluster.names,
            topic_offsets=self.cluster.offsets,
            decoder=BatchDecoder(ContractBook([self.contract]), SETTINGS.max_value_bytes, SETTINGS.max_future),
            allowed_lateness=HOUR,
            clock=self.clock,
            new_id=self.new_id,
            on_step=on_step,
        )

    def writer(self, number: int, storage=None) -> LocalWorker:
        """Take a partition over, as a worker does."""
        storage = storage or self.storage
        offsets = self.cluster.offsets()
        topics = {kind: initial_topic_state(name, offsets[name], number) for kind, name in self.cluster.names.items()}
        first = first_manifest(partition=number, lake_id="lake", group="evidence", version="1", topics=topics)
        writer = LocalWorker(storage, SETTINGS, self.clock, self.new_id, self.cluster.send, first)
        check_continuity(writer.base, offsets, "lake")

        ContractStore(storage).save(self.contract)
        writer.use(ContractBook([self.contract]))
        return writer

    def step(self, writer: LocalWorker, closes: CloseMode = "due", most: int = 10**6) -> None:
        """Read up to `most` records of each topic, and commit."""
        partition = writer.partition
        writer.mono += 2 * END_TTL
        for kind, start in writer.next_offsets.items():
            log = self.cluster.logs[writer.base.topics[kind].name][partition.number]
            writer.read(kind, log[start : start + most], at_end=start + most >= len(log))

        unsaved = writer.freeze()
        barrier = CopyBarrier(reroute=True, patience=HOUR)
        progress = {manifest.partition: ReadProgress.of(manifest) for manifest in newest_manifests(self.storage)}
        progress[partition.number] = ReadProgress(unsaved.next_offsets, unsaved.watermark or 0, writer.base)
        barrier.observe(progress, self.cluster.offsets(), writer.mono)
        permit = barrier.permit(writer.base)
        unsaved.close_limit = permit.through
        writer.commit(unsaved, closes if has_reached(unsaved.next_offsets, permit.copy_ends) else "nothing")

    def work(self, closes: CloseMode = "due") -> None:
        """Read all partitions to their end, copies included."""
        writers = [*map(self.writer, range(self.cluster.partitions))]
        for mode in ("nothing", closes):
            for writer in writers:
                self.step(writer, mode)

    def query(self, *queries: str) -> list:
        """Return the rows of one query, or a list of the rows of several."""
        with connect(self.lake, flag_views=any("units_" in query for query in queries)) as connection:
            results = [connection.sql(query).fetchall() for query in queries]
        return results if len(results) > 1 else results[0]

    def audit(self) -> AuditReport:
        return audit(self.storage, AuditedTopics(self.cluster))

    def assert_sound(self) -> None:
        report = self.audit()
        assert report.clean, "\n".join(report.lines())
        assert self.query("FROM account WHERE unaccounted <> 0", "SELECT getvariable('unaccounted')") == [[], [(0,)]]


class Killed(BaseException):
    """The process has died."""


class Mortal:
    """A storage whose process is killed before its change number `life`."""

    def __init__(self, storage, life: int) -> None:
        self._storage = storage
        self._life = life

    def __getattr__(self, name: str):
        if name in {"create_once", "write", "copy", "delete", "replace"}:
            self._life -= 1
            if self._life < 0:
                raise Killed
        return getattr(self._storage, name)
