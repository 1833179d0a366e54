"""Finds the dead letters that someone has sent back with another tool, such as a Kafka UI.

Such a copy still has the headers that name its dead letter. The lake keeps no headers, so the topics are searched.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from contracts.dead_letters import DeadLetter, named_position
from contracts.durations import MINUTE
from contracts.positions import PositionSet
from pipeline.runtime.kafka.topic_reader import OffsetSpan, TopicReader

_CLOCK_TOLERANCE: Final = 10 * MINUTE


class SentBackLetters:
    """Searches the topics back to the oldest letter that it is asked about. It reads no record twice."""

    def __init__(
        self, reader: TopicReader, topics: Sequence[str], offsets_since: Callable[[int], Mapping[tuple[str, int], int]]
    ) -> None:
        """`offsets_since` returns the first offset from a time in µs on, for each partition that has one."""
        self._reader = reader
        self._offsets_since = offsets_since
        self._unread = {(topic, number): span for topic in topics for number, span in reader.spans(topic).items()}
        self._named = PositionSet()

    def among(self, letters: Sequence[DeadLetter]) -> PositionSet:
        """Return the positions of the letters that were sent back."""
        if letters:
            self._search(min(letter.failed_at_us for letter in letters) - _CLOCK_TOLERANCE)
        return PositionSet(letter.position for letter in letters if letter.position in self._named)

    def _search(self, since: int) -> None:
        starts = self._offsets_since(since)
        spans = {}
        for partition, (first, end) in self._unread.items():
            start = min(max(starts.get(partition, end), first), end)
            spans[partition] = OffsetSpan(start, end)
            self._unread[partition] = OffsetSpan(first, start)

        for _, _, records in self._reader.read(spans):
            for record in records:
                if record.headers and (position := named_position(record.headers)):
                    self._named.add(position)
