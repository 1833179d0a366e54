"""Writes the lake of a service with steady traffic, whose only flag has had an A/B test for one week.

The records go through the real decoder, join, checkpoints and compactions of each partition, but not through Kafka.
"""
# ruff: noqa: S311 - simulated traffic

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from importlib.metadata import version
from itertools import batched, groupby, repeat
from pathlib import Path
from typing import Final, Literal
from uuid import uuid4

from contracts.durations import DAY, SECOND, Duration, Instant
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
from sinks.maintenance.compaction import TableCompactor
from sinks.storage import open_storage
from tests.support.commands import run

FLAG: Final = "answer"
PARTITIONS: Final = 12

OtherDays = Literal["both", "control", "unassigned", "decision"]
"""Before the test, users have both variations, only control, or none. With `decision`, the test is in the first week,
and then all users have the candidate."""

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
    other_days: OtherDays = "both"
    close_interval: Duration | None = None
    """How often running workers have closed windows. By default, they have read all days as one backlog."""

    def write_lake(self, now: Instant) -> None:
        run(self.settings, "init", FLAG, "--control", "model-a", "--candidate", "model-b").check_returncode()
        file = Path(self.settings["EVIDENCE_FLAGS"], f"{FLAG}.yaml")
        start = self._test_start(now)
        states = [f"{{state: ab, from: '{format_time(start)}'}}"]
        if self.other_days == "decision":
            states.append(f"{{state: decision, from: '{format_time(start + _TEST)}'}}")
        file.write_text(re.sub(r"\{state: ab.*", "\n  - ".join(states), file.read_text()))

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
        clock = now
        worker = LocalWorker(storage, settings, clock=lambda: clock, first=first)
        worker.use(FlagsInUse(settings.flags, ContractStore(storage), lambda: now).read())
        compactor = TableCompactor(storage, clock=lambda: clock, new_id=lambda: uuid4().hex[:12])

        draw = random.Random(partition)
        ends = sorted(now - 20 * SECOND - draw.randrange(self.days * DAY) for _ in range(len(users) * self.days))
        for clock, requests in self._closes(ends, now):  # noqa: B007 - the worker reads the clock
            records: dict[Kind, list[Record]] = {kind: [] for kind in KINDS}
            offsets = worker.next_offsets
            for end in requests:
                user = draw.choice(users)
                for kind, value in _request(draw, user, self._variation(user, end, now), end):
                    offset = offsets[kind] + len(records[kind])
                    records[kind].append(Record(offset, end // 1_000, 0, b"user_%d" % user, value.encode()))
            for kind in KINDS:
                worker.read(kind, records[kind], at_end=True)
            worker.checkpoint("due")
            worker.base = compactor.compact(worker.base) or worker.base

    def _closes(self, ends: Sequence[Instant], now: Instant) -> list[tuple[Instant, Sequence[Instant]]]:
        """Return the time of each close, and the ends of the requests that were read before it."""
        if (interval := self.close_interval) is None:
            return [(now, part) for part in batched(ends, _REQUESTS_PER_CLOSE, strict=False)]
        parts = groupby(ends, lambda end: (now - 20 * SECOND - end) // interval)
        return [(now - intervals_ago * interval, [*part]) for intervals_ago, part in parts]

    def _test_start(self, now: Instant) -> Instant:
        return now - (self.days * DAY if self.other_days == "decision" else _TEST)

    def _variation(self, user: int, time: Instant, now: Instant) -> str | None:
        assigned = ("control", "candidate")[user % 2]
        if 0 <= time - self._test_start(now) < _TEST:
            return assigned
        return {"both": assigned, "control": "control", "unassigned": None, "decision": "candidate"}[self.other_days]


def _request(draw: random.Random, user: int, variation: str | None, end: Instant) -> Iterator[tuple[Kind, str]]:
    """Yield the events of a request as JSON."""
    name = f"{draw.getrandbits(128):032x}"
    size = draw.lognormvariate(0, 0.6)
    route = f'"modelRoute":"{"model-b" if variation == "candidate" else "model-a"}"'
    flag = f'"flagKey":"{FLAG}","variation":"{variation}",' if variation else ""
    common = f'{flag}"unitId":"user_{user}","userRequestId":"r{name}"'

    def event(event_id: str, time: Instant, fields: str) -> str:
        return f'{{{fields},{common},"eventId":"{event_id}","timestamp":"{format_time(time)}"}}'

    began = end - round(size * SECOND)
    tokens = f'"inputTokens":300,"outputTokens":{200 * size:.0f}'
    call = f'"latencyMs":{1_000 * size:.0f},{tokens},"estimatedCost":{0.002 * size:.6f}'
    if variation:
        exposure = f'"event":"ai_model_route_exposure","assignmentUnit":"user",{route},"fallbackUsed":false'
        yield "exposure", event(name, began, exposure)
        yield "outcome", event(f"{name}.call", end, f'"event":"ai_model_call",{call}')
    else:
        yield "outcome", event(name, began, f'"event":"ai_unassigned_request",{call},"attributes":{{{route}}}')

    if (luck := draw.random()) < 0.3:
        outcome, field = ("feedback", "up") if luck < 0.2 else ("task_done", "solved")
        answer = "true" if draw.random() < 0.6 else "false"
        yield "outcome", event(f"{name}.{field}", end + 9 * SECOND, f'"event":"{outcome}","{field}":{answer}')
