"""Kafka records, and the offsets of a topic."""

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

Header = tuple[str, bytes | None]
Headers = Sequence[Header]

MAX_VALUE_BYTES: Final = 16 * 2**20
"""A longer value is truncated when it is read, because a compressed record of a few KB can hold gigabytes."""

_FRAME_SIZES: Final = {0: 1 + 4, 1: 1 + 16}  # bytes of schema-registry framing, by the magic byte


class TruncatedValue(bytes):
    """The first bytes of a value that is longer than `MAX_VALUE_BYTES`."""

    whole: tuple[int, str]
    """Size and SHA-256 of the whole value."""

    def __new__(cls, start: bytes, size: int, sha256: str) -> Self:
        """Wrap `start`, the first bytes of a value. `size` and `sha256` describe the whole value."""
        cut = super().__new__(cls, start)
        cut.whole = (size, sha256)
        return cut


class Record(NamedTuple):
    """A Kafka record. To avoid a copy, most records stay in aiokafka's own class, which has the same attributes."""

    offset: int
    timestamp: int
    """Milliseconds since the epoch; -1 for none. It may be any 64-bit number, so use `contracts.times.record_time`."""
    timestamp_type: int
    """0 for CreateTime (the producer's clock), 1 for LogAppendTime (the broker's clock)."""
    key: bytes | None
    value: bytes | None
    headers: Headers = ()


@dataclass(frozen=True, slots=True)
class TopicOffsets:
    """Where a topic starts and ends."""

    topic_id: str
    partitions: int
    first: Mapping[int, int]
    """By partition: the first offset that still exists."""
    end: Mapping[int, int]
    """The end offset of each partition: the position of a consumer that has read all committed records."""
    written: Mapping[int, int] = field(default_factory=dict)
    """The offset after each partition's last record. It is beyond `end` while a transaction is open."""

    def held(self, partition: int) -> int:
        """Return how many records wait in or behind an open transaction, where no reader gets them."""
        return max(self.written.get(partition, 0) - self.end.get(partition, 0), 0)


def record_checksum(record: Record) -> int:
    """Return a CRC-32 of a record's timestamp, key and value."""
    checksum = zlib.crc32(record.timestamp.to_bytes(8, signed=True) + (record.key or b""))
    return zlib.crc32((record.value or b"")[:MAX_VALUE_BYTES], checksum)


def strip_registry_framing(value: bytes) -> bytes | None:
    """Return the payload behind a magic byte and a schema ID; None where the value begins with no magic byte."""
    frame = _FRAME_SIZES.get(value[0]) if value else None
    return None if frame is None else value[frame:]
