"""The time after a unit's first exposure in which its events count for a metric."""

from typing import NamedTuple, Self

from contracts.durations import Duration, Instant


class MetricWindow(NamedTuple):
    """The shortest and the longest length of a metric window, in µs. They differ only with `minimumWindow`.

    For example, with 1 day and 28 days, a user who entered 10 days before the end of the test has a window of 10 days.
    A user who entered an hour before the end has a window of 1 day.
    """

    minimum: int
    maximum: int

    @classmethod
    def fixed(cls, length: Duration) -> Self:
        return cls(length, length)

    @property
    def counts_later_visits(self) -> bool:
        return self.minimum < self.maximum

    def length(self, entered_at: Instant, grows_until: Instant) -> Duration:
        """Return the length of one unit's window."""
        return min(max(grows_until - entered_at, self.minimum), self.maximum)
