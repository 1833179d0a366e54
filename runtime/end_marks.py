"""Tells from offsets up to which time a reader is complete."""

from collections import deque
from collections.abc import Mapping
from typing import Final

from contracts.durations import Instant

_MAX_MARKS: Final = 1_000  # a reader may be behind for days


class EndMarks:
    """Where a partition's topics ended at different times. A reader that passes a mark is complete through its time.

    For example, the topic ended at offset 50 at 10:00, and at 80 at 10:01. A reader at 60 is complete through 10:00.
    """

    def __init__(self) -> None:
        self._through: Instant = 0
        self._marks = deque[tuple[int, Mapping[str, int]]]()

    def add(self, time: Instant, ends: Mapping[str, int]) -> None:
        """Note that the records up to `time` are before the offsets `ends`, by topic."""
        self._marks.append((time, ends))
        if len(self._marks) > _MAX_MARKS:  # keep every second mark, so that the rest still cover the whole delay
            self._marks = deque([*self._marks][::2])

    def reach(self, next_offsets: Mapping[str, int]) -> Instant:
        """Drop the marks that a reader has passed, and return the time of the last mark that it has passed, or 0."""
        while self._marks and has_reached(next_offsets, self._marks[0][1]):
            self._through, _ = self._marks.popleft()
        return self._through


def has_reached(next_offsets: Mapping[str, int], ends: Mapping[str, int]) -> bool:
    """Return whether a reader is at or beyond the given offset in each topic."""
    return all(next_offsets[topic] >= end for topic, end in ends.items())
