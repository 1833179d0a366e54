"""Fetches reach their partition, and the input ends where the topics ended at the start."""

import asyncio
from typing import Any

import pytest

from contracts.durations import DAY, HOUR
from contracts.flags import ContractBook
from pipeline.partitions.intake import DECODE_WAIT, FetchIntake
from pipeline.partitions.owned import OwnedPartition, OwnedPartitions, TopicFetches
from pipeline.schedule.triggers import BufferLimits
from pipeline.telemetry.metrics import WorkerMetrics
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from runtime.kafka.fetch import PartitionFetch
from runtime.settings import Settings
from tests.support.kafka.batches import batch_of, values
from tests.support.pipeline.lab import FLAG, NOON, TOPICS, Lab, contract, outcome
from tests.support.pipeline.worker_states import worker


def intake_of(lab: Lab) -> tuple[FetchIntake, OwnedPartition]:
    """Return an intake whose worker owns the partition of the lab."""
    writer = lab.writer()
    fetches = {topic: TopicFetches(end=0, fetched_at=0) for topic in TOPICS}
    owned = OwnedPartition(writer.partition, writer.base, fetches, closed_at=0, chores_at=0)
    unused: Any = None  # by reading: what takes partitions over
    partitions = OwnedPartitions(Settings(), *(unused,) * 9, owned={0: owned}, has_assignment=True)
    return FetchIntake(
        partitions, BufferLimits(99, 9999), asyncio.Lock(), WorkerMetrics(tuple(TOPICS), worker), Clock()
    ), owned


def fetch(topic: str, *texts: bytes, start: int = 0, end: int = 0) -> PartitionFetch:
    batches = [memoryview(batch_of(values(*texts, base=start)))] if texts else []
    return PartitionFetch((topic, 0), start, start + len(texts), batches, end, at_end=not texts)


@pytest.mark.asyncio
async def test_a_fetch_says_how_far_its_topic_is_read() -> None:
    intake, owned = intake_of(Lab())
    await intake.read_fetch("outcomes", 0, fetch("outcomes", outcome("u1", 0), b"{", end=9))
    await intake.read_fetch("outcomes", 0, fetch("outcomes", start=2, end=7))
    known = owned.fetches["outcomes"]
    assert (owned.partition.next_offsets["outcomes"], owned.partition.unsaved.rows) == (2, 1)
    assert (known.end, known.record_time) == (9, NOON)
    assert known.fetched_at > 0


@pytest.mark.asyncio
async def test_records_of_a_new_flag_are_accepted_before_the_next_checkpoint() -> None:
    intake, owned = intake_of(Lab())
    await intake.read_fetch("outcomes", 0, fetch("outcomes", outcome("u1", 0)))
    book = ContractBook([contract(FLAG.replace("key: route", "key: new"))])
    intake.partitions.set_decoder(BatchDecoder(book, 1 << 20, 10**15))
    await intake.read_fetch("outcomes", 0, fetch("outcomes", outcome("u2", 0, flagKey="new"), start=1))
    assert (owned.partition.unsaved.rows, owned.partition.unsaved.refused) == (2, [])


@pytest.mark.asyncio
async def test_records_that_wait_are_decoded_between_checkpoints() -> None:
    lab = Lab(decode_bytes=10_000)
    intake, owned = intake_of(lab)
    await intake.read_fetch("outcomes", 0, fetch("outcomes", b"{"))
    intake.decode_due()
    intake.clock.mono = lambda: owned.partition.undecoded_since + DECODE_WAIT
    async with intake.cpu_lock:
        intake.decode_due()
    assert lab.sent == []
    intake.decode_due()
    assert len(lab.sent) == 1


@pytest.mark.asyncio
async def test_a_running_checkpoint_delays_reading_a_backlog_but_not_live_records() -> None:
    intake, owned = intake_of(Lab())
    async with intake.cpu_lock, asyncio.timeout(60):
        await intake.read_fetch("outcomes", 0, fetch("outcomes", outcome("u1", 0), end=1))
        backlog = fetch("outcomes", outcome("u2", 0), start=1, end=9)
        waiting = asyncio.ensure_future(intake.read_fetch("outcomes", 0, backlog))
        for _ in range(10):
            await asyncio.sleep(0)
        assert owned.partition.next_offsets["outcomes"] == 1
    await waiting
    assert owned.partition.next_offsets["outcomes"] == 2


@pytest.mark.asyncio
async def test_input_ends_after_the_initial_records_and_their_rerouted_copies() -> None:
    intake, _ = intake_of(Lab())
    seen: list[tuple[int, int]] = []

    async def is_at_end() -> bool:
        return await intake.is_at_end(lambda: None, lambda done, total: seen.append((done, total)))

    assert not await is_at_end()
    for topic in TOPICS:
        await intake.read_fetch(topic, 0, fetch(topic, b"{", end=2))
    assert not await is_at_end()
    intake.include_copy("outcomes", 0, 2)
    for topic in TOPICS:
        await intake.read_fetch(topic, 0, fetch(topic, b"{", start=1, end=5))
    assert not await is_at_end()
    await intake.read_fetch("outcomes", 0, fetch("outcomes", b"{", start=2, end=5))
    assert await is_at_end()
    assert seen == [(3, 6), (6, 7), (7, 7), (7, 7)]


@pytest.mark.asyncio
async def test_an_idle_partition_catches_up_with_the_others_at_the_end_of_input() -> None:
    intake, busy = intake_of(Lab())
    _, quiet = intake_of(Lab())
    intake.partitions.owned[1] = quiet
    for number, hour in enumerate([30, 1]):
        await intake.read_fetch("outcomes", number, fetch("outcomes", outcome("u1", hour), end=1))
        for topic in ("exposures", "guardrails"):
            await intake.read_fetch(topic, number, fetch(topic))

    assert await intake.is_at_end(lambda: None, lambda *_: None)
    mono = intake.clock.mono()
    assert quiet.partition.advance(mono) == busy.partition.advance(mono) > NOON + 12 * HOUR


@pytest.mark.asyncio
@pytest.mark.parametrize(("ahead", "is_copied"), [(DAY + HOUR, True), (DAY + HOUR + 1, False), (365 * DAY, False)])
async def test_no_partition_catches_up_with_a_watermark_in_the_future(ahead: int, *, is_copied: bool) -> None:
    intake, fast = intake_of(Lab())
    _, rewound = intake_of(Lab())
    intake.partitions.owned[1] = rewound
    intake.clock.now = lambda: NOON
    fast.partition.catch_up(NOON + ahead)
    rewound.partition.catch_up(NOON - DAY)
    for number in (0, 1):
        for topic in TOPICS:
            await intake.read_fetch(topic, number, fetch(topic))

    assert await intake.is_at_end(lambda: None, lambda *_: None)
    assert rewound.partition.advance(intake.clock.mono()) == (NOON + ahead if is_copied else NOON - DAY)
