"""Writes the lake of a service with steady traffic, whose only flag has had an A/B test for the last week.

The records go through the real decoder, join and checkpoints of each partition, but not through Kafka. The lake has
about one file per table, day and partition, as after the compactions of running workers.
"""
# ruff: noqa: S311 - simulated traffic

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from importlib.metadata import version
from itertools import repeat
from pathlib import Path
from typing import Final
from uuid import uuid4

from contracts.durations import DAY, SECOND, Instant
from contracts.records import Record, TopicOffsets
from contracts.times import format_time
from contracts.wire.kinds import KINDS, Kind
from contracts.wire.partitioners import murmur2_partition
from operations.local_worker import LocalWorker
from pipeline.flag_files.in_use import FlagsInUse
from pipeline.read.continuity import initial_topic_state
from pipeline.write.checkpoint import first_manifest
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.storage import open_storage
from tests.support.commands import run

FLAG: Final = "answer"
PARTITIONS: Final = 12

_PROCESSES: Final = 3
_TEST: Final = 7 * DAY
_REQUESTS_PER_CLOSE: Final = 100_000


@dataclass(frozen=True)
class SteadyService:
    """It has as many users as requests a day. A fifth of the requests get a thumb, and a tenth end a task."""

    settings: Mapping[str, str]
    """They name the folder of flag files and the lake."""
    requests_per_day: int
    days: int
    partitions: int = PARTITIONS
    """How many partitions are written. The users of the others are left out."""

    def write_lake(self, now: Instant) -> None:
        run(self.settings, "init", FLAG, "--control", "model-a", "--candidate", "model-b").check_returncode()
        file = Path(self.settings["EVIDENCE_FLAGS"], f"{FLAG}.yaml")
        file.write_text(re.sub(r"from: '.*'", f"from: '{format_time(now - _TEST)}'", file.read_text()))

        partitions = murmur2_partition([f"user_{number}" for number in range(self.requests_per_day)], PARTITIONS)
        users = [(partitions == partition).nonzero()[0].tolist() for partition in range(PARTITIONS)]
        storage = open_storage(self.settings["EVIDENCE_LAKE"])
        open_lake(storage, lambda: uuid4().hex)
        FlagsInUse(file.parent, ContractStore(storage), lambda: now).read()  # stores the flag file once
        with ProcessPoolExecutor(_PROCESSES) as processes:
            [*processes.map(self._write_partition, range(self.partitions), users, repeat(now))]

    def _write_partition(self, partition: int, users: Sequence[int], now: Instant) -> None:
        settings = Settings(lake=self.settings["EVIDENCE_LAKE"], flags=self.settings["EVIDENCE_FLAGS"])
        storage = open_storage(settings.lake)
        empty = dict.fromkeys(range(PARTITIONS), 0)
        topics = {
            kind: initial_topic_state(name, TopicOffsets(name, PARTITIONS, empty, empty), partition)
            for kind, name in zip(KINDS, settings.topics, strict=True)
        }
        lake_id = open_lake(storage, lambda: uuid4().hex)
        first = first_manifest(
            partition=partition,
            lake_id=lake_id,
            group=settings.group,
            version=version("evidence-pipeline"),
            topics=topics,
        )
        worker = LocalWorker(storage, settings, clock=lambda: now, first=first)
        worker.use(FlagsInUse(settings.flags, ContractStore(storage), lambda: now).read())

        draw = random.Random(partition)
        ends = sorted(now - 20 * SECOND - draw.randrange(self.days * DAY) for _ in range(len(users) * self.days))
        for start in range(0, len(ends), _REQUESTS_PER_CLOSE):
            records: dict[Kind, list[Record]] = {kind: [] for kind in KINDS}
            offsets = worker.next_offsets
            for end in ends[start : start + _REQUESTS_PER_CLOSE]:
                user = draw.choice(users)
                for kind, value in _request(draw, user, end):
                    offset = offsets[kind] + len(records[kind])
                    records[kind].append(Record(offset, end // 1_000, 0, b"user_%d" % user, value.encode()))
            for kind in KINDS:
                worker.read(kind, records[kind], at_end=True)
            worker.checkpoint("due")


def _request(draw: random.Random, user: int, end: Instant) -> Iterator[tuple[Kind, str]]:
    """Yield the events of a request as JSON."""
    name = f"{draw.getrandbits(128):032x}"
    size = draw.lognormvariate(0, 0.6)
    variation, model = (("control", "model-a"), ("candidate", "model-b"))[user % 2]
    common = f'"flagKey":"{FLAG}","unitId":"user_{user}","variation":"{variation}","userRequestId":"r{name}"'

    def event(event_id: str, time: Instant, fields: str) -> str:
        return f'{{{fields},{common},"eventId":"{event_id}","timestamp":"{format_time(time)}"}}'

    route = f'"assignmentUnit":"user","modelRoute":"{model}","fallbackUsed":false'
    yield "exposure", event(name, end - round(size * SECOND), f'"event":"ai_model_route_exposure",{route}')
    usage = f'"inputTokens":300,"outputTokens":{200 * size:.0f},"estimatedCost":{0.002 * size:.6f}'
    yield "outcome", event(f"{name}.call", end, f'"event":"ai_model_call","latencyMs":{1_000 * size:.0f},{usage}')

    if (luck := draw.random()) < 0.3:
        outcome, field = ("feedback", "up") if luck < 0.2 else ("task_done", "solved")
        answer = "true" if draw.random() < 0.6 else "false"
        yield "outcome", event(f"{name}.{field}", end + 9 * SECOND, f'"event":"{outcome}","{field}":{answer}')
