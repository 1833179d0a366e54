"""A partition without Kafka: logs in memory, and local workers that write them to a storage in memory."""

import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from io import BytesIO
from typing import Any, Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.errors import StorageUnavailable
from contracts.flags import Contract, ContractBook, load_contract
from contracts.records import Record
from contracts.wire.columns import KINDS, Kind
from operations.local_worker import LocalWorker
from pipeline.join.close import DEFAULT_CLOSE_MEMORY
from pipeline.write.checkpoint import CloseMode, first_manifest
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.kafka.producer import OutgoingRecord
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.manifest import Manifest, TopicState
from sinks.maintenance.compaction import TableCompactor
from sinks.storage import Storage
from tests.support.lake.memory_storage import MemoryStorage

HOUR: Final = 3_600_000_000
NOON: Final = 1_780_833_600_000_000  # 2026-06-07T12:00:00Z
TOPICS: Final[dict[str, Kind]] = dict(zip(("exposures", "outcomes", "guardrails"), KINDS, strict=True))
SETTINGS: Final = Settings(out_of_orderness="0s", idle_timeout="10000d", max_future="10000d")

FLAG: Final = """\
flag:
  key: route
  type: json
  owner: ai_platform
  variations:
    control: {modelRoute: a, promptVersion: p, retrievalProfile: r}
    candidate: {modelRoute: b, promptVersion: p, retrievalProfile: r}
experiment:
  key: route_test
  owner: ai_platform
  metrics:
    resolved: {event: done, field: resolved, kind: proportion, aggregate: last, window: 24h, goal: increase}
"""


def arrived(  # noqa: PLR0917
    offset: int,
    value: bytes | None,
    timestamp: int = NOON // 1000,
    timestamp_type: int = 0,
    key: bytes | None = None,
    headers: Sequence[tuple[str, bytes | None]] = (),
) -> Record:
    """Return a record as the consumer returns it; `timestamp` in ms."""
    return Record(offset, timestamp, timestamp_type, key, value, headers)


def contract(text: str = FLAG) -> Contract:
    return load_contract(text, "route.yaml")


def exposure(unit: str, hour: float, variation: str = "control", **more: object) -> bytes:
    route = {"control": "a", "candidate": "b"}[variation]
    body = {
        "event": "shown",
        "assignmentUnit": "user",
        "modelRoute": route,
        "promptVersion": "p",
        "retrievalProfile": "r",
        "fallbackUsed": False,
    }
    return _event(unit, hour, variation, **{**body, **more})


def outcome(unit: str, hour: float, variation: str = "control", **more: object) -> bytes:
    return _event(unit, hour, variation, event="done", **{"resolved": True, **more})


def unit_event(unit: str, hour: float, event: str = "done", **more: object) -> bytes:
    """Return an outcome that names its unit alone."""
    return json.dumps({"event": event, "unitId": unit, "timestamp": _time(hour), **more}).encode()


def _event(unit: str, hour: float, variation: str, **more: object) -> bytes:
    body = {"flagKey": "route", "unitId": unit, "variation": variation, "timestamp": _time(hour), **more}
    return json.dumps(body).encode()


def _time(hour: float) -> str:
    seconds = round(hour * 3600)
    return f"2026-06-{7 + seconds // 86400:02d}T{seconds // 3600 % 24:02d}:{seconds // 60 % 60:02d}:{seconds % 60:02d}Z"


