"""The result of a fetch for one partition: whole committed batches, which are unpacked part by part.

aiokafka's consumer returns batches as the brokers store them, still compressed. The worker unpacks each just before it
decodes the records, in the same thread, while they are in the processor's cache. That takes an eighth less time than a
consumer that unpacks. aiokafka would also make an object of each record (1 µs), and check its offset (0.3 µs).

A batch of 15 KB can hold gigabytes once it is decompressed, so batches are decompressed into a buffer of fixed size.
aiokafka's parser, which is written in C, reads ordinary batches. A batch that it refuses, or that does not fit the
buffer, is read from a stream, field by field.

This module uses private members of `aiokafka.consumer.fetcher`. tests/runtime/kafka/test_fetch.py fails when
an upgrade moves any of them:

- `MemoryRecords` and `PartitionRecords`, both looked up when a response is unpacked
- of `PartitionRecords`: `_unpack_records`, `_records`, `_records_iterator`, `_check_crcs`, `_tp`, `next_fetch_offset`,
  `_consume_aborted_up_to`, `_contains_abort_marker`, `_aborted_producers`
"""

import hashlib
import io
import mmap
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import aiokafka.consumer.fetcher
import cramjam
from aiokafka.codec import snappy_decode
from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import DefaultRecordBatch
from aiokafka.record.memory_records import MemoryRecords

from contracts.errors import TopicsUnfit
from contracts.lazy_modules import LazyModule
from contracts.records import MAX_VALUE_BYTES, Record, TruncatedValue

if TYPE_CHECKING:
    import pyarrow as pa
else:
    pa = LazyModule("pyarrow")

PART_RECORDS: Final = 8_000
"""The maximum number of records that are decoded together.

They block the event loop for 12 ms, and the overhead per call is only 0.04 µs per record.
"""

PART_BYTES: Final = 4 * 2**20
"""The maximum bytes that are decoded together, unless a single Kafka batch is larger.

Decoding this much takes 0.1 s if each record has 2 KB and 40 metrics.
"""


MAX_UNPACKED_BYTES: Final = MAX_VALUE_BYTES
"""The maximum uncompressed bytes that are unpacked at once.

An ordinary batch fits: 1 MB of compressed JSON, which is Kafka's default limit, usually expands to 13 MB or less.
"""

_MAX_RECORDS: Final = 100_000  # unpacked at a time; as Python objects, small records take ten times their size

_LENGTH: Final = slice(8, 12)  # in a batch: the number of bytes that follow
_LEADER_EPOCH: Final = slice(12, 16)

# Byte positions in a batch
_MAGIC = 16
_ATTRIBUTES = 22
_COUNT = 57
_RECORDS = 61

_FORMAT: Final = 2
_CODEC: Final = 0x07  # mask in the attributes
_SNAPPY: Final = 2
_ARROW_CODECS: Final = {1: "gzip", 3: "lz4", 4: "zstd"}  # as pyarrow names them
_DECOMPRESSORS: Final = {
    1: cramjam.gzip.decompress_into,
    3: cramjam.lz4.decompress_into,
    4: cramjam.zstd.decompress_into,
}
_HEADER_BYTES: Final = 100  # a header takes this much as an object, plus its text
_READ_BYTES: Final = 2**20

RecordRun = tuple[Sequence[Record], int]
"""Successive records, and their uncompressed size in bytes."""


@dataclass(frozen=True, slots=True)
class FetchPart:
    """A part of a fetch: records in offset order.

    `records` have offsets in `[start, next_offset)`. Offsets without a record (control records, aborted or compacted
    ones) are never delivered. `end` is the next offset of a reader that has read everything, according to the response.
    `at_end` means that a response after the last record returned nothing more.
    """

    start: int
    next_offset: int
    records: Sequence[Record]
    end: int
    at_end: bool
    size: int = field(default=0, compare=False)
    """The approximate uncompressed size of the records, in bytes."""
    deleted: int = field(default=0, compare=False)
    """How many of the offsets without a record no transaction explains. Compaction has deleted their records."""
    leader_epoch: int = field(default=-1, compare=False)
    """That of the whole fetch."""


