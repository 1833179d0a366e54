"""A worker without Kafka: the real decoder, join and checkpoints, on one partition, fed by the caller."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from typing import Final
from uuid import uuid4

from contracts.columns import KINDS, Kind
from contracts.flags import ContractBook
from contracts.records import Record, TopicOffsets
from pipeline.clock import Clock
from pipeline.decode.decoder import Decoder
from pipeline.partition import Partition, PartitionOptions
from pipeline.read.continuity import beginning
from pipeline.read.fetch import FetchPart
from pipeline.settings import Settings
from pipeline.write.checkpoint import Checkpointer, Closes, first_manifest
from pipeline.write.dead_letters import DeadLetters
from pipeline.write.producer import OutgoingRecord
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.maintenance.takeover import take_over
from sinks.storage import Storage

NO_TOPIC: Final = TopicOffsets("local-import", 1, {0: 0}, {0: 0})
"""Stands for each topic in the manifests; by its ID, a lake is known to be written without Kafka."""


def _new_id() -> str:
    return uuid4().hex[:12]


@dataclass
class LocalWorker:
    """Continues the lake in `storage`, or begins it. Call `use` before `read`; the lake must have those contracts."""

    storage: Storage
    settings: Settings
    """Only its limits, times and names count."""
    clock: Callable[[], int] = Clock().now
    new_id: Callable[[], str] = _new_id
    send: Callable[[OutgoingRecord], None] = lambda _: None
    """Gets each dead letter."""

    def __post_init__(self) -> None:
        settings = self.settings
        release = version("evidence-pipeline")
        lake_id = open_lake(self.storage, lambda: uuid4().hex)
        topics = {str(kind): beginning(topic, NO_TOPIC, 0) for kind, topic in zip(KINDS, settings.topics, strict=True)}
        newest = take_over(self.storage, 0, version=release, clock=self.clock, new_id=self.new_id)
        self.manifest = newest or first_manifest(
            partition=0, lake_id=lake_id, group=settings.group, version=release, topics=topics
        )

        options = PartitionOptions(
            dead_letters=DeadLetters(self.manifest.group, release),
            partitions=1,
            reroute=False,
            out_of_orderness=settings.out_of_orderness,
            idle_timeout=settings.idle_timeout,
        )
        self.partition = Partition(self.manifest, options, self._decoder(ContractBook()), self.send)
        self._checkpointer = Checkpointer(
            self.storage,
            ContractStore(self.storage),
            send=self.send,
            flush=lambda: None,
            clock=self.clock,
            new_id=self.new_id,
            allowed_lateness=settings.allowed_lateness,
            memory=settings.memory_limit,
        )

    @property
    def next_offsets(self) -> Mapping[Kind, int]:
        return {kind: self.partition.next_offsets[self.manifest.topics[kind].name] for kind in KINDS}

    def use(self, book: ContractBook) -> None:
        """Read further records under these contracts."""
        self.partition.decoder = self._decoder(book)

    def read(self, kind: Kind, records: Sequence[Record]) -> None:
        """Buffer records, whose offsets continue from `next_offsets`."""
        start = self.next_offsets[kind]
        end = start + len(records)
        part = FetchPart(start, end, records, end, at_end=False)
        self.partition.accept(self.manifest.topics[kind].name, part, self.clock(), 0)

    def checkpoint(self, closes: Closes = "nothing") -> None:
        """Write what was read. A checkpoint that closes windows treats all topics as read to their ends."""
        if closes != "nothing":
            self.partition.end(self.partition.next_offsets, 0)
        self.manifest = self._checkpointer.checkpoint(self.manifest, self.partition.freeze(0), closes)

    def _decoder(self, book: ContractBook) -> Decoder:
        return Decoder(book, self.settings.max_value_bytes, self.settings.max_future)
