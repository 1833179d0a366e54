"""A worker without Kafka: the real decoder, join and checkpoints, on one partition and a simulated clock."""

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from benchmarks.releases.scenario import microseconds_of
from benchmarks.releases.services import Event
from contracts.columns import KINDS
from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import Contract, ContractBook
from contracts.records import Record
from pipeline.decode.decoder import Decoder
from pipeline.partition import Partition, PartitionOptions
from pipeline.read.fetch import FetchPart
from pipeline.write.checkpoint import Checkpointer, first_manifest
from pipeline.write.dead_letters import DeadLetters
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.committing.manifest import TopicState
from sinks.storage import LocalStorage

_OPTIONS: Final = PartitionOptions(
    dead_letters=DeadLetters("evidence", "1"), partitions=1, reroute=True, out_of_orderness=MINUTE, idle_timeout=DAY
)


class Worker(Protocol):
    """Writes flag files and events to a lake."""

    lake: Path

    def use(self, contract: Contract, day: int) -> None:
        """Read further events under this version of the flag file."""

    def read(self, events: Sequence[Event], day: int) -> None:
        """Return when the lake has these events."""


class LocalWorker:
    """Takes one checkpoint for each call of `read`, and discards dead letters."""

    def __init__(self, lake: Path) -> None:
        self.lake = lake
        self._now = microseconds_of(0)
        storage = LocalStorage(lake)
        open_lake(storage, lambda: "lake")
        self._contracts = ContractStore(storage)

        topics = {
            kind: TopicState(name=kind, topic_id=kind, partitions=1, first_offset=0, next_offset=0, closed_offset=0)
            for kind in KINDS
        }
        self._manifest = first_manifest(partition=0, lake_id="lake", group="evidence", version="1", topics=topics)
        self._partition = Partition(self._manifest, _OPTIONS, _decoder(), send=lambda _: None)
        ids = itertools.count(1)
        self._checkpointer = Checkpointer(
            storage,
            self._contracts,
            send=lambda _: None,
            flush=lambda: None,
            clock=lambda: self._now,
            new_id=lambda: f"{next(ids):x}",
            allowed_lateness=HOUR,
        )

    def use(self, contract: Contract, day: int) -> None:
        self._contracts.backdate(contract, microseconds_of(day), "simulator")
        self._partition.decoder = _decoder(contract)

    def read(self, events: Sequence[Event], day: int) -> None:
        self._now = microseconds_of(day)
        begin = microseconds_of(0)
        for kind in KINDS:
            start = self._partition.next_offsets[kind]
            of_kind = (event for event in events if event.kind == kind)
            records = [
                Record(offset, (begin + int(event.arrival * DAY)) // 1_000, 0, event.unit_id.encode(), event.value)
                for offset, event in enumerate(of_kind, start)
            ]
            end = start + len(records)
            self._partition.accept(kind, FetchPart(start, end, records, end, at_end=True), self._now, 0)
        self._manifest = self._checkpointer.checkpoint(self._manifest, self._partition.freeze(0), "due")


def _decoder(*contracts: Contract) -> Decoder:
    return Decoder(ContractBook(contracts), max_value_bytes=1 << 20, max_future_us=10 * MINUTE)