@dataclass(frozen=True, slots=True)
class PartitionFetch:
    """A whole fetch, as committed batches. The first batch may begin with records before `start`.

    A batch that readers must skip, such as a transaction's marker, is only the range of its offsets.

    `lost` means that the partition does not have the offset `start`. The other offsets then mean nothing.
    """

    topic_partition: tuple[str, int]
    """Topic and partition."""
    start: int
    next_offset: int
    batches: Sequence[memoryview | range]
    end: int
    at_end: bool
    lost: bool = False
    held: int = field(default=0, compare=False)
    """How many records follow `end`, in or behind an open transaction."""

    @property
    def leader_epoch(self) -> int:
        """The leader epoch of the last batch with records; -1 if there is none. Each new leader has a higher epoch."""
        batches = (batch for batch in reversed(self.batches) if not isinstance(batch, range))
        return next((int.from_bytes(batch[_LEADER_EPOCH], signed=True) for batch in batches), -1)

    def parts(self) -> Iterator[FetchPart]:
        """Yield the records in parts of at most `PART_RECORDS` records and `PART_BYTES` bytes.

        Raises TopicsUnfit if a batch cannot be unpacked.
        """
        start = self.start
        records = list[Record]()
        size = 0
        for run, run_size in self._runs():
            if records and size + run_size > PART_BYTES:
                stop = records[-1].offset + 1
                yield self._part(start, stop, records, size)
                start = stop
                records = []
                size = 0
            records += run
            size += run_size
            del run  # frees its memory before the next one is unpacked
            while len(records) > PART_RECORDS:
                stop = records[PART_RECORDS - 1].offset + 1
                part_size = size * PART_RECORDS // len(records)
                yield self._part(start, stop, records[:PART_RECORDS], part_size)
                size -= part_size
                start = stop
                records = records[PART_RECORDS:]
        yield self._part(start, self.next_offset, records, size, at_end=self.at_end)

    def _part(self, start: int, stop: int, records: Sequence[Record], size: int, *, at_end: bool = False) -> FetchPart:
        deleted = stop - start - len(records)
        if deleted:
            skipped = (batch for batch in self.batches if isinstance(batch, range))
            deleted -= sum(len(range(max(offsets.start, start), min(offsets.stop, stop))) for offsets in skipped)
        return FetchPart(start, stop, records, self.end, at_end, size, max(deleted, 0), self.leader_epoch)

    def _runs(self) -> Iterator[RecordRun]:
        for batch in self.batches:
            try:
                for records, size in unpack(batch):
                    is_whole = not records or records[0].offset >= self.start
                    yield records if is_whole else [record for record in records if record.offset >= self.start], size
            except Exception as error:
                (topic, partition) = self.topic_partition
                offset = int.from_bytes(batch[:8])
                raise TopicsUnfit(
                    f"{topic}/{partition}: the batch at offset {offset} cannot be unpacked ({error}); look at it with "
                    "kafka-dump-log.sh, and have its producer send it again; nothing after it was read"
                ) from error


def unpack(batch: memoryview | range) -> Iterator[RecordRun]:
    """Yield the records of a batch, at most `MAX_UNPACKED_BYTES` at a time.

    Bytes of header names that are not UTF-8 are replaced by U+FFFD. A value longer than `MAX_VALUE_BYTES` becomes a
    `TruncatedValue`. Raises an exception of any type if the batch is damaged.
    """
    if isinstance(batch, range):
        return
    if batch[_MAGIC] != _FORMAT:
        raise ValueError(f"message format {batch[_MAGIC]} is older than Kafka 0.11")
    run = _unpack_whole(batch)
    if run is not None:
        yield run
    else:
        yield from _unpack_streaming(batch)


class _Scratch(threading.local):
    """Each thread's buffer for one uncompressed batch. Only the part that is used takes memory."""

    def __init__(self) -> None:
        self.buffer = memoryview(mmap.mmap(-1, _RECORDS + MAX_UNPACKED_BYTES + 1, flags=mmap.MAP_PRIVATE))


_scratch: Final = _Scratch()


def _unpack_whole(batch: memoryview) -> RecordRun | None:
    """Return all records, or None if that takes too much memory or aiokafka refuses one."""
    try:
        whole = _decompress(batch)
        size = len(whole) - _RECORDS
        if size > MAX_UNPACKED_BYTES or int.from_bytes(batch[_COUNT:_RECORDS]) > _MAX_RECORDS:
            return None
        return list(DefaultRecordBatch(whole)), size
    except cramjam.DecompressionError, CorruptRecordException, UnicodeDecodeError:
        return None  # such as a batch that does not fit, or a header whose name is not UTF-8


def _decompress(batch: memoryview) -> memoryview:
    """Return a Kafka batch uncompressed, valid until the next call. Batches are often tiny, so this must be quick."""
    codec = batch[_ATTRIBUTES] & _CODEC
    if codec == 0:
        return batch

    scratch = _scratch.buffer
    records = scratch[_RECORDS:]
    size = (
        _DECOMPRESSORS[codec](batch[_RECORDS:], records)
        if codec in _DECOMPRESSORS
        else _open_stream(batch).readinto(records)
    )
    scratch[:_RECORDS] = batch[:_RECORDS]
    scratch[_ATTRIBUTES] &= ~_CODEC
    return scratch[: _RECORDS + size]


def _open_stream(batch: memoryview) -> pa.NativeFile:
    """Return the uncompressed records as a stream."""
    codec = batch[_ATTRIBUTES] & _CODEC
    records = batch[_RECORDS:]
    if codec == 0:
        return pa.BufferReader(records)
    if codec == _SNAPPY:  # Snappy cannot be streamed, but its data expands at most 21 times
        return pa.BufferReader(snappy_decode(records))
    return pa.CompressedInputStream(pa.BufferReader(records), _ARROW_CODECS[codec])