@dataclass(slots=True)
class Lab:
    """The logs, the storage and the sent records, shared by all writers."""

    storage: MemoryStorage = field(default_factory=MemoryStorage)
    contracts: tuple[Contract, ...] = field(default_factory=lambda: (contract(),))
    logs: dict[str, list[bytes | None]] = field(default_factory=lambda: {topic: [] for topic in TOPICS})
    record_times: dict[tuple[str, int], int] = field(default_factory=dict)  # by topic and offset; otherwise NOON
    keys: dict[tuple[str, int], bytes] = field(default_factory=dict)  # by topic and offset
    sent: list[OutgoingRecord] = field(default_factory=list)
    published: list[pa.Table] = field(default_factory=list)  # the facts of each close, once they are committed
    lateness: int = HOUR
    memory: int = DEFAULT_CLOSE_MEMORY
    decode_bytes: int = 0
    now: int = NOON
    partition: int = 0
    partitions: int = 1
    first_offset: int = 0  # Kafka has deleted the earlier records of each log
    _ids: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def clock(self) -> int:
        return self.now

    def new_id(self) -> str:
        return f"{next(self._ids):x}"

    def publish(self, topic: str, *values: bytes | None) -> None:
        self.logs[topic].extend(values)

    def writer(self, storage: Storage | None = None, on_step: Callable[[str], None] = lambda _: None) -> LocalWorker:
        """Recover the partition as a new worker does; `on_step` is called at each step of a checkpoint."""
        storage = storage or self.storage
        for each in self.contracts:
            ContractStore(storage).save(each)
        settings = SETTINGS.model_copy(update={"allowed_lateness": self.lateness, "memory_limit": self.memory})
        first = new_partition(self.partition, self.partitions, self.first_offset)
        writer = LocalWorker(storage, settings, self.clock, self.new_id, self.sent.append, first, self.decode_bytes)
        writer.use(ContractBook(self.contracts))
        writer.checkpointer = replace(writer.checkpointer, on_step=on_step, on_close=self.published.append)
        return writer

    def reader(self, on_step: Callable[[str], None] = lambda _: None) -> LocalWorker:
        """Return a new worker that has read everything."""
        writer = self.writer(on_step=on_step)
        self.read_all(writer)
        return writer

    def read(self, writer: LocalWorker, topic: str, most: int = 1_000, *, at_end: bool = False) -> None:
        """Read up to `most` more records of a topic; `at_end` also reports the end of the topic, if it is reached."""
        start = writer.partition.next_offsets[topic]
        values = self.logs[topic][start : start + most]
        records = [
            arrived(
                offset, value, self.record_times.get((topic, offset), NOON) // 1000, key=self.keys.get((topic, offset))
            )
            for offset, value in enumerate(values, start)
        ]
        writer.read(TOPICS[topic], records, at_end=at_end and start + len(values) == len(self.logs[topic]))

    def read_all(self, writer: LocalWorker) -> None:
        for topic in TOPICS:
            self.read(writer, topic, at_end=True)

    def checkpoint(self, writer: LocalWorker, *, close: bool, everything: bool = False) -> PartitionBuffer:
        """Freeze and commit; try again once if the storage fails. After any other error the writer counts as dead."""
        unsaved = writer.freeze()
        closes: CloseMode = "everything" if everything else "due" if close else "nothing"
        with suppress(StorageUnavailable):
            writer.commit(unsaved, closes)
            return unsaved
        writer.commit(unsaved, closes)
        return unsaved

    def compactor(
        self, storage: Storage | None = None, fewest: int = 2, on_step: Callable[[str], None] = lambda _: None
    ) -> TableCompactor:
        """Return a compactor that merges the files of a table and day once there are `fewest`."""
        return TableCompactor(
            storage or self.storage,
            clock=self.clock,
            new_id=self.new_id,
            min_files=fewest,
            on_step=on_step,
        )

    def compact(self, writer: LocalWorker, fewest: int = 2) -> int:
        """Compact the writer's partition until there is nothing left to merge; return how many files were replaced."""
        replaced = 0
        while (manifest := self.compactor(fewest=fewest).compact(writer.base)) is not None:
            writer.base = manifest
            replaced += len(manifest.replaced)
        return replaced

    def rows(self, table: str) -> list[dict[str, Any]]:
        """Return all rows of the table's files."""
        return [
            row
            for name in self.storage.list(f"tables/{table}")
            for row in pq.read_table(BytesIO(self.storage.read(name))).to_pylist()
        ]

    def fates(self) -> dict[tuple[str, int], list[str]]:
        """Return the fates in the tables by topic and offset."""
        fates: dict[tuple[str, int], list[str]] = {}
        for table in ("events", "unjoined", "refused", "unit_events"):
            for row in self.rows(table):
                fates.setdefault((row["topic"], row["offset"]), []).append(row.get("reason") or table)
        return fates


def new_partition(number: int = 0, partitions: int = 1, first: int = 0) -> Manifest:
    """Return the manifest before the first checkpoint of a partition whose topics begin at offset `first`."""
    topics: dict[str, TopicState] = {
        kind: TopicState(
            name=topic,
            topic_id=topic,
            partitions=partitions,
            first_offset=first,
            next_offset=first,
            closed_offset=first,
        )
        for topic, kind in TOPICS.items()
    }
    return first_manifest(partition=number, lake_id="lake", group="evidence", version="1", topics=topics)
