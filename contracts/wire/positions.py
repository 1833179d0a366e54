"""The positions of records in Kafka, and sets of millions of them."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

Position = tuple[int, str, int, int]
"""The lake's generation, the topic, the partition and the offset. A plain tuple, since millions are made."""

PositionBlock = tuple[int, str, int, int, int]
"""The generation, topic and partition of 64 successive offsets, `offset // 64`, and a bit for each `offset % 64`."""

BLOCK_SIZE: Final = 64

_POSITION: Final = re.compile(r"([A-Za-z0-9._-]{1,249})/([0-9]{1,9})/([0-9]{1,18})(?:@([0-9]{1,9}))?")


def format_position(position: Position) -> str:
    """Return `topic/partition/offset`, followed by `@generation` after the first generation."""
    generation, topic, partition, offset = position
    place = f"{topic}/{partition}/{offset}"
    return place if generation == 1 else f"{place}@{generation}"


def parse_position(text: str) -> Position | None:
    """Return the position that `format_position` has written; None for other text."""
    match = _POSITION.fullmatch(text)
    if match is None:
        return None
    topic, partition, offset, generation = match.groups("1")
    return int(generation), topic, int(partition), int(offset)


class PositionSet:
    """A set of positions as a bitmap, which JSON and SQL can hold too. A million successive offsets take 3 MB."""

    def __init__(self, positions: Iterable[Position] = ()) -> None:
        self._bits: dict[tuple[int, str, int, int], int] = {}
        for position in positions:
            self.add(position)

    def __contains__(self, position: Position) -> bool:
        generation, topic, partition, offset = position
        bits = self._bits.get((generation, topic, partition, offset // BLOCK_SIZE), 0)
        return bits >> offset % BLOCK_SIZE & 1 == 1

    def __iter__(self) -> Iterator[Position]:
        for generation, topic, partition, block, bits in self.blocks():
            for bit in range(BLOCK_SIZE):
                if bits >> bit & 1:
                    yield generation, topic, partition, block * BLOCK_SIZE + bit

    def __len__(self) -> int:
        return sum(bits.bit_count() for bits in self._bits.values())

    def add(self, position: Position) -> bool:
        """Add a position, and return whether it is new."""
        generation, topic, partition, offset = position
        key = generation, topic, partition, offset // BLOCK_SIZE
        before = self._bits.get(key, 0)
        after = self._bits[key] = before | 1 << offset % BLOCK_SIZE
        return after != before

    def blocks(self) -> list[PositionBlock]:
        return [(*key, bits) for key, bits in self._bits.items() if bits]

    def add_blocks(self, blocks: Iterable[PositionBlock]) -> None:
        for block in blocks:
            key, bits = block[:-1], block[-1]
            self._bits[key] = self._bits.get(key, 0) | bits

    def remove_blocks(self, blocks: Iterable[PositionBlock]) -> None:
        for block in blocks:
            key, bits = block[:-1], block[-1]
            self._bits[key] = self._bits.get(key, 0) & ~bits
