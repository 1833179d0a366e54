"""Turns refused records into dead letters, ready to be sent."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from contracts.dead_letters import (
    DLQ_SUFFIX,
    FALLBACK_PARTITION,
    ORIGIN_HEADER,
    DeadLetter,
    RecordNames,
    RecordRefusal,
    replay_count,
)
from contracts.durations import Instant
from contracts.records import Record, TruncatedValue
from contracts.times import record_time
from runtime.kafka.producer import OutgoingRecord
from sinks.committing.manifest import PartitionLog

_CLOSE_MESSAGES: Final = {
    "late": "it came after its fact window was closed; readouts count it, but its fact does not",
    "no_exposure": "its time is not within the fact window of any exposure of its unit",
}

CUT_BYTES: Final = 65_536
"""Each time a broker refuses a dead letter as too large, it is cut to a quarter, and to at most this many bytes."""


@dataclass(frozen=True, slots=True)
class DeadLetterFactory:
    """Makes dead letters, whose headers name this consumer group and this version of the software."""

    group: str
    version: str

    def for_refusal(
        self, refusal: RecordRefusal, names: RecordNames, log: PartitionLog, now: Instant
    ) -> OutgoingRecord:
        """Return the dead letter of a refused record, at `now`."""
        return _to_record(self._letter(refusal, names, log, now), log)

    def for_unjoined(self, row: Mapping[str, Any], target: PartitionLog, now: Instant) -> OutgoingRecord:
        """Return the dead letter of an event that a close has not joined, at `now`.

        `row` has the schema `join.close.DEAD_LETTERS`. The details say whether the record was rerouted, since that may
        be why it is late. The dead letter goes to the dead-letter topic of `target`, the topic partition that is now
        read for this kind of event. The event's own topic may belong to an earlier generation, and may no longer exist.
        """
        headers = [(header["key"], header["value"]) for header in row["headers"] or ()]
        rerouted = any(name == ORIGIN_HEADER for name, _ in headers)
        details = [{"type": "rerouted", "loc": [], "msg": "a copy of a misplaced record"}] * rerouted
        record = Record(row["offset"], row["record_time"] // 1_000, 0, row["key"], row["value"], headers)
        refusal = RecordRefusal(row["reason"], "close", _CLOSE_MESSAGES[row["reason"]], json.dumps(details), record)
        # Take flag and variation from the decoded row. The raw record may have the flag's value instead of a variation.
        names = RecordNames(row["flag_key"], row["variation"])
        letter = self._letter(refusal, names, PartitionLog(row["generation"], row["topic"], row["partition"]), now)
        return _to_record(letter, target)

    def _letter(self, refusal: RecordRefusal, names: RecordNames, log: PartitionLog, now: Instant) -> DeadLetter:
        record = refusal.record
        return DeadLetter(
            generation=log.generation,
            topic=log.topic,
            partition=log.partition,
            offset=record.offset,
            reason=refusal.reason,
            stage=refusal.stage,
            message=refusal.message,
            details=refusal.details,
            group=self.group,
            failed_at_us=now,
            timestamp_us=record_time(record.timestamp),
            version=self.version,
            replay_count=replay_count(record.headers),
            key=record.key,
            value=record.value,
            original_headers=tuple(record.headers),
            cut=record.value.whole if isinstance(record.value, TruncatedValue) else None,
            flag=names.flag,
            variation=names.variation,
        )


def _to_record(letter: DeadLetter, target: PartitionLog) -> OutgoingRecord:
    return OutgoingRecord(
        topic=target.topic + DLQ_SUFFIX,
        partition=target.partition,
        key=letter.key,
        value=letter.value,
        headers=letter.headers(),
        timestamp=letter.failed_at_us // 1000,
        shrink=partial(_shrink, letter, target) if letter.value or letter.longest_part else None,
        fallback_partition=FALLBACK_PARTITION,
        fallback_timestamp=letter.timestamp_us // 1000,
    )


def _shrink(letter: DeadLetter, target: PartitionLog) -> OutgoingRecord:
    return _to_record(letter.truncate(min(CUT_BYTES, letter.longest_part // 4)), target)
