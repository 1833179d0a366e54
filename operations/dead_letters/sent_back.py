"""Finds the dead letters that someone has sent back with another tool, such as a Kafka UI.

Such a copy still has the headers that name its dead letter. The lake keeps no headers, so the topics are searched.
A copy that is still invalid gets a dead letter of its own, so one event may have several letters.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.dead_letters import DeadLetter, named_position
from contracts.durations import MINUTE, Instant
from contracts.wire.positions import Position, PositionSet
from runtime.kafka.topic_reader import OffsetSpan, TopicReader

_CLOCK_TOLERANCE: Final = 10 * MINUTE


class _Copy(NamedTuple):
    """A record that was sent back."""

    original: Position
    timestamp: int


class SentBackLetters:
    """Searches the topics back to the oldest letter that it is asked about. It reads no record twice."""

    def __init__(
        self,
        reader: TopicReader,
        topics: Sequence[str],
        offsets_since: Callable[[int], Mapping[tuple[str, int], int]],
        generation: int,
    ) -> None:
        """`offsets_since` returns the first offset from a time in µs on, for each partition that has one."""
        self._reader = reader
        self._offsets_since = offsets_since
        self._unread = {(topic, number): span for topic in topics for number, span in reader.spans(topic).items()}
        self._generation = generation
        self._copies: dict[Position, _Copy] = {}

    def among(self, letters: Sequence[DeadLetter], refused: PositionSet) -> PositionSet:
        """Return the positions of the letters whose event another copy has. `refused` are the invalid records."""
        if letters:
            self._search(min(letter.failed_at_us for letter in letters) - _CLOCK_TOLERANCE)
        superseded = self._find_superseded(refused)
        return PositionSet(letter.position for letter in letters if letter.position in superseded)

    def _find_superseded(self, refused: PositionSet) -> set[Position]:
        """Return all records of each event but one: a valid copy, or else the newest."""
        originals = {copy.original for copy in self._copies.values()}
        worst_first = sorted(
            self._copies.keys() - originals,
            key=lambda position: (position not in refused, self._copies[position].timestamp, position),
        )
        best = {self._first_original(position): position for position in worst_first}
        return originals.union(self._copies).difference(best.values())

    def _first_original(self, position: Position) -> Position:
        seen = set()  # headers from another cluster could form a cycle
        while position in self._copies and position not in seen:
            seen.add(position)
            position = self._copies[position].original
        return position

    def _search(self, since: Instant) -> None:
        starts = self._offsets_since(since)
        spans = {}
        for partition, (first, end) in self._unread.items():
            start = min(max(starts.get(partition, end), first), end)
            spans[partition] = OffsetSpan(start, end)
            self._unread[partition] = OffsetSpan(first, start)

        for topic, number, records in self._reader.read(spans):
            for record in records:
                if record.headers and (original := named_position(record.headers)):
                    self._copies[self._generation, topic, number, record.offset] = _Copy(original, record.timestamp)
