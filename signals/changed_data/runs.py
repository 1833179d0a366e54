"""Finds how far a change extends around its alarm, and whether it recurs every day. Pure.

Each event has a *score*, which is positive if it looks changed.
"""

from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY, HOUR
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

PAST: Final = 7 * DAY

_MAX_HABIT: Final = 12 * HOUR
_MIN_OTHER_DAYS: Final = 2


class ChangedRun(NamedTuple):
    """Consecutive events."""

    rows: slice
    is_over: bool

    def span(self, time: Integers) -> TimeSpan:
        return TimeSpan(int(time[self.rows.start]), int(time[self.rows.stop - 1]) + 1)


def extend_run(scores: Floats, alarm: int, max_drop: float) -> ChangedRun:
    """Return the events around a changed event that have the highest total score.

    The search stops where the total has fallen by `max_drop`, so that it does not join two changes.
    """
    earlier, _ = _count_best(scores[:alarm][::-1], max_drop)
    later, is_over = _count_best(scores[alarm + 1 :], max_drop)
    return ChangedRun(slice(alarm - earlier, alarm + 1 + later), is_over)


def find_habit(time: Integers, scores: Floats, run: ChangedRun) -> Booleans | None:
    """Return which events are in a run's hours of the day, if two other days have such a run then; otherwise None.

    For example, a nightly job sends the same event without its field.
    """
    span = run.span(time)
    if span.length > _MAX_HABIT:
        return None

    day, time_of_day = np.divmod(time - span.since + HOUR, DAY)
    is_in_hours = time_of_day < span.length + 2 * HOUR
    rows = np.flatnonzero(is_in_hours & (day != 0))
    other_days = np.split(scores[rows], np.flatnonzero(np.diff(day[rows])) + 1)
    similar_days = sum(_highest_total(own) >= scores[run.rows].sum() / 3 for own in other_days)
    return is_in_hours if similar_days >= _MIN_OTHER_DAYS else None


def _count_best(scores: Floats, max_drop: float) -> tuple[int, bool]:
    """Return how many of the first scores have the highest total, and whether the total has dropped after that."""
    totals = np.concatenate([[0], np.cumsum(scores)])
    drops = np.flatnonzero(np.maximum.accumulate(totals) - totals >= max_drop)
    return int(totals[: drops[0] if len(drops) else None].argmax()), len(drops) > 0


def _highest_total(scores: Floats) -> float:
    """Return the highest total of any consecutive scores."""
    totals = np.concatenate([[0], np.cumsum(scores)])
    return float((totals - np.minimum.accumulate(totals)).max())
