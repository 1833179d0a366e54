"""A worker without Kafka: the real decoder, join and checkpoints, on one partition, fed by the caller."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from typing import Final
from uuid import uuid4

from contracts.durations import Instant
from contracts.flags import ContractBook
from contracts.records import Record, TopicOffsets
from contracts.wire.columns import KINDS, Kind
from pipeline.partitions.reader import PartitionOptions, PartitionReader
from pipeline.partitions.suppression import SuppressionRules
from pipeline.read.continuity import initial_topic_state
from pipeline.validate.decoder import BatchDecoder
from pipeline.write.checkpoint import CheckpointWriter, CloseMode, first_manifest
from pipeline.write.dead_letters import DeadLetterFactory
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.clock import Clock
from runtime.kafka.fetch import FetchPart
from runtime.kafka.producer import OutgoingRecord
from runtime.settings import Settings
from sinks.committing.archives import ranges_by_log, read_ranges
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.committing.manifest import LOCAL_TOPIC_ID, Manifest
from sinks.maintenance.takeover import take_over
from sinks.maintenance.tombstones import TombstoneStore
from sinks.storage import Storage

NO_TOPIC: Final = TopicOffsets(LOCAL_TOPIC_ID, 1, {0: 0}, {0: 0})
"""The placeholder for each topic in the manifests."""


def _new_id() -> str:
    return uuid4().hex[:12]


@dataclass
class LocalWorker:
    """Continues or creates the lake in `storage`. Call `use` before `read`, with contracts that the lake has stored."""

    storage: Storage
    settings: Settings
    """Only its limits, times and names are used."""
    clock: Callable[[], Instant] = Clock().now
    new_id: Callable[[], str] = _new_id
    send: Callable[[OutgoingRecord], None] = lambda _: None
    """Gets each dead letter, and each copy of a misplaced record."""
    first: Manifest | None = None
    """The initial manifest, which names the partition and its topics. By default, the lake has only one partition."""
    decode_bytes: int = 0
    """How many bytes of records may wait to be decoded."""
    mono: Instant = 0
    """The monotonic clock that is used to detect idle topics. Only the caller advances it."""

    def __post_init__(self) -> None:
        """Take over the lake's partition, or start it, and set up its reader and its checkpoint writer."""
        storage = self.storage
        settings = self.settings
        first = self.first or self._only_partition()
        release = first.pipeline_version
        self.base = take_over(storage, first.partition, version=release, clock=self.clock, new_id=self.new_id) or first
        """The newest manifest."""

        options = PartitionOptions(
            dead_letters=DeadLetterFactory(self.base.group, release),
            partitions=first.topics["exposure"].partitions,
            reroute=settings.reroute,
            out_of_orderness=settings.out_of_orderness,
            idle_timeout=settings.idle_timeout,
            decode_bytes=self.decode_bytes,
        )
        self.partition = PartitionReader(
            self.base, options, self._decoder(ContractBook()), self.send, self._suppression()
        )
        self.checkpointer = CheckpointWriter(
            storage,
            ContractStore(storage),
            send=self.send,
            flush=lambda: None,
            clock=self.clock,
            new_id=self.new_id,
            allowed_lateness=settings.allowed_lateness,
            memory=settings.memory_limit,
        )

    @property
    def next_offsets(self) -> Mapping[Kind, int]:
        return {kind: self.partition.next_offsets[self.base.topics[kind].name] for kind in KINDS}

    def use(self, book: ContractBook) -> None:
        """Read further records under these contracts."""
        self.partition.decoder = self._decoder(book)

    def read(self, kind: Kind, records: Sequence[Record], *, at_end: bool = False) -> None:
        """Buffer records, whose offsets continue from `next_offsets`. `at_end` says that their topic ends there."""
        start = self.next_offsets[kind]
        end = start + len(records)
        part = FetchPart(start=start, next_offset=end, records=records, end=end, at_end=at_end)
        self.partition.accept(self.base.topics[kind].name, part, self.clock(), self.mono)

    def checkpoint(self, closes: CloseMode = "nothing") -> None:
        """Write what was read. A checkpoint that closes windows treats all topics as read to their ends."""
        if closes != "nothing":
            self.partition.mark_end(self.partition.next_offsets, self.mono)
        self.commit(self.freeze(), closes)

    def freeze(self) -> PartitionBuffer:
        """Return the events that were buffered since the last call, to be passed to `commit`."""
        return self.partition.freeze(self.mono)

    def commit(self, unsaved: PartitionBuffer, closes: CloseMode = "nothing") -> None:
        """Make the result of `freeze` durable. After StorageUnavailable, call it again with the same arguments."""
        self.base = self.checkpointer.checkpoint(self.base, unsaved, closes)

    def _only_partition(self) -> Manifest:
        """Return the first manifest of a lake that has one partition and no Kafka topics."""
        names = zip(KINDS, self.settings.topics, strict=True)
        return first_manifest(
            partition=0,
            lake_id=open_lake(self.storage, lambda: uuid4().hex),
            group=self.settings.group,
            version=version("evidence-pipeline"),
            topics={kind: initial_topic_state(name, NO_TOPIC, 0) for kind, name in names},
        )

    def _suppression(self) -> SuppressionRules:
        """Return the rules that drop records of forgotten units, and mirrored records that the lake already has."""
        mirrored = ranges_by_log(read_ranges(self.storage, self.base, "mirrored"))
        tombstones = TombstoneStore(self.storage, self.base.lake_id)
        return SuppressionRules(tombstones, {log.topic: offsets for log, offsets in mirrored.items()})

    def _decoder(self, book: ContractBook) -> BatchDecoder:
        return BatchDecoder(book, self.settings.max_value_bytes, self.settings.max_future)