def _unpack_streaming(batch: memoryview) -> Iterator[RecordRun]:
    """Yield a batch's records in groups, parsing a stream field by field. This takes 4 µs per record instead of 0.2."""
    source = io.BufferedReader(_open_stream(batch))
    header = DefaultRecordBatch(batch)
    records = list[Record]()
    size = 0
    for _ in range(int.from_bytes(batch[_COUNT:_RECORDS])):
        record, length = _read_record(header, source)
        if records and (size + length > MAX_UNPACKED_BYTES or len(records) == _MAX_RECORDS):
            yield records, size
            records = []
            size = 0
        records.append(record)
        size += length
    yield records, size


def _read_record(batch: Any, source: io.BufferedReader) -> tuple[Record, int]:  # noqa: ANN401 - aiokafka is untyped
    """Read the next record; return it with the bytes that it takes."""
    _read_varint(source)  # its length
    source.read(1)  # its attributes, which have no meaning yet
    time = batch.first_timestamp + _read_varint(source)
    offset = batch.base_offset + _read_varint(source)
    key = _read_field(source)
    value = _read_field(source)
    size = len(key or b"") + len(value or b"")
    headers = []
    for _ in range(_read_varint(source)):
        name = _read_field(source) or b""
        text = _read_field(source)
        size += _HEADER_BYTES + len(name) + len(text or b"")
        if size <= 2 * MAX_VALUE_BYTES:  # more headers than that are left out
            headers.append((name.decode(errors="replace"), text))
    if batch.timestamp_type:  # the broker's time, which is the same for all of the batch
        time = batch.max_timestamp
    return Record(offset, time, batch.timestamp_type, key, value, headers), size


def _read_varint(source: io.BufferedReader) -> int:
    """Read a whole number of variable length, in zigzag encoding. Raises IndexError at the end of the source."""
    number = shift = 0
    while (byte := source.read(1)[0]) & 0x80:
        number |= (byte & 0x7F) << shift
        shift += 7
    number |= byte << shift
    return number >> 1 ^ -(number & 1)


def _read_field(source: io.BufferedReader) -> bytes | None:
    """Read a field that begins with its length; cut one that is longer than `MAX_VALUE_BYTES`."""
    length = _read_varint(source)
    if length < 0:
        return None
    field = source.read(min(length, MAX_VALUE_BYTES + 1))
    remaining = length - len(field)
    if not remaining:
        return field
    digest = hashlib.sha256(field)
    while remaining:
        piece = source.read(min(remaining, _READ_BYTES))
        if not piece:
            raise EOFError(f"{remaining} bytes of a record are missing")
        digest.update(piece)
        remaining -= len(piece)
    return TruncatedValue(field, length, digest.hexdigest())


def fetch_whole_batches() -> None:
    """Make all aiokafka consumers of this process return batches, as memoryviews, in place of records."""
    aiokafka.consumer.fetcher.MemoryRecords = _Response
    aiokafka.consumer.fetcher.PartitionRecords = _Batches


class _Response(MemoryRecords):  # type: ignore[misc]
    """The batches of one partition in a response, with their bytes."""

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self.data = memoryview(data)


class _Batches(aiokafka.consumer.fetcher.PartitionRecords):  # type: ignore[misc]
    """Iterates over the committed batches of a response."""

    next_fetch_offset: int

    def __iter__(self) -> Iterator[memoryview | range]:
        return self._records_iterator  # type: ignore[no-any-return]

    def _unpack_records(self) -> Iterator[memoryview | range]:
        """Yield committed batches, and the offsets of other batches; CorruptRecordException if a checksum is wrong.

        The position moves by whole batches, so the caller must take them all, as Faust does.
        """
        data = self._records.data
        while self._records.has_next():
            batch = self._records.next_batch()
            size = _LENGTH.stop + int.from_bytes(data[_LENGTH])
            if self._check_crcs and not batch.validate_crc():
                raise CorruptRecordException(f"{self._tp} has a batch with a wrong checksum")
            self.next_fetch_offset = batch.next_offset
            yield range(batch.base_offset, batch.next_offset) if self._is_hidden(batch) else data[:size]
            data = data[size:]

    def _is_hidden(self, batch: Any) -> bool:  # noqa: ANN401 - aiokafka is untyped
        """Return whether the batch is a transaction's commit or abort marker, or belongs to an aborted transaction."""
        if batch.producer_id is not None:  # None before message format 2
            self._consume_aborted_up_to(batch.base_offset)
            if batch.is_control_batch and self._contains_abort_marker(batch):
                self._aborted_producers.discard(batch.producer_id)
        return batch.is_control_batch or (batch.is_transactional and batch.producer_id in self._aborted_producers)
