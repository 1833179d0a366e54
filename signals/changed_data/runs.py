"""Finds how far a change extends around its alarm, and whether it recurs every day. Pure.

Each event has a *score*, which is positive if it looks changed.
"""

from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

PAST: Final = 7 * DAY

_NEAR: Final = 90 * MINUTE
_HABIT_DAYS: Final = 3


class ChangedRun(NamedTuple):
    """Consecutive events around an alarm."""

    alarm: int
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
    return ChangedRun(alarm, slice(alarm - earlier, alarm + 1 + later), is_over)


def find_habit(time: Integers, scores: Floats, alarm: int, max_drop: float) -> Booleans | None:
    """Return the events in the hours of a daily habit that explains an alarm; None if there is no such habit.

    For example, a nightly job sends the same event without its field. A habit shows on three days at the time of the
    alarm, and events are as usual before and after it on each of these days.
    """
    day, time_of_day = np.divmod(time - time[alarm] + _NEAR, DAY)
    is_near = time_of_day < 2 * _NEAR
    needed = _highest_total(scores[is_near & (day == 0)]) / 3

    days = np.split(np.arange(len(time)), np.flatnonzero(np.diff(day)) + 1)
    has_ended = [_highest_total(-scores[rows[~is_near[rows]]]) >= max_drop / 2 for rows in days]
    usual_days = [
        rows
        for rows, had_ended, ends in zip(days, [True, *has_ended], has_ended, strict=False)
        if had_ended and ends and _highest_total(scores[rows[is_near[rows]]]) >= needed
    ]
    if len(usual_days) < _HABIT_DAYS or needed <= 0:
        return None
    rows, hour = np.concatenate(usual_days), time_of_day // HOUR
    return np.asarray(is_near | (np.bincount(hour[rows], scores[rows], minlength=DAY // HOUR) > 0)[hour])


def _count_best(scores: Floats, max_drop: float) -> tuple[int, bool]:
    """Return how many of the first scores have the highest total, and whether the total has dropped after that."""
    totals = np.concatenate([[0], np.cumsum(scores)])
    drops = np.flatnonzero(np.maximum.accumulate(totals) - totals >= max_drop)
    return int(totals[: drops[0] if len(drops) else None].argmax()), len(drops) > 0


def _highest_total(scores: Floats) -> float:
    """Return the highest total of any consecutive scores."""
    totals = np.concatenate([[0], np.cumsum(scores)])
    return float((totals - np.minimum.accumulate(totals)).max())
