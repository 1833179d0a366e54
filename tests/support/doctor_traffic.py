"""Made-up traffic for the doctor: healthy, unless a test changes what is sent."""

import random
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final

import pyarrow as pa

from contracts.flags import Contract, ContractBook, load_contract
from contracts.records import Record
from contracts.times import format_time, parse_time
from contracts.wire.columns import KINDS, Kind
from contracts.wire.partitioners import murmur2_partition
from operations.demo.traffic import EventFactory, encode
from operations.doctor.diagnosis import run_checks
from operations.doctor.findings import DoctorReport
from operations.doctor.sample import SampleLimits, take_sample
from runtime.settings import Settings
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.records import EXAMPLE

_RARE: Final = re.sub("window: 15m, minimumUnits: [0-9]+", "window: 15m", EXAMPLE)
CONTRACT: Final = load_contract(re.sub(".*{for: 10m}\n", "", _RARE), "route.yaml")
"""The example, with rules that need few events."""

MINUTE: Final = 60_000_000
HOUR: Final = 60 * MINUTE
BEGIN: Final = 1_780_833_600_000_000  # 2026-06-07T12:00:00Z, in the state ab of the example
NOW: Final = BEGIN + 100 * HOUR


@lru_cache(maxsize=100_000)
def placed_by_murmur2(key: bytes | None, partitions: int) -> int:
    """Place a key as Java does."""
    return int(murmur2_partition(pa.array([key or b""], pa.binary()).view(pa.string()), partitions)[0])


@dataclass(frozen=True)
class Sent:
    """An event as a producer sends it."""

    kind: Kind
    unit: str
    body: Mapping[str, Any]
    at: int  # µs: the time of the Kafka record
    key: bytes | None
    place: Callable[[bytes | None, int], int] = placed_by_murmur2
    headers: tuple[tuple[str, bytes | None], ...] = ()

    def but(self, **changes: Any) -> Sent:
        """Return it with other fields."""
        return replace(self, **changes)

    def with_body(self, **changes: Any) -> Sent:
        """Return it with other fields in its body; `...` removes one."""
        return replace(self, body={name: value for name, value in {**self.body, **changes}.items() if value is not ...})


@lru_cache(maxsize=4)
def healthy(
    seed: int = 1,
    *,
    units: int = 1_000,
    hours: float = 72.0,
    answered: float = 0.8,
    delay: int = 20 * MINUTE,
    slow: str = "",
) -> Sequence[Sent]:
    """Return the events of a healthy service by time: each unit's exposures, and the outcome of most units.

    `delay` is the longest time from exposure to outcome; of the variation `slow` it is twice as long.
    """
    rng = random.Random(seed)  # noqa: S311
    bodies = EventFactory(rng, CONTRACT)
    sent: list[Sent] = []

    def send(kind: Kind, unit: str, body: dict[str, Any], at: int) -> None:
        sent.append(Sent(kind, unit, body, at + rng.randrange(MINUTE // 20), unit.encode()))

    for number in range(units):
        unit = f"conv_{seed}_{number}"
        variation = bodies.variation(unit)
        at = BEGIN + int(rng.random() * hours * HOUR)
        for _ in range(rng.choice((1, 1, 2))):
            send("exposure", unit, bodies.exposure(unit, variation, at), at)
            at += rng.randrange(5 * MINUTE)
        at += rng.randrange(2 * delay if variation == slow else delay)
        if rng.random() < answered:
            send("outcome", unit, bodies.outcome(unit, variation, at), at)
        if rng.random() < 0.1:
            send("guardrail", unit, bodies.guardrail(unit, variation, at), at)
    return tuple(sorted(sent, key=lambda one: one.at))


def topics_of(
    sent: Iterable[Sent | None], partitions: int | tuple[int, int, int] = 12, *, appended: bool = False
) -> MemoryReader:
    """Return the three topics after these events were published in order; None stands for a lost event."""
    counts = (partitions,) * 3 if isinstance(partitions, int) else partitions
    logs: dict[str, dict[int, list[Record]]] = {
        f"{kind}s": {number: [] for number in range(count)} for kind, count in zip(KINDS, counts, strict=True)
    }
    for one in filter(None, sent):
        topic = logs[f"{one.kind}s"]
        log = topic[one.place(one.key, len(topic))]
        log.append(Record(len(log), one.at // 1_000, int(appended), one.key, encode(one.body), one.headers))
    return MemoryReader(logs)


def examined(
    topics: MemoryReader, contracts: Iterable[Contract] = (CONTRACT,), *, newest: int = 1_000_000, now: int = NOW
) -> DoctorReport:
    """Return the doctor's report on the newest records of these topics."""
    return run_checks(take_sample(topics, Settings(), ContractBook(contracts), SampleLimits(newest), now))


def examined_since(topics: MemoryReader, since: int, contracts: Iterable[Contract] = (CONTRACT,)) -> DoctorReport:
    """Return the doctor's report on the records since a time, as with `--since`."""
    starts = {
        (topic, partition): record.offset
        for topic, logs in topics.logs.items()
        for partition, log in logs.items()
        for record in reversed(log[topics.first.get((topic, partition), 0) :])
        if record.timestamp * 1_000 >= since
    }
    return run_checks(take_sample(topics, Settings(), ContractBook(contracts), SampleLimits(1, since, starts), NOW))


def found(sent: Iterable[Sent | None], **options: Any) -> list[str]:
    """Return the IDs of the doctor's findings in this traffic."""
    return [finding.id for finding in examined(topics_of(sent), **options).findings]


Fault = Callable[[Sent], Sent | None]


def late(by: int) -> Fault:
    """Return a fault: the event time is wrong by `by` µs, the record's time is right."""
    return lambda sent: sent.with_body(timestamp=format_time(parse_time(str(sent.body["timestamp"])) + by))
