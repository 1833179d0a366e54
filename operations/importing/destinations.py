"""Where imported events go: to Kafka, or through a worker's decoder, checkpoints and join into a local lake."""

import time
from collections.abc import Iterable, Sequence
from contextlib import closing
from importlib.metadata import version
from typing import Final
from uuid import uuid4

from contracts.columns import KINDS, Kind
from contracts.errors import WrongLake
from contracts.flags import ContractBook
from contracts.records import Record, TopicOffsets
from operations.demo.publish import publish
from operations.demo.traffic import Message
from operations.importing.spool import EventBatch, Spool
from pipeline.clock import Clock
from pipeline.decode.decoder import Decoded, Decoder
from pipeline.flags_in_use import FlagsInUse
from pipeline.partition import Partition, PartitionOptions
from pipeline.read.continuity import beginning
from pipeline.read.fetch import FetchPart
from pipeline.read.topics import create_topics, describe_topics
from pipeline.settings import Settings
from pipeline.write.checkpoint import Checkpointer, first_manifest
from pipeline.write.dead_letters import DeadLetters
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import LAKE_FILE, newest_manifests, open_lake
from sinks.committing.manifest import Manifest
from sinks.maintenance.takeover import take_over
from sinks.storage import open_storage
from sinks.views import connect

_PARTITIONS: Final = 12
_RELOAD_S: Final = 12  # a worker finds a flag file within 5 s, and the others learn of it within 5 more

_NO_TOPIC: Final = TopicOffsets("local-import", 1, {0: 0}, {0: 0})
_BUFFERED_BYTES: Final = 48 * 2**20
_CLOSE_BYTES: Final = 150 * 10**6

_KNOWN: Final = """
    SELECT kind, flag_key, unit_id,
        coalesce(event_id, (checksum & 4294967295) || '@' || epoch_us(event_time)) AS identity
    FROM (FROM events UNION ALL BY NAME FROM unjoined
        UNION ALL BY NAME FROM open_events UNION ALL BY NAME FROM unit_events)
"""


class Topics:
    """The configured Kafka topics."""

    def __init__(self, settings: Settings) -> None:
        """Raise KafkaUnavailable now, before files are read."""
        self._settings = settings
        self._exist = describe_topics(settings).keys() >= {*settings.topics}

    def drop_known(self, spool: Spool) -> None:
        """Do nothing: workers recognise duplicates."""

    def write(self, batches: Iterable[EventBatch], book: ContractBook) -> int:
        """Publish with the current time as record time; Kafka would expire old ones at once."""
        settings = self._settings
        if not self._exist:
            create_topics(settings, book, _PARTITIONS, replication=-1)
        elif self._is_new_to_workers(book):
            time.sleep(_RELOAD_S)

        decoder = Decoder(book, settings.max_value_bytes, settings.max_future)
        messages = (
            Message(batch.kind, record.key or b"", record.value, record.timestamp)
            for batch in batches
            for record in batch.valid_records(decoder, batch.kind, Clock().now())
        )
        return publish(settings.librdkafka(), dict(zip(KINDS, settings.topics, strict=True)), messages)

    def _is_new_to_workers(self, book: ContractBook) -> bool:
        """Return whether workers have used the lake and lack a flag, whose events they would refuse."""
        released = {release.flag_key for release in ContractStore(open_storage(self._settings.lake)).releases()}
        return bool(released) and not released >= book.flags.keys()


class LocalLake:
    """A lake with one partition, which only imports write to."""

    def __init__(self, settings: Settings) -> None:
        """Raise WrongLake if workers write to it."""
        self._settings = settings
        self._storage = open_storage(settings.lake)
        self._clock = Clock()
        self._manifests = newest_manifests(self._storage) if self._storage.exists(LAKE_FILE) else []
        if any(
            topic.topic_id != _NO_TOPIC.topic_id for manifest in self._manifests for topic in manifest.topics.values()
        ):
            fix = "leave out --local, or set EVIDENCE_LAKE to a new folder"
            raise WrongLake(f"the lake {settings.lake} is written from Kafka; {fix}")

    def drop_known(self, spool: Spool) -> None:
        if self._manifests:
            with closing(connect(self._settings.lake)) as lake:
                spool.drop_known(lake.sql(_KNOWN).to_arrow_reader(100_000))

    def write(self, batches: Iterable[EventBatch], book: ContractBook) -> int:
        """Store the events and close all windows. There are no dead letters; `unjoined` has what did not join."""
        manifest = self._newest_manifest()
        contracts = ContractStore(self._storage)
        book = FlagsInUse(self._settings.flags, contracts, self._clock.now).read()
        partition = self._partition(manifest, book)
        checkpointer = Checkpointer(
            self._storage,
            contracts,
            send=lambda _: None,
            flush=lambda: None,
            clock=self._clock.now,
            new_id=_new_id,
            allowed_lateness=self._settings.allowed_lateness,
            memory=_CLOSE_BYTES,
        )

        written = 0
        for batch in batches:
            topic = manifest.topics[batch.kind].name
            start = partition.next_offsets[topic]
            records = batch.valid_records(partition.decoder, topic, self._clock.now(), start)
            written += len(records)
            end = start + len(records)
            partition.accept(topic, FetchPart(start, end, records, end, at_end=False), self._clock.now(), 0)
            if partition.unsaved.size >= _BUFFERED_BYTES:
                manifest = checkpointer.checkpoint(manifest, partition.freeze(0))

        partition.end(partition.next_offsets, 0)
        checkpointer.checkpoint(manifest, partition.freeze(0), "everything")
        return written

    def _newest_manifest(self) -> Manifest:
        lake_id = open_lake(self._storage, lambda: uuid4().hex)
        release = version("evidence-pipeline")
        newest = take_over(self._storage, 0, version=release, clock=self._clock.now, new_id=_new_id)
        return newest or first_manifest(
            partition=0,
            lake_id=lake_id,
            group=self._settings.group,
            version=release,
            topics={
                kind: beginning(topic, _NO_TOPIC, 0) for kind, topic in zip(KINDS, self._settings.topics, strict=True)
            },
        )

    def _partition(self, manifest: Manifest, book: ContractBook) -> Partition:
        settings = self._settings
        options = PartitionOptions(
            dead_letters=DeadLetters(manifest.group, manifest.pipeline_version),
            partitions=1,
            reroute=False,
            out_of_orderness=settings.out_of_orderness,
            idle_timeout=settings.idle_timeout,
        )
        decoder = _DecodesOnce(book, settings.max_value_bytes, settings.max_future)
        return Partition(manifest, options, decoder, lambda _: None)


class _DecodesOnce(Decoder):
    """Keeps its last result: a batch is validated first, and then the partition decodes the same one."""

    _last: tuple[Sequence[Record], Decoded] | None = None

    def decode(self, kind: Kind, topic: str, records: Sequence[Record], now_us: int) -> Decoded:
        if self._last is None or self._last[0] is not records:
            self._last = (records, super().decode(kind, topic, records, now_us))
        return self._last[1]


def _new_id() -> str:
    return uuid4().hex[:12]
