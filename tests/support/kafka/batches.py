"""Makes record batches in memory, in the format of the brokers."""

from collections.abc import Iterable
from typing import Any, Final

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.util import calc_crc32c

from contracts.records import Record
from tests.support.pipeline.lab import arrived

_APPENDED, _CONTROL = 0x08, 0x20  # in the attributes

CODECS: Final = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}


def batch_of(
    records: Iterable[Record],
    codec: str = "none",
    *,
    producer: int | None = None,
    appended_at: int | None = None,
    end: int | None = None,
) -> bytes:
    """Return a batch of the records, in a transaction if there is a producer.

    `appended_at` sets the broker's time. `end` is the next offset, by default that after the last record.
    """
    records = list(records)
    builder = DefaultRecordBatchBuilder(
        2, CODECS[codec], int(producer is not None), -1 if producer is None else producer, 0, 0, 1 << 31
    )
    base = records[0].offset
    for record in records:
        builder.append(record.offset - base, record.timestamp, record.key, record.value, list(record.headers))
    data = builder.build()
    data[:8] = base.to_bytes(8, "big")
    data[23:27] = ((end or records[-1].offset + 1) - 1 - base).to_bytes(4, "big")
    if appended_at is not None:
        data[22] |= _APPENDED
        data[35:43] = appended_at.to_bytes(8, "big")
    return sealed(data)


def values(*values: bytes, base: int = 0) -> list[Record]:
    """Return records with these values, at successive offsets."""
    return [arrived(base + place, value) for place, value in enumerate(values)]


def marker(offset: int, *, producer: int, commits: bool) -> bytes:
    """Return the batch that ends a transaction."""
    data = bytearray(batch_of([arrived(offset, bytes(6), key=bytes([0, 0, 0, commits]))], producer=producer))
    data[22] |= _CONTROL
    return sealed(data)


def sealed(data: bytearray) -> bytes:
    """Return the batch with the right checksum."""
    data[17:21] = calc_crc32c(data[21:]).to_bytes(4, "big")
    return bytes(data)


def same(record: Record) -> tuple[Any, ...]:
    """Return the fields of a record of any class, to compare or copy them."""
    return (
        record.offset,
        record.timestamp,
        record.timestamp_type,
        record.key,
        record.value,
        [(name, value) for name, value in record.headers],
    )
