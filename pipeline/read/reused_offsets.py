"""Finds partitions in which new records have taken the offsets of records that were already read.

A broker loses its last records in an unclean leader election, in a power failure without replicas, or when it is
restored from a snapshot. It then gives the same offsets to new records, which a consumer would skip. So the lake keeps
a checksum of the last record read, and that record is read again at each start, and whenever the leader epoch changes.
The epoch alone would miss a restored snapshot, which repeats its epochs too.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final, NamedTuple

from confluent_kafka import Message

from contracts.errors import OffsetsLost
from contracts.records import Record, TopicOffsets, record_checksum
from pipeline.read.continuity import REMEDY
from runtime.kafka.ranges import PartitionKey, read_ranges
from runtime.kafka.topics import describe_topics, topic_offsets
from runtime.settings import Settings
from sinks.committing.manifest import LastRecord, Manifest

_LOOK_BACK: Final = 1_000  # offsets; transaction markers and aborted records may follow the last record


class ReadPosition(NamedTuple):
    """How far a partition of a topic was read. Only transaction markers and aborted records follow `last_record`."""

    last_record: LastRecord
    next_offset: int


def reused_offsets(settings: Settings, positions: Mapping[PartitionKey, ReadPosition]) -> list[PartitionKey]:
    """Return the partitions that no longer have the last record read. Raises KafkaUnavailable or NotPermitted.

    A record that retention or compaction may have deleted proves nothing.
    """
    ranges = {key: range(last.offset, next_offset) for key, (last, next_offset) in positions.items()}
    records = defaultdict[PartitionKey, list[tuple[int, int]]](list)
    for message in read_ranges(settings, ranges, settings.group):
        records[message.topic(), message.partition()].append((message.offset(), _checksum(message)))

    reused = []
    for key, (last, _) in sorted(positions.items()):
        if records[key] == [(last.offset, last.checksum)]:
            continue
        if records[key] or not _may_be_deleted(settings, key, last.offset):
            reused.append(key)
    return reused


def find_last_records(
    settings: Settings, manifest: Manifest, topics: Mapping[str, TopicOffsets]
) -> dict[str, LastRecord]:
    """Read by topic the last records that a manifest does not name, as after an upgrade. Raises KafkaUnavailable."""
    number = manifest.partition
    ranges = {}
    for saved in manifest.topics.values():
        topic = topics[saved.name]
        if saved.last_record is None and saved.next_offset <= topic.end[number]:
            start = max(topic.first[number], saved.next_offset - _LOOK_BACK)
            ranges[saved.name, number] = range(start, saved.next_offset)

    last_messages = {message.topic(): message for message in read_ranges(settings, ranges, settings.group)}
    return {
        name: LastRecord(offset=message.offset(), checksum=_checksum(message), leader_epoch=message.leader_epoch() or 0)
        for name, message in last_messages.items()
    }


def reused_offset_error(topic: str, partition: int, offset: int) -> OffsetsLost:
    return OffsetsLost(
        f"{topic} [{partition}] no longer has the record that was read at offset {offset}: a broker has lost records, "
        f"and has given their offsets to new ones; {REMEDY}"
    )


def _may_be_deleted(settings: Settings, key: PartitionKey, offset: int) -> bool:
    topic, partition = key
    if offset < topic_offsets(settings)[topic].first[partition]:
        return True
    policy = describe_topics(settings)[topic].configs.get("cleanup.policy")
    return policy != "delete"  # None without the permission to read it


def _checksum(message: Message) -> int:
    timestamp_type, timestamp = message.timestamp()
    return record_checksum(Record(message.offset(), timestamp, timestamp_type, message.key(), message.value()))
