"""The partition of a key, by the partitioners of common Kafka clients.

Java clients and this software use murmur2. CRC-32 (the default of librdkafka) and FNV-1a (Sarama) are here to find out
which client put a record into the wrong partition.
"""

import zlib
from collections.abc import Sequence
from typing import Final, Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa

_POSITIVE: Final = np.uint32(0x7FFFFFFF)

# murmur2 as in org.apache.kafka.common.utils.Utils.murmur2
_SEED: Final = np.uint32(0x9747B28C)
_FACTOR: Final = np.uint32(0x5BD1E995)
_ROTATION: Final = np.uint32(24)
_LAST_ROTATIONS: Final = (np.uint32(13), np.uint32(15))
_MASKS: Final = np.array([0, 0xFF, 0xFFFF, 0xFFFFFF, 0xFFFFFFFF], dtype=np.uint32)  # by number of bytes
_BLOCK_KEYS: Final = 32_768
"""Each word takes a pass over all keys. So many keys stay in the processor's cache, which saves a third of the time."""

_FNV_OFFSET: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193


def murmur2_partition(units: Sequence[str] | pa.StringArray, partitions: int) -> npt.NDArray[np.int32]:
    """Return the partition of each unit's UTF-8 bytes by Java's murmur2. The units must have no nulls."""
    return partition_of_hashes(unit_hashes(units), partitions)


def partition_of_hashes(hashes: npt.NDArray[np.uint64], partitions: int) -> npt.NDArray[np.int32]:
    """Return the partition of each unit, given its `unit_hashes`."""
    murmur2 = (hashes >> np.uint64(32)).astype(np.uint32) & _POSITIVE
    return (murmur2 % np.uint32(partitions)).astype(np.int32)


def unit_hashes(units: Sequence[str] | pa.StringArray) -> npt.NDArray[np.uint64]:
    """Return a 64-bit hash of each unit ID: its murmur2 hash, followed by its last four bytes."""
    if len(units) > _BLOCK_KEYS:
        firsts = range(0, len(units), _BLOCK_KEYS)
        return np.concatenate([unit_hashes(units[first : first + _BLOCK_KEYS]) for first in firsts])

    words, starts, lengths = _words(units)
    last = words[starts + np.maximum(lengths - 4, 0)] & _MASKS[np.minimum(lengths, 4)]
    return _murmur2(words, starts, lengths).astype(np.uint64) << np.uint64(32) | last


def crc32_partition(key: bytes, partitions: int) -> int:
    """Return the partition of a key by librdkafka's `consistent`: CRC-32 modulo the number of partitions."""
    return zlib.crc32(key) % partitions


def fnv1a_partition(key: bytes, partitions: int) -> int:
    """Return the partition of a key by Sarama's default: |32-bit FNV-1a| modulo the number of partitions."""
    state = _FNV_OFFSET
    for byte in key:
        state = (state ^ byte) * _FNV_PRIME & 0xFFFFFFFF
    return (state if state < 1 << 31 else (1 << 32) - state) % partitions


def partitioner_of(key: bytes, partition: int, partitions: int) -> Literal["crc32", "fnv1a", "unknown"]:
    """Return which partitioner other than murmur2 puts the key in this partition. CRC-32 is tried first."""
    if crc32_partition(key, partitions) == partition:
        return "crc32"
    if fnv1a_partition(key, partitions) == partition:
        return "fnv1a"
    return "unknown"


def _words(
    units: Sequence[str] | pa.StringArray,
) -> tuple[npt.NDArray[np.uint32], npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the 32-bit word at each byte offset of the concatenated texts, and each text's start and length."""
    column = units if isinstance(units, pa.StringArray) else pa.array(units, pa.string())
    count = len(column)
    if count == 0:
        return np.zeros(1, np.uint32), np.zeros(0, np.int64), np.zeros(0, np.int64)
    _, offset_buffer, data = column.buffers()
    offsets = np.frombuffer(offset_buffer, dtype=np.int32)[column.offset : column.offset + count + 1].astype(np.int64)
    first = int(offsets[0])
    last = int(offsets[-1])
    # A word may start at any byte. With four more bytes at the end, the last word can be read whole.
    text = (bytes(data[first:last]) if data is not None else b"") + bytes(4)
    words = np.ndarray(shape=(len(text) - 3,), dtype="<u4", buffer=text, strides=(1,))
    return words, offsets[:-1] - first, np.diff(offsets)


def _murmur2(
    words: npt.NDArray[np.uint32], starts: npt.NDArray[np.int64], lengths: npt.NDArray[np.int64]
) -> npt.NDArray[np.uint32]:
    """Hash all keys word by word. Longer keys come first, so the unfinished keys are always a prefix of the array."""
    small_lengths = lengths.astype(np.min_scalar_type(lengths.max(initial=0)))  # these sort five times as fast
    order = np.argsort(~small_lengths, kind="stable")
    starts = starts[order]
    lengths = lengths[order]
    word_counts = lengths // 4
    state = _SEED ^ lengths.astype(np.uint32)
    unfinished_by_word = len(lengths) - np.cumsum(np.bincount(word_counts))[:-1]
    for word, unfinished in enumerate(unfinished_by_word.tolist()):
        mixed = words[4 * word :][starts[:unfinished]] * _FACTOR
        mixed ^= mixed >> _ROTATION
        state[:unfinished] *= _FACTOR
        state[:unfinished] ^= mixed * _FACTOR
    tail_lengths = lengths & 3
    tail = words[starts + 4 * word_counts] & _MASKS[tail_lengths]
    state = np.where(tail_lengths > 0, (state ^ tail) * _FACTOR, state)
    state ^= state >> _LAST_ROTATIONS[0]
    state *= _FACTOR
    state ^= state >> _LAST_ROTATIONS[1]
    hashes = np.empty_like(state)
    hashes[order] = state
    return hashes
