"""Spans of time, and which times they contain."""

from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import Duration, Instant
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import NEVER


class TimeSpan(NamedTuple):
    """A time span in µs. It includes `since` and excludes `until`."""

    since: Instant
    until: Instant

    def contains(self, times: Integers) -> Booleans:
        return (times >= self.since) & (times < self.until)

    def intersection(self, other: TimeSpan) -> TimeSpan:
        """Return the overlap of two spans, which may be empty."""
        return TimeSpan(max(self.since, other.since), min(self.until, other.until))

    @property
    def length(self) -> Duration:
        return max(self.until - self.since, 0)

    @property
    def newer_half(self) -> TimeSpan:
        return TimeSpan((self.since + self.until) // 2, self.until)


ALL_TIME: Final = TimeSpan(0, NEVER)


def enclosing_span(spans: Iterable[TimeSpan | None]) -> TimeSpan | None:
    """Return the span from the first start to the last end; None without any span."""
    known = [span for span in spans if span is not None]
    if not known:
        return None
    first_start = min(span.since for span in known)
    last_end = max(span.until for span in known)
    return TimeSpan(first_start, last_end)


def is_during(spans: Iterable[TimeSpan], times: Integers) -> Booleans:
    """Return which times are in any of the spans."""
    is_contained = np.zeros(len(times), bool)
    for span in spans:
        is_contained |= span.contains(times)
    return is_contained
