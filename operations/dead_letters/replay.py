"""Republishes the record of each dead letter exactly once; `sinks.replay_ledger` explains how."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from contracts.dead_letters import REPLAYED_HEADER, DeadLetter
from contracts.durations import Instant
from contracts.wire.positions import PositionSet, parse_position
from operations.dead_letters.decisions import (
    ReplayDecision,
    replay_headers,
)
from operations.dead_letters.summary import ReplaySummary
from runtime.kafka.producer import OutgoingRecord, RetryingProducer
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.replay_ledger import EndOffsets, ReplayLedger

_MAX_BATCH_LETTERS: Final = 10_000  # each batch takes two writes to the ledger
_MAX_BATCH_BYTES: Final = 64 << 20
_ACK_TIMEOUT_S: Final = 30.0  # for the brokers to acknowledge a batch


def replay_letters(  # noqa: PLR0913 - one argument for each step
    letters: Iterable[DeadLetter],
    decide: Callable[[Sequence[DeadLetter], PositionSet, int], Sequence[ReplayDecision]],
    ledger: ReplayLedger,
    sent: PositionSet,
    *,
    outbox: RetryingProducer | None,
    ends: EndOffsets,
    changed: Mapping[str, Any] | None = None,
    clock: Callable[[], Instant],
    successor: Callable[[str], str] = lambda topic: topic,
) -> ReplaySummary:
    """Call `decide` on the letters, and publish the valid records. Without an `outbox`, publish nothing.

    `sent` has the letters of earlier replays, and this replay's letters are added to it. `ends` has the topics' end
    offsets, `changed` describes the correction, and `successor` returns the current name of a letter's topic.

    Raises KafkaUnavailable if the brokers do not acknowledge a batch. Another run then sends only the missing records.
    """
    summary = ReplaySummary()
    for batch in _batches(letters):
        decisions = decide(batch, sent, clock())
        to_send = []
        for letter, decision in zip(batch, decisions, strict=True):
            summary.add(letter, decision)
            if decision.code == "send":
                to_send.append((letter, decision))

        if to_send and outbox is not None:
            positions = PositionSet(letter.position for letter, _ in to_send)
            ledger.begin(positions, ends, clock(), changed)
            now_ms = clock() // 1_000
            for letter, decision in to_send:
                topic = successor(letter.topic)
                headers = replay_headers(letter)
                outbox.send(OutgoingRecord(topic, decision.partition, letter.key, letter.value, headers, now_ms))
            deadline = time.monotonic() + _ACK_TIMEOUT_S
            outbox.flush(lambda: time.monotonic() >= deadline)  # noqa: B023 - it is called before the next batch
            ledger.finish(positions)
            sent.add_blocks(positions.blocks())
    return summary


def find_replayed(reader: TopicReader, ends: EndOffsets) -> PositionSet:
    """Return the dead letters whose records were published again at these offsets or later."""
    spans = {}
    for topic, by_partition in ends.items():
        for partition, (first, end) in reader.spans(topic).items():
            start = max(first, by_partition.get(partition, first))
            spans[topic, partition] = OffsetSpan(min(start, end), end)
    origins = (
        (value or b"").decode(errors="replace")
        for _, _, records in reader.read(spans)
        for record in records
        for name, value in record.headers
        if name == REPLAYED_HEADER
    )
    return PositionSet(filter(None, map(parse_position, origins)))


def _batches(letters: Iterable[DeadLetter]) -> Iterator[Sequence[DeadLetter]]:
    """Split the letters into batches of at most 10,000 letters, or about 64 MB."""
    batch: list[DeadLetter] = []
    size = 0
    for letter in letters:
        batch.append(letter)
        size += len(letter.value or b"")
        if len(batch) == _MAX_BATCH_LETTERS or size >= _MAX_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
