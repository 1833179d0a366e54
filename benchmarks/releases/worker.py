"""A worker without Kafka: the real decoder, join and checkpoints, on one partition and a simulated clock."""

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from benchmarks.releases.scenario import microseconds_of
from benchmarks.releases.services import Event
from contracts.durations import DAY
from contracts.flags import Contract, ContractBook
from contracts.records import Record
from contracts.wire.columns import KINDS
from operations import local_worker
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.storage import LocalStorage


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
        self._worker = local_worker.LocalWorker(LocalStorage(lake), Settings(), clock=lambda: self._now)

    def use(self, contract: Contract, day: int) -> None:
        ContractStore(self._worker.storage).backdate(contract, microseconds_of(day), "simulator")
        self._worker.use(ContractBook([contract]))

    def read(self, events: Sequence[Event], day: int) -> None:
        self._now = microseconds_of(day)
        begin = microseconds_of(0)
        for kind in KINDS:
            of_kind = (event for event in events if event.kind == kind)
            records = [
                Record(offset, (begin + int(event.arrival * DAY)) // 1_000, 0, event.unit_id.encode(), event.value)
                for offset, event in enumerate(of_kind, self._worker.next_offsets[kind])
            ]
            self._worker.read(kind, records)
        self._worker.checkpoint("due")
